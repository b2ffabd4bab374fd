//! The machines, and what the events of a year share.
//!
//! Invariant: an event claims what it changes, so that no two events reboot one machine or rotate one
//! secret at once. It waits for a claim only while it holds none that others wait for.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use keyhole_tests::{CommandOutput, wait};

use super::RECOVERY_TIMEOUT;
use super::clients::Clients;
use super::host::Host;
use crate::cluster::linearizability::Rng;

const LAPTOP_NUMBER: usize = 99;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Release {
    Previous,
    Current,
}

/// What the test has stored, as far as clients can see it.
#[derive(Default)]
pub(super) struct Values {
    /// For a secret, a text in each answer of a replica that has its current version. A secret is
    /// missing while it changes.
    pub(super) current: BTreeMap<&'static str, String>,
    /// The versions of the secret `pw`.
    pub(super) pw_versions: BTreeMap<u64, String>,
    /// Whether `pw` has had a bad value since the site was last settled.
    pub(super) has_had_bad_pw: bool,
    /// Texts that no machine may have on its disk.
    pub(super) confidential: BTreeSet<String>,
}

pub(super) struct Site {
    pub(super) clients: Clients,
    pub(super) values: Mutex<Values>,
    /// The join token in the machine template of the group `web`.
    pub(super) group_token: Mutex<String>,
    /// The services that have failed since the site was last settled, for a cause that Keyhole cannot
    /// tell from a bad value (G40).
    pub(super) failed_services: Mutex<BTreeSet<&'static str>>,
    hosts: Mutex<Vec<Arc<Host>>>,
    former_hosts: Mutex<Vec<Arc<Host>>>,
    /// The operator's machine. It also has the bridge, Tang, the backups and the clients, and never fails.
    pub(super) laptop: Arc<Host>,
    host_count: AtomicUsize,
    claims: Mutex<BTreeSet<String>>,
    faults: Mutex<Vec<String>>,
    packages: PathBuf,
}

pub(super) struct Claim<'a> {
    site: &'a Site,
    names: Vec<String>,
}

impl Site {
    /// `packages` has `previous.deb` and `current.deb`.
    pub(super) fn new(packages: &Path) -> Self {
        Self {
            clients: Clients::default(),
            values: Mutex::default(),
            group_token: Mutex::default(),
            failed_services: Mutex::default(),
            hosts: Mutex::default(),
            former_hosts: Mutex::default(),
            laptop: Host::create("laptop", LAPTOP_NUMBER, None),
            host_count: AtomicUsize::default(),
            claims: Mutex::default(),
            faults: Mutex::default(),
            packages: packages.to_owned(),
        }
    }

    /// Boots a machine with a new name and address. Events choose it only after [`Self::adopt`].
    pub(super) fn create_host(&self, role: &str, release: Release) -> Arc<Host> {
        let number = self.host_count.fetch_add(1, Ordering::Relaxed) + 1;
        self.create_host_at(&format!("{role}-{number}"), number, release)
    }

    pub(super) fn create_host_at(&self, name: &str, number: usize, release: Release) -> Arc<Host> {
        let host = Host::create(name, number, Some(&self.laptop));
        self.former_hosts.lock().unwrap().push(Arc::clone(&host));
        self.install(&host, release);
        host
    }

    pub(super) fn install(&self, host: &Host, release: Release) {
        let file = if release == Release::Previous { "previous.deb" } else { "current.deb" };
        host.share("keyhole.deb", &fs::read(self.packages.join(file)).unwrap());
        let said = host.ok("dpkg -i /tmp/test/keyhole.deb && rm /tmp/test/keyhole.deb");
        if said.contains("keyhole: ") {
            self.fault(format!("the package needs attention on {}: {said}", host.name));
        }
        if release == Release::Previous {
            // That release has to be told that its machine is nested.
            host.ok("echo KEYHOLE_NODE_RUN_OWN_NAMESPACES=1 >>/etc/default/keyhole");
        }
    }

    pub(super) fn adopt(&self, host: &Arc<Host>) {
        self.former_hosts.lock().unwrap().retain(|other| other.name != host.name);
        self.hosts.lock().unwrap().push(Arc::clone(host));
    }

    pub(super) fn retire(&self, host: &Arc<Host>) {
        self.hosts.lock().unwrap().retain(|other| other.name != host.name);
        self.former_hosts.lock().unwrap().push(Arc::clone(host));
    }

    /// The machines in service, without the laptop.
    pub(super) fn all_hosts(&self) -> Vec<Arc<Host>> {
        self.hosts.lock().unwrap().clone()
    }

    pub(super) fn is_in_service(&self, host: &Host) -> bool {
        self.all_hosts().iter().any(|other| other.name == host.name)
    }

    pub(super) fn hosts(&self, role: &str) -> Vec<Arc<Host>> {
        self.all_hosts().into_iter().filter(|host| host.role() == role).collect()
    }

    pub(super) fn host(&self, role: &str) -> Arc<Host> {
        self.hosts(role).swap_remove(0)
    }

    pub(super) fn hosts_of_all_times(&self) -> Vec<Arc<Host>> {
        [self.all_hosts(), self.former_hosts.lock().unwrap().clone()].concat()
    }

    pub(super) fn claim(&self, name: &str) -> Claim<'_> {
        wait::until_within(RECOVERY_TIMEOUT, name, || self.try_claim(vec![name.to_owned()]))
    }

    /// Claims one machine of a role.
    pub(super) fn claim_host(&self, role: &str, rng: &mut Rng) -> (Arc<Host>, Claim<'_>) {
        let choice = rng.below(1000);
        wait::until_within(RECOVERY_TIMEOUT, role, || {
            let mut hosts = self.hosts(role);
            let host = hosts.swap_remove(choice % hosts.len());
            let claim = self.try_claim(vec![host.name.clone()])?;
            if !self.is_in_service(&host) {
                return Err("it has just left".to_owned());
            }
            Ok((host, claim))
        })
    }

    /// Claims all machines of a role at once.
    pub(super) fn claim_hosts(&self, role: &str) -> Claim<'_> {
        wait::until_within(RECOVERY_TIMEOUT, role, || {
            self.try_claim(self.hosts(role).iter().map(|host| host.name.clone()).collect())
        })
    }

    fn try_claim(&self, names: Vec<String>) -> Result<Claim<'_>, String> {
        let mut claims = self.claims.lock().unwrap();
        if names.iter().any(|name| claims.contains(name)) {
            return Err("another event has it".to_owned());
        }
        claims.extend(names.iter().cloned());
        Ok(Claim { site: self, names })
    }

    /// Announces a crash on a machine of this role, or an outage of its database.
    pub(super) fn expect_failure(&self, role: &str) {
        let service = match role {
            "proxy" => "nginx",
            "shop" => "shop_web",
            _ => "web",
        };
        self.failed_services.lock().unwrap().insert(service);
    }

    pub(super) fn has_failed(&self, service: &str) -> bool {
        self.failed_services.lock().unwrap().contains(service)
    }

    /// Types a command on the laptop, and logs the answer.
    pub(super) fn operate(&self, command: &str, input: &str) -> CommandOutput {
        self.log(&format!("laptop# {command}"));
        let output = self.laptop.run_with(command, input);
        self.log(&format!("exit code {} of {command}\n{}", output.code, output.stdout.trim_end()));
        output
    }

    pub(super) fn log(&self, text: &str) {
        let time = humantime::format_rfc3339_millis(SystemTime::now()).to_string();
        println!("{} {}", &time[11..21], text.replace('\n', "\n    "));
    }

    /// Fails the year, but lets it go on, so that one run shows all its faults.
    pub(super) fn fault(&self, text: String) {
        self.log(&format!("FAULT: {text}"));
        self.faults.lock().unwrap().push(text);
    }

    pub(super) fn faults(&self) -> Vec<String> {
        [self.faults.lock().unwrap().clone(), self.clients.faults()].concat()
    }

    pub(super) fn save_logs(&self, dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        fs::write(dir.join("requests"), self.clients.history()).unwrap();
        let audit = self.laptop.run("keyhole audit tail -n 10000").stdout;
        fs::write(dir.join("audit"), audit).unwrap();
        for host in self.hosts_of_all_times() {
            let mut journal = Command::new("journalctl");
            journal.args(["--utc", "-o", "short-precise", "-D"]);
            journal.arg(host.disk().join("u/var/log/journal"));
            fs::write(dir.join(&host.name), journal.output().unwrap().stdout).unwrap();
        }
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.site.claims.lock().unwrap().retain(|name| !self.names.contains(name));
    }
}
