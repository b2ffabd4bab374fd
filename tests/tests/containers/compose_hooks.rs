//! `pre_start` hooks, which need a newer Docker Compose than Debian's. `scripts/test-stores` installs it.

use std::fs;

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

const PROJECT: &str = r#"
name: shop
services:
  web:
    image: bb
    command: sleep 1000
    stop_signal: SIGKILL
    deploy: {replicas: 2}
    volumes: [".:/out"]
    secrets: [pw]
    x-keyhole: {env: {PW: pw}, on-rotate: restart}
    pre_start:
      - command: [sh, -c, 'echo $$(cat /run/secrets/pw) $$PW >> /out/log; [ $$PW != bad ]']
      - image: other
        user: "1000"
        environment: {PW: own}
        command: [sh, -c, '[ $$PW = own ] && cat /run/secrets/pw']
secrets:
  pw: {file: pw.txt}
"#;

#[test]
#[ignore = "scripts/test-stores installs the newest Docker Compose"]
fn a_pre_start_hook_has_the_files_and_variables_of_its_service() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    let program = std::env::var_os("KEYHOLE_NEWEST_COMPOSE").expect("scripts/test-stores sets it");
    fs::copy(program, machine.dir().join("docker-compose")).unwrap();
    fs::write(machine.dir().join("compose.yaml"), PROJECT).unwrap();
    machine.ok("install -D -t /usr/local/lib/docker/cli-plugins /tmp/test/docker-compose");
    machine.ok("keyhole cluster init --advertise 127.0.0.1:7070");
    machine.start_docker();
    machine.ok("docker tag bb other");
    let compose = |value: &str, args: &str| {
        let output = machine.run(&format!(
            "cd /tmp/test && umask 022 && printf {value} > pw.txt && keyhole docker compose {args}"
        ));
        assert!(!output.stderr.contains("keyhole: warning"), "{output:?}");
        output
    };

    let started = compose("one", "up -d");
    assert_eq!(started.code, 0, "{started:?}");
    assert_eq!(compose("one", "exec -T web sh -c 'echo $PW'").stdout, "one\n");
    compose("one", "stop");
    let started = compose("two", "start");
    assert_eq!(started.code, 0, "{started:?}");

    compose("two", "stop");
    assert_ne!(compose("bad", "up -d").code, 0);
    assert_eq!(machine.ok("docker ps -q"), "");
    assert_eq!(compose("three", "up -d").code, 0);
    assert_eq!(machine.ok("cat /tmp/test/log"), "one one\ntwo two\nbad bad\nthree three\n");
    assert_eq!(compose("three", "down -v").code, 0);
    assert_eq!(machine.ok("keyhole service ls -q; docker ps -aq"), "");
}
