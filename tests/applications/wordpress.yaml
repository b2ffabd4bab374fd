name: shop
services:
  db:
    image: mariadb:11
    environment: {MARIADB_DATABASE: shop, MARIADB_ROOT_PASSWORD_FILE: /run/secrets/db_admin}
    secrets: [db_admin]
    volumes: ["/usr:/usr:ro", "data:/var/lib/mysql"]
  web:
    image: wordpress
    ports: ["8080:80"]
    secrets: [db_login]
    volumes: ["/usr:/usr:ro"]
    x-keyhole:
      env:
        WORDPRESS_DB_HOST: {secret: db_login, field: host}
        WORDPRESS_DB_NAME: {secret: db_login, field: dbname}
        WORDPRESS_DB_USER: {secret: db_login, field: user}
        WORDPRESS_DB_PASSWORD: {secret: db_login, field: password}
      on-rotate: restart
secrets:
  db_admin: {external: true, x-keyhole: {generate: true}}
  db_login: {external: true, x-keyhole: {database: db, every: 30d}}
volumes: {data: {}}
