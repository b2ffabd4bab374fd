//! `keyhole docker compose` with a real engine, real Docker Compose and compose files that know nothing of
//! Keyhole.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use keyhole_tests::engine::{Docker, DockerMachine};
use keyhole_tests::{Cluster, CommandOutput, Machine, in_task_directories, run};

const FILE: &str = r#"
services:
  web:
    image: bb
    command: ["sh", "-c", "echo '$$HOME $${X}'; cat; exec sleep 1000"]
    environment: {MONEY: "$$5"}
    network_mode: none
    stop_grace_period: 0s
    volumes: ["./data:/data:ro", "web:/web"]
    secrets:
      - pw
      - {source: token, target: token.txt, uid: "1000", gid: "1001", mode: 0400}
      - {source: variable, target: /run/secrets/sub/variable, mode: "0440"}
  plain:
    image: bb
    command: sleep 1000
    network_mode: none
    stop_grace_period: 0s
  tool:
    image: bb
    network_mode: none
    profiles: [tools]
    secrets: [missing]
secrets:
  pw: {file: ./pw.txt}
  token: {external: true, name: token_2026}
  variable: {environment: OF_DOTENV}
  missing: {file: ./missing.txt}
volumes:
  web:
"#;

/// A project in a directory of its own.
pub(crate) struct ComposeProject {
    pub(crate) docker: Docker,
    pub(crate) machine: Machine,
    pub(crate) dir: PathBuf,
}

impl ComposeProject {
    /// An empty directory `shop`, on a new machine of this cluster.
    pub(crate) fn new(cluster: Cluster) -> Self {
        let DockerMachine { docker, machine } = DockerMachine::start(cluster);
        let dir = machine.node.test_env().dir().join("shop");
        std::fs::create_dir_all(dir.join("data")).unwrap();
        Self { docker, machine, dir }
    }

    fn start() -> Self {
        let shop = Self::new(Cluster::start());
        shop.write("compose.yaml", FILE);
        shop.write("pw.txt", "one");
        shop.write("data/file", "of the project");
        shop.write(".env", "OF_DOTENV='a$b \"c\"'\n");
        shop.machine.secret("token_2026", "shared");
        shop
    }

    /// Writes a file of root with mode 0644.
    pub(crate) fn write(&self, file: &str, text: &str) {
        std::fs::write(self.dir.join(file), text).unwrap();
        std::fs::set_permissions(self.dir.join(file), Permissions::from_mode(0o644)).unwrap();
    }

    /// `keyhole docker` with these arguments, in the project's directory.
    pub(crate) fn command(&self, args: &str) -> Command {
        let mut command =
            self.machine.cluster.command(["docker"].into_iter().chain(args.split_whitespace()));
        command.current_dir(&self.dir);
        command.env("DOCKER_HOST", format!("unix://{}", self.docker.socket().display()));
        command
    }

    /// Runs `keyhole docker compose`.
    pub(crate) fn run(&self, args: &str, stdin: &[u8]) -> CommandOutput {
        run(self.command(&format!("compose {args}")), stdin)
    }

    #[track_caller]
    pub(crate) fn ok(&self, args: &str) -> String {
        let output = self.run(args, b"");
        assert_eq!(output.code, 0, "{args}: {}{}", output.stdout, output.stderr);
        output.stdout
    }

    /// Runs a shell script in the container of `web`.
    pub(crate) fn sh(&self, script: &str) -> String {
        self.docker.ok(["exec", "shop-web-1", "sh", "-c", script])
    }

    pub(crate) fn containers(&self) -> String {
        self.docker.ok(["ps", "-aq", "--no-trunc"])
    }

    pub(crate) fn names(&self, kind: &str) -> String {
        let names = self.machine.cluster.ok([kind, "ls", "--format", "{{.Name}}"]);
        names.split_whitespace().collect::<Vec<_>>().join(" ")
    }
}

#[test]
#[ignore = "needs root"]
fn an_unchanged_compose_file_works() {
    in_task_directories(|| {
        let shop = ComposeProject::start();
        assert_eq!(shop.run("--dry-run up -d", b"").code, 0);
        assert_eq!(
            (shop.names("secret").as_str(), shop.names("service").as_str()),
            ("token_2026", "")
        );

        shop.ok("up -d");
        assert_eq!(shop.sh("cd /run/secrets; cat pw token.txt sub/variable"), "oneshareda$b \"c\"");
        let modes = shop.sh("cd /run/secrets; ls -ln pw token.txt sub/variable | while read mode n uid gid rest; do echo $mode $uid $gid; done");
        assert_eq!(modes, "-rw-r--r-- 0 0\n-r--r----- 0 0\n-r-------- 1000 1001");
        assert_eq!(shop.sh("echo $MONEY; cat /data/file"), "$5\nof the project");
        assert!(shop.ok("logs web").ends_with("$HOME ${X}\n"), "{}", shop.ok("logs web"));
        check_second_up_and_rotation(&shop);
        other_commands(&shop);
        down(&shop);
    });
}

/// A second `up` changes nothing. A new value reaches the running container.
fn check_second_up_and_rotation(shop: &ComposeProject) {
    let containers = shop.containers();
    let constraint = "node.hostname != elsewhere";
    shop.machine.cluster.ok(["service", "update", "shop_web", "--constraint-add", constraint]);
    shop.ok("up -d");
    let constraints = ["service", "inspect", "-f", "{{.Spec.Constraints}}", "shop_web"];
    assert!(shop.machine.cluster.ok(constraints).contains("elsewhere"), "it is the operator's");
    assert_eq!(shop.containers(), containers);
    shop.write("pw.txt", "two");
    shop.ok("up -d web");
    assert_eq!(
        (shop.sh("cat /run/secrets/pw"), shop.containers()),
        ("two".into(), containers.clone())
    );
    let versions = shop.machine.cluster.ok(["secret", "ls", "--format", "{{.Name}} {{.Version}}"]);
    let versions: Vec<_> = versions.lines().collect();
    assert_eq!(versions, ["shop_pw 2", "shop_variable 1", "token_2026 1"]);

    // As with Docker Compose, other secrets replace the container.
    shop.write(
        "compose.yaml",
        &FILE.replace("      - pw\n", "      - {source: pw, target: new}\n"),
    );
    shop.ok("up -d");
    assert_ne!(shop.containers(), containers);
    assert_eq!(shop.sh("cd /run/secrets; echo *; cat new"), "new sub token.txt\ntwo");
}

fn other_commands(shop: &ComposeProject) {
    let output = shop.run("run --rm -T web cat /run/secrets/new -", b" from stdin");
    assert_eq!((output.code, output.stdout.as_str()), (0, "two from stdin"), "{}", output.stderr);
    assert_eq!(shop.run("run --rm -T web sh -c false", b"").code, 1);
    let refused = shop.run("run --rm -T tool ls", b"");
    assert!(refused.stderr.contains("missing.txt: No such file"), "{}", refused.stderr);
    shop.write("missing.txt", "found");
    assert_eq!(shop.ok("run --rm -T tool cat /run/secrets/missing"), "found");

    let above = FILE.replace("target: token.txt", "target: ../token");
    let refused = shop.run("-f - up -d", above.as_bytes());
    assert!(refused.stderr.contains("target \"../token\" contains '..'"), "{refused:?}");
    assert_eq!(shop.run("-f - up -d plain", above.as_bytes()).code, 0, "it concerns only web");
    let unknown = FILE.replace("token_2026", "nosuch");
    let refused = shop.run("-f - up -d", unknown.as_bytes());
    assert!(refused.stderr.contains("secret nosuch not found: create it with"), "{refused:?}");
    let unnamed = FILE.replace("{file: ./pw.txt}", "{external: true}");
    let refused = shop.run("-f - up -d", unnamed.as_bytes());
    assert!(refused.stderr.contains("add 'name: shop_pw'"), "{refused:?}");
    std::fs::rename(shop.dir.join("pw.txt"), shop.dir.join("aside")).unwrap();
    let refused = shop.run("up -d", b"");
    assert!(refused.stderr.contains("with 'external: true, name: shop_pw'"), "{refused:?}");
    std::fs::rename(shop.dir.join("aside"), shop.dir.join("pw.txt")).unwrap();
    let wrong = shop.run("-f nosuch.yaml up -d", b"");
    assert!(wrong.code != 0 && wrong.stderr.contains("nosuch.yaml"), "{wrong:?}");
}

/// `down` keeps the secrets, and `down -v` removes those of the project.
fn down(shop: &ComposeProject) {
    let constraint = "node.hostname != elsewhere";
    shop.machine.cluster.ok(["service", "update", "shop_web", "--constraint-rm", constraint]);
    shop.ok("down web");
    assert_eq!(shop.names("service"), "");
    assert!(!shop.containers().is_empty(), "the other container stays");
    shop.ok("up -d");
    shop.ok("down");
    assert_eq!((shop.names("service"), shop.containers()), (String::new(), String::new()));
    assert_eq!(shop.names("secret"), "shop_missing shop_pw shop_variable token_2026");
    assert_eq!(shop.docker.ok(["volume", "ls", "-q"]), "shop_web");
    // This one was there before the project.
    shop.machine.cluster.ok(["secret", "rm", "shop_pw"]);
    shop.machine.secret("shop_pw", "before");
    shop.ok("up -d");
    assert_eq!(shop.sh("cat /run/secrets/new"), "two");
    assert_eq!(
        shop.machine.cluster.ok(["secret", "inspect", "-f", "{{len .Versions}}", "shop_pw"]),
        "1\n"
    );
    shop.ok("down -v");
    assert_eq!(
        (shop.names("service").as_str(), shop.names("secret").as_str()),
        ("", "shop_pw token_2026")
    );
}
