# Runs before each command of the manual and of its scenes.
set -o pipefail
export HOME=/home/reader TZ=UTC LC_ALL=C.UTF-8
cd
if [ -e .variables ]; then . ./.variables; fi
if [ -e /tmp/typed ]; then exec </tmp/typed; rm /tmp/typed; fi

eventually() { until eval "$*" >/dev/null 2>&1; do sleep 0.2; done; }
secret() { for name; do printf 'correct horse' | keyhole secret create $name - || return; done; }
keys_are() { eventually "keyhole cluster status -f '{{.KeyEpoch}} {{.CANumber}}' | grep -x '$1 $2'"; }
has_read() { eventually "keyhole secret status $1 -f service=$2 --format '{{.LastRead}}' | grep 'version $3'"; }
certificate() { # certificate FILE NAME
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=$2 -keyout $1.key -out $1.crt
}
# Starts a server as its package would have done at the installation.
start_server() { systemctl enable --now -q "$@"; }
# Starts Docker, with Debian's busybox in place of the image of that name.
engine() {
    start_server containerd docker.socket docker
    mkdir -p image/bin && cp /bin/busybox image/bin/ls && tar -C image -cf image.tar .
    docker import image.tar busybox
}
# The identity provider has these names on the test's own network. It prints its certificate.
issuers='id.example.com gitlab.example.com files.example.com token.actions.githubusercontent.com'
start_provider() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=id -keyout id.key -out id.crt \
        -addext basicConstraints=CA:FALSE -addext "subjectAltName=DNS:${issuers// /,DNS:}" 2>/dev/null
    ln -s /tmp/test/keyhole-tests /usr/local/lib/
    systemd-run -q -d node /tmp/test/login/provider.mjs 0.0.0.0 443
    eventually 'ss -ltn | grep :443'
    cat id.crt
}
trust_provider() { cat >>/etc/ssl/certs/ca-certificates.crt && echo "10.0.0.98 $issuers" >>/etc/hosts; }
# Leaves a machine without Keyhole, on which the SSH key from standard input may log in.
become_bare_server() { install -D -m 600 /dev/stdin /root/.ssh/authorized_keys && dpkg --remove keyhole && start_server ssh; }
# Unpacks an image from standard input, and starts what its first boot would. cloud-init reads only a local seed.
first_boot() {
    local seed=/var/lib/cloud/seed/nocloud
    tar -x -C / && mkdir -p $seed && cp user-data $seed
    printf 'instance-id: %s\nlocal-hostname: %s\n' "$HOSTNAME" "$HOSTNAME" >$seed/meta-data
    echo 'network: {config: disabled}' >/etc/cloud/cloud.cfg.d/99-network.cfg
    rm /etc/cloud/cloud-init.disabled && systemctl daemon-reload && systemctl start --no-block web cloud-init.target
}
# Gitea keeps a webhook's authorization header encrypted with the secret `key`.
gitea_project() {
    install -d -o 1000 /srv/shop/data && cd /srv/shop && cat >compose.yaml <<'END'
services:
  db:
    image: postgres:18
    environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD_FILE: /run/secrets/db_admin}
    secrets: [db_admin]
    volumes: ["/usr:/usr:ro", "data:/var/lib/postgresql"]
    stop_signal: SIGINT
  web:
    image: gitea
    command: /entrypoint
    user: git
    restart: unless-stopped
    secrets: [db_login, key]
    volumes: ["/usr:/usr:ro", "./data:/data"]
    x-keyhole:
      on-rotate: restart
      env:
        GITEA__database__USER: {secret: db_login, field: user}
        GITEA__database__PASSWD: {secret: db_login, field: password}
secrets:
  key: {external: true, x-keyhole: {generate: true}}
  db_admin: {external: true, x-keyhole: {generate: true}}
  db_login: {external: true, x-keyhole: {database: db}}
volumes: {data: {}}
END
}
gitea_api() { docker exec shop-web-1 curl -fsS -u ann:correct-horse "127.0.0.1:3000/api/v1/$1" "${@:2}"; }
