//! How a manager reaches a provider with TLS 1.2: through a real proxy, or directly.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::Command;

use keyhole_tests::{Cluster, Daemon, TestEnv, run, wait};
use rustix::process::Signal;

use super::Team;

/// Linux connects this address to loopback, but it does not look like loopback.
pub(super) const HOST: &str = "0.0.0.0";

fn start_proxy(team: &Team) -> (Daemon, String) {
    let address =
        TcpListener::bind((team.managers[0].address().ip(), 0)).unwrap().local_addr().unwrap();
    let (ip, port) = (address.ip(), address.port());
    let settings = format!("Listen {ip}\nPort {port}\nBasicAuth user pass\n");
    fs::write(team.dir.join("proxy.conf"), settings).unwrap();
    let mut command = Command::new("tinyproxy");
    command.args(["-d", "-c", "proxy.conf"]).current_dir(&team.dir);
    let proxy = Daemon::start(team.managers[0].test_env(), "proxy", command);
    wait::until_started("the proxy", || TcpStream::connect(address).map_err(|_| proxy.log()));
    (proxy, format!("http://user:pass@{address}"))
}

#[test]
#[ignore = "needs root"]
fn only_exempt_servers_bypass_a_proxy() {
    let team = Team::start(1);
    let (mut proxy, url) = start_proxy(&team);
    let trusted = team.dir.join("id.crt").display().to_string();
    let start = |exempt: &str| {
        let variables = [("HTTPS_PROXY", &*url), ("NO_PROXY", exempt), ("SSL_CERT_FILE", &trusted)];
        Cluster::start_with_vars(
            TestEnv::new().into(),
            &[],
            variables.map(|(name, value)| (name.into(), value.into())).into(),
        )
    };
    let warning = |cluster: &Cluster, host: &str, rest: &str| {
        let create = "operator create a --role writer --audience a --claim a=a --issuer";
        let output =
            cluster.keyhole(format!("{create} https://{host}:{}{rest}", team.port).split(' '));
        cluster.ok(["operator", "rm", "a"]);
        output.stderr
    };
    let mut cluster = start("other.test");
    assert_eq!(warning(&cluster, "127.0.0.1", ""), "");
    assert_eq!(warning(&start(HOST), HOST, ""), "");
    assert!(!proxy.log().contains("CONNECT 0.") && !proxy.log().contains("CONNECT 127."));
    assert_eq!(warning(&cluster, HOST, ""), "");
    assert!(proxy.log().contains("Established connection"), "{}", proxy.log());

    assert!(warning(&cluster, HOST, "/moved").contains("302"));
    assert!(warning(&cluster, HOST, "/refusing").contains("403"));
    assert_eq!(team.provider.log().matches("request /refusing").count(), 1, "it is not repeated");
    let other_ca = format!(" --issuer-ca {}", team.dir.join("ca.crt").display());
    assert!(warning(&cluster, HOST, &other_ca).contains("check the operator's --issuer-ca"));
    assert!(cluster.manager().log().contains("cannot get the keys"));

    proxy.signal(Signal::STOP);
    let hung = warning(&cluster, HOST, "");
    assert!(hung.contains("timed out") && hung.contains("NO_PROXY"), "{hung}");
    proxy.kill();
    let dead = warning(&cluster, HOST, "");
    assert!(dead.contains("refused") && dead.contains("NO_PROXY"), "{dead}");
    assert_eq!(warning(&cluster, "127.0.0.1", ""), "");

    let mut old_client = Command::new("openssl");
    old_client.args(["s_client", "-tls1_2", "-connect", &cluster.address().to_string()]);
    assert!(run(old_client, b"").stderr.contains("alert protocol version"));
}
