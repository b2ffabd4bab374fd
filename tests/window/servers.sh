#!/usr/bin/env bash
# nginx, HAProxy and PostgreSQL serve through three rotations with a window, while other processes are refused.
# As units, they and Apache also serve through logrotate and `systemctl reload`.
# Usage, on a disposable machine with a cluster: servers.sh unit|container|pod ROOT, where ROOT has Debian's /usr.
set -euo pipefail
platform=$1
usr=${2%/}/usr
dir=$(mktemp -d)
key=/run/secrets/site.pem
audit_log=/var/lib/keyhole/node/audit/opens.jsonl
postgres=$(cd "$usr" && echo lib/postgresql/*/bin)
uid=$(awk -F: '$1 == "postgres" { print $3 }' "$usr/../etc/passwd")
servers=(nginx haproxy postgres)
declare -A ports=([nginx]=8443 [haproxy]=8444 [postgres]=8445 [apache]=8446)
declare -A signals=([nginx]=HUP [haproxy]=USR2 [postgres]=HUP [apache]=USR1)
declare -A units=([nginx]=nginx [haproxy]=haproxy [postgres]="postgresql@$(ls "$usr/lib/postgresql")-main" [apache]=apache2)
declare -A users=([nginx]=0 [haproxy]=0 [postgres]=$uid [apache]=0)
declare -A commands=(
    [nginx]="/usr/sbin/nginx -e stderr -c /etc/nginx.conf"
    [haproxy]="/usr/sbin/haproxy -W -f /etc/haproxy.cfg"
    [postgres]="/usr/$postgres/postgres -D /data -k /tmp -h 127.0.0.1"
)
nginx_site="server { listen 8443 ssl; ssl_certificate $key; ssl_certificate_key $key; }"
haproxy_site=$'frontend site\n  mode http\n  maxconn 99\n'"  bind :8444 ssl crt $key"
postgres_site=$(printf '%s\n' port=8445 fsync=off ssl=on "ssl_cert_file='$key'" "ssl_key_file='$key'")

eventually() {
    local deadline=$((SECONDS + 90))
    until "$@" >output 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "no success: $*" && cat output && exit 1; }
        sleep 0.5
    done
}
certificate() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj "/CN=$1" -keyout - 2>/dev/null
}
serves() { # server, name in the certificate
    local options=(-connect "127.0.0.1:${ports[$1]}")
    [ "$1" != postgres ] || options+=(-starttls postgres)
    [[ $(timeout 30 openssl s_client "${options[@]}" </dev/null 2>&1) =~ subject=CN\ ?=\ ?$2 ]]
}
is_refused() { [[ $("read_in_$platform" "$1" 2>&1) == *"Permission denied"* ]]; }

prepare_unit() {
    servers+=(apache)
    a2enmod ssl
    printf '%s\n' "Listen 8446" "<VirtualHost *:8446>" "SSLEngine on" "SSLCertificateFile $key" "</VirtualHost>" >/etc/apache2/ports.conf
    echo "$nginx_site" >/etc/nginx/sites-enabled/site
    echo "$haproxy_site" >>/etc/haproxy/haproxy.cfg
    echo "$postgres_site" | tee -a /etc/postgresql/*/main/postgresql.conf
}
start_unit() {
    printf '[Service]\nLoadCredential=%s:/run/keyhole/credentials.sock\n' "$1" | systemctl edit --stdin "${units[$1]}"
    systemctl start "${units[$1]}"
}
read_in_unit() (
    echo $BASHPID >"$(findmnt -fn -t cgroup2 -o TARGET)$(systemctl show -P ControlGroup "${units[$1]}")/cgroup.procs"
    cat $key
)

rotate_logs() { logrotate --force /etc/logrotate.d/{nginx,haproxy,postgresql-common,apache2}; }
reload_units() { systemctl reload "${units[@]}"; }
main_processes() { systemctl show -P MainPID "${units[@]}"; }
has_reread() { # program, count before
    (($(count_opens "$1") > $2))
}
count_opens() { grep -c "\"program\":\"[^\"]*$1" $audit_log; }
# Only the second process, `cat`, is ever refused.
survive_ordinary_events() {
    local before event opens
    before=$(main_processes)
    for event in rotate_logs reload_units; do
        opens=$(count_opens apache2)
        $event
        eventually has_reread apache2 "$opens"
        for server in "${servers[@]}"; do
            eventually is_refused "$server"
            serves "$server" v4
        done
    done
    [ "$(main_processes)" = "$before" ]
    jq -es 'map(select(.outcome == "refused").program) | unique == ["cat"]' $audit_log
}

# The containers mount /usr.
build_image() {
    mkdir -p image/{usr,etc,dev,run,var/lib/nginx}
    install -d -m 1777 image/tmp
    install -d -o "$uid" image/data
    ln -s usr/{bin,lib,lib64} image
    cp "$usr"/../etc/{passwd,group} image/etc
    echo "daemon off; events {} http { access_log off; $nginx_site }" >image/etc/nginx.conf
    printf 'global\n  maxconn 99\n%s\n' "$haproxy_site" >image/etc/haproxy.cfg
    unshare --mount sh -c "mount --bind $usr image/usr && mount --rbind /dev image/dev &&
        chroot --userspec=$uid image /usr/$postgres/initdb --no-sync --no-locale /data"
    echo "$postgres_site" >>image/data/postgresql.conf
}
prepare_container() {
    build_image
    tar -C image --numeric-owner -c . | docker import - servers
}
start_container() {
    docker volume create -d keyhole "$1"
    docker run -d --name "$1" --network host --user "${users[$1]}" -v "$usr:/usr:ro" -v "$1:/run/secrets:ro" \
        servers sh -c "exec ${commands[$1]}"
}
read_in_container() { docker exec "$1" cat $key; }

prepare_pod() {
    build_image
    "$(dirname "$0")/../kubernetes/image" localhost/servers:test image
}
start_pod() {
    keyhole service update --pods-add shop/web "$1"
    kubectl create --validate=false -n shop -f - <<END
apiVersion: v1
kind: Pod
metadata: {name: $1}
spec:
  hostNetwork: true
  serviceAccountName: web
  terminationGracePeriodSeconds: 0
  containers:
    - name: app
      image: localhost/servers:test
      command: [sh, -c, "exec ${commands[$1]}"]
      securityContext: {runAsUser: ${users[$1]}}
      volumeMounts: [{name: secrets, mountPath: /run/secrets}, {name: usr, mountPath: /usr, readOnly: true}]
  volumes:
    - {name: secrets, csi: {driver: keyhole, readOnly: true, volumeAttributes: {service: $1}}}
    - {name: usr, hostPath: {path: $usr}}
END
}
read_in_pod() { kubectl exec -n shop "$1" -- cat $key; }

cd "$dir"
trap 'touch stop; wait; rm -r "$dir"' EXIT
"prepare_$platform"
certificate v1 | keyhole secret create site.pem -
for server in "${servers[@]}"; do
    grant=source=site.pem,uid=${users[$server]},mode=0400,window=15s
    [ "$server" != postgres ] || grant+=,reads=ignore-forks
    action=signal:${signals[$server]}
    [ "$platform" != unit ] || action=reload
    keyhole service create "$server" --secret "$grant" --on-rotate "$action"
    "start_$platform" "$server"
    eventually serves "$server" v1
    while [ ! -e stop ] && sleep 1; do serves "$server" v || echo "$server has failed"; done >>failed &
done
for version in v1 v2 v3 v4; do
    [ $version = v1 ] || certificate $version | keyhole secret rotate --wait=read --wait-timeout 90s site.pem -
    for server in "${servers[@]}"; do
        eventually is_refused "$server"
        serves "$server" $version
    done
done
[ "$platform" != unit ] || survive_ordinary_events
! grep . failed
