//! The rotator and the delivered option file with Debian 13's MariaDB, whose client verifies
//! certificates by default. `rotator/tests/servers` has the client of the outer machine.

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

/// Prints the TLS cipher of a login with the delivered file: by the client, PyMySQL and mysqlclient.
const CIPHERS: &str = r#"keyhole run --service shop -- sh -ec '
mariadb --defaults-file=/run/secrets/db -Ne "SHOW STATUS LIKE \"Ssl_cipher\""
for driver in pymysql MySQLdb; do
    python3 -c "import $driver; $driver.connect(read_default_file=\"/run/secrets/db\").ping()"
done'"#;

fn restart_server(machine: &Systemd, settings: &str) {
    machine.ok(&format!(
        "printf '[mariadbd]\\nbind-address=10.0.0.1\\n{settings}' > /etc/mysql/mariadb.conf.d/99-test.cnf \
         && systemctl restart mariadb"
    ));
}

#[test]
#[ignore = "needs root"]
fn without_sslmode_tls_is_used_where_offered_and_a_demand_for_verification_is_kept() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    machine.ok("ip addr add 10.0.0.1/32 dev lo && keyhole cluster init --advertise 127.0.0.1:7070");
    restart_server(&machine, "skip-ssl\\ninnodb_force_primary_key=ON");
    machine.ok("mariadb --skip-ssl -e 'CREATE DATABASE shop; CREATE USER shop IDENTIFIED BY \"old\"; GRANT ALL ON shop.* TO shop'");
    machine
        .ok("keyhole rotator add db --source mysql --host 10.0.0.1 --like shop > /tmp/roles.sql");
    machine.ok("mariadb --skip-ssl < /tmp/roles.sql");
    let check = || machine.log_in("keyhole rotator check");
    let refused = check();
    assert!(refused.code == 1 && refused.stderr.contains("replace rotator-ca with"), "{refused:?}");

    // A section of an earlier release.
    machine.ok("sed -i /rotator-ca/d /etc/keyhole/rotator.toml");
    let checked = check();
    assert_eq!(checked.code, 0, "{checked:?}");
    assert!(checked.stderr.contains("the rotator does not verify 10.0.0.1"), "{checked:?}");

    machine.ok("systemctl start keyhole-rotator");
    machine.wait_until("the secret", "keyhole secret inspect db");
    machine.ok("systemctl stop keyhole-rotator && keyhole service create shop --secret db");
    let plain = machine.log_in(CIPHERS);
    assert_eq!((plain.code, plain.stdout.trim()), (0, "Ssl_cipher"), "{plain:?}");

    // As with MySQL, whose server creates a self-signed certificate.
    machine.ok(
        "cd /etc/mysql && for name in server other; do openssl req -x509 -newkey rsa:2048 -nodes \
                -subj /CN=$name -keyout $name.key -out $name.crt; done && chmod 644 server.key",
    );
    restart_server(&machine, "ssl-cert=/etc/mysql/server.crt\\nssl-key=/etc/mysql/server.key");
    let encrypted = machine.log_in(CIPHERS);
    assert!(encrypted.code == 0 && encrypted.stdout.contains("TLS_"), "{encrypted:?}");
    assert_eq!(check().code, 0);

    machine.ok("cp /etc/keyhole/rotator.toml /tmp && echo 'sslmode = \"require\"' >> /etc/keyhole/rotator.toml");
    machine.ok("systemctl start keyhole-rotator && keyhole secret rotate --now db && systemctl stop keyhole-rotator");
    let required = machine.log_in(CIPHERS);
    assert!(required.stdout.contains("TLS_"), "{required:?}");
    assert!(required.stderr.contains("DuplicateSectionError"), "PyMySQL would not use TLS");

    let assert_is_refused = || {
        let refused = check();
        assert!(refused.code == 1 && refused.stderr.contains("TLS certificate"), "{refused:?}");
    };
    machine.ok("cp /tmp/rotator.toml /etc/keyhole && printf 'sslmode = \"verify-full\"\\n\
                sslrootcert = \"/etc/mysql/other.crt\"\\n' >> /etc/keyhole/rotator.toml");
    assert_is_refused();

    // The server's own certificate is generated in memory, and the client verifies it by the password.
    restart_server(&machine, "");
    machine.ok("cp /tmp/rotator.toml /etc/keyhole && echo 'rotator-ca = \"system\"' >> /etc/keyhole/rotator.toml");
    machine.ok("systemctl start keyhole-rotator && keyhole secret rotate --now db && systemctl stop keyhole-rotator");
    let delivered = machine.log_in("keyhole run --service shop -- cat /run/secrets/db").stdout;
    assert!(delivered.contains("ssl=1") && !delivered.contains("verify-server-cert"));

    machine.ok("cp /tmp/rotator.toml /etc/keyhole");
    let login =
        machine.log_in("keyhole run --service rotator -- sh -c 'cat /run/secrets/*'").stdout;
    machine.ok(&format!(
        "echo '{login}ssl-ca=/etc/mysql/other.crt' | keyhole secret rotate --wait rotator-db -"
    ));
    assert_is_refused();
}
