//! `x-keyhole: {database: …}`, with a real systemd, Docker and database, and the packaged rotator in its sandbox.

use std::fs;
use std::time::Duration;

use keyhole_tests::manual::Machines;
use keyhole_tests::systemd::Systemd;
use keyhole_tests::{TestEnv, wait};

/// Longer than the rotator's pause, its watch and the start of a database together.
const STEP_TIMEOUT: Duration = Duration::from_secs(150);

/// `web` gets variables and restarts. `reader` reads its file for each request.
const PROJECT: &str = r#"
name: shop
x-base: &base {restart: always, stop_signal: SIGKILL, volumes: ["/usr:/usr:ro", ".:/project"]}
services:
  db:
    <<: *base
    volumes: ["/usr:/usr:ro", "./dumps:/docker-entrypoint-initdb.d"]
    secrets: [db_admin]
  web:
    <<: *base
    image: shop
    secrets: [db_login]
    deploy: {update_config: {monitor: 1s}}
  reader:
    <<: *base
    image: shop
    command: sh -c 'while sleep 0.5; do sh /project/request "$$(cat /run/secrets/db_login)" || echo failed; done'
    secrets: [{source: db_login, x-keyhole: {field: url, reads: each-use}}]
secrets:
  db_admin: {external: true, x-keyhole: {generate: true}}
  db_login: {external: true, x-keyhole: {database: db, every: 30d, at: "03:00"}}
volumes: {data: {}}
"#;

struct Server {
    /// What the project has for this server.
    settings: &'static str,
    /// Logs in with the URL in `$1`, and runs `$2` or prints its user.
    request: &'static str,
    /// Runs in the server's container.
    dump: &'static str,
}

const POSTGRES: Server = Server {
    settings: r#"
services:
  db:
    image: postgres:17
    environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD_FILE: /run/secrets/db_admin}
    volumes: ["data:/var/lib/postgresql/data"]
  web:
    x-keyhole: {env: {DATABASE_URL: {secret: db_login, field: url}}, on-rotate: restart}
"#,
    request: r#"psql -qtA "$1" -c "${2:-SELECT session_user FROM pg_sleep(0.1)}""#,
    dump: "pg_dump -U shop",
};

const MARIADB: Server = Server {
    settings: r#"
services:
  db:
    image: mariadb:11
    stop_signal: SIGTERM
    environment: {MARIADB_DATABASE: shop}
    volumes: ["data:/var/lib/mysql"]
    x-keyhole: {env: {MARIADB_ROOT_PASSWORD: db_admin}}
  web:
    command: >-
      sh -c 'while sleep 0.5; do MYSQL_PWD=$$WORDPRESS_DB_PASSWORD mariadb -N -h $$WORDPRESS_DB_HOST
      -u $$WORDPRESS_DB_USER $$WORDPRESS_DB_NAME -e "DO SLEEP(0.1); SELECT CURRENT_USER()"; done'
    x-keyhole:
      on-rotate: restart
      env:
        WORDPRESS_DB_HOST: {secret: db_login, field: host}
        WORDPRESS_DB_NAME: {secret: db_login, field: dbname}
        WORDPRESS_DB_USER: {secret: db_login, field: user}
        WORDPRESS_DB_PASSWORD: {secret: db_login, field: password}
"#,
    request: r#"login=${1#*//}; login=${login%@*}
MYSQL_PWD=${login#*:} mariadb -N -h db -u "${login%:*}" shop -e "${2:-DO SLEEP(0.1); SELECT CURRENT_USER()}""#,
    dump: r#"sh -c 'MYSQL_PWD=$MARIADB_ROOT_PASSWORD mariadb-dump shop'"#,
};

struct Project(Systemd);

impl Project {
    fn new(systemd: Systemd, server: &Server) -> Self {
        systemd.ok("umask 022; mkdir -p /tmp/test/shop/dumps");
        for (name, text) in [
            ("compose.yaml", PROJECT),
            ("compose.override.yaml", server.settings),
            ("request", server.request),
        ] {
            fs::write(systemd.dir().join("shop").join(name), text).unwrap();
        }
        systemd.ok("keyhole cluster init --advertise 127.0.0.1:7070");
        systemd.start_docker();
        systemd.ok(
            "keyhole cluster backup -r $(age-keygen 2>/dev/null | age-keygen -y) /tmp/backup.age",
        );
        systemd.import_databases();
        Self(systemd)
    }

    #[track_caller]
    fn compose(&self, args: &str) -> String {
        self.0.ok(&format!("cd /tmp/test/shop && umask 022 && keyhole docker compose {args}"))
    }

    fn url(&self) -> String {
        self.0.ok("docker exec shop-reader-1 cat /run/secrets/db_login")
    }

    fn request(&self, url: &str, sql: &str) -> Result<String, String> {
        let output =
            self.0.run(&format!("docker exec shop-reader-1 sh /project/request '{url}' '{sql}'"));
        if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
    }

    /// Waits until both applications work with the current login.
    #[track_caller]
    fn wait_until_serving(&self) {
        let since = self.0.ok("date +%s.%N");
        wait::until_within(STEP_TIMEOUT, "the applications", || {
            let url = self.0.run("docker exec shop-reader-1 cat /run/secrets/db_login").stdout;
            let user = self.request(&url, "")?;
            let log =
                self.0.run(&format!("docker logs --since {} shop-web-1 2>&1", since.trim())).stdout;
            log.ends_with(&user).ok_or(log)
        });
    }

    #[track_caller]
    fn rotate(&self) {
        let old = self.url();
        let said = self.0.ok("keyhole secret rotate --wait --wait-timeout 150s shop_db_login 2>&1");
        assert!(said.contains("revoked after") && !said.contains("stays valid"), "{said}");
        let refusal = self.request(&old, "").unwrap_err();
        assert!(
            refusal.contains("authentication failed") || refusal.contains("Access denied"),
            "{refusal}"
        );
        self.wait_until_serving();
    }

    #[track_caller]
    fn wait_for_clean_status(&self) {
        wait::until_within(STEP_TIMEOUT, "a clean status", || {
            let status = self.0.run("keyhole status --check");
            (status.code == 0 && !status.stdout.contains("NO LOGIN")).ok_or(status.stdout)
        });
    }
}

fn check_lifecycle(server: &Server) {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), server);
    let machine = &project.0;
    project.compose("up -d");
    project.wait_until_serving();
    assert!(project.url().contains("@db:"));
    let schema =
        "CREATE TABLE t (n INT); INSERT INTO t VALUES (7); CREATE VIEW v AS SELECT n FROM t";
    project.request(&project.url(), schema).unwrap();
    let running = "docker ps -q; systemctl show -p User,MainPID keyhole-rotator; keyhole secret ls --format '{{.Version}}'";
    let before = machine.ok(running);
    assert!(before.contains("User=keyhole-rotator"), "{before}");
    project.compose("up -d");
    assert_eq!(machine.ok(running), before, "a second up changes nothing");

    project.compose("exec -T web cat /run/secrets/db_login");
    for _ in 0..3 {
        project.rotate();
        assert_eq!(project.request(&project.url(), "SELECT n FROM v").unwrap(), "7\n");
    }
    let log = machine.ok("docker logs shop-reader-1 2>&1");
    assert!(log.lines().count() > 10 && !log.contains("failed"), "{log}");

    project.compose(&format!("exec -T db {} > dumps/shop.sql", server.dump));
    project.compose("stop");
    machine.ok("docker network prune -f --filter 'label!=com.docker.compose.project' | grep keyhole_rotator");
    machine.ok(
        "echo 'services: {tool: {image: bb, command: [\"true\"]}}' > /tmp/test/shop/tools.yaml",
    );
    project.compose("-f tools.yaml up --no-start && docker rm shop-tool-1");
    machine.ok("systemctl restart keyhole-rotator");
    machine.wait_until("the pause", "keyhole rotator ls | grep paused");
    project.wait_for_clean_status();
    project.compose("up -d");
    project.wait_until_serving();

    project.compose("down");
    machine
        .ok("docker volume rm shop_data && docker network prune -f && docker network create first");
    project.compose("up -d");
    assert_eq!(project.request(&project.url(), "SELECT n FROM v").unwrap(), "7\n");

    machine.ok("systemctl restart docker keyhole-rotator");
    project.wait_until_serving();
    project.rotate();
    project.wait_for_clean_status();

    project.compose("down -v");
    assert_eq!(machine.ok("keyhole secret ls --format '{{.Name}}'"), "shop_db_admin\n");
    assert_eq!(machine.ok("ls /etc/keyhole/rotator.d; docker network ls -q -f name=keyhole"), "");
    project.wait_for_clean_status();
}

#[test]
#[ignore = "needs root"]
fn a_pooled_client_of_postgresql_gets_rotating_logins() {
    check_lifecycle(&POSTGRES);
}

#[test]
#[ignore = "needs root"]
fn wordpress_with_mariadb_gets_rotating_logins() {
    check_lifecycle(&MARIADB);
}

#[test]
#[ignore = "needs root"]
fn up_stops_if_the_administrator_cannot_log_in_and_a_crash_keeps_the_old_password() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &MARIADB);
    let machine = &project.0;
    machine.ok(r"sed -i 's/while sleep 0.5; do/[ $$WORDPRESS_DB_USER = shop_a ] || exit 1; &/' /tmp/test/shop/compose.override.yaml");
    project.compose("up -d");
    let said = machine.ok("keyhole secret rotate --force --generate shop_db_admin 2>&1");
    assert!(
        said.contains("shop_db: the database keeps its administrator's old password"),
        "{said}"
    );
    let output = machine.run("cd /tmp/test/shop && keyhole docker compose up -d");
    assert!(
        output.code != 0 && output.stderr.contains("the administrator cannot log in to service db"),
        "{output:?}"
    );
    project.wait_until_serving();

    // `reader` logs in with the new password, and `web` crashes.
    let output = machine.run("keyhole secret rotate --wait --wait-timeout 150s shop_db_login");
    assert!(
        output.code == 1 && output.stderr.contains("version 2 of shop_db_login does not work"),
        "{output:?}"
    );
    wait::until_within(STEP_TIMEOUT, "the rotator's verdict", || {
        let list = machine.ok("keyhole rotator ls --format '{{.Problem}}'");
        list.contains("is not yet healthy").ok_or(list)
    });
    machine.ok("keyhole secret rollback --to 1 shop_db_login");
    project.wait_until_serving();
}

#[test]
#[ignore = "needs root"]
fn up_repairs_the_roles_of_a_full_dump_and_refuses_those_of_another_secret() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &POSTGRES);
    let machine = &project.0;
    project.compose("up -d db");
    project.compose("exec -T db pg_dumpall -U shop --roles-only > roles.sql");
    project.compose("down -v");
    project.compose("up -d db");
    project.compose("exec -T db psql -U shop < roles.sql");
    project.compose("up -d");
    project.wait_until_serving();

    let registered = "keyhole secret ls -q; keyhole operator ls -q";
    let before = machine.ok(registered);
    machine.ok("sed -i s/db_login/renamed/g /tmp/test/shop/*.yaml");
    let output = machine.run("cd /tmp/test/shop && keyhole docker compose up -d");
    assert!(output.stderr.contains("belongs to the secret shop_db_login"), "{output:?}");
    assert_eq!(machine.ok(registered), before);
    machine.ok("sed -i 's/renamed: {/&name: shop_db_login, /' /tmp/test/shop/compose.yaml");
    project.compose("up -d");

    machine.ok("sed -i 's/name: shop_db_login, //' /tmp/test/shop/compose.yaml");
    project.compose("exec -T db psql -U shop -c 'DROP OWNED BY shop_rotator; DROP ROLE shop_a, shop_b, shop_rotator'");
    project.compose("up -d");
}

#[test]
#[ignore = "needs root"]
fn a_rotation_says_why_it_cannot_restart_a_container_and_then_continues() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &POSTGRES);
    let machine = &project.0;
    project.compose("up -d");
    project.wait_until_serving();

    machine.ok("mv /run/docker.sock /run/hidden.sock");
    machine
        .ok("(set +e; keyhole secret rotate shop_db_login; echo exit code $?) >/tmp/said 2>&1 &");
    let wait_for = |text: &str| {
        wait::until_within(STEP_TIMEOUT, text, || {
            let said = machine.run("cat /tmp/said").stdout;
            said.contains(text).ok_or(said)
        });
    };
    wait_for("is not restarted while its state is unknown: the node finds no Docker engine");
    machine.ok("mv /run/hidden.sock /run/docker.sock");
    wait_for("exit code 0");
    project.wait_until_serving();
}

#[test]
#[ignore = "needs root"]
fn a_copied_login_stays_valid_until_the_configuration_reads_the_secret() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &MARIADB);
    let machine = &project.0;
    let write =
        |name: &str, text: &str| fs::write(machine.dir().join("shop").join(name), text).unwrap();
    write("index.php", include_str!("../../fixtures/applications/installer.php"));
    machine.ok("sed -i 's/while sleep 0.5/while sleep 999/' /tmp/test/shop/compose.override.yaml");
    project.compose("up -d web");
    let request = "docker exec -w /project shop-web-1 sh -c '/usr/bin/php8.? -n -d extension=mysqlnd -d extension=mysqli index.php'";
    assert_eq!(machine.ok(request), "shop_a@%");
    let rotate = "keyhole secret rotate --wait --wait-timeout 150s shop_db_login 2>&1";
    assert!(machine.ok(rotate).contains("later rotations wait"));
    assert_eq!(machine.ok(request), "shop_a@%");

    wait::until_within(STEP_TIMEOUT, "the hint for a busy application", || {
        assert_eq!(machine.ok(request), "shop_a@%");
        let problem = machine.ok("keyhole rotator ls --format '{{.Problem}}'");
        problem.contains("has copied its first login").ok_or(problem)
    });

    let guide = include_str!("../../../docs/rotate/compose-database.md");
    write(
        "keyhole.config.php",
        guide.split_once("keyhole.config.php\n").unwrap().1.split_once("```").unwrap().0,
    );
    wait::until_within(STEP_TIMEOUT, "the revocation", || {
        assert_eq!(machine.ok(request), "shop_b@%");
        let old = machine.ok("keyhole rotator ls --format '{{.Old}}'");
        old.trim().is_empty().ok_or(old)
    });
    project.wait_for_clean_status();
    machine.ok("grep -r secret.proven /var/lib/keyhole/manager/audit");
}

#[test]
#[ignore = "needs root"]
fn a_database_that_accepts_any_password_fails_up_and_rotations() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &POSTGRES);
    let machine = &project.0;
    machine.ok("sed -i 's/POSTGRES_USER: shop, //' /tmp/test/shop/compose.override.yaml");
    assert!(project.compose("up -d db 2>&1").contains("the default database postgres"));
    project.compose(
        "exec -T db sh -c 'sed -i s/scram-sha-256/trust/ $PGDATA/pg_hba.conf; kill -HUP 1'",
    );
    let output = machine.run("cd /tmp/test/shop && keyhole docker compose up -d");
    assert!(output.code != 0 && output.stderr.contains("accepts any password"), "{output:?}");
    machine.ok("! keyhole secret rotate --wait --wait-timeout 1s shop_db_login");
    machine.wait_until("the problem", "keyhole status --format json | grep 'accepts any password'");
    assert_eq!(machine.ok("keyhole rotator ls --format '{{.Version}}'"), "1\n");
    machine.ok("sed -i 's/every: 30d/&, login-test: false/' /tmp/test/shop/compose.yaml");
    project.compose("up -d db");
}

#[test]
#[ignore = "needs root"]
fn a_rotation_stops_and_resumes_with_its_line_in_the_file() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &POSTGRES);
    let machine = &project.0;
    let stop = || {
        machine.ok("sed -i.before 's/x-keyhole: {database.*/name: shop_db_login}/' /tmp/test/shop/compose.yaml");
        project.compose("up -d 2>&1")
    };
    project.compose("up -d");
    let url = project.url();
    machine.ok("cd /tmp/test/shop && echo 'services: {web: {x-keyhole: {on-rotate: restart}}}' > more.yaml");
    let refusal =
        project.compose("-f compose.yaml -f compose.override.yaml -f more.yaml up -d 2>&1 || true");
    assert!(refusal.contains("services.web.x-keyhole.env.DATABASE_URL would be lost"), "{refusal}");
    stop();
    project.request(&url, "").unwrap();
    assert_eq!(
        machine.ok("keyhole rotator ls --format '{{.Name}}'; docker network ls -q -f name=keyhole"),
        ""
    );
    project.wait_for_clean_status();

    machine.ok("cd /tmp/test/shop && mv compose.yaml.before compose.yaml");
    project.compose("up -d");
    assert_eq!(project.url(), url);
    project.rotate();

    let said = stop();
    let sql = said.split_once("in the database: ").unwrap().1.lines().next().unwrap();
    project.compose(&format!("exec -T db psql -U shop -c '{sql}'"));
    project.request(&project.url(), "").unwrap_err();
    project.compose("down");
    machine.ok(said.split_once("run '").unwrap().1.split_once('\'').unwrap().0);
}

#[test]
#[ignore = "needs root"]
fn two_replicas_of_another_service_prove_nothing_for_an_idle_application() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &POSTGRES);
    let machine = &project.0;
    machine.ok("echo '    command: sleep 999' >> /tmp/test/shop/compose.override.yaml");
    project.compose("up -d --scale reader=2");
    let old = project.url();
    let said = machine.ok("keyhole secret rotate --wait --wait-timeout 150s shop_db_login 2>&1");
    assert!(said.contains("until each service has logged in"), "{said}");
    project.request(&old, "").unwrap();
    machine.wait_until("a clean status", "keyhole status --check");

    project.compose(r#"exec -d web sh -c 'psql "$DATABASE_URL" -c "SELECT pg_sleep(999)"'"#);
    project.wait_for_clean_status();
    wait::until_within(STEP_TIMEOUT, "the revocation", || {
        let old = machine.ok("keyhole rotator ls --format '{{.Old}}'");
        old.trim().is_empty().ok_or(old)
    });
    project.request(&old, "").unwrap_err();
}

#[test]
#[ignore = "needs root"]
fn the_url_keeps_its_form_unless_the_project_needs_the_other() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &POSTGRES);
    let machine = &project.0;
    let has_query = || project.url().ends_with("/shop?sslmode=disable");
    let edit = |script: &str| machine.ok(&format!("sed -i '{script}' /tmp/test/shop/compose.yaml"));
    let section = "/etc/keyhole/rotator.d/shop_db_login.toml";
    let add_setting = |line: &str| {
        machine.ok(&format!("echo '{line}' >> {section} && systemctl restart keyhole-rotator"))
    };

    edit("s/every: 30d/&, sslmode-in-url: false/");
    project.compose("up -d");
    assert!(!has_query());
    edit("s/, sslmode-in-url: false//");
    add_setting(r#"sslmode = "disable""#);
    project.rotate();
    assert!(!has_query(), "a project of 0.4 after an `up` of 0.5");
    machine.ok(&format!("rm {section}"));
    project.compose("up -d");
    project.rotate();
    assert!(!has_query(), "a restored project");

    // The application appends a query, and a rotation doubles it.
    let command = r#"sh -c 'while sleep 0.5; do echo "SELECT session_user;"; done | psql -tA "$$DATABASE_URL?sslmode=disable"'"#;
    let settings = machine.dir().join("shop/compose.override.yaml");
    fs::write(&settings, format!("{}    command: {command}\n", POSTGRES.settings)).unwrap();
    project.compose("up -d");
    add_setting(r#"query = "sslmode=disable""#);
    machine.ok("! keyhole secret rotate --wait --wait-timeout 150s shop_db_login");
    assert!(has_query());
    assert!(project.compose("up -d 2>&1").contains("rolled back to version 3"));
    project.wait_until_serving();
    project.rotate();

    fs::write(&settings, POSTGRES.settings).unwrap();
    edit("s/every: 30d/&, sslmode-in-url: true/");
    assert!(project.compose("up -d 2>&1").contains("was rotated"));
    project.wait_until_serving();
    assert!(has_query());
    // The rotation may restart the old container before Compose replaces it, and that one crashes.
    project.wait_for_clean_status();

    machine.ok("docker exec -u postgres -w /var/lib/postgresql/data shop-db-1 sh -c 'openssl req -config /dev/null \
         -x509 -newkey rsa:2048 -nodes -subj /CN=db -keyout server.key -out server.crt && echo ssl = on >> postgresql.conf'");
    project.compose("kill -s HUP db");
    project.compose("up -d");
    project.rotate();
    assert!(!has_query(), "the server has TLS");
}

#[test]
#[ignore = "needs root"]
fn the_url_keeps_its_form_for_another_user_and_after_a_rollback() {
    let test_env = TestEnv::new();
    let project = Project::new(Systemd::boot(&test_env, &[]), &POSTGRES);
    let machine = &project.0;
    let has_query = || project.url().ends_with("/shop?sslmode=disable");
    let edit = |script: &str| machine.ok(&format!("sed -i '{script}' /tmp/test/shop/compose.yaml"));
    project.compose("up -d");
    project.wait_until_serving();

    let report = r#"services:
  report:
    {image: "postgres:18", secrets: [db_login], command: "psql $$URL?a=b",
     x-keyhole: {env: {URL: {secret: db_login, field: url}}}}"#;
    fs::write(machine.dir().join("shop/report.yaml"), report).unwrap();
    let said =
        project.compose("-f compose.yaml -f compose.override.yaml -f report.yaml up -d web 2>&1");
    assert!(said.contains("service report appends a query") && has_query(), "{said}");

    // The pin keeps the first password valid.
    machine.ok("keyhole service create --name held --secret source=shop_db_login,version=1");
    edit("s/every: 30d/&, sslmode-in-url: false/");
    assert!(project.compose("up -d 2>&1").contains("was rotated"));
    edit("s/, sslmode-in-url: false//");
    project.compose("up -d");
    machine.ok("keyhole secret rollback --wait shop_db_login");
    machine.ok("keyhole service rm held");
    project.rotate();
    assert!(has_query());
}

#[test]
#[ignore = "needs root"]
fn podman_runs_the_recipe_of_the_guide() {
    let block = |page: &'static str, name: &str| {
        page.split_once(&format!(" {name}\n")).unwrap().1.split_once("```").unwrap().0
    };
    let mut machines = Machines::default();
    let settings = "/etc/containers/containers.conf";
    machines.append(
        "node-1",
        settings,
        block(include_str!("../../../docs/apps/docker.md"), settings),
    );
    machines.append(
        "node-1",
        "compose.yaml",
        block(include_str!("../../../docs/rotate/compose-database.md"), "compose.yaml"),
    );
    let mut ok = |command: &str| machines.ok("node-1", command);
    ok("echo export DOCKER_HOST=unix:///run/podman/podman.sock > .variables");
    ok(
        r#"echo 'services: {db: &usr {volumes: ["/usr:/usr:ro"], stop_signal: SIGKILL}, web: *usr}' > compose.override.yaml"#,
    );
    ok("keyhole cluster init && start_server podman.socket && bash /tmp/test/databases import");
    ok("keyhole docker compose up -d && eventually 'docker logs shop-web-1 | grep shop_a'");
    let said = ok("keyhole secret rotate --wait --wait-timeout 100s shop_db_login");
    assert!(said.contains("revoked after"), "{said}");
    ok("docker logs shop-web-1 | grep shop_b");
    ok("docker stop shop-db-1 && docker network prune -f && keyhole docker compose up -d");
    ok("keyhole docker compose down -v && ! keyhole secret inspect shop_db_login");
}
