# What the stand-in images need beside the README's project, and the port for the clients.
services:
  db:
    volumes: ["/usr:/usr:ro"]
    stop_signal: SIGINT
  web:
    volumes: ["/usr:/usr:ro"]
    ports: ["8080:8080"]
    environment: {RUN_MIGRATIONS: "1"}
