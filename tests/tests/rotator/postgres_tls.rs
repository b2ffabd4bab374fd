//! The rotator gives its password only to a PostgreSQL server that has proved who it is.

use keyhole_tests::TestEnv;
use keyhole_tests::systemd::Systemd;

const SERVER: &str = r#"set -e
ip addr add 10.0.0.1/32 dev lo && keyhole cluster init --advertise 127.0.0.1:7070
cd /etc/postgresql/*/main
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=db \
    -addext subjectAltName=IP:10.0.0.1 -keyout db.key -out /etc/db.crt
chown postgres db.key
printf "listen_addresses='*'\nssl_cert_file='/etc/db.crt'\nssl_key_file='$PWD/db.key'\n" >conf.d/test.conf
echo 'host all all 10.0.0.1/32 scram-sha-256' >>pg_hba.conf
systemctl restart postgresql && cd /
until pg_isready; do sleep 0.1; done
runuser -u postgres -- psql -c 'CREATE ROLE shop LOGIN' -c 'CREATE DATABASE shop OWNER shop'
keyhole rotator add db --source postgres --host 10.0.0.1 --like shop | runuser -u postgres -- psql"#;

#[test]
#[ignore = "needs root"]
fn a_remote_server_is_verified_or_gets_no_plain_password() {
    let test_env = TestEnv::new();
    let machine = Systemd::boot(&test_env, &[]);
    machine.ok(SERVER);
    let check_with = |edit: &str| {
        machine
            .log_in(&format!("sed -i '{edit}' /etc/keyhole/rotator.toml && keyhole rotator check"))
    };
    let refused = check_with("");
    assert!(refused.code == 1 && refused.stderr.contains("set rotator-ca to"), "{refused:?}");
    let verified = check_with("s,\"system\",\"/etc/db.crt\",");
    assert_eq!(verified.code, 0, "{verified:?}");

    // As an impostor would, the server now asks for passwords in plain text.
    machine.ok("sed -i '$s/scram-sha-256/password/' /etc/postgresql/*/main/pg_hba.conf && systemctl restart 'postgresql@*'");
    machine.wait_until("the server", "pg_isready");
    assert_eq!(check_with("").code, 0);
    let unverified = check_with("/rotator-ca/d");
    assert!(unverified.code == 1 && unverified.stderr.contains("in plain text"), "{unverified:?}");
}
