//! Containers have their secrets before their application starts. These tests use a real engine.

use std::io::Write;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use keyhole_tests::engine::{Docker, PLUGINS, Podman, READER, reads};
use keyhole_tests::{Machine, NodeOptions, free_address, in_task_directories, is_soak, run, wait};
use rustix::process::Signal;

const WEB: &str = "web:/run/secrets:ro";

fn machine() -> Machine {
    let args = vec!["--volume-plugin".to_owned(), format!("{PLUGINS}/keyhole.sock")];
    Machine::start_with(NodeOptions { args, ..NodeOptions::default() })
}

/// The last line of the node's audit.
fn last_open(machine: &Machine) -> serde_json::Value {
    let text = std::fs::read_to_string(machine.node.data().join("audit/opens.jsonl")).unwrap();
    serde_json::from_str(text.lines().last().unwrap()).unwrap()
}

fn tasks(machine: &Machine) -> usize {
    machine.node.ok(["task", "ls", "-q"]).lines().count()
}

#[test]
#[ignore = "needs root"]
fn a_container_has_its_secrets_before_its_application_starts() {
    in_task_directories(|| {
        Docker::hide_others();
        let mut machine = machine();
        machine.secret("pw", "hunter2");
        machine.secret("other", "of api");
        machine.service("web", &["pw"]);
        machine.service("api", &["source=other,target=pw"]);
        machine.service("bare", &[]);
        let mut docker = Docker::start(machine.node.test_env());
        for volume in ["web", "api", "bare"] {
            docker.ok(["volume", "create", "-d", "keyhole", volume]);
        }
        first_instruction(&docker);
        kinds_of_containers(&docker);
        postgresql(&machine, &docker);
        nginx(&machine, &docker);
        check_foreign_volumes(&docker);
        // A crashed engine forgets to free volumes, so look at this before it crashes below.
        machine.wait_until("the tasks to end with their containers", || tasks(&machine) == 0);
        let volumes = machine.node.socket().with_file_name("volumes");
        machine
            .wait_until("the volumes to go", || std::fs::read_dir(&volumes).unwrap().count() == 0);
        docker.ok([
            "run",
            "-d",
            "--name",
            "app",
            "--restart=always",
            "--network=none",
            "-v",
            WEB,
            "bb",
            "sleep",
            "1000",
        ]);
        check_live_updates(&machine, &docker);
        others_can_list_but_not_read(&machine, &docker);
        another_program_disturbs_no_reader(&machine, &docker);
        restarts(&mut machine, &mut docker);
        another_service_with_the_same_name(&machine, &docker);
    });
}

/// While `docker cp` runs, the engine has the volume mounted where other namespaces see it.
#[test]
#[ignore = "needs root"]
fn only_container_processes_count_as_readers_and_only_pid_1_is_signalled() {
    in_task_directories(rotation_during_a_copy);
}

fn rotation_during_a_copy() {
    Docker::hide_others();
    let machine = machine();
    machine.secret("pw", "one");
    machine.cluster.ok([
        "service",
        "create",
        "--any-node",
        "web",
        "--secret",
        "pw",
        "--on-rotate=signal:HUP",
    ]);
    let docker = Docker::start(machine.node.test_env());
    docker.ok(["volume", "create", "-d", "keyhole", "web"]);
    let serve = |name| {
        format!("trap 'echo {name} told; : >/told' HUP; echo up; while :; do sleep 0.1; done")
    };
    let start = |name: &str, options: &[&str], script: &str| {
        let run = ["run", "-d", "--network=none", "--name", name];
        docker.ok(run.iter().chain(options).chain(&["bb", "sh", "-c", script]));
        machine.wait_until("its start", || docker.ok(["logs", name]).contains("up"));
    };
    let sandbox = format!("busybox unshare -m sh -c \"{}\" & {}", serve("child"), serve("main"));
    start("app", &["--cap-add=SYS_ADMIN", "-v", WEB], &sandbox);
    let pid = docker.ok(["inspect", "-f", "{{.State.Pid}}", "app"]);
    let signalled = std::path::PathBuf::from(format!("/proc/{}/root/told", pid.trim()));
    let host = format!("{}:/host:ro", machine.node.test_env().dir().display());
    let mut copy = docker.command(["cp", "app:/bin", "-"]);
    let mut copy = copy.stdout(std::process::Stdio::piped()).spawn().unwrap();
    std::io::Read::read_exact(copy.stdout.as_mut().unwrap(), &mut [0]).unwrap();
    start("monitor", &["-v", &host], &serve("monitor"));
    let volumes = machine.node.socket().with_file_name("volumes");
    let volume = std::fs::read_dir(&volumes).unwrap().next().unwrap().unwrap().path();
    let file = volume.strip_prefix(machine.node.test_env().dir()).unwrap().join("pw");
    let peek = docker.run(["exec", "monitor", "cat", &format!("/host/{}", file.display())]);
    assert!(peek.stderr.contains("Permission denied"), "{peek:?}");
    machine.cluster.ok_with(["secret", "rotate", "--wait", "pw", "-"], b"two");
    machine.wait_until("the signal", || signalled.exists());
    // The engine shows neither health nor logs during a copy.
    copy.kill().unwrap();
    copy.wait().unwrap();
    machine.cluster.ok(["secret", "status", "--wait=read", "pw"]);
    let logs = docker.ok(["logs", "app"]) + &docker.ok(["logs", "monitor"]);
    let told: Vec<&str> = logs.lines().filter(|line| line.contains("told")).collect();
    assert_eq!(told.concat().replace("up", ""), "main told");
    docker.ok(["rm", "-f", "app", "monitor"]);
}

fn read(docker: &Docker) -> String {
    docker.run(["exec", "app", "cat", "/run/secrets/pw"]).stdout
}

fn first_instruction(docker: &Docker) {
    for _ in 0..if is_soak() { 200 } else { 5 } {
        assert_eq!(docker.container(&["-v", WEB, "bb"], &["cat", "/run/secrets/pw"]), "hunter2");
    }
}

fn kinds_of_containers(docker: &Docker) {
    let cat = ["cat", "/run/secrets/pw"];
    docker.image("full", &["run/secrets/of-the-image"], &[]);
    let named = "type=volume,src=new,dst=/run/secrets,volume-driver=keyhole,volume-opt=service=web,readonly";
    for options in [
        ["-v", WEB, "--user=1000", "bb"].as_slice(),
        &["-v", WEB, "--read-only", "bb"],
        &["-v", WEB, "--tmpfs=/run", "bb"],
        &["-v", WEB, "full"],
        &["--mount", "type=volume,src=web,dst=/run/secrets,readonly", "bb"],
        &["--mount", named, "bb"],
    ] {
        assert_eq!(docker.container(options, &cat), "hunter2", "{options:?}");
    }
    let both = ["-v", "web:/a:ro", "-v", "api:/b:ro", "bb"];
    assert_eq!(docker.container(&both, &["cat", "/a/pw", "/b/pw"]), "hunter2of api");
    for image in ["bb", "full"] {
        let empty =
            docker.container(&["-v", "bare:/run/secrets:ro", image], &["ls", "/run/secrets"]);
        assert_eq!(empty, "", "a service without secrets, image {image}");
    }
    docker.ok(["volume", "create", "-d", "keyhole", "nosuch"]);
    let refused = docker.run(["run", "--rm", "--network=none", "-v", "nosuch:/s:ro", "bb", "ls"]);
    let reason = "keyhole: service nosuch not found: create the service, or recreate the volume with `-o service=NAME`";
    assert!(refused.stderr.contains(reason), "{}", refused.stderr);
}

/// Options for a container that runs programs of this machine, as the user who runs them here.
const PROGRAMS: [&str; 11] = [
    "--network=none",
    "-v",
    "/usr:/usr:ro",
    "-v",
    "/lib:/lib:ro",
    "-v",
    "/lib64:/lib64:ro",
    "-v",
    "/etc:/etc:ro",
    "--tmpfs=/tmp:mode=1777",
    "--tmpfs=/run:mode=1777",
];

/// Creates a key and a certificate with this name, and returns their files.
fn certificate(machine: &Machine, name: &str) -> [String; 2] {
    let dir = machine.node.test_env().dir();
    let [crt, key] =
        ["crt", "key"].map(|kind| dir.join(name).with_extension(kind).display().to_string());
    let subject = format!("/CN={name}");
    let mut openssl = Command::new("openssl");
    openssl.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"]);
    openssl.args(["-nodes", "-subj", &subject, "-out", &crt, "-keyout", &key]);
    assert_eq!(run(openssl, b"").code, 0);
    [crt, key]
}

/// Starts a container for a service with a certificate, a key for this user, and perhaps a password.
fn application(machine: &Machine, docker: &Docker, name: &str, user: &str, script: &str) {
    let [crt, key] = certificate(machine, "one");
    let secret = |secret: &str, file: &str| {
        machine.cluster.ok(["secret", "create", &format!("{name}_{secret}"), file]);
    };
    secret("crt", &crt);
    secret("key", &key);
    machine.secret(&format!("{name}_password"), "hunter2");
    let uid = String::from_utf8(Command::new("id").args(["-u", user]).output().unwrap().stdout);
    let uid = uid.unwrap().trim().to_owned();
    let key = format!("source={name}_key,target=tls.key,uid={uid},mode=0400");
    let crt = format!("source={name}_crt,target=tls.crt");
    let password = format!("source={name}_password,target=password");
    machine.service(name, &[&crt, &key, &password]);
    machine.update(name, &["--on-rotate", "signal:HUP"]);
    docker.ok(["volume", "create", "-d", "keyhole", name]);
    let volume = format!("{name}:/run/secrets:ro");
    let options = ["run", "-d", "--name", name, "--user", &uid, "-v", &volume];
    docker.ok(options.iter().chain(&PROGRAMS).chain(&["bb", "sh", "-c", script]));
}

/// Rotates certificate and key together. The node notifies the application.
fn rotate_certificate(machine: &Machine, name: &str, to: &str, wait: &str) {
    let [crt, key] = certificate(machine, to);
    let crt = format!("{name}_crt={crt}");
    let key = format!("{name}_key={key}");
    machine.cluster.ok(["secret", "rotate", wait, "--wait-timeout=20s", &crt, &key]);
}

/// As the official image does it: the password comes from a file, and the key is checked strictly.
fn postgresql(machine: &Machine, docker: &Docker) {
    let script = "export PATH=$(echo /usr/lib/postgresql/*/bin):/usr/bin HOME=/tmp
        initdb --no-sync -A scram-sha-256 --pwfile=/run/secrets/password -D /tmp/data >/dev/null
        exec postgres -D /tmp/data -k /tmp -c ssl=on -c ssl_cert_file=/run/secrets/tls.crt -c ssl_key_file=/run/secrets/tls.key";
    application(machine, docker, "db", "postgres", script);
    let sql = |sql: &str| {
        let psql = format!(
            "PGPASSWORD=hunter2 /usr/bin/psql -h 127.0.0.1 -tAc \"{sql}\" 'dbname=postgres sslmode=require'"
        );
        docker.run(["exec", "db", "sh", "-c", &psql])
    };
    wait::until_started("PostgreSQL", || {
        match sql("select ssl from pg_stat_ssl where pid = pg_backend_pid()") {
            output if output.stdout == "t\n" => Ok(()),
            output => Err(format!("{}{}", output.stderr, docker.run(["logs", "db"]).stderr)),
        }
    });
    let name = || {
        let ask = "/usr/bin/openssl s_client -starttls postgres -connect 127.0.0.1:5432 </dev/null 2>/dev/null | head -n 20";
        // Newer versions of openssl print no spaces.
        docker.run(["exec", "db", "sh", "-c", ask]).stdout.replace(' ', "")
    };
    assert!(name().contains("CN=one"), "{}", name());
    wait::until("the container's name", || {
        let names = machine.cluster.ok(["secret", "status", "--format", "{{.Workload}}", "db_crt"]);
        if names == "db\n" { Ok(()) } else { Err(names) }
    });
    rotate_certificate(machine, "db", "two", "--wait");
    machine.wait_until("the new certificate", || name().contains("CN=two"));
    docker.ok(["rm", "-f", "db"]);
}

/// A certificate is rotated three times while a client sends requests continuously, and no request
/// fails.
fn nginx(machine: &Machine, docker: &Docker) {
    let text = "daemon off; pid /run/nginx.pid; error_log stderr; events {} http { access_log off;
        client_body_temp_path /tmp/b; proxy_temp_path /tmp/p; fastcgi_temp_path /tmp/f; uwsgi_temp_path /tmp/u;
        scgi_temp_path /tmp/s; server { listen 8443 ssl; ssl_certificate /run/secrets/tls.crt;
        ssl_certificate_key /run/secrets/tls.key; return 200 fine; } }";
    let script =
        format!("echo '{text}' > /tmp/nginx.conf; exec /usr/sbin/nginx -c /tmp/nginx.conf");
    application(machine, docker, "proxy", "www-data", &script);
    let requests = "import ssl, http.client, time
context = ssl._create_unverified_context()
def ask():
    connection = http.client.HTTPSConnection('127.0.0.1', 8443, context=context, timeout=10)
    connection.request('GET', '/')
    shown = connection.sock.getpeercert(binary_form=True)
    assert connection.getresponse().read() == b'fine'
    return shown
while True:
    try: ask(); break
    except ConnectionRefusedError: time.sleep(0.05)
print('ready', flush=True)
end = time.monotonic() + 30
while b'four' not in ask(): assert time.monotonic() < end, 'the old certificate is still there'
print('done')";
    let mut client = docker.command(["exec", "proxy", "/usr/bin/python3", "-c", requests]);
    let mut client = client.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(client.stdout.take().unwrap()));
    assert_eq!(lines.next().unwrap().unwrap(), "ready");
    for (to, wait) in [("two", "--wait"), ("three", "--wait"), ("four", "--wait=read")] {
        rotate_certificate(machine, "proxy", to, wait);
    }
    assert_eq!(lines.next().unwrap().unwrap(), "done", "no request failed");
    assert!(client.wait().unwrap().success());
    docker.ok(["rm", "-f", "proxy"]);
}

/// The official image of PostgreSQL has such a `VOLUME`, and people give it a named volume.
fn check_foreign_volumes(docker: &Docker) {
    docker.image("postgres", &["var/lib/postgresql/data/x"], &["VOLUME /var/lib/postgresql/data"]);
    let write = ["sh", "-c", "cat /run/secrets/pw && touch /var/lib/postgresql/data/y"];
    assert_eq!(docker.container(&["-v", WEB, "postgres"], &write), "hunter2");
    let data = ["-v", WEB, "-v", "pgdata:/var/lib/postgresql/data", "postgres"];
    assert_eq!(docker.container(&data, &write), "hunter2");
    assert_eq!(docker.ok(["volume", "inspect", "-f", "{{.Driver}}", "pgdata"]), "local");
}

fn check_live_updates(machine: &Machine, docker: &Docker) {
    assert_eq!(read(docker), "hunter2");
    machine.rotate("pw", "rotated");
    assert_eq!(read(docker), "rotated");
    let id = docker.ok(["inspect", "-f", "{{.Id}}", "app"]);
    machine.wait_until("a line in the audit", || {
        let open = last_open(machine);
        (&open["workload"], &open["version"]) == (&id.as_str().into(), &2.into())
    });
    assert!(machine.node.ok(["task", "ls", "--no-trunc"]).contains(&id));
    docker.ok(["cp", "app:/run/secrets/pw", "-"]);
    assert_eq!(read(docker), "rotated", "docker cp mounts the volume and frees it again");
}

fn others_can_list_but_not_read(machine: &Machine, docker: &Docker) {
    let volumes = machine.node.socket().with_file_name("volumes");
    let volume = std::fs::read_dir(&volumes).unwrap().next().unwrap().unwrap().path();
    assert_eq!(std::fs::read_dir(&volume).unwrap().count(), 1, "root can list it");
    let refused = std::fs::read(volume.join("pw")).unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::EACCES));
    let host = Path::new("/host").join(volume.strip_prefix("/").unwrap());
    let host = host.display();
    let agent = format!("ls {host} && ! cat {host}/pw 2>/dev/null");
    assert_eq!(docker.container(&["-v", "/:/host:ro", "bb"], &["sh", "-c", &agent]), "pw");
}

fn another_program_disturbs_no_reader(machine: &Machine, docker: &Docker) {
    machine.secret("line", "one\n");
    machine.service("reader", &["source=line,target=pw"]);
    docker.ok(["volume", "create", "-d", "keyhole", "reader"]);
    let options = ["run", "-d", "--name=reader", "--network=none", "-v", "reader:/run/secrets:ro"];
    docker.ok(options.iter().chain(&["bb", "sh", "-c", READER]));
    for _ in 0..if is_soak() { 10 } else { 3 } {
        let version = machine.node.ok(["node", "reload"]);
        assert_eq!(version.trim(), env!("CARGO_PKG_VERSION"));
        assert_eq!(docker.run(["logs", "reader"]).stdout, "");
    }
    docker.ok(["stop", "reader"]);
    assert!(reads(&docker.run(["logs", "reader"]).stdout) > 10);
    docker.ok(["rm", "reader"]);
}

/// The new service may belong to another team. The container switches to it when restarted.
fn another_service_with_the_same_name(machine: &Machine, docker: &Docker) {
    machine.cluster.ok(["service", "rm", "web"]);
    machine.service("web", &["source=other,target=pw"]);
    machine.wait_until("the refusal", || {
        let states = ["task", "ls", "-f", "service=web", "--format", "{{.State}} {{.Error}}"];
        let states = machine.node.ok(states);
        states
            .lines()
            .all(|state| state.starts_with("Rejected") && state.contains("restart the container"))
    });
    assert_eq!(read(docker), "");
    docker.ok(["restart", "-t", "0", "app"]);
    assert_eq!(read(docker), "of api");
}

fn restarts(machine: &mut Machine, docker: &mut Docker) {
    docker.ok(["restart", "-t", "0", "app"]);
    assert_eq!(read(docker), "rotated", "after docker restart");
    let pid = docker.ok(["inspect", "-f", "{{.State.Pid}}", "app"]);
    let pid = rustix::process::Pid::from_raw(pid.parse().unwrap()).unwrap();
    rustix::process::kill_process(pid, Signal::KILL).unwrap();
    wait::until("the restart by policy", || match read(docker) {
        text if text == "rotated" => Ok(()),
        text => Err(text),
    });
    // A bind like this one does not see what is mounted on the machine later.
    let bind = format!("{}:/run/secrets:ro", machine.node.mount().display());
    docker.ok(["run", "-d", "--name=bound", "--network=none", "-v", &bind, "bb", "sleep", "1000"]);
    let pid = docker.ok(["inspect", "-f", "{{.State.Pid}}", "bound"]);
    machine.node.ok(["task", "add", "--service", "web", "--pid", &pid]);
    let read_bound = || docker.run(["exec", "bound", "cat", "/run/secrets/pw"]).stdout;
    assert_eq!(read_bound(), "rotated");
    for signal in [Signal::TERM, Signal::KILL] {
        machine.node.stop(signal);
        machine.node.resume();
        let start = Instant::now();
        machine.wait_until("the files to be back", || {
            read(docker) == "rotated" && read_bound() == "rotated"
        });
        // On an idle machine, it takes less than two seconds.
        wait::assert_time_in_soak(
            "the return of the files",
            start.elapsed(),
            Duration::from_secs(4),
        );
    }
    let test_env = machine.node.test_env().clone();
    docker.restart(&test_env, Signal::KILL);
    machine.wait_until("the engine's containers", || read(docker) == "rotated");
    // As after a boot in which the node starts last: the engine waits for it.
    machine.node.stop(Signal::TERM);
    let mut restart = docker.command(["restart", "-t", "0", "app"]).spawn().unwrap();
    machine.node.resume();
    assert!(restart.wait().unwrap().success());
    assert_eq!(read(docker), "rotated");
}

#[test]
#[ignore = "needs root"]
fn podman_volumes_work_and_do_not_affect_docker_volumes() {
    in_task_directories(|| {
        Docker::hide_others();
        let mut machine = machine();
        machine.secret("pw", "hunter2");
        machine.service("web", &["pw"]);
        let docker = Docker::start(machine.node.test_env());
        let list = machine.node.data().join("volumes.json");
        // Nothing can be written to this path, as on a full disk.
        std::fs::create_dir_all(list.join("full")).unwrap();
        docker.ok(["volume", "create", "-d", "keyhole", "web"]);
        let keep = ["run", "-d", "--name=app", "--network=none", "-v", WEB, "bb", "sleep", "1000"];
        docker.ok(keep);
        assert_eq!(read(&docker), "hunter2");
        std::fs::remove_dir_all(&list).unwrap();
        machine.wait_until("the list of volumes", || list.is_file());
        docker.ok(["stop", "-t", "0", "app"]);

        let podman = Podman::new(machine.node.test_env(), "podman");
        podman.image();
        podman.ok(&["volume", "create", "--driver", "keyhole", "web"]);
        let volume = "web:/run/secrets:ro,rslave";
        let options = ["--network=none", "-v", volume, "bb", "sleep", "1000"];
        for name in ["one", "two"] {
            podman.ok(&[&["run", "-d", "--name", name], &options[..]].concat());
        }
        let read_in = |name: &str| podman.ok(&["exec", name, "cat", "/run/secrets/pw"]);
        assert_eq!((read_in("one"), read_in("two")), ("hunter2".into(), "hunter2".into()));
        machine.wait_until("one task for both containers", || tasks(&machine) == 1);
        podman.ok(&["rm", "-f", "-t", "0", "one"]);
        machine.rotate("pw", "rotated");
        machine.node.stop(Signal::TERM);
        machine.node.resume();
        machine.wait_until("the files to be back", || {
            podman.run(&["exec", "two", "cat", "/run/secrets/pw"]).stdout == "rotated"
        });

        let other = Podman::new(machine.node.test_env(), "other");
        other.ok(&["volume", "create", "--driver", "keyhole", "web"]);
        let refused = other.run(&["volume", "rm", "web"]);
        assert!(refused.stderr.contains("volume web is in use"), "{}", refused.stderr);
        podman.ok(&["rm", "-f", "-t", "0", "two"]);
        machine.wait_until("the task to end", || tasks(&machine) == 0);

        for clean_up in [&["volume", "prune", "-f"][..], &["system", "prune", "--volumes", "-f"]] {
            podman.ok(clean_up);
            assert_eq!(podman.ok(&["volume", "ls", "-q"]), "");
            docker.ok(["start", "app"]);
            assert_eq!(read(&docker), "rotated");
            docker.ok(["stop", "-t", "0", "app"]);
            podman.ok(&["volume", "create", "--driver", "keyhole", "web"]);
        }
        docker.ok(["rm", "app"]);
        docker.ok(["volume", "rm", "web"]);
        podman.ok(&["run", "--rm", "--network=none", "-v", volume, "bb", "cat", "/run/secrets/pw"]);
    });
}

/// A Swarm starts a service with secrets only where the engine reports the plugin, which nobody has used yet.
#[test]
#[ignore = "needs root"]
fn a_swarm_finds_the_plugin_also_after_a_restart_of_the_engine() {
    in_task_directories(|| {
        Docker::hide_others();
        let machine = machine();
        machine.secret("pw", "hunter2");
        machine.service("web", &["pw"]);
        let mut docker = Docker::start(machine.node.test_env());
        let find = |docker: &Docker| {
            wait::until("the plugin", || {
                let plugins = docker.ok(["info", "--format", "{{.Plugins.Volume}}"]);
                if plugins.contains("keyhole") { Ok(()) } else { Err(plugins) }
            });
        };
        find(&docker);
        docker.restart(machine.node.test_env(), Signal::TERM);
        find(&docker);
        let address = free_address().to_string();
        docker.ok(["swarm", "init", "--listen-addr", &address, "--advertise-addr", &address]);
        let volume = "type=volume,src=web,dst=/run/secrets,volume-driver=keyhole,readonly";
        let service =
            ["service", "create", "-d", "--name=web", "--network=host", "--mount", volume];
        docker.ok(service.iter().chain(&["bb", "sleep", "1000"]));
        wait::until("the task", || {
            let output = docker.run(["exec", &docker.ok(["ps", "-q"]), "cat", "/run/secrets/pw"]);
            if output.stdout == "hunter2" { Ok(()) } else { Err(output.stderr) }
        });
        docker.ok(["service", "rm", "web"]);
        docker.ok(["swarm", "leave", "--force"]);
    });
}

/// If the node restarts during a request, Docker repeats the request with an empty body.
#[test]
#[ignore = "needs root"]
fn a_repeated_request_without_a_body_is_refused() {
    in_task_directories(|| {
        Docker::hide_others();
        let _machine = machine();
        for request in ["Create", "Remove", "Mount", "Unmount", "Get", "Path"] {
            let mut socket = UnixStream::connect(format!("{PLUGINS}/keyhole.sock")).unwrap();
            let head = "HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
            write!(socket, "POST /VolumeDriver.{request} {head}").unwrap();
            let answer = std::io::read_to_string(socket).unwrap();
            assert!(answer.starts_with("HTTP/1.1 500 "), "{request}: {answer}");
            assert!(answer.contains("the node restarted during this request"), "{answer}");
        }
    });
}
