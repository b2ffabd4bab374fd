//! The README from top to bottom, on a minimal Debian 13, for a user with rustup and sudo.
//!
//! `scripts/soak newcomer` prepares the machine's files, and names them in `KEYHOLE_NEWCOMER`. There is
//! no network, so the packages and crates are downloaded beforehand, but not installed.

use std::path::Path;

use keyhole_tests::TestEnv;
use keyhole_tests::engine::busybox;
use keyhole_tests::systemd::Systemd;
use keyhole_tests::transcript::blocks;

/// Stand-ins for the images that the README pulls. See `tests/images/databases`.
const IMPORT_IMAGES: &str = r#"set -e
docker import /tmp/test/image.tar busybox
docker import -c 'ENV PATH=/usr/lib/postgresql/17/bin:/usr/sbin:/usr/bin PGDATA=/var/lib/postgresql/18/docker' \
    -c 'ENTRYPOINT ["/entrypoint"]' -c 'CMD ["postgres"]' /srv/postgres.tar postgres:18
docker import -c 'CMD while sleep 1; do psql -tAc "SELECT session_user" "$DATABASE_URL"; done' /srv/postgres.tar shop"#;

/// Finds a block of the README, or of the pages to which it leads.
fn readme_block(start: &str) -> String {
    let pages = [
        include_str!("../../../README.md"),
        include_str!("../../../docs/start/install.md"),
        include_str!("../../../docs/rotate/compose-database.md"),
    ];
    let found = pages.into_iter().flat_map(blocks).find(|block| block.text.starts_with(start));
    found.unwrap_or_else(|| panic!("no block begins with {start:?}")).text
}

/// Types each line in the clone, without a time limit, and prints what it costs.
fn type_as_user(machine: &Systemd, block: &str) {
    for line in block.lines() {
        println!("$ {line}");
        let script = format!("su - dev -c 'cd keyhole && time {line}'");
        assert!(machine.login_command(&script).status().unwrap().success(), "{line}");
        println!("{}", machine.run("du -sh /home/dev/keyhole/target").stdout);
    }
}

#[test]
#[ignore = "scripts/soak newcomer prepares the machine"]
fn the_readme_works_with_only_the_packages_that_it_names() {
    let root = std::env::var_os("KEYHOLE_NEWCOMER").expect("scripts/soak newcomer sets it");
    let test_env = TestEnv::new();
    let disk = test_env.small_disk("disk", 8192);
    let machine = Systemd::boot_distribution(&test_env, &disk, Path::new(&root));
    // Debian's installer writes this file, and mmdebstrap does not.
    machine.ok("printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' $(hostname) > /etc/hosts");
    assert_eq!(machine.run("which cc git python3 docker psql").stdout, "");

    for start in ["sudo apt update", "scripts/demo ", "scripts/package "] {
        type_as_user(&machine, &readme_block(start));
    }
    assert_eq!(machine.ok("find /home/dev ! -user dev"), "");
    machine.ok("mv /home/dev/keyhole/target/packages/*.deb /tmp && rm -r /home/dev/keyhole");

    let as_root = |line: &str| {
        let output = machine.login_command(&format!("cd /tmp && {line}")).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    let install = readme_block("apt update");
    let (set_up, read) = install.trim_end().rsplit_once('\n').unwrap();
    for line in set_up.lines() {
        as_root(line);
    }
    busybox(&machine.dir().join("image"), &[]);
    as_root(IMPORT_IMAGES);
    assert_eq!(as_root(read), "correct horse");
    as_root("printf 'battery staple' | keyhole secret rotate --wait db_password -");
    assert_eq!(as_root(read), "battery staple");

    as_root(&readme_block("apt install"));
    std::fs::write(machine.dir().join("compose.yaml"), readme_block("name: shop")).unwrap();
    as_root("cd /tmp/test && keyhole docker compose up -d");
    machine.wait_until("a login", "docker logs shop-web-1 | grep shop_a");
    as_root("keyhole secret rotate --wait --wait-timeout 5m shop_db_login");
    machine.wait_until("a login with the new password", "docker logs shop-web-1 | grep shop_b");
}
