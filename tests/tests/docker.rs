//! `keyhole docker`: Docker's own client on a real Swarm, with Keyhole's secrets.

use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

use keyhole_tests::engine::{Docker, PLUGINS};
use keyhole_tests::transcript::blocks;
use keyhole_tests::{
    Machine, NodeOptions, free_address, in_task_directories, keyhole_binary, run, wait,
};
use rustix::process::Signal;

/// A manager, a node and an engine, whose client is `keyhole docker`.
struct Swarm {
    docker: Docker,
    machine: Machine,
}

impl Swarm {
    fn start() -> Self {
        Docker::hide_others();
        let args = vec!["--volume-plugin".to_owned(), format!("{PLUGINS}/keyhole.sock")];
        let machine = Machine::start_with(NodeOptions { args, ..NodeOptions::default() });
        let docker = Docker::start(machine.node.ground());
        docker.ok(["volume", "ls"]);
        let address = free_address().to_string();
        docker.ok(["swarm", "init", "--listen-addr", &address, "--advertise-addr", &address]);
        Self { docker, machine }
    }

    fn words(&self, line: &str) -> Vec<String> {
        let host = format!("unix://{}", self.docker.socket().display());
        let words = line.split(' ').map(str::to_owned);
        ["docker".to_owned(), "-H".to_owned(), host].into_iter().chain(words).collect()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.machine.cluster.ok(self.words(line)).trim_end().to_owned()
    }

    #[track_caller]
    fn refused(&self, line: &str) -> String {
        let ran = self.machine.cluster.keyhole(self.words(line));
        assert_eq!(ran.code, 1, "{line}: {}", ran.stdout);
        ran.stderr
    }

    /// Waits until a container of the service prints this.
    #[track_caller]
    fn prints(&self, service: &str, command: &[&str], text: &str) -> String {
        let label = format!("label=com.docker.swarm.service.name={service}");
        wait::until("the container", || {
            let container = self.docker.ok(["ps", "-q", "--filter", &label]);
            let ran = self.docker.run(["exec", &container].iter().chain(command));
            if ran.stdout == text { Ok(container) } else { Err(ran.stdout + &ran.stderr) }
        })
    }

    fn grants(&self, service: &str) -> String {
        let format = "{{range .Spec.Secrets}}{{.SecretName}}:{{.File.Name}} {{end}}";
        self.machine.cluster.ok(["service", "inspect", "--format", format, service])
    }
}

#[test]
fn a_swarm_has_keyholes_secrets() {
    in_task_directories(|| {
        let swarm = Swarm::start();
        for (name, value) in [("db_v1", "one"), ("db_v2", "two")] {
            let words = swarm.words(&format!("secret create -l env=prod {name} -"));
            swarm.machine.cluster.ok_with(words, value.as_bytes());
        }
        swarm.ok("service create -d --name app --network host --stop-grace-period 1s --secret source=db_v1,target=db bb sleep 1000");
        swarm.prints("app", &["cat", "/run/secrets/db"], "one");
        what_docker_refuses_changes_nothing(&swarm);

        swarm.ok("service update -d --secret-rm db_v1 --secret-add source=db_v2,target=db app");
        let container = swarm.prints("app", &["cat", "/run/secrets/db"], "two");
        assert_eq!(swarm.grants("app"), "db_v2:db \n");
        let names = "{{range .Spec.TaskTemplate.ContainerSpec.Secrets}}{{.SecretName}}{{end}}";
        let shown = swarm.words("service inspect --format");
        let shown: Vec<_> = shown.into_iter().chain([names.to_owned(), "app".to_owned()]).collect();
        assert_eq!(swarm.machine.cluster.ok(shown), "db_v2\n");

        // A rotation and other changes restart nothing.
        swarm.machine.rotate("db_v2", "three");
        swarm.ok("service update -d --label-add a=b app");
        assert_eq!(swarm.prints("app", &["cat", "/run/secrets/db"], "three"), container);

        // The previous spec of the Swarm still has the same secret. The one before it does not count.
        swarm.ok("secret rm db_v1");
        swarm.ok("service update -d --secret-rm db_v2 app");
        assert_eq!(swarm.grants("app"), "\n");
        swarm.ok("service rollback -d app");
        swarm.prints("app", &["cat", "/run/secrets/db"], "three");
        a_removed_service_has_its_files_until_it_has_stopped(&swarm);
        ctrl_c_ends_the_wait_for_containers(&swarm);
        the_first_lines_of_the_manual_work_as_typed(&swarm);
        // The engine never had a secret.
        assert_eq!(swarm.docker.ok(["secret", "ls", "-q"]), "");
        swarm.docker.ok(["swarm", "leave", "--force"]);
    });
}

fn what_docker_refuses_changes_nothing(swarm: &Swarm) {
    let before = swarm.machine.cluster.ok(["service", "ls", "--format", "{{.Name}} {{.Secrets}}"]);
    let same_name = swarm.refused("service create -d --name app --secret db_v2 bb");
    assert!(same_name.contains("already exists"), "{same_name}");
    swarm.refused("service create -d --name other --limit-memory 1 --secret db_v2 bb");
    swarm.refused("service update -d --limit-memory 1 --secret-add db_v2 app");
    let elsewhere = swarm.refused("service create -d --name x --secret source=db_v1,target=/x bb");
    assert!(elsewhere.contains("/x is not in /run/secrets"), "{elsewhere}");
    let after = swarm.machine.cluster.ok(["service", "ls", "--format", "{{.Name}} {{.Secrets}}"]);
    assert_eq!((after.as_str(), before.as_str()), ("app 1\n", "app 1\n"));
    assert_eq!(swarm.grants("app"), "db_v1:db \n");
}

fn a_removed_service_has_its_files_until_it_has_stopped(swarm: &Swarm) {
    // It reads its secret once more when it has been told to stop.
    let folder = swarm.machine.node.ground().folder().join("last");
    std::fs::create_dir(&folder).unwrap();
    let script =
        "trap 'sleep 1; cp /run/secrets/db_v2 /last/words; exit' TERM; while :; do sleep 0.1; done";
    let mount = format!("type=bind,src={},dst=/last", folder.display());
    let mut words =
        swarm.words("service create -d --name slow --network host --secret db_v2 --mount");
    words.extend([mount, "bb".into(), "sh".into(), "-c".into(), script.into()]);
    swarm.machine.cluster.ok(words);
    swarm.prints("slow", &["cat", "/run/secrets/db_v2"], "three");
    swarm.ok("service rm slow app");
    assert_eq!(std::fs::read_to_string(folder.join("words")).unwrap(), "three");
    assert_eq!(swarm.machine.cluster.ok(["service", "ls", "-q"]), "");
    // A service with an old name gets the secrets of its own.
    swarm.machine.secret("new", "four");
    swarm.ok("secret rm db_v2");
    swarm.ok("service create -d --name app --network host --stop-grace-period 1s --secret source=new,target=db bb sleep 1000");
    swarm.prints("app", &["cat", "/run/secrets/db"], "four");
    swarm.ok("service rm app");
}

/// Somebody who does not want to wait for the containers gets the prompt back.
fn ctrl_c_ends_the_wait_for_containers(swarm: &Swarm) {
    let command = "service create -d --name stuck --network host --stop-grace-period 1m --secret new bb sleep 1000";
    swarm.ok(command);
    let container = swarm.prints("stuck", &["cat", "/run/secrets/new"], "four");
    let mut removal = swarm.machine.cluster.command(swarm.words("service rm stuck"));
    let mut removal = removal.stdout(std::process::Stdio::piped()).spawn().unwrap();
    // Docker's client has answered, and Keyhole waits.
    let mut said = [0; 6];
    removal.stdout.take().unwrap().read_exact(&mut said).unwrap();
    assert_eq!(&said, b"stuck\n");
    let pid = rustix::process::Pid::from_child(&removal);
    wait::until("the end of the command", || {
        let _ended = rustix::process::kill_process(pid, Signal::INT);
        removal.try_wait().unwrap().ok_or_else(|| "it waits on".to_owned())
    });
    assert_eq!(swarm.machine.cluster.ok(["service", "ls", "--format", "{{.Name}}"]), "stuck\n");
    swarm.machine.cluster.ok(["service", "rm", "stuck"]);
    swarm.docker.ok(["kill", &container]);
}

const STACK: &str = r#"
version: "3.8"
services:
  web: {image: bb, command: sleep 1000, secrets: [db_password], networks: [host], stop_grace_period: 1s}
secrets: {db_password: {external: true}}
networks: {host: {name: host, external: true}}
"#;
const COMPOSE: &str = r#"
services:
  web: {image: bb, command: sleep 1000, secrets: [db_password], network_mode: none, stop_grace_period: 0s}
secrets: {db_password: {external: true}}
"#;

fn the_first_lines_of_the_manual_work_as_typed(swarm: &Swarm) {
    let typed = blocks(include_str!("../../docs/CONTAINERS.md")).swap_remove(0).text;

    let folder = swarm.machine.node.ground().folder().join("typed");
    std::fs::create_dir(&folder).unwrap();
    std::os::unix::fs::symlink(keyhole_binary(), folder.join("keyhole")).unwrap();
    std::fs::write(folder.join("stack.yaml"), STACK).unwrap();
    std::fs::write(folder.join("compose.yaml"), COMPOSE).unwrap();
    let shell = |script: &str| {
        let mut bash = Command::new("bash");
        let path = format!("{}:{}", folder.display(), std::env::var("PATH").unwrap());
        bash.env("PATH", path).current_dir(&folder).args(["-O", "expand_aliases", "-ec", script]);
        bash.env("DOCKER_HOST", format!("unix://{}", swarm.docker.socket().display()));
        bash.env("KEYHOLE_HOST", format!("unix://{}", swarm.machine.cluster.socket().display()));
        let ran = run(bash, b"");
        assert_eq!(ran.code, 0, "{}{}", ran.stdout, ran.stderr);
        ran.stdout
    };
    shell(&typed);
    let read = ["head", "-c", "32", "/run/secrets/db_password"];
    let value = shell("docker exec $(docker compose ps -q) head -c 32 /run/secrets/db_password");
    assert_eq!(value.len(), 32);
    swarm.prints("shop_web", &read, &value);
    shell(
        "keyhole docker compose down; keyhole docker stack rm shop; keyhole secret rm db_password",
    );
}

/// Everything that is not about secrets is the engine's, also what takes over its connection.
#[test]
fn other_commands_are_dockers_own() {
    in_task_directories(|| {
        Docker::hide_others();
        let machine = Machine::start();
        let docker = Docker::start(machine.node.ground());
        let host = format!("unix://{}", docker.socket().display());
        let through = |args: &[&str], stdin: &[u8]| {
            let mut command = machine.cluster.command(["docker"].iter().chain(args));
            command.env("DOCKER_HOST", &host);
            run(command, stdin)
        };
        let bytes: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
        let bare = ["run", "--rm", "-i", "--network", "none", "bb"];
        // The end of the input ends `cat`, and all of its output arrives.
        let count =
            through(&[&bare[..], &["sh", "-c", "cat | head -c 2000000 | md5sum"]].concat(), &bytes);
        let sum = run(Command::new("md5sum"), &bytes).stdout;
        assert_eq!((count.stdout, count.code), (sum, 0), "{}", count.stderr);
        assert_eq!(through(&[&bare[..], &["sh", "-c", "exit 7"]].concat(), b"").code, 7);
        assert_eq!(through(&["no-such-command"], b"").code, docker.run(["no-such-command"]).code);
        a_script_can_stand_for_docker(&machine, &host);
        let nowhere = through(&["-H", "unix:///nonexistent", "ps"], b"");
        assert!(nowhere.stderr.contains("cannot reach the Docker engine"), "{}", nowhere.stderr);
    });
}

/// Scripts do not see an alias. So people put a script before the real command.
fn a_script_can_stand_for_docker(machine: &Machine, host: &str) {
    let folder = machine.node.ground().folder().join("before");
    std::fs::create_dir(&folder).unwrap();
    let script = format!("#!/bin/sh\nexec {} docker \"$@\"\n", keyhole_binary().display());
    std::fs::write(folder.join("docker"), script).unwrap();
    std::fs::set_permissions(folder.join("docker"), PermissionsExt::from_mode(0o755)).unwrap();
    machine.secret("pw", "hunter2");
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        "docker secret ls --format '{{.Name}}' && docker ps -q && docker context show",
    ]);
    shell.env("PATH", format!("{}:{}", folder.display(), std::env::var("PATH").unwrap()));
    shell.env("DOCKER_HOST", host);
    shell.env("KEYHOLE_HOST", format!("unix://{}", machine.cluster.socket().display()));
    let ran = run(shell, b"");
    assert_eq!((ran.stdout.as_str(), ran.code), ("pw\ndefault\n", 0), "{}", ran.stderr);
}

/// Programs that speak Docker's protocol use a socket that only its owner can open.
#[test]
fn a_served_socket_is_private_and_goes_away() {
    let machine = Machine::start();
    let socket = machine.node.ground().folder().join("docker.sock");
    let path = socket.display().to_string();
    let command = machine.cluster.command(["docker", "serve", "--socket", &path]);
    let mut server = keyhole_tests::Daemon::start(machine.node.ground(), "docker serve", command);
    wait::until("the socket", || std::fs::metadata(&socket).map_err(|error| error.to_string()));
    assert_eq!(std::fs::metadata(&socket).unwrap().mode() & 0o777, 0o600);
    let docker = |args: &[&str], stdin: &[u8]| {
        let mut command = Command::new("docker");
        command.env("DOCKER_HOST", format!("unix://{path}")).args(args);
        run(command, stdin)
    };
    let made = docker(&["secret", "create", "-l", "a=b", "pw", "-"], b"hunter2");
    assert_eq!(made.code, 0, "{}", made.stderr);
    assert_eq!(docker(&["secret", "ls", "-q", "-f", "label=a=b"], b"").stdout, made.stdout);
    assert_eq!(docker(&["secret", "ls", "-q", "-f", "label=a=c"], b"").stdout, "");
    let again = docker(&["secret", "create", "pw", "-"], b"x");
    assert!(again.stderr.contains("already exists"), "{}", again.stderr);
    server.signal(Signal::TERM);
    assert!(server.wait().success());
    assert!(!socket.exists());
}
