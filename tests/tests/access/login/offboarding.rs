//! A person leaves, and the others go on working.

use keyhole_tests::{client_binary, run};
use serde_json::{Value, json};

use super::{OPS, Team, assert_says};
use crate::cli::terminal::at_terminal;

fn log_in(team: &Team, user: &str, claims: Value) {
    let token = team.token(json!({}), claims);
    assert_says(&run(team.login(user, "ops --token-file -"), token.as_bytes()), 0, "as ops");
}

#[test]
#[ignore = "needs root"]
fn an_update_ends_all_sessions_and_keeps_what_it_does_not_name() {
    let team = Team::start(1);
    let cluster = &team.managers[0];
    team.bind(&format!("{OPS} --secrets web-*"));
    let show = || {
        cluster.ok([
            "operator",
            "inspect",
            "-f",
            "{{.Role}} {{json .Secrets}} {{json .Claims}}",
            "ops",
        ])
    };
    cluster.ok("operator update ops --role admin --claim groups=sre".split(' '));
    assert_eq!(show().trim(), r#"admin ["web-*"] ["groups=sre"]"#);
    cluster.ok("operator update ops --secrets *".split(' '));
    for user in ["admin", "leaver"] {
        log_in(&team, user, json!({"sub": user, "groups": ["sre"]}));
    }

    let refused = team.keyhole("admin", "login ops --managers hunter2");
    assert_says(&refused, 2, "invalid value for '--managers <HOST:PORT>'");
    assert!(!refused.stderr.contains("hunter2"));

    let (client, dir) = (client_binary(), team.dir.display());
    let remove = format!("{} --context-dir {dir}/admin -c prod operator rm ops", client.display());
    assert_says(&at_terminal(&remove, &[], "n\n"), 1, "keyhole operator update ops");
    assert_says(
        &team.keyhole("admin", "operator update ops --claim groups=typo"),
        1,
        "add --force",
    );
    assert_says(&team.keyhole("admin", "operator update ops"), 0, "have ended");
    assert_says(&team.keyhole("leaver", "secret ls"), 1, "log in again");
    log_in(&team, "admin", json!({"groups": ["sre"]}));
    assert_says(&team.keyhole("admin", "audit changes"), 0, "operator.update");
}

#[test]
#[ignore = "needs root"]
fn a_query_follows_the_subject_through_its_names() {
    let team = Team::start(1);
    team.bind(OPS);
    for (sub, email, is_verified, secret) in [
        ("1", "new@example.com", false, "a"),
        ("1", "old@example.com", true, "b"),
        ("1", "new@example.com", true, "c"),
        ("2", "new@example.com", false, "d"),
    ] {
        let claims =
            json!({"sub": sub, "email": email, "email_verified": is_verified, "groups": "ops"});
        log_in(&team, "laptop", claims);
        assert_says(&team.keyhole("laptop", &format!("secret create --generate {secret}")), 0, "");
    }
    let query = |line: &str| team.managers[0].keyhole(line.split(' '));
    let exposed = query("audit exposed --operator new@example.com --format {{.Secret}}");
    assert_eq!(exposed.stdout, "a\nb\nc\n");
    assert_says(&query("audit exposed --operator 1"), 0, "ends no later than");
    assert_says(&query("audit exposed --operator newest@example.com"), 1, "an earlier address");
    let changes = query("audit changes --actor old@example.com --format {{.Actor}}");
    assert_eq!(changes.stdout.lines().count(), 3);
}
