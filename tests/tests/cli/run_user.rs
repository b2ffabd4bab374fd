//! `keyhole run` as, and for, a user other than root.

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

/// Logs the variable `PW`.
const WITH_VARIABLE: &str = "[Service]
LoadCredential=web:/run/keyhole/credentials.sock
ExecStart=/usr/bin/keyhole run --service web --env PW=pw -- sh -c 'echo $$PW; exec sleep 1000'
StandardOutput=append:/tmp/test/%p
";

#[test]
#[ignore = "needs root"]
fn an_ordinary_user_gets_variables_only_in_a_unit_of_the_service() {
    let test_env = TestEnv::new();
    let user = format!("{WITH_VARIABLE}User=nobody");
    let dynamic = format!("{WITH_VARIABLE}DynamicUser=yes");
    let other = user.replace("=web:", "=other:");
    let forged = user.replace("LoadCredential=web:", "SetCredential=web:");
    let units = [
        ("user.service", &*user),
        ("dynamic.service", &dynamic),
        ("other.service", &other),
        ("forged.service", &forged),
    ];
    let systemd = Systemd::boot(&test_env, &units);
    systemd.start_manager("one");
    systemd.ok("keyhole service create other --any-node --secret pw");
    systemd.ok("keyhole service update web --on-rotate restart --update-monitor 1s");
    systemd.ok("systemctl start user dynamic");
    systemd.wait_until("both units", "cd /tmp/test && grep -x one user && grep -x one dynamic");
    systemd.ok("printf two | keyhole secret rotate --wait=read --wait-timeout 60s pw -");
    assert_eq!(systemd.ok("cd /tmp/test && cat user dynamic"), "one\ntwo\none\ntwo\n");

    for (unit, advice) in
        [("other", "add: LoadCredential=web:"), ("forged", "cannot see its secrets")]
    {
        systemd.ok(&format!("systemctl start {unit}"));
        systemd.wait_until(
            "the exit",
            &format!("systemctl show -P ExecMainStatus {unit} | grep -x 125"),
        );
        let log = systemd.ok(&format!("cat /tmp/test/{unit}"));
        assert!(log.contains(advice) && !log.contains("two"), "{log}");
    }
}

#[test]
#[ignore = "needs root"]
fn another_user_gets_its_own_home_unless_the_caller_chose_one() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[]);
    systemd.start_manager("one");
    systemd.ok("systemctl start keyhole-node && keyhole node status --wait");
    for (variables, uid, expected) in [
        ("USER=root LOGNAME=root", 33, "/var/www www-data www-data"),
        ("USER=root LOGNAME=root", 4242, "/"),
        ("-u HOME", 33, "/var/www www-data www-data"),
        ("HOME=/srv/app USER=root", 33, "/srv/app www-data www-data"),
    ] {
        let output = systemd.log_in(&format!(
            "env {variables} keyhole run --service web --uid {uid} -- sh -c 'echo $HOME $USER $LOGNAME'"
        ));
        assert_eq!(output.stdout.trim(), expected, "{variables} {uid}: {}", output.stderr);
    }
}

#[test]
#[ignore = "needs root"]
fn a_user_gets_its_own_group_unless_gid_names_another() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[]);
    systemd.start_manager("one");
    systemd.ok("systemctl start keyhole-node && keyhole node status --wait");
    systemd.ok("groupadd -g 702 report && useradd -r -u 701 -g report report");
    for (grant, ids, groups) in [
        ("gid=701,mode=0444", "--uid 701", "702"),
        ("gid=4242", "--uid 4242", "4242"),
        ("uid=701,gid=701,mode=0440", "--uid 701", "702"),
        ("uid=0,gid=701,mode=0440", "--uid 701 --gid 701", "701"),
    ] {
        systemd
            .ok(&format!("keyhole service update web --secret-add source=pw,target=db/pw,{grant}"));
        let output = systemd.log_in(&format!(
            "keyhole run --service web {ids} -- sh -c 'id -G; cat /run/secrets/db/pw'"
        ));
        assert_eq!(output.stdout, format!("{groups}\none"), "{grant} {ids}: {}", output.stderr);
    }
    let output = systemd.log_in("keyhole run --service web --uid 701 --env PW=db/pw -- true");
    assert!(output.code == 125 && output.stderr.contains("add --gid"), "{output:?}");
}
