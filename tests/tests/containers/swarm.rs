//! `keyhole docker`: Docker's own client on a real Swarm, with Keyhole's secrets.

use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::process::Command;

use keyhole_tests::engine::{Docker, DockerMachine};
use keyhole_tests::transcript::blocks;
use keyhole_tests::{Cluster, Machine, in_task_directories, keyhole_binary, run, wait};
use rustix::process::Signal;

/// A manager, a node and an engine, whose client is `keyhole docker`.
struct Swarm {
    docker: Docker,
    machine: Machine,
}

impl Swarm {
    fn start() -> Self {
        let DockerMachine { docker, machine } = DockerMachine::start(Cluster::start());
        docker.start_swarm();
        Self { docker, machine }
    }

    fn split_args(&self, line: &str) -> Vec<String> {
        let host = format!("unix://{}", self.docker.socket().display());
        let words = line.split(' ').map(str::to_owned);
        ["docker".to_owned(), "-H".to_owned(), host].into_iter().chain(words).collect()
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.machine.cluster.ok(self.split_args(line)).trim_end().to_owned()
    }

    #[track_caller]
    fn refused(&self, line: &str) -> String {
        let output = self.machine.cluster.keyhole(self.split_args(line));
        assert_eq!(output.code, 1, "{line}: {}", output.stdout);
        output.stderr
    }

    /// Waits until a container of the service prints this.
    #[track_caller]
    fn wait_for_output(&self, service: &str, command: &[&str], text: &str) -> String {
        let label = format!("label=com.docker.swarm.service.name={service}");
        wait::until("the container", || {
            let container = self.docker.ok(["ps", "-q", "--filter", &label]);
            let output = self.docker.run(["exec", &container].iter().chain(command));
            if output.stdout == text { Ok(container) } else { Err(output.stdout + &output.stderr) }
        })
    }

    fn grants(&self, service: &str) -> String {
        let format = "{{range .Spec.Secrets}}{{.SecretName}}:{{.File.Name}} {{end}}";
        self.machine.cluster.ok(["service", "inspect", "--format", format, service])
    }
}

#[test]
#[ignore = "needs root"]
fn swarm_services_get_their_secrets_from_keyhole() {
    in_task_directories(|| {
        let swarm = Swarm::start();
        for (name, value) in [("db_v1", "one"), ("db_v2", "two")] {
            let words = swarm.split_args(&format!("secret create -l env=prod {name} -"));
            swarm.machine.cluster.ok_with(words, value.as_bytes());
        }
        swarm.ok("service create -d --name app --network host --stop-grace-period 1s --secret source=db_v1,target=db bb sleep 1000");
        swarm.wait_for_output("app", &["cat", "/run/secrets/db"], "one");
        what_docker_refuses_changes_nothing(&swarm);

        swarm.ok("service update -d --secret-rm db_v1 --secret-add source=db_v2,target=db app");
        let container = swarm.wait_for_output("app", &["cat", "/run/secrets/db"], "two");
        assert_eq!(swarm.grants("app"), "db_v2:db \n");
        let names = "{{range .Spec.TaskTemplate.ContainerSpec.Secrets}}{{.SecretName}}{{end}}";
        let shown = swarm.split_args("service inspect --format");
        let shown: Vec<_> = shown.into_iter().chain([names.to_owned(), "app".to_owned()]).collect();
        assert_eq!(swarm.machine.cluster.ok(shown), "db_v2\n");

        // A rotation and other changes restart nothing.
        swarm.machine.rotate("db_v2", "three");
        swarm.ok("service update -d --label-add a=b app");
        assert_eq!(swarm.wait_for_output("app", &["cat", "/run/secrets/db"], "three"), container);

        // The previous spec of the Swarm still has the same secret. The one before it does not count.
        swarm.ok("secret rm db_v1");
        swarm.ok("service update -d --secret-rm db_v2 app");
        assert_eq!(swarm.grants("app"), "\n");
        swarm.ok("service rollback -d app");
        swarm.wait_for_output("app", &["cat", "/run/secrets/db"], "three");
        a_removed_service_has_its_files_until_it_has_stopped(&swarm);
        ctrl_c_cancels_the_wait_for_containers(&swarm);
        the_swarm_guide_works_as_typed(&swarm);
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
    let above = swarm.refused("service create -d --name x --secret source=db_v1,target=../x bb");
    assert!(above.contains("target \"../x\" contains '..'"), "{above}");
    let after = swarm.machine.cluster.ok(["service", "ls", "--format", "{{.Name}} {{.Secrets}}"]);
    assert_eq!((after.as_str(), before.as_str()), ("app 1\n", "app 1\n"));
    assert_eq!(swarm.grants("app"), "db_v1:db \n");
}

fn a_removed_service_has_its_files_until_it_has_stopped(swarm: &Swarm) {
    // It reads its secret once more when it has been told to stop.
    let dir = swarm.machine.node.test_env().dir().join("last");
    std::fs::create_dir(&dir).unwrap();
    let script =
        "trap 'sleep 1; cp /run/secrets/db_v2 /last/words; exit' TERM; while :; do sleep 0.1; done";
    let mount = format!("type=bind,src={},dst=/last", dir.display());
    let mut words =
        swarm.split_args("service create -d --name slow --network host --secret db_v2 --mount");
    words.extend([mount, "bb".into(), "sh".into(), "-c".into(), script.into()]);
    swarm.machine.cluster.ok(words);
    swarm.wait_for_output("slow", &["cat", "/run/secrets/db_v2"], "three");
    swarm.ok("service rm slow app");
    assert_eq!(std::fs::read_to_string(dir.join("words")).unwrap(), "three");
    assert_eq!(swarm.machine.cluster.ok(["service", "ls", "-q"]), "");
    // A service with an old name gets the secrets of its own.
    swarm.machine.secret("new", "four");
    swarm.ok("secret rm db_v2");
    swarm.ok("service create -d --name app --network host --stop-grace-period 1s --secret source=new,target=db bb sleep 1000");
    swarm.wait_for_output("app", &["cat", "/run/secrets/db"], "four");
    swarm.ok("service rm app");
}

/// Somebody who does not want to wait for the containers gets the prompt back.
fn ctrl_c_cancels_the_wait_for_containers(swarm: &Swarm) {
    let command = "service create -d --name stuck --network host --stop-grace-period 1m --secret new bb sleep 1000";
    swarm.ok(command);
    let container = swarm.wait_for_output("stuck", &["cat", "/run/secrets/new"], "four");
    let mut removal = swarm.machine.cluster.command(swarm.split_args("service rm stuck"));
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

fn the_swarm_guide_works_as_typed(swarm: &Swarm) {
    let typed = blocks(include_str!("../../../docs/apps/swarm.md")).swap_remove(0).text;

    let dir = swarm.machine.node.test_env().dir().join("typed");
    std::fs::create_dir(&dir).unwrap();
    std::os::unix::fs::symlink(keyhole_binary(), dir.join("keyhole")).unwrap();
    std::fs::write(dir.join("stack.yaml"), STACK).unwrap();
    std::fs::write(dir.join("compose.yaml"), COMPOSE).unwrap();
    let shell = |script: &str| {
        let mut bash = Command::new("bash");
        let path = format!("{}:{}", dir.display(), std::env::var("PATH").unwrap());
        bash.env("PATH", path).current_dir(&dir).args(["-O", "expand_aliases", "-ec", script]);
        bash.env("DOCKER_HOST", format!("unix://{}", swarm.docker.socket().display()));
        bash.env("KEYHOLE_HOST", format!("unix://{}", swarm.machine.cluster.socket().display()));
        let output = run(bash, b"");
        assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
        output.stdout
    };
    shell(&typed);
    shell("keyhole docker compose up -d");
    let read = ["head", "-c", "32", "/run/secrets/db_password"];
    let value = shell("docker exec $(docker compose ps -q) head -c 32 /run/secrets/db_password");
    assert_eq!(value.len(), 32);
    swarm.wait_for_output("shop_web", &read, &value);
    shell(
        "keyhole docker compose down; keyhole docker stack rm shop; keyhole secret rm db_password",
    );
}

/// A stack file with these secrets, all of which its service `web` has. `more` follows the service.
fn stack_file(secrets: &[(&str, &str)], more: &str) -> String {
    let names: Vec<&str> = secrets.iter().map(|(name, _)| *name).collect();
    let defined: Vec<String> =
        secrets.iter().map(|(name, rest)| format!("{name}: {{{rest}}}")).collect();
    format!(
        "version: '3.8'\nservices:\n  web: {{image: bb, networks: [host], deploy: {{replicas: 0}}, secrets: {names:?}}}\n\
         {more}\nsecrets: {{{}}}\nnetworks: {{host: {{name: host, external: true}}}}",
        defined.join(", ")
    )
}

#[test]
#[ignore = "needs root"]
fn stack_templates_use_the_secret_names_of_the_stack_file() {
    in_task_directories(|| {
        let swarm = Swarm::start();
        let Machine { cluster, node } = &swarm.machine;
        let dir = node.test_env().dir();
        swarm.machine.secret("pw", "of another team");
        swarm.machine.secret("shared", "!");
        let template = "file: ./conf, template_driver: golang";
        let stack = stack_file(
            &[("a", template), ("pw", "file: ./pw"), ("shared", "external: true"), ("z", template)],
            "",
        );
        let deploy = |pw: &str, conf: &str| {
            std::fs::write(dir.join("pw"), pw).unwrap();
            std::fs::write(dir.join("conf"), conf).unwrap();
            let mut command =
                cluster.command(swarm.split_args("stack deploy --resolve-image never -c - shop"));
            command.current_dir(dir);
            run(command, stack.as_bytes())
        };
        let reads = || {
            node.ok([
                "run",
                "--service",
                "shop_web",
                "--",
                "cat",
                &swarm.machine.secret_path("a"),
                &swarm.machine.secret_path("z"),
            ])
        };
        let conf = r#"{{ secret "pw" }}{{ secret "shared" }}"#;
        for pw in ["one", "two"] {
            let output = deploy(pw, conf);
            assert_eq!((output.code, reads()), (0, format!("{pw}!{pw}!")), "{}", output.stderr);
        }
        assert!(deploy("three", "{{ .Task.Slot }}").stderr.contains("line 1, column 4"));
        assert!(deploy("three", "{{ secret `pw` | field `a` }}").stderr.contains("no field"));
        assert!(deploy("three", "{{ secret `nosuch` }}").stderr.contains("nosuch not found"));
        // The Swarm would take `shared` for this target, and not the other team's `pw`.
        let by_target = "services: {web: {image: bb, secrets: [a, {source: shared, target: pw}]}}\n\
                         secrets: {a: {file: ./conf, template_driver: golang}, shared: {external: true}}";
        std::fs::write(dir.join("conf"), "{{ secret `pw` }}").unwrap();
        let mut command = cluster.command(swarm.split_args("stack deploy -c - blog"));
        command.current_dir(dir);
        let output = run(command, by_target.as_bytes());
        assert!(output.stderr.contains(r#"write {{ secret "shared" }}"#), "{}", output.stderr);
        assert_eq!(reads(), "two!two!");
        swarm.ok("stack rm shop");
        assert_eq!(cluster.ok(["secret", "ls", "--format", "{{.Name}}"]), "pw\nshared\n");
    });
}

#[test]
#[ignore = "needs root"]
fn a_stack_changes_only_its_own_objects_and_nothing_when_rejected() {
    in_task_directories(|| {
        let swarm = Swarm::start();
        let cluster = &swarm.machine.cluster;
        let dir = swarm.machine.node.test_env().dir();
        let write = |name: &str, text: &str| std::fs::write(dir.join(name), text).unwrap();
        let deploy = |stack: &str, file: &str| {
            let mut command = cluster.command(
                swarm.split_args(&format!("stack deploy --resolve-image never -c - {stack}")),
            );
            command.current_dir(dir);
            run(command, file.as_bytes())
        };
        let versions = || {
            cluster.ok(["secret", "ls", "--format", "{{.Name}}:{{.Version}}"]).replace('\n', " ")
        };
        let id = cluster.ok_with(["secret", "create", "payroll", "-"], b"key");
        write("pw", "one");
        let short = format!("name: '{}', file: ./pw", &id[..2]);
        assert_eq!(deploy("short", &stack_file(&[("pw", &short)], "")).code, 0);
        assert_eq!(swarm.grants("short_web"), format!("{}:pw \n", &id[..2]));
        swarm.ok("stack rm short");
        assert_eq!(versions(), "payroll:1 ");

        let shop = stack_file(&[("pw", "file: ./pw")], "");
        assert_eq!(deploy("shop", &shop).code, 0);
        cluster.ok(["secret", "update", "shop_pw", "--label-add", "team=a"]);
        swarm.machine.rotate("shop_pw", "of the operator");
        assert!(deploy("shop", &shop).stderr.contains("shop_pw keeps version 2"));

        write("pw", "two");
        write("conf", "pass={{ secret \"pw\" }}");
        let template = "  db: {image: bb, secrets: [pw], configs: [conf]}\nconfigs: {conf: {file: ./conf, template_driver: golang}}";
        let own = ("pw", "file: ./pw");
        for (stack, file, reason) in [
            (
                "blog",
                stack_file(&[("a", "file: ./pw"), ("b", "name: shop_pw, file: ./pw")], ""),
                "belongs to stack shop",
            ),
            (
                "shop",
                stack_file(&[own, ("b", "name: payroll, file: ./pw")], ""),
                "was not created by stack shop",
            ),
            ("shop", stack_file(&[own, ("new", "file: ./pw")], template), "is a template"),
        ] {
            let refused = deploy(stack, &file);
            assert!(refused.code == 1 && refused.stderr.contains(reason), "{refused:?}");
            assert_eq!(versions(), "payroll:1 shop_pw:2 ", "{reason}");
            assert_eq!(swarm.docker.ok(["config", "ls", "-q"]), "");
        }
        write(
            "stack.yaml",
            &stack_file(&[own, ("b", "name: payroll, file: ./pw")], "").replace("./pw", "$PWD/pw"),
        );
        let mut shell = Command::new("bash");
        shell.args(["-c", r#""$@" <(cat stack.yaml) shop"#, "bash"]).arg(keyhole_binary());
        shell.args(swarm.split_args("stack deploy -c")).current_dir(dir);
        shell.env("KEYHOLE_HOST", format!("unix://{}", cluster.socket().display()));
        assert!(run(shell, b"").stderr.contains("nothing was deployed: secret payroll"));
        swarm.machine.update("shop_web", &["--constraint-add", "node.hostname==web-1"]);
        swarm.machine.update(
            "shop_web",
            &["--secret-rm", "shop_pw", "--secret-add", "source=shop_pw,target=pw,version=1"],
        );
        assert_eq!(deploy("shop", &stack_file(&[own, ("new", "file: ./pw")], "")).code, 0);
        assert_eq!(versions(), "payroll:1 shop_new:1 shop_pw:3 ");
        assert!(cluster.ok(["secret", "inspect", "shop_pw"]).contains("team"));
        let settings = || {
            cluster.ok([
                "service",
                "inspect",
                "-f",
                "{{.Spec.Constraints}}{{range .Spec.Secrets}} {{.PinnedVersion}}{{end}}",
                "shop_web",
            ])
        };
        assert!(
            settings().starts_with("[node.hostname==web-1] ") && settings().ends_with(" 1\n"),
            "{}",
            settings()
        );
        // The pin goes with its secret, and the constraint waits for the next deployment.
        swarm.ok("stack rm shop");
        assert_eq!(
            (versions().as_str(), settings().as_str()),
            ("payroll:1 ", "[node.hostname==web-1]\n")
        );
        swarm.docker.ok(["swarm", "leave", "--force"]);
    });
}

#[test]
#[ignore = "needs root"]
fn containers_keep_their_secrets_until_they_are_replaced_or_an_operator_revokes_them() {
    in_task_directories(|| {
        let swarm = Swarm::start();
        swarm.machine.secret("key_1", "good");
        swarm.machine.secret("key_2", "untried");
        let options = "-d --no-resolve-image --network host --name web";
        swarm.ok(&format!("service create {options} --stop-signal KILL --replicas 2 --update-delay 1h --secret source=key_1,target=key bb sleep 1000"));
        let until_they_read = |expected: &[&str]| {
            wait::until("the replicas", || {
                let read =
                    |id: &str| swarm.docker.run(["exec", id, "cat", "/run/secrets/key"]).stdout;
                let mut all: Vec<String> =
                    swarm.docker.ok(["ps", "-q"]).lines().map(read).collect();
                all.sort();
                if all == expected { Ok(()) } else { Err(format!("{all:?}")) }
            })
        };
        until_they_read(&["good", "good"]);
        swarm.ok("service update -d --secret-rm key_1 --secret-add source=key_2,target=key web");
        until_they_read(&["good", "untried"]);
        swarm.machine.rotate("key_1", "better");
        until_they_read(&["better", "untried"]);
        assert!(swarm.machine.cluster.ok(["secret", "status", "key_1"]).contains("web"));
        let refused = swarm.machine.cluster.refused(["secret", "rm", "key_1"]);
        assert!(refused.contains("'keyhole service update web --secret-rm key_1'"), "{refused}");
        swarm.machine.update("web", &["--secret-rm", "key_1"]);
        until_they_read(&["", "untried"]);

        // The clean-up after a slow container must leave its successor alone.
        swarm.ok("service rm web");
        swarm.ok(&format!("service create {options} --stop-grace-period 1m --secret source=key_1,target=key bb sleep 1000"));
        let old = swarm.wait_for_output("web", &["cat", "/run/secrets/key"], "better");
        let mut removal =
            swarm.machine.cluster.command(swarm.split_args("service rm web")).spawn().unwrap();
        swarm
            .machine
            .wait_until("the removal", || swarm.docker.ok(["service", "ls", "-q"]).is_empty());
        swarm.ok(&format!("service create {options} --stop-signal KILL --secret source=key_2,target=key bb sleep 1000"));
        until_they_read(&["better", "untried"]);
        swarm.docker.ok(["kill", &old]);
        assert!(removal.wait().unwrap().success());
        until_they_read(&["untried"]);
        assert_eq!(swarm.grants("web"), "key_2:key \n");
        swarm.docker.ok(["swarm", "leave", "--force"]);
    });
}

/// Requests that do not concern secrets go to the engine, including those that hijack the
/// connection.
#[test]
#[ignore = "needs root"]
fn other_commands_pass_through_to_docker() {
    in_task_directories(|| {
        Docker::hide_others();
        let machine = Machine::start();
        let docker = Docker::start(machine.node.test_env());
        let host = format!("unix://{}", docker.socket().display());
        let through = |args: &[&str], stdin: &[u8]| {
            let mut command = machine.cluster.command(["docker"].iter().chain(args));
            command.env("DOCKER_HOST", &host);
            run(command, stdin)
        };
        let bytes: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
        let bare = ["run", "--rm", "-i", "--network", "none", "bb"];
        // EOF makes `cat` exit, and all of its output arrives.
        let count =
            through(&[&bare[..], &["sh", "-c", "cat | head -c 2000000 | md5sum"]].concat(), &bytes);
        let sum = run(Command::new("md5sum"), &bytes).stdout;
        assert_eq!((count.stdout, count.code), (sum, 0), "{}", count.stderr);
        assert_eq!(through(&[&bare[..], &["sh", "-c", "exit 7"]].concat(), b"").code, 7);
        assert_eq!(through(&["no-such-command"], b"").code, docker.run(["no-such-command"]).code);
        a_wrapper_script_can_replace_docker(&machine, &host);
        let nowhere = through(&["-H", "unix:///nonexistent", "ps"], b"");
        assert!(nowhere.stderr.contains("cannot reach the Docker engine"), "{}", nowhere.stderr);
    });
}

/// Scripts do not see an alias. So people put a script before the real command.
fn a_wrapper_script_can_replace_docker(machine: &Machine, host: &str) {
    let dir = machine.node.test_env().dir().join("before");
    std::fs::create_dir(&dir).unwrap();
    let script = format!("#!/bin/sh\nexec {} docker \"$@\"\n", keyhole_binary().display());
    std::fs::write(dir.join("docker"), script).unwrap();
    std::fs::set_permissions(dir.join("docker"), PermissionsExt::from_mode(0o755)).unwrap();
    machine.secret("pw", "hunter2");
    let mut shell = Command::new("sh");
    shell.args([
        "-c",
        "docker secret ls --format '{{.Name}}' && docker ps -q && docker context show",
    ]);
    shell.env("PATH", format!("{}:{}", dir.display(), std::env::var("PATH").unwrap()));
    shell.env("DOCKER_HOST", host);
    shell.env("KEYHOLE_HOST", format!("unix://{}", machine.cluster.socket().display()));
    let output = run(shell, b"");
    assert_eq!((output.stdout.as_str(), output.code), ("pw\ndefault\n", 0), "{}", output.stderr);
}

/// Programs that speak Docker's protocol use a socket that only its owner can open.
#[test]
#[ignore = "needs root"]
fn the_proxy_socket_is_private_and_removed_on_exit() {
    let machine = Machine::start();
    let socket = machine.node.test_env().dir().join("docker.sock");
    let path = socket.display().to_string();
    let command = machine.cluster.command(["docker", "serve", "--socket", &path]);
    let mut server = keyhole_tests::Daemon::start(machine.node.test_env(), "docker serve", command);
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
