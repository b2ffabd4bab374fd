//! Real applications from Debian's packages survive rotations of their database password, while a
//! client polls them. Their files are in `tests/fixtures/applications`.

use std::fs;
use std::time::Duration;

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{TestEnv, wait};

/// Longer than the first start of a database and its application together.
const START_TIMEOUT: Duration = Duration::from_secs(150);

const GUNICORN: &str = "[Service]
Type=notify
DynamicUser=yes
LoadCredential=shop:/run/keyhole/credentials.sock
Restart=on-failure
ExecStart=/usr/bin/keyhole run --service shop --env DATABASE_URL=db -- \\
    gunicorn --chdir /srv --workers 2 --bind 127.0.0.1:%i shop:application
";

/// A machine with a cluster, an application and its client.
struct Site(Systemd);

impl Site {
    fn boot(test_env: &TestEnv, units: &[(&str, &str)]) -> Self {
        let machine = Systemd::boot(test_env, units);
        let client = include_str!("../../fixtures/applications/poll.py");
        fs::write(machine.dir().join("poll.py"), client).unwrap();
        machine.ok("keyhole cluster init --advertise 127.0.0.1:7070");
        machine.ok("keyhole cluster backup -r $(age-keygen | age-keygen -y) /tmp/backup.age");
        Self(machine)
    }

    fn compose_up(&self, project: &str) {
        self.0.start_docker();
        self.0.import_databases();
        fs::write(self.0.dir().join("images"), include_str!("../../images/applications")).unwrap();
        self.0.ok("bash /tmp/test/images");
        fs::write(self.0.dir().join("compose.yaml"), project).unwrap();
        self.0.ok("cd /tmp/test && keyhole docker compose up -d");
    }

    #[track_caller]
    fn wait_for(&self, script: &str) {
        wait::until_within(START_TIMEOUT, script, || match self.0.run(script) {
            output if output.code == 0 => Ok(()),
            output => Err(output.stdout + &output.stderr),
        });
    }

    /// Starts the client once all URLs serve the text.
    fn start_client(&self, text: &str, urls: &[&str]) {
        for url in urls {
            self.wait_for(&format!("curl -fsS {url} | grep '{text}'"));
        }
        self.0.ok(&format!(
            "systemd-run -p StandardOutput=file:/tmp/test/serving python3 /tmp/test/poll.py '{text}' {}",
            urls.join(" ")
        ));
        self.wait_for("test -s /tmp/test/serving");
    }

    /// Rotates until the old password is revoked, and expects a clean status then.
    #[track_caller]
    fn rotate(&self, secret: &str) {
        let said = self.0.ok(&format!("keyhole secret rotate --wait --wait-timeout 150s {secret}"));
        assert!(said.contains("revoked after"), "{said}");
        self.wait_for("keyhole status --check");
    }

    /// Each number of serving replicas that the client has seen, once it sees `replicas`.
    fn history(&self, replicas: usize) -> String {
        self.wait_for(&format!("tail -n 1 /tmp/test/serving | grep -x {replicas}"));
        self.0.ok("xargs < /tmp/test/serving").trim().to_owned()
    }
}

#[test]
#[ignore = "needs root"]
fn three_units_of_django_under_gunicorn_restart_one_at_a_time() {
    let test_env = TestEnv::new();
    let site = Site::boot(&test_env, &[("web@.service", GUNICORN)]);
    let machine = &site.0;
    fs::write(machine.dir().join("shop.py"), include_str!("../../fixtures/applications/shop.py"))
        .unwrap();
    machine.ok("install -m 644 /tmp/test/shop.py /srv && systemctl enable --now postgresql");
    site.wait_for("pg_isready");
    machine.ok("su -l postgres -c 'createuser shop && createdb -O shop shop'");
    machine.ok("keyhole rotator add db --source postgres --host localhost --like shop --url > /tmp/roles.sql");
    machine.ok("su -l postgres -c 'psql -v ON_ERROR_STOP=1' < /tmp/roles.sql");
    machine.ok("keyhole rotator check && systemctl enable --now keyhole-rotator");
    site.wait_for("keyhole secret inspect db");
    machine.ok("keyhole service create shop --secret db --on-rotate restart --constraint node.hostname==$(hostname)");
    machine.ok("systemctl start web@8001 web@8002 web@8003");
    let urls = ["http://127.0.0.1:8001", "http://127.0.0.1:8002", "http://127.0.0.1:8003"];
    site.start_client("logged in", &urls);

    for role in ["shop_b", "shop_a"] {
        let log_in = format!(
            "psql -c '' '{}'",
            machine.log_in("keyhole run --service shop -- cat /run/secrets/db").stdout.trim()
        );
        machine.ok(&log_in);
        site.rotate("db");
        assert!(machine.run(&log_in).stderr.contains("authentication failed"));
        for url in urls {
            assert_eq!(machine.ok(&format!("curl -fsS {url}")), format!("logged in as {role}"));
        }
    }
    let history = site.history(3);
    assert!(history.split(' ').all(|serving| ["2", "3"].contains(&serving)), "{history}");
}

#[test]
#[ignore = "needs root"]
fn wordpress_in_compose_serves_with_each_new_login() {
    let test_env = TestEnv::new();
    let site = Site::boot(&test_env, &[]);
    site.compose_up(include_str!("../../fixtures/applications/wordpress.yaml"));
    let url = "http://localhost:8080";
    site.wait_for(&format!("curl -fsS {url}/wp-admin/install.php | grep 'Site Title'"));
    site.0.ok(&format!(
        "curl -fsS '{url}/wp-admin/install.php?step=2' -d 'weblog_title=Rotating&user_name=admin\
         &admin_password=pw&admin_password2=pw&admin_email=admin@example.com' | grep Success"
    ));
    site.start_client("<title>Rotating", &[url]);

    let machine = &site.0;
    let log_in = r#"login=${URL#*//}; login=${login%@*}; MYSQL_PWD=${login#*:} mariadb -h db -u "${login%:*}" -e "DO 1""#;
    let can_log_in = |url: &str| {
        machine.run(&format!("docker exec -e URL='{url}' shop-web-1 sh -c '{log_in}'")).code == 0
    };
    let show_user = format!("curl -fsS -o /dev/null -w '%header{{x-database-user}}' {url}");
    for role in ["shop_b", "shop_a"] {
        let old_url = machine.ok("docker exec shop-web-1 cat /run/secrets/db_login | jq -j .url");
        assert!(can_log_in(&old_url));
        site.rotate("shop_db_login");
        assert!(!can_log_in(&old_url));
        assert_eq!(machine.ok(&show_user).trim(), role);
    }
    // The replica is down while it restarts, unless it is back between two polls.
    let history = site.history(1);
    assert!("1 0 1 0 1".starts_with(&history), "{history}");
}
