//! The machines of the manual. Each prompt, such as `manager-1#`, is a Debian 13 with Keyhole's
//! package, which boots when it is first named.
//!
//! Invariant: a command runs as it is written. Only `| ssh HOST` and `scp` go through the test,
//! because the machines run no SSH server by default.

use std::collections::BTreeMap;
use std::fs;

use regex::Regex;

use crate::command::CommandOutput;
use crate::systemd::Systemd;
use crate::test_env::TestEnv;

/// Shell functions for the setup scripts in `tests/fixtures/manual`.
const FUNCTIONS: &str = include_str!("../fixtures/manual/functions.sh");

/// Machines on one network: `manager-N` has the address 10.0.0.N, `node-N` 10.0.0.1N, and `server-N`
/// 10.0.0.2N. Servers have the image of Gitea in `/tmp/test/gitea.tar`.
#[derive(Debug, Default)]
pub struct Machines {
    running: BTreeMap<String, (Systemd, TestEnv)>,
    /// The machine whose network has the bridge.
    first: Option<String>,
}

impl Machines {
    /// Runs a command in root's directory. Its standard error is a part of the standard output. If
    /// there is a file `/tmp/typed`, that is what the reader types into this command.
    pub fn run(&mut self, host: &str, command: &str) -> CommandOutput {
        self.run_after(FUNCTIONS, host, command)
    }

    /// As [`Self::run`], but without `set -e`, for which older pages were not written.
    pub fn run_ignoring_failures(&mut self, host: &str, command: &str) -> CommandOutput {
        self.run_after(&format!("{FUNCTIONS}\nset +e"), host, command)
    }

    fn run_after(&mut self, prelude: &str, host: &str, command: &str) -> CommandOutput {
        let scp = Regex::new(r"^scp (.*) (\S+):(\S+)$").expect("it is one");
        let command = scp.replace(command, "cat $1 | ssh $2 'umask 077; cat > $3'");
        if let Some((local, remote)) = command.split_once(" | ssh ") {
            let (other, remote) = remote.split_once(' ').expect("a host and a command");
            let sent = self.run_after(prelude, host, &format!("{local} > /tmp/test/sent"));
            if sent.code != 0 {
                return sent;
            }
            let [from, to] = [host, other].map(|name| self.machine(name).dir().join("sent"));
            fs::rename(from, to).expect("the grounds are ours");
            return self.run_after(prelude, other, &format!("eval {remote} < /tmp/test/sent"));
        }
        let machine = self.machine(host);
        let script = format!("{prelude}\n{command}\n");
        fs::write(machine.dir().join("command"), script).expect("the ground is ours");
        machine.log_in("timeout 120 bash /tmp/test/command 2>&1")
    }

    /// As [`Self::run`], for a command that has to succeed. Returns its output.
    #[track_caller]
    pub fn ok(&mut self, host: &str, command: &str) -> String {
        let output = self.run(host, command);
        assert_eq!(output.code, 0, "{host}# {command}\n{}", output.stdout);
        output.stdout
    }

    /// Adds text to the end of a file.
    pub fn append(&mut self, host: &str, file: &str, text: &str) {
        let output = self.run(host, &format!("cat >> {file} <<'END'\n{text}END"));
        assert_eq!(output.code, 0, "{file}: {}", output.stdout);
    }

    fn machine(&mut self, name: &str) -> &Systemd {
        if !self.running.contains_key(name) {
            self.boot(name);
        }
        &self.running[name].0
    }

    fn boot(&mut self, name: &str) {
        let address = match name.split_once('-') {
            Some(("manager", number)) => number.to_owned(),
            Some(("node", number)) => format!("1{number}"),
            Some(("server", number)) => format!("2{number}"),
            Some(("provider", _)) => "98".to_owned(),
            _ => "99".to_owned(),
        };
        let test_env = TestEnv::new();
        let machine = Systemd::boot(&test_env, &[]);
        machine.ok(&format!("hostname {name}; mkdir /home/reader"));
        if name == "provider-1" {
            let mut copy = std::process::Command::new("cp");
            copy.args([
                "-r",
                "/usr/local/lib/keyhole-tests",
                concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/login"),
            ])
            .arg(crate::binary::client_binary())
            .arg(machine.dir());
            assert!(copy.status().expect("any Linux has it").success());
        }
        if name.starts_with("server-") {
            let mut build =
                std::process::Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/images/gitea"));
            assert!(
                build
                    .arg(machine.dir().join("gitea.tar"))
                    .status()
                    .expect("it is in the repository")
                    .success()
            );
        }
        let hub = self.first.as_ref().map_or(&machine, |first| &self.running[first].0);
        machine.attach_to_bridge(hub, &address);
        self.first.get_or_insert_with(|| name.to_owned());
        self.running.insert(name.to_owned(), (machine, test_env));
    }
}
