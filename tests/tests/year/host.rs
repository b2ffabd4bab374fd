//! A machine of the site, which keeps its disk, name and address through reboots.

use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex, mpsc};
use std::{fs, thread};

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{CommandOutput, SmallDisk, TestEnv, run, wait};

use super::RECOVERY_TIMEOUT;

/// Runs `$SCRIPT` with the functions of the manual's scenes.
const SHELL: &str = r#"exec timeout 400 bash -c '. /tmp/test/functions; eval "$SCRIPT"' 2>&1"#;
const DISK_MIB: u32 = 2048;

pub(super) struct Host {
    /// Its role and a number, such as `web-3`.
    pub(super) name: String,
    pub(super) address: String,
    /// The end of its address.
    pub(super) number: usize,
    /// `None` while it is off.
    system: Mutex<Option<Systemd>>,
    disk: SmallDisk,
    test_env: TestEnv,
}

impl Host {
    /// Boots a new Debian without Keyhole. Without a `hub`, it gets the bridge for all others.
    pub(super) fn create(name: &str, number: usize, hub: Option<&Self>) -> Arc<Self> {
        let host = Self::with_empty_disk(name, number);
        host.power_on(hub);
        host.with_system(|system| system.ok("mkdir /home/reader"));
        host.ok(&format!("hostname {name} && hostname >/etc/hostname"));
        host.ok(&format!("echo {} {name} >>/etc/hosts", host.address));
        host.until("systemctl is-system-running | grep -x 'running\\|degraded' || ! systemctl list-jobs | grep -q start");
        host
    }

    fn with_empty_disk(name: &str, number: usize) -> Arc<Self> {
        let test_env = TestEnv::new();
        Arc::new(Self {
            name: name.to_owned(),
            address: format!("10.0.0.{number}"),
            number,
            system: Mutex::default(),
            disk: test_env.small_disk("disk", DISK_MIB),
            test_env,
        })
    }

    /// A machine with another address and a copy of this one's disk. Both are off.
    pub(super) fn snapshot(&self, number: usize) -> Arc<Self> {
        let copy = Self::with_empty_disk(&self.name, number);
        let mut cp = Command::new("cp");
        cp.arg("-a").arg(self.disk().join(".")).arg(copy.disk());
        assert!(cp.status().unwrap().success());
        copy
    }

    pub(super) fn role(&self) -> &str {
        self.name.split_once('-').map_or(&self.name, |(role, _)| role)
    }

    /// The name of its port on the bridge.
    pub(super) fn line(&self) -> String {
        format!("line{}", self.number)
    }

    pub(super) fn power_on(self: &Arc<Self>, hub: Option<&Self>) {
        let (sender, booted) = mpsc::channel();
        let host = Arc::clone(self);
        // A machine dies with the thread that has started it, and an event's thread ends early.
        thread::spawn(move || {
            let system = Systemd::power_on(&host.test_env, &host.disk);
            drop(host);
            sender.send(system).unwrap();
            loop {
                thread::park();
            }
        });
        let system = booted.recv().unwrap();
        let number = self.number.to_string();
        match hub {
            Some(hub) => hub.with_system(|hub| {
                hub.run(&format!("ip link delete {}", self.line()));
                system.attach_to_bridge(hub, &number);
            }),
            None => system.attach_to_bridge(&system, &number),
        }
        let functions = include_bytes!("../../fixtures/manual/functions.sh");
        fs::write(system.dir().join("functions"), functions).unwrap();
        *self.system.lock().unwrap() = Some(system);
    }

    pub(super) fn shut_down(&self) {
        self.take_system().power_off();
    }

    /// The link goes first, or the kernel would close the machine's connections in good order.
    pub(super) fn cut_power(&self, hub: &Self) {
        hub.ok(&format!("ip link set {} down", self.line()));
        self.take_system().cut_power();
    }

    fn take_system(&self) -> Systemd {
        self.system.lock().unwrap().take().expect("the machine runs")
    }

    fn with_system<T>(&self, action: impl FnOnce(&Systemd) -> T) -> T {
        action(self.system.lock().unwrap().as_ref().expect("the machine runs"))
    }

    /// Writes a file into the machine's `/tmp/test`, which is not on its disk.
    pub(super) fn share(&self, name: &str, content: &[u8]) {
        fs::write(self.with_system(|system| system.dir().join(name)), content).unwrap();
    }

    /// All that the machine has ever written, also while it is off.
    pub(super) fn disk(&self) -> &Path {
        self.disk.mount_point()
    }

    /// A program without a time limit.
    pub(super) fn command(&self, script: &str) -> Command {
        self.with_system(|system| system.login_command(script))
    }

    /// Standard error is a part of the standard output.
    pub(super) fn run_with(&self, script: &str, input: &str) -> CommandOutput {
        let shell = self.system.lock().unwrap().as_ref().map(|system| system.login_command(SHELL));
        let Some(mut shell) = shell else {
            return CommandOutput { code: 255, stdout: "it is off".into(), stderr: String::new() };
        };
        shell.env("SCRIPT", script);
        run(shell, input.as_bytes())
    }

    pub(super) fn run(&self, script: &str) -> CommandOutput {
        self.run_with(script, "")
    }

    #[track_caller]
    pub(super) fn ok_with(&self, script: &str, input: &str) -> String {
        let CommandOutput { code, stdout, stderr } = self.run_with(script, input);
        assert_eq!(code, 0, "{}# {script}\n{stdout}{stderr}", self.name);
        stdout.trim_end().to_owned()
    }

    #[track_caller]
    pub(super) fn ok(&self, script: &str) -> String {
        self.ok_with(script, "")
    }

    /// Repeats a command that another event may be in the way of.
    pub(super) fn until(&self, script: &str) -> String {
        let what = format!("{}# {script}", self.name);
        wait::until_within(RECOVERY_TIMEOUT, &what, || match self.run(script) {
            output if output.code == 0 => Ok(output.stdout.trim_end().to_owned()),
            output => Err(output.stdout),
        })
    }

    pub(super) fn write(&self, file: &str, text: &str) {
        self.ok_with(&format!("install -D -m 644 /dev/stdin {file}"), text);
    }
}
