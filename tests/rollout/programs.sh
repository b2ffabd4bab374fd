#!/bin/bash
# Sets up ordinary programs as the manual says, with Debian's unit where there is one, and shows what they use.
#   programs.sh start        each program gets a service of its name
#   programs.sh pair NAME    writes a certificate and its key to NAME.crt and NAME.key
#   programs.sh used         prints each program with its value of `pw`, or the name in its certificate
set -euo pipefail
cd /tmp/test

pair() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 90 -subj "/CN=$1" -keyout "$1.key" -out "$1.crt"
}

# connect UNIT SERVICE OPTION…
connect() {
    keyhole service create "${@:2}" --constraint "node.hostname==$(hostname)"
    mkdir -p "/etc/systemd/system/$1.service.d"
    printf '[Service]\nLoadCredential=%s:/run/keyhole/credentials.sock\n' "$2" >"/etc/systemd/system/$1.service.d/keyhole.conf"
}

# unit FILE LINE…
unit() { printf '%s\n' "${@:2}" >"/etc/systemd/system/$1"; }

tls_servers() {
    connect nginx nginx --secret crt --secret key --on-rotate signal:HUP
    echo 'server { listen 8441 ssl; ssl_certificate /run/secrets/crt; ssl_certificate_key /run/secrets/key; }' \
        >/etc/nginx/sites-available/default

    connect apache2 apache --secret crt --secret key --on-rotate reload
    a2enmod ssl
    printf '%s\n' 'Listen 8442' '<VirtualHost *:8442>' 'SSLEngine on' 'SSLCertificateFile /run/secrets/crt' \
        'SSLCertificateKeyFile /run/secrets/key' '</VirtualHost>' >/etc/apache2/ports.conf

    echo '{{ secret "crt" }}{{ secret "key" }}' | keyhole secret apply --template pem -
    connect haproxy haproxy --secret pem --on-rotate reload
    printf 'frontend site\n  bind :8443 ssl crt /run/secrets/pem\n' >>/etc/haproxy/haproxy.cfg

    connect postgresql@ postgresql --on-rotate reload --secret source=crt,reads=ignore-forks \
        --secret "source=key,uid=$(id -u postgres),mode=0400,reads=ignore-forks"
    pg_conftool set ssl_cert_file /run/secrets/crt
    pg_conftool set ssl_key_file /run/secrets/key
    pg_conftool set port 5432
}

python_servers() {
    connect uwsgi uwsgi --secret pw --on-rotate restart
    printf '%s\n' '[uwsgi]' 'plugins = python3' 'http-socket = :8001' 'chdir = /srv/web' 'module = app:app' \
        >/etc/uwsgi/apps-enabled/web.ini

    # Its workers are recycled all the time.
    connect gunicorn gunicorn --secret pw --on-rotate signal:HUP
    unit gunicorn.service '[Service]' Type=notify 'ExecStart=gunicorn --chdir /srv/web --max-requests 1 --bind :8002 app:app'

    connect activated activated --secret pw --on-rotate restart
    unit activated.socket '[Socket]' ListenStream=8003
    unit activated.service '[Service]' Type=notify 'ExecStart=gunicorn --chdir /srv/web app:app'
}

others() {
    connect job job --secret pw
    unit job.timer '[Timer]' OnActiveSec=0 OnUnitActiveSec=3 AccuracySec=100ms
    unit job.service '[Service]' Type=oneshot 'ExecStart=cp /run/secrets/pw /run/job'

    connect copy copy --secret pw --on-rotate restart
    unit copy.service '[Service]' RuntimeDirectory=copy 'ExecStartPre=cp /run/secrets/pw /run/copy/index.html' \
        'ExecStart=busybox httpd -f -p 8004 -h /run/copy'

    # Its grep fails routinely.
    connect script script --secret pw --on-rotate restart
    unit script.service '[Service]' \
        "ExecStart=sh -c 'while :; do grep -q none /run/secrets/pw; curl -s 127.0.0.1:8002 >/dev/null; sleep 0.5; done'"

    echo 'requirepass {{ secret "pw" }}' | keyhole secret apply --template redis.conf -
    connect redis-server redis --secret redis.conf --on-rotate restart
    echo 'include /run/secrets/redis.conf' >>/etc/redis/redis.conf

    keyhole service create web --secret pw --on-rotate restart --constraint "node.hostname==$(hostname)"
    mkdir -p /etc/containers/systemd
    printf '%s\n' '[Container]' Image=localhost/bb Network=host Volume=three:/run/secrets:ro StopTimeout=1 \
        "Exec=sh -c 'busybox cp /run/secrets/pw /index.html; exec busybox httpd -f -p 8005 -h /'" \
        >/etc/containers/systemd/quadlet.container
}

start() {
    tls_servers
    python_servers
    others
    systemctl daemon-reload
    systemctl start script nginx apache2 haproxy postgresql uwsgi gunicorn activated.socket job.timer copy redis-server quadlet
}

served_name() { openssl s_client -connect "127.0.0.1:$1" "${@:2}" </dev/null 2>/dev/null | sed -n 's/^subject=CN *= *//p'; }

used() {
    for server in nginx:8441 apache:8442 haproxy:8443; do echo "$server $(served_name "${server#*:}")"; done
    echo "postgresql $(served_name 5432 -starttls postgres)"
    for server in uwsgi:8001 gunicorn:8002 activated:8003 copy:8004 quadlet:8005; do
        echo "$server $(curl -s -m 20 "127.0.0.1:${server#*:}")"
    done
    echo "job $(cat /run/job)"
    echo "redis $(for value in one two; do echo "auth $value" | redis-cli | sed -n "s/^OK/$value/p"; done)"
}

"$@"
