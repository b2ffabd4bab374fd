#!/bin/bash
# The scenes of tests/tests/fallback.rs. The machine has the service `web` with the secret `pw`, whose value is `one`.
set -euxo pipefail
cd /tmp/test
WAIT=(--wait=read --wait-timeout 60s)

# Runs a command, and checks its exit code and its output.
says() {
    local code=0
    "${@:3}" >said 2>&1 || code=$?
    cat said
    [ "$code" = "$1" ] && grep -qE -- "$2" said
}
eventually() {
    local deadline=$((SECONDS + 100))
    until { "$@"; } 2>/dev/null; do
        [ $SECONDS -lt $deadline ] || { keyhole status; "$@"; }
        sleep 0.3
    done
}
rotate() { printf %s "$2" | keyhole secret rotate "${@:3}" "$1" -; }
files_of() { keyhole run --service "$1" -- sh -c 'cat /run/secrets/*'; }
all_serve() { [ "$(cat /run/web-*/served)" = "$(sed "s/.*/$1/" replicas)" ]; }
has_fallback() { says 0 'FELL BACK' keyhole status; }

# Starts replicas that read their files once, and exit when these contain a line of the file `rejected`.
start() {
    echo typo >rejected
    cat >app <<'END'
value=$(cat /run/secrets/*)
until echo "$value" | grep -qFf /tmp/test/rejected; do
    [ -e "$1" ] || echo "$value" >"$1"
    sleep 0.3
done
exit 3
END
    cat >/etc/systemd/system/web@.service <<'END'
[Service]
LoadCredential=web:/run/keyhole/credentials.sock
RuntimeDirectory=web-%i
ExecStart=/bin/sh /tmp/test/app /run/web-%i/served
END
    keyhole service update --wait web --on-rotate restart --update-monitor 2s
    systemctl daemon-reload
    printf '%s\n' "$@" >replicas
    for replica; do
        systemctl start "web@$replica"
        eventually test -s "/run/web-$replica/served"
    done
}

typo_in_a_field() {
    printf '{"key": "a"}' | keyhole secret create login -
    printf '+{{ secret "login" | field "key" }}+{{ secret "pw" }}' | keyhole secret apply --template url -
    keyhole service update web --secret-rm pw --secret-add source=login,field=key,target=key --secret-add url
    keyhole service create other --secret url --on-rotate restart
    start 1 2
    local run
    run=$(systemctl show -P InvocationID web@1)
    says 1 'web: fell back from version 2 to version 1 of login' rotate login '{"key": "typo"}' "${WAIT[@]}"
    eventually all_serve a+a+one
    [ "$(systemctl show -P InvocationID web@1)" = "$run" ]
    [ "$(files_of other)" = +typo+one ]
}

is_reported() {
    says 1 'FELL BACK +web +fell back from version 2 to version 1 of login' keyhole status --check
    grep -q retry said
    says 0 'web fell back .* because web@2.service' keyhole secret status login
    says 1 'not every service has it' keyhole secret status --wait login
    says 0 'service.fallback .*login v1.*web@2.service' keyhole audit changes --secret login
    says 0 'login +1, 2 ' keyhole audit exposed --service web --since 1s
}

other_input_rotates() {
    says 0 'it stays there until' keyhole secret update --no-fallback url
    says 1 'also has a value that has failed' rotate pw two --canary
    rotate pw two --wait
    [ "$(files_of web)" = a+a+two ]
    keyhole secret status "${WAIT[@]}" pw
    all_serve a+a+two
}

both_inputs_fail() {
    local run
    run=$(systemctl show -P InvocationID web@1 web@2 | grep .)
    says 1 'secret retry pw' rotate pw typo "${WAIT[@]}"
    says 1 'fell back' keyhole secret retry "${WAIT[@]}" pw
    eventually all_serve a+a+two
    says 0 'web fell back' keyhole secret status url
    keyhole secret rollback "${WAIT[@]}" --to 2 pw
    systemctl show -P InvocationID web@1 web@2 | grep -F "$run"
}

survives_restarts() {
    systemctl stop keyhole-manager
    systemctl restart web@1
    eventually all_serve a+a+two
    systemctl start keyhole-manager
    eventually keyhole node status --wait
    keyhole service update --wait web --label-add a=b
    [ "$(files_of web)" = a+a+two ]
}

is_repaired() {
    rotate login '{"key": "b"}' --canary=2s "${WAIT[@]}"
    all_serve b+b+two
    if has_fallback; then false; fi
    says 1 'warning: version 2 of login has failed in an earlier rollout' keyhole secret rollback "${WAIT[@]}" login
    eventually all_serve b+b+two
}

database_changes_later() {
    start 1
    echo two >rejected
    says 1 'update-failure-action rollback web' rotate pw two "${WAIT[@]}"
    keyhole service update web --update-failure-action rollback
    keyhole service update web --update-parallelism 1
    says 0 'update-failure-action = "rollback"' keyhole service export
    keyhole service export >services.toml
    keyhole service apply --file services.toml
    eventually all_serve one
    printf 'one\ntypo\n' >rejected
    eventually all_serve two
    eventually keyhole secret status "${WAIT[@]}" pw
}

leak() {
    says 1 'fell back from version 3 to version 2' rotate pw typo "${WAIT[@]}"
    printf typo | keyhole secret apply --wait --no-fallback pw -
    [ "$(files_of web)" = typo ]
    rotate pw four "${WAIT[@]}"
    says 1 'is paused' rotate pw typo --no-fallback "${WAIT[@]}"
    [ "$(files_of web)" = typo ]
}

weak_key_pair() {
    for name in old new; do
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=site -days 90 -keyout $name.key -out $name.crt
    done
    keyhole secret apply crt=old.crt key=old.key
    keyhole service update web --secret-rm pw --secret-add crt --secret-add key
    start 1 2
    sed -n 2p new.key >>rejected
    keyhole secret rotate crt new.crt
    says 1 'fell back' keyhole secret rotate "${WAIT[@]}" key new.key
    eventually cmp /run/web-1/served /run/web-2/served
    [ "$(files_of web)" = "$(cat old.crt old.key)" ]
    says 0 'gets the failed value again' keyhole secret update --no-fallback key
    keyhole secret status --wait crt
    [ "$(files_of web)" = "$(cat new.crt new.key)" ]
    keyhole secret rollback "${WAIT[@]}" crt=1 key=1
}

typo_in_a_template() {
    template() { printf '%s={{ secret "pw" }}' "$1" | keyhole secret apply --template "${@:2}" config -; }
    template password
    keyhole service update --wait web --secret-rm crt --secret-rm key --secret-add config
    systemctl restart web@1 web@2
    eventually all_serve password=one
    says 1 'to correct the template' template typo "${WAIT[@]}"
    eventually all_serve password=one
    says 1 'not every service has it' rotate pw two --wait
    template pass "${WAIT[@]}"
    all_serve pass=two

    # The template is correct, and the application accepts it only later.
    echo early >>rejected
    says 1 'if the template is correct: keyhole secret retry pw' template early "${WAIT[@]}"
    echo typo >rejected
    keyhole secret retry pw
    eventually all_serve early=two
    template pass "${WAIT[@]}"
}

# systemd ends a unit whose probe fails, and soon gives it up.
probe_fails_with_the_older_version() {
    cat >/etc/systemd/system/web@.service <<'END'
[Unit]
StartLimitBurst=2
[Service]
LoadCredential=web:/run/keyhole/credentials.sock
RuntimeDirectory=web-%i
Restart=on-failure
ExecStart=/bin/sh -c 'trap "exit 0" TERM; cat /run/secrets/pw >/run/web-%i/served; sleep 999 & wait'
ExecStartPost=/bin/sh -c 'until [ -s /run/web-%i/served ]; do sleep 0.1; done; ! grep -f /tmp/test/rejected /run/web-%i/served'
END
    systemctl daemon-reload
    rotate pw six "${WAIT[@]}"
    echo seven >rejected
    says 1 'fell back' rotate pw seven "${WAIT[@]}"
    eventually says 0 'it has recovered' keyhole secret status pw
    echo six >rejected
    systemctl reset-failed web@1
    says 1 failed systemctl restart web@1
    eventually all_serve seven
}

canary_during_a_pause() {
    keyhole service update web --update-failure-action pause
    says 1 'is paused' rotate pw typo "${WAIT[@]}"
    rotate pw three --canary=2s "${WAIT[@]}"
    all_serve pass=three
}

"$1"
