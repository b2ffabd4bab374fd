//! Logins through npm's oidc-provider, with a real browser. `rotator/store_products.rs` has Vault's provider.

mod offboarding;
mod proxies;
mod runners;

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use keyhole_tests::browser::Browser;
use keyhole_tests::{Cluster, CommandOutput, Daemon, client_binary, run, wait};
use rustix::process::Signal;
use serde_json::{Value, json};

struct Team {
    provider: Daemon,
    port: String,
    dir: PathBuf,
    managers: Vec<Cluster>,
}

impl Team {
    fn start(managers: usize) -> Self {
        let managers = Cluster::start_many(managers);
        let dir = managers[0].test_env().dir().to_owned();
        let tls =
            rcgen::generate_simple_self_signed(["127.0.0.1", proxies::HOST].map(String::from))
                .unwrap();
        fs::write(dir.join("id.crt"), tls.cert.pem()).unwrap();
        fs::write(dir.join("id.key"), tls.signing_key.serialize_pem()).unwrap();
        fs::write(dir.join("ca.crt"), managers[0].ok(["cluster", "ca"])).unwrap();
        let (provider, port) = start_provider(&managers[0], "0");
        Self { provider, port, dir, managers }
    }

    fn issuer(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// Creates a writer, and returns the command's warnings.
    fn create(&self, options: &str) -> String {
        let line =
            format!("operator create --role writer {}", options.replace("ISSUER", &self.issuer()));
        let mut command = self.managers[0].command(line.split(' '));
        command.current_dir(&self.dir);
        let output = run(command, b"");
        assert_eq!(output.code, 0, "{output:?}");
        output.stderr
    }

    fn bind(&self, options: &str) {
        assert_eq!(self.create(&format!("{options} --issuer ISSUER --issuer-ca id.crt")), "");
    }

    /// A command on the machine of `user`, which has only the client.
    fn command(&self, user: &str, line: &str) -> Command {
        let mut command = Command::new(client_binary());
        command
            .env_clear()
            .current_dir(&self.dir)
            .args(["--context-dir", user, "--context", "prod"])
            .args(line.split(' '));
        command
    }

    fn keyhole(&self, user: &str, line: &str) -> CommandOutput {
        run(self.command(user, line), b"")
    }

    fn login(&self, user: &str, options: &str) -> Command {
        let addresses = Vec::from_iter(self.managers.iter().map(|one| one.address().to_string()));
        self.command(
            user,
            &format!("login {options} --ca ca.crt --managers {}", addresses.join(",")),
        )
    }

    fn token(&self, header: Value, claims: Value) -> String {
        let mut curl = Command::new("curl");
        curl.current_dir(&self.dir).args([
            "-fsSG",
            "--noproxy",
            "*",
            "--cacert",
            "id.crt",
            "--oauth2-bearer",
            "job",
        ]);
        for field in [
            "audience=keyhole-prod".to_owned(),
            format!("header={header}"),
            format!("claims={claims}"),
        ] {
            curl.args(["--data-urlencode", &field]);
        }
        curl.arg(self.issuer() + "/ci");
        let answer: Value = serde_json::from_str(&run(curl, b"").stdout).unwrap();
        answer["value"].as_str().unwrap().to_owned()
    }

    fn log_in_job(&self, token: &str) -> CommandOutput {
        run(self.login("job", "deploy --token-file -"), format!("\u{feff}{token}\r\n").as_bytes())
    }

    /// Fills in the provider's forms as `user`, and returns what the command has printed.
    fn log_in_person(&self, browser: &mut Browser, user: &str, options: &str) -> String {
        let mut login = Daemon::start(self.managers[0].test_env(), user, self.login(user, options));
        let address = printed_address(&login);
        browser.call("Network.clearBrowserCookies", &json!({}));
        browser.open(&address);
        if let Some((_, code)) = login.log().split_once("the code ") {
            submit(browser, "Enter the code", &format!("form.user_code.value = '{}'", code.trim()));
            submit(browser, "Confirm Device", "");
        }
        submit(browser, "Sign-in", &format!("form.login.value = form.password.value = '{user}'"));
        submit(browser, "Authorize", "");
        login.wait();
        login.log()
    }
}

fn start_provider(cluster: &Cluster, port: &str) -> (Daemon, String) {
    let mut command = Command::new("node");
    command.args([
        concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/login/provider.mjs"),
        "127.0.0.1",
        port,
    ]);
    command.current_dir(cluster.test_env().dir());
    let provider = Daemon::start(cluster.test_env(), "provider", command);
    let port = wait::until_started("the provider", || {
        let log = provider.log();
        log.lines().find_map(|line| Some(line.strip_prefix("ready ")?.to_owned())).ok_or(log)
    });
    (provider, port)
}

pub(crate) fn printed_address(login: &Daemon) -> String {
    wait::until("the address", || {
        let log = login.log();
        log.split_whitespace()
            .find(|word| word.starts_with("https://"))
            .map(str::to_owned)
            .ok_or(log)
    })
}

fn submit(browser: &mut Browser, title: &str, fill: &str) {
    browser.wait_for_text_in("body:has(button)", title);
    browser.evaluate(&format!(
        "{{ const form = document.forms[0]; {fill}; setTimeout(() => form.submit()) }}"
    ));
}

#[track_caller]
fn assert_says(output: &CommandOutput, code: i32, text: &str) {
    assert!(
        output.code == code && (output.stdout.contains(text) || output.stderr.contains(text)),
        "{output:?}"
    );
}

const OPS: &str = "ops --audience keyhole-prod --claim groups=ops";
const DEPLOY: &str = "deploy --audience keyhole-prod --secrets web-* --claim repository_id=42 --claim \
     ref=refs/heads/main";

#[test]
#[ignore = "needs root"]
fn people_share_an_operator_and_the_audit_log_tells_them_apart() {
    let team = Team::start(1);
    let cluster = &team.managers[0];
    team.bind(OPS);
    let mut browser = Browser::start(cluster.test_env());
    // Without a display, the default is the device flow.
    for (user, options) in [("ann", "ops --port 0"), ("bob", "ops")] {
        let said = team.log_in_person(&mut browser, user, options);
        assert!(said.contains(&format!("{user}@example.com as ops: expires in 8 hours")), "{said}");
        assert_says(&team.keyhole(user, &format!("secret create --generate of-{user}")), 0, "");
    }
    assert_says(&team.keyhole("ann", "operator renew"), 1, "cannot be renewed");
    let said = team.log_in_person(&mut browser, "eve", "ops --port 0");
    assert!(said.contains(r#"groups=["dev"]"#) && !said.contains("groups=ops"), "{said}");

    assert!(cluster.ok(["operator", "inspect", "--pretty", "ops"]).contains("--issuer-ca FILE"));
    cluster.ok(["operator", "rm", "ops"]);
    // As with Google, this client needs a secret.
    team.bind("ops --audience desktop --public-client-secret public --claim groups=ops");
    assert_says(&team.keyhole("bob", "secret ls"), 1, "removed");
    let said = team.log_in_person(&mut browser, "ann", "ops");
    assert!(said.contains("with your browser"), "--port is remembered: {said}");
    assert_says(&team.keyhole("ann", "secret history of-bob"), 0, "bob@example.com as ops");
    let query = |line: &str| cluster.ok(line.split(' '));
    assert_eq!(query("audit exposed --operator bob@example.com --format {{.Secret}}"), "of-bob\n");
    assert_eq!(query("audit changes --actor ann --format {{.Actor}}"), "ann@example.com as ops\n");

    team.bind("unknown --audience nobody --claim groups=ops");
    assert_says(
        &run(team.login("bob", "unknown"), b""),
        1,
        "invalid_client: client authentication failed",
    );

    team.bind("few --audience keyhole-prod --scope email --claim groups=ops");
    let said = team.log_in_person(&mut browser, "ann", "few --port 0");
    assert!(
        said.contains("it has: ") && said.contains("email") && !said.contains("groups"),
        "{said}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_pipeline_needs_a_fresh_token_with_exactly_its_claims() {
    let team = Team::start(1);
    team.bind(DEPLOY);
    let good =
        team.token(json!({}), json!({"aud": ["other", "keyhole-prod"], "repository_id": 42}));
    assert_says(&team.log_in_job(&good), 0, "as deploy: expires in");
    assert!(!team.keyhole("job", "secret create web-a - hunter2").stderr.contains("hunter2"));
    assert_says(&team.keyhole("job", "context ls"), 0, "59 minutes");
    assert_says(&team.keyhole("job", "secret create --generate db"), 1, "not in the scope");
    assert_says(&run(team.login("job", "deploy --audience staging"), b""), 1, "asks for a token");

    let mut refused = vec![
        ("x".repeat(20_000), "larger than"),
        ("rubbish".to_owned(), "not an ID token"),
        (String::new(), "is empty"),
        ("Bearer a.b.c".to_owned(), "only its three parts"),
    ];
    for (claims, reason) in [
        (json!({"repository_id": "43"}), "does not have the claims"),
        (json!({"ref": "refs/heads/MAIN"}), "does not have the claims"),
        (json!({"aud": "keyhole-staging"}), "not for the audience"),
        (json!({"iss": "https://127.0.0.1:1"}), "another issuer"),
        (json!({"iat": 1}), "older than"),
        (json!({"exp": null}), "must be numbers"),
        (json!({"nbf": "99999999999"}), "must be numbers"),
        (json!({"nonce": "of a browser"}), "another login"),
    ] {
        refused.push((team.token(json!({}), claims), reason));
    }
    for algorithm in ["none", "HS256", "PS256"] {
        refused.push((team.token(json!({"alg": algorithm}), json!({})), "not an ID token"));
    }
    let header = json!({"kid": "own", "jku": team.issuer() + "/own"});
    refused.push((team.token(header, json!({})), "was not signed"));
    let (message, signature) = good.rsplit_once('.').unwrap();
    refused.push((format!("{message}.{}", "A".repeat(signature.len())), "was not signed"));

    let mut printed = String::new();
    for (token, reason) in &refused {
        let output = team.log_in_job(token);
        assert_says(&output, 1, reason);
        printed += &output.stderr;
    }
    printed += &team.managers[0].test_env().logs();
    for file in fs::read_dir(team.managers[0].data().join("audit")).unwrap() {
        printed += &String::from_utf8_lossy(&fs::read(file.unwrap().path()).unwrap());
    }
    assert!(printed.contains(r#""login":"#) && !printed.contains("request /own"));
    assert!(!printed.contains("eyJhbGci") && !printed.contains(signature));
}

#[test]
#[ignore = "needs root"]
fn logins_survive_new_keys_and_a_new_leader_and_a_hanging_provider_delays_nothing_else() {
    let mut team = Team::start(3);
    team.bind(DEPLOY);
    let old = team.token(json!({}), json!({}));
    let unknown = team.token(json!({"kid": "unknown"}), json!({}));
    let start_unknown = |team: &Team| {
        let mut command = team.login("flood", "deploy");
        command.env("KEYHOLE_ID_TOKEN", &unknown);
        Daemon::start(team.managers[0].test_env(), "login", command)
    };
    let began = Instant::now();
    for mut login in Vec::from_iter((0..8).map(|_| start_unknown(&team))) {
        assert!(!login.wait().success());
    }
    let fetches = team.provider.log().matches("request /jwks").count() as u64;
    assert!(fetches <= 2 + began.elapsed().as_secs() / 5, "{fetches}");

    team.provider.signal(Signal::STOP);
    let mut hanging = start_unknown(&team);
    assert_says(&team.log_in_job(&old), 0, "as deploy");
    assert_says(&team.keyhole("job", "secret create --generate web-a"), 0, "");
    assert_eq!(hanging.exit_status(), None);
    assert!(
        team.create("a --audience a --claim a=a --issuer ISSUER --issuer-ca id.crt")
            .contains("timed out")
    );
    team.provider.kill();
    assert!(!hanging.wait().success() && hanging.log().contains("cannot get the keys"));

    team.provider = start_provider(&team.managers[0], &team.port).0;
    let leader = Cluster::leader(&team.managers);
    team.managers[leader].stop(Signal::KILL);
    wait::until("a login under the new leader", || {
        match team.log_in_job(&team.token(json!({}), json!({}))) {
            output if output.code == 0 => Ok(()),
            output => Err(output.stderr),
        }
    });
    assert_says(&team.keyhole("job", "secret rotate --generate web-a"), 0, "version 2");
}

#[test]
#[ignore = "needs root"]
fn an_untrusted_issuer_and_a_retiring_ca_are_reported() {
    let team = Team::start(1);
    let cluster = &team.managers[0];
    for (options, reason) in [
        ("ISSUER --issuer-ca ca.crt", "certificate"),
        ("ISSUER/huge --issuer-ca id.crt", "limit"),
        ("ISSUER/ --issuer-ca id.crt", "final slash"),
    ] {
        let warning = team.create(&format!("{DEPLOY} --issuer {options}"));
        assert!(warning.contains(reason), "{warning}");
        cluster.ok(["operator", "rm", "deploy"]);
    }

    let wide = "wide --audience a --claim ref=main --issuer ISSUER --issuer-ca id.crt";
    assert!(team.create(wide).contains("any repository"));
    assert_says(&cluster.keyhole(["status", "--check"]), 0, "OPEN LOGIN");
    cluster.ok(["operator", "rm", "wide"]);

    // The refusal comes before any request to the issuer.
    let open = "operator create open --role writer --audience a \
        --issuer https://agent.buildkite.com --claim pipeline_slug=deploy";
    assert_says(&cluster.keyhole(open.split(' ')), 1, "owner");
    assert_eq!(cluster.ok(["operator", "ls", "-q"]), "");

    team.bind(DEPLOY);
    let token = team.token(json!({}), json!({}));
    assert_says(&team.log_in_job(&token), 0, "as deploy");
    cluster.ok(["cluster", "ca", "--rotate"]);
    assert_says(&team.keyhole("job", "secret ls"), 1, "log in again");
    assert_says(&team.log_in_job(&token), 0, "has a new root CA");
    assert_says(&cluster.keyhole(["status", "--check"]), 1, "deploy");
    fs::write(team.dir.join("ca.crt"), cluster.ok(["cluster", "ca"])).unwrap();
    assert!(!team.log_in_job(&token).stderr.contains("warning"));
    // Another pipeline may still have the old file.
    assert_says(&cluster.keyhole(["status", "--check"]), 1, "deploy");
    cluster.ok(["operator", "update", "deploy"]);
    cluster.ok(["status", "--check"]);
}

/// `openssl req -x509` makes such a certificate by default.
#[test]
#[ignore = "needs root"]
fn an_issuer_that_presents_a_ca_certificate_is_explained() {
    let mut team = Team::start(1);
    let key = rcgen::KeyPair::generate().unwrap();
    let mut certificate = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    certificate.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    fs::write(team.dir.join("id.crt"), certificate.self_signed(&key).unwrap().pem()).unwrap();
    fs::write(team.dir.join("id.key"), key.serialize_pem()).unwrap();
    (team.provider, team.port) = start_provider(&team.managers[0], "0");

    let warning = team.create(&format!("{DEPLOY} --issuer ISSUER --issuer-ca id.crt"));
    assert!(warning.contains("CA:FALSE"), "{warning}");
}
