//! Renewals of an operator whose file has several copies.

use std::fs::{self, File};
use std::time::SystemTime;

use keyhole_tests::{Cluster, plain_command, wait};

use crate::status::overview::DAY;

#[test]
#[ignore = "needs root"]
fn a_lasting_copy_renews_itself_and_no_renewal_cuts_off_or_hides_another() {
    let cluster = Cluster::start();
    let dir = cluster.test_env().dir().join("contexts");
    let option = format!("--context-dir={}", dir.display());
    let file = cluster.ok(["operator", "create", "ci", "--role=writer", "--out=-"]);
    for name in ["job", "laptop"] {
        cluster.ok_with([&option, "context", "create", name, "--from=-"], file.as_bytes());
    }
    let run = |name, line: &str| {
        let mut command = plain_command();
        command.args([&option, "--context", name]).args(line.split(' '));
        let output = keyhole_tests::run(command, b"");
        assert_eq!(output.code, 0, "{line}: {output:?}");
    };
    let is_listed = || cluster.ok(["status"]).contains("ENDS SOON");

    cluster.ok(["cluster", "ca", "--rotate"]);
    assert!(is_listed());
    run("job", "operator renew");
    assert!(!is_listed());
    let path = dir.join("laptop/operator.toml");
    let before = fs::read(&path).unwrap();
    // Just after a renewal, a command may still have read the file that was replaced.
    wait::until("the older copy to be noticed", || {
        run("laptop", "secret ls");
        if is_listed() { Ok(()) } else { Err("it is not listed".to_owned()) }
    });
    run("job", "operator renew");
    assert!(is_listed() && fs::read(&path).unwrap() == before);

    File::open(&path).unwrap().set_modified(SystemTime::now() - 2 * DAY).unwrap();
    run("laptop", "secret ls");
    assert!(!is_listed());
    cluster.ok(["cluster", "update", "--forget-former-ca"]);
    run("laptop", "secret ls");
}
