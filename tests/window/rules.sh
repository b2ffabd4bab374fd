#!/usr/bin/env bash
# Checks the rules of `window=` on a disposable machine with a cluster and Docker: rules.sh events|reloads|rereads|faults|settings
set -euxo pipefail
key=/run/secrets/key

eventually() {
    local deadline=$((SECONDS + 90))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || exit 1
        sleep 0.5
    done
}
says() { [[ $("${@:2}" 2>&1) == *"$1"* ]]; }
inside() { docker exec "$1" busybox "${@:2}"; }
is_open() { says value inside "$1" cat $key; }
is_closed() { says "Permission denied" inside "$1" cat "${2:-$key}"; }
create() { # service, window
    keyhole service create "$1" --secret "source=key,window=$2" --secret plain
    docker volume create -d keyhole "$1"
}
start() { # container, service, Docker's options
    docker run -d --name "$1" --network none -v "$2:/run/secrets:ro" "${@:3}" bb \
        sh -c "exec 3<$key; trap 'busybox cat <&3' USR1; echo ready; while :; do busybox sleep 999 & wait; done"
}
set_window() { keyhole service update --wait --secret-add "source=key,window=$1" web; }
worker() { pgrep --oldest --full 'node worker'; }
in_task() (
    echo $BASHPID >"$(findmnt -fn -t cgroup2 -o TARGET)$(sed -n 's/^0:://p' "/proc/$task/cgroup")/cgroup.procs"
    "$@"
)
read_in_task() { in_task cat $key; }
has_read() { [ "$(grep -c value "/tmp/$1.log")" = "$2" ]; }

events() {
    create web 8s
    start app web --mount type=volume,src=web,dst=/single,volume-subpath=key
    is_open app
    eventually is_closed app
    for route in /run/secrets/.set/key /single /proc/1/fd/3; do
        is_closed app $route
    done
    inside app cat /run/secrets/plain
    set_window 9s
    eventually is_closed app
    docker kill -s USR1 app
    eventually says value docker logs app
    says "LATE OPEN" keyhole status

    start sidecar web
    is_open sidecar
    is_closed app
    docker restart -t 0 app
    is_open app
    eventually is_closed app

    keyhole service open-window web
    is_open app
    says open-window keyhole audit changes
    eventually is_closed app
    keyhole task open-window web
    is_open app
    eventually is_closed app
    echo value 2 | keyhole secret rotate --wait key - 2>&1 | grep -E "at 2[-0-9T:]+Z, .* was refused key"
    is_open app
    says "keyhole service open-window web" keyhole secret status key
    eventually is_closed app
    is_closed app /proc/1/fd/3

    # shellcheck disable=SC2016
    inside app sh -c 'for _ in $(busybox seq 3000); do read -r _ </single; done 2>/dev/null; true'
    lines=$(grep -c 'window of this file' /var/lib/keyhole/node/audit/opens.jsonl)
    ((lines > 0 && lines < 30))
    set_window off
    is_open app
}

reloads() {
    keyhole service create web --secret source=key,window=8s --secret plain
    # At SIGUSR1, the program only claims to be reloading.
    cat >/tmp/server <<END
exec >/tmp/\$1.log 2>&1
load() { cat $key; systemd-notify --ready; }
trap 'systemd-notify --reloading; load' HUP USR1
load
while :; do sleep 999 & wait; done
END
    # shellcheck disable=SC2016
    local by_signal=(-p Type=notify -p 'ExecReload=kill -HUP $MAINPID')
    local credential=(-p LoadCredential=web:/run/keyhole/credentials.sock) units=(wrapped notified signalled)
    start_unit() { systemd-run -u "$1" -p NotifyAccess=all "${@:2}" bash /tmp/server "$1"; }
    start_unit wrapped "${by_signal[@]}" keyhole run --service web --
    start_unit notified "${credential[@]}" -p Type=notify-reload
    start_unit signalled "${credential[@]}" "${by_signal[@]}"
    task=$(systemctl show -P MainPID signalled)
    eventually says "Permission denied" read_in_task
    for unit in "${units[@]}"; do
        systemctl reload "$unit"
        eventually has_read "$unit" 2
    done
    eventually says "Permission denied" read_in_task
    for unit in "${units[@]}"; do
        systemctl kill --kill-whom=main -s USR1 "$unit"
        eventually grep "Permission denied" "/tmp/$unit.log"
    done

    # While systemd does not answer, only the late opens wait.
    mkfifo /tmp/answer
    printf '#!/bin/sh\ntouch /tmp/asked; exec cat /tmp/answer\n' >/usr/local/bin/systemctl
    chmod +x /usr/local/bin/systemctl
    for _ in {1..30}; do read_in_task >>/tmp/flood 2>&1 & done
    eventually test -e /tmp/asked
    says text in_task cat /run/secrets/plain
    [ "$(grep -c "Permission denied" /tmp/flood)" = 0 ]
    rm /usr/local/bin/systemctl
    wait
    [ "$(grep -o "Permission denied" /tmp/flood | wc -l)" = 30 ]

    systemctl stop keyhole-manager
    says "cannot open its own window" in_task keyhole task open-window web
    says "Permission denied" read_in_task
    keyhole task open-window web
    says value read_in_task
    grep '"event":"open-window"' /var/lib/keyhole/node/audit/opens.jsonl
}

rereads() {
    keyhole service create web --secret key --secret plain
    systemd-run -u web -p LoadCredential=web:/run/keyhole/credentials.sock -p ExecReload=true -p ExecReload="cat $key" sleep 999
    cd "$(mktemp -d)"
    cat >compose.yaml <<END
name: shop
secrets: {key: {external: true}}
services:
  app:
    image: bb
    network_mode: none
    command: sh -c 'while busybox sleep 1; do read -r _ <$key; done'
    secrets: [{source: key, x-keyhole: {}}]
END
    keyhole docker compose up -d
    keyhole service export shop_app | sed 's/"key"/"source=key,window=1s"/' >services.toml
    local refusal='would cut it off'
    eventually says "$refusal" keyhole service apply --dry-run -f services.toml
    says "$refusal" keyhole service apply -f services.toml
    says '"sh" on' keyhole service update --secret-add source=key,window=1s shop_app
    sed -i 's/{}/{window: 1s}/' compose.yaml
    says "$refusal" keyhole docker compose up -d
    is_open shop-app-1
    eventually says "unless it is still starting" sh -c 'sed s/=1s/=1h/ services.toml | keyhole service apply --dry-run -f -'
    sed s/=1s/=1s,force-window=true/ services.toml | keyhole service apply --dry-run -f -
    keyhole service update --wait --secret-add source=key,window=1h shop_app
    says "cuts it off" keyhole service apply --dry-run -f services.toml
    keyhole service rollback --wait shop_app
    sed -i 's/1s/1s, force-window: true/' compose.yaml
    keyhole docker compose up -d
    eventually is_closed shop-app-1
    keyhole service update --secret-add source=key,window=2s shop_app

    # Opens count as repeated only if they are a second apart.
    for _ in {1..5}; do systemctl reload web && sleep 1; done
    set_window 1s

    # A reload behind systemd's back ends this server, soon after a good rotation.
    echo value | keyhole secret create other -
    keyhole service create strict --secret source=other,target=key,window=8s --on-rotate signal:HUP
    systemd-run -u strict -p LoadCredential=strict:/run/keyhole/credentials.sock -p Type=exec \
        bash -c "trap 'read -r _ <$key || exit 1' HUP; read -r _ <$key; while :; do sleep 1; done"
    task=$(systemctl show -P MainPID strict)
    echo value 2 | keyhole secret rotate --wait=read --wait-timeout 90s other -
    eventually says "Permission denied" read_in_task
    kill -HUP "$task"
    eventually says "after a refused open" keyhole status
}

faults() {
    create web 8s
    create long 1h
    start app web
    # Unlike a container's, the window of this task depends on the node's record alone.
    keyhole run --service long -- sleep 999 >/dev/null 2>&1 &
    task=$!
    eventually says value read_in_task
    eventually is_closed app
    for fault in "kill -KILL $(worker)" "keyhole node reload" "systemctl restart keyhole-node"; do
        $fault
        eventually inside app cat /run/secrets/plain
        is_closed app
        says value read_in_task
    done
    eventually says "LATE OPEN" keyhole status

    systemctl stop keyhole-node
    rm /run/keyhole/windows.state
    systemctl start keyhole-node
    eventually says "Permission denied" read_in_task

    # This container waits for a manager for longer than its window, which the sidecar measures.
    create late 8s
    systemctl stop keyhole-manager
    start waiting late
    start sidecar web
    is_open sidecar
    eventually is_closed sidecar
    systemctl start keyhole-manager
    eventually says ready docker logs waiting
    eventually is_closed waiting
}

settings() {
    says "both window= and reads=each-use" keyhole service create bad --secret source=key,window=1m,reads=each-use
    says "cannot have a window" keyhole docker run --secret source=key,type=env,window=1m bb true
    keyhole service create web --secret source=key,uid=7,reads=ignore-forks
    says "no grant with window=" keyhole service open-window web
    set_window 90s
    set_window 90s
    keyhole service create renamed --secret source=key,target=pem
    says "add target=pem" keyhole service update --secret-add source=key,window=1m renamed
    says uid=7,reads=ignore-forks,window=90s keyhole service export
    keyhole service update --secret-add source=key,reads=once web
    says uid=7,window=90s keyhole service export
    keyhole service export | sed s/90s/2m/ | keyhole service apply --file -
    says "window 2m" keyhole service inspect --pretty web

    cd "$(mktemp -d)"
    cat >compose.yaml <<END
name: shop
secrets: {key: {external: true}}
services:
  app:
    image: bb
    network_mode: none
    command: busybox sleep 999
    secrets: [{source: key, x-keyhole: {}}]
END
    keyhole docker compose up -d
    sed -i 's/{}/{window: 8s}/' compose.yaml
    keyhole docker compose up -d
    eventually is_closed shop-app-1
    says value keyhole docker compose run --rm -T app busybox cat $key
    is_closed shop-app-1
    echo '    x-keyhole: {env: {KEY: key}}' >>compose.yaml
    says "cannot have a window" keyhole docker compose up -d
}

echo value | keyhole secret create key -
echo text | keyhole secret create plain -
"$1"
