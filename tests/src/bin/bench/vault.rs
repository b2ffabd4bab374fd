//! Part v of the benchmark. Keyhole and Vault with its agent alternate at the same work.
//!
//! Both have Raft on the same disk, an audit file, and values of 1 KiB. Where there is a choice, it is in Vault's favour: its
//! callers and its agent need no TLS, the root token writes, `performance_multiplier` is 1, and the agent writes to tmpfs and
//! asks each second, although its default is five minutes.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use keyhole_tests::operator::Operator;
use keyhole_tests::{Daemon, Machine, TestEnv, free_address, run, wait};
use serde_json::{Value, json};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::runtime::Runtime;

use crate::create::{connect, create_all};
use crate::figure::{Figure, median};
use crate::resources::{memory, node_memory};
use crate::swarm::read_response;

const CHANGES: u32 = 15;
const ROUNDS: usize = 7;
const WRITE_ROUND_INTERVAL: Duration = Duration::from_millis(400);
const KILLS: usize = 5;
const VAULT_TIMEOUT: Duration = Duration::from_secs(60);

struct Server {
    daemon: Option<Daemon>,
    address: SocketAddr,
    settings: PathBuf,
}

struct Vault<'a> {
    test_env: &'a TestEnv,
    servers: Vec<Server>,
    token: String,
    unseal_key: String,
}

pub(crate) fn measure() -> Vec<Figure> {
    if Command::new("vault").arg("version").output().is_err() {
        eprintln!("bench: part v is skipped, because 'vault' is not installed; conda-forge has it");
        return Vec::new();
    }
    let mut machine = Machine::start();
    let test_env = machine.node.test_env().clone();
    let runtime = Runtime::new().expect("a runtime");
    let mut vault = Vault::start(&test_env);
    let mut figures = deliveries(&mut machine, &vault, &runtime);
    figures.extend([1, 16].map(|callers| runtime.block_on(writes(&machine, &vault, callers))));
    drop(machine);
    figures.push(failover(&mut vault, &runtime));
    figures
}

fn ratio(name: &str, times: f64, [keyhole, vault]: [f64; 2]) -> Figure {
    Figure::new('v', name, times, "x").with("Keyhole", keyhole).with("Vault", vault)
}

fn deliveries(machine: &mut Machine, vault: &Vault<'_>, runtime: &Runtime) -> Vec<Figure> {
    let task = machine.web("first");
    let disk = vault.test_env.small_disk("agent", 1);
    let file = disk.mount_point().join("pw");
    let agent = vault.agent(&file);
    let operator =
        runtime.block_on(Operator::connect(machine.cluster.socket())).expect("it serves");
    let mut connection = runtime.block_on(vault.connect(0));
    let mut took = [Vec::new(), Vec::new()];
    for number in 0..CHANGES {
        let value = format!("{number:01024}");
        let until = |start: Instant, read: &dyn Fn() -> Option<String>| {
            while read().as_ref() != Some(&value) {
                assert!(start.elapsed() < VAULT_TIMEOUT, "the value does not come");
                std::thread::sleep(Duration::from_micros(500));
            }
            start.elapsed().as_secs_f64() * 1e3
        };
        // The changes are spread evenly over the agent's second.
        std::thread::sleep(Duration::from_secs(1) * number / CHANGES);
        let start = Instant::now();
        assert!(runtime.block_on(put(&mut connection, &vault.token, "pw", &value)));
        took[1].push(until(start, &|| fs::read_to_string(&file).ok()));
        let start = Instant::now();
        runtime.block_on(operator.rotate("pw", value.as_bytes())).expect("a version");
        took[0].push(until(start, &|| task.text(machine.secret_path("pw")).ok()));
    }
    let took = took.map(|all| median(&all));
    let used = [node_memory(&mut machine.node).total(), memory(agent.pid()).rss];
    vec![
        ratio("sooner from a change to the new bytes (ms)", took[1] / took[0], took),
        ratio("less memory for one application (RSS, MiB)", used[1] / used[0], used),
    ]
}

async fn writes(machine: &Machine, vault: &Vault<'_>, callers: usize) -> Figure {
    let operators = connect(machine.cluster.socket(), callers).await;
    let mut rates = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        let names = (0..4000).map(|number| format!("w{callers}-{round}-{number}"));
        rates[0].push(create_all(&operators, names, WRITE_ROUND_INTERVAL).await);
        let mut connections = Vec::new();
        for _ in 0..callers {
            connections.push(vault.connect(0).await);
        }
        let start = Instant::now();
        let writers = connections.into_iter().enumerate().map(|(caller, mut connection)| {
            let token = vault.token.clone();
            tokio::spawn(async move {
                let mut count = 0_u32;
                while start.elapsed() < WRITE_ROUND_INTERVAL {
                    assert!(
                        put(
                            &mut connection,
                            &token,
                            &format!("w{callers}-{round}-{caller}-{count}"),
                            &"k".repeat(1024)
                        )
                        .await
                    );
                    count += 1;
                }
                count
            })
        });
        let counts = futures::future::try_join_all(writers).await;
        rates[1].push(
            f64::from(counts.expect("no panic").iter().sum::<u32>())
                / start.elapsed().as_secs_f64(),
        );
    }
    let rates = rates.map(|all| median(&all));
    ratio(&format!("more writes a second, {callers} at a time"), rates[0] / rates[1], rates)
}

fn failover(vault: &mut Vault<'_>, runtime: &Runtime) -> Figure {
    let mut managers = keyhole_tests::Cluster::start_many(3);
    for number in 1..3 {
        vault.add_server();
        vault.ok(
            number,
            &["operator", "raft", "join", &format!("http://{}", vault.servers[0].address)],
        );
        vault.unseal(number);
    }
    let mut took = [Vec::new(), Vec::new()];
    for round in 0..KILLS {
        let lost = vault.leader();
        let mut connection = runtime.block_on(vault.connect((lost + 1) % 3));
        vault.servers[lost].daemon.take().expect("it runs").kill();
        let start = Instant::now();
        while !runtime.block_on(put(&mut connection, &vault.token, "failover", "v")) {
            assert!(start.elapsed() < VAULT_TIMEOUT, "Vault elects no leader");
            std::thread::sleep(Duration::from_millis(20));
        }
        took[1].push(start.elapsed().as_secs_f64());
        vault.run_server(lost);
        vault.unseal(lost);
        took[0].push(crate::cluster::kill_leader(&mut managers, runtime, round));
    }
    let took = took.map(|all| median(&all));
    ratio("sooner from kill -9 of the leader to a write (s)", took[1] / took[0], took)
}

/// Returns whether Vault has stored it.
async fn put(connection: &mut BufReader<TcpStream>, token: &str, name: &str, value: &str) -> bool {
    let body = json!({"data": {"value": value}}).to_string();
    let request = format!(
        "POST /v1/secret/data/{name} HTTP/1.1\r\nHost: v\r\nX-Vault-Token: {token}\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    connection.write_all(request.as_bytes()).await.expect("Vault reads");
    read_response(connection).await.starts_with("HTTP/1.1 200")
}

impl<'a> Vault<'a> {
    fn start(test_env: &'a TestEnv) -> Self {
        let mut vault =
            Self { test_env, servers: Vec::new(), token: String::new(), unseal_key: String::new() };
        vault.add_server();
        let keys = vault.ok(0, &["operator", "init", "-key-shares=1", "-key-threshold=1"]);
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        vault.token = text(&keys["root_token"]);
        vault.unseal_key = text(&keys["unseal_keys_hex"][0]);
        vault.unseal(0);
        vault.ok(
            0,
            &[
                "audit",
                "enable",
                "file",
                &format!("file_path={}/vault.audit", test_env.dir().display()),
            ],
        );
        vault.ok(0, &["secrets", "enable", "-path=secret", "kv-v2"]);
        vault.ok(0, &["kv", "put", "secret/pw", "value=first"]);
        vault.ok(
            0,
            &["operator", "raft", "autopilot", "set-config", "-server-stabilization-time=1s"],
        );
        vault
    }

    fn command(&self, server: usize, args: &[&str]) -> Command {
        let mut command = Command::new("vault");
        command
            .args(args)
            .env("HOME", self.test_env.dir())
            .env("DBUS_SESSION_BUS_ADDRESS", "/dev/null");
        command.env("VAULT_ADDR", format!("http://{}", self.servers[server].address));
        command.envs([
            ("VAULT_TOKEN", self.token.as_str()),
            ("VAULT_FORMAT", "json"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ]);
        command
    }

    /// Repeats a command until the server is ready for it.
    fn ok(&self, server: usize, args: &[&str]) -> Value {
        wait::until_within(VAULT_TIMEOUT, args[0], || match run(self.command(server, args), b"") {
            output if output.code == 0 => {
                Ok(serde_json::from_str(&output.stdout).unwrap_or_default())
            }
            output => Err(output.stderr),
        })
    }

    fn add_server(&mut self) {
        let number = self.servers.len();
        let dir = self.test_env.dir().join(format!("vault-{number}"));
        fs::create_dir(&dir).expect("the folder is ours");
        let [address, peers] = [(); 2].map(|()| free_address());
        let text = json!({
            "api_addr": format!("http://{address}"),
            "cluster_addr": format!("https://{peers}"),
            "disable_mlock": true,
            "storage": {"raft": {"path": dir, "node_id": number.to_string(), "performance_multiplier": 1}},
            "listener": [{"tcp": {"address": address, "cluster_address": peers, "tls_disable": true}}],
        });
        let settings = dir.with_extension("json");
        fs::write(&settings, text.to_string()).expect("the folder is ours");
        self.servers.push(Server { daemon: None, address, settings });
        self.run_server(number);
    }

    fn run_server(&mut self, number: usize) {
        let command = self.command(
            number,
            &["server", &format!("-config={}", self.servers[number].settings.display())],
        );
        self.servers[number].daemon = Some(Daemon::start(self.test_env, "vault", command));
    }

    fn unseal(&self, server: usize) {
        self.ok(server, &["operator", "unseal", &self.unseal_key]);
    }

    /// Waits until all three servers vote and answer.
    fn leader(&self) -> usize {
        wait::until_within(VAULT_TIMEOUT, "three voters", || {
            let answers =
                [0, 1, 2].map(|server| self.ok(server, &["operator", "raft", "list-peers"]));
            let servers =
                answers[2]["data"]["config"]["servers"].as_array().cloned().unwrap_or_default();
            let leader = servers
                .iter()
                .find(|server| server["leader"] == true)
                .and_then(|server| server["node_id"].as_str()?.parse().ok());
            let voters = servers.iter().filter(|server| server["voter"] == true).count();
            match leader {
                Some(leader) if voters == 3 => Ok(leader),
                _ => Err(format!("{servers:?}")),
            }
        })
    }

    fn agent(&self, file: &std::path::Path) -> Daemon {
        let token = self.test_env.dir().join("token");
        fs::write(&token, &self.token).expect("the folder is ours");
        let text = format!(
            "auto_auth {{ method \"token_file\" {{ config = {{ token_file_path = {token:?} }} }} }}\n\
             template_config {{ static_secret_render_interval = \"1s\" }}\n\
             template {{\n destination = {file:?}\n contents = \"{{{{ with secret \\\"secret/data/pw\\\" }}}}{{{{ .Data.data.value }}}}{{{{ end }}}}\"\n}}\n"
        );
        let settings = self.test_env.dir().join("agent.hcl");
        fs::write(&settings, text).expect("the folder is ours");
        let agent = Daemon::start(
            self.test_env,
            "agent",
            self.command(0, &["agent", &format!("-config={}", settings.display())]),
        );
        wait::until("the agent's file", || fs::read(file).map_err(|error| error.to_string()));
        agent
    }

    async fn connect(&self, server: usize) -> BufReader<TcpStream> {
        let stream = TcpStream::connect(self.servers[server].address).await.expect("Vault listens");
        stream.set_nodelay(true).expect("a socket");
        BufReader::new(stream)
    }
}
