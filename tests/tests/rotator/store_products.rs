//! The built-in stores against the real Vault, SOPS and API server of Kubernetes, and against moto for AWS. Debian has
//! none of them, so `scripts/test-stores` installs them, and runs these tests in a network namespace.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keyhole_tests::{CommandOutput, Daemon, free_address, plain_command, run, wait};

use crate::rotator::sync::SyncFixture;

fn command(shop: &SyncFixture, script: &str) -> Command {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script]).envs(shop.env.clone()).current_dir(&shop.dir);
    command
}

#[track_caller]
fn shell(shop: &SyncFixture, script: &str) -> String {
    let output = run(command(shop, script), b"");
    assert_eq!(output.code, 0, "{script}: {output:?}");
    output.stdout
}

fn server(shop: &SyncFixture, script: &str, probe: &str) -> Daemon {
    let server = Daemon::start(
        shop.machine.node.test_env(),
        "server",
        command(shop, &format!("exec {script}")),
    );
    wait::until_started(probe, || match run(command(shop, probe), b"") {
        CommandOutput { code: 0, .. } => Ok(()),
        output => Err(output.stderr),
    });
    server
}

fn import(shop: &SyncFixture, args: &str) -> CommandOutput {
    let mut command = shop
        .machine
        .cluster
        .command("secret import --prefix once. --from".split(' ').chain(args.split(' ')));
    command.envs(shop.env.clone()).current_dir(&shop.dir);
    run(command, b"")
}

#[track_caller]
fn assert_output(output: &CommandOutput, code: i32, text: &str) {
    assert!(
        output.code == code && (output.stderr.contains(text) || output.stdout.contains(text)),
        "{output:?}"
    );
}

/// A Vault with TLS, whose directory `secret/shop` the section syncs from with an AppRole.
fn vault() -> (SyncFixture, Daemon) {
    let mut shop = SyncFixture::new();
    let address = free_address();
    let ca = shop.path("vault-ca.pem");
    shop.env.extend([
        ("VAULT_ADDR", format!("https://{address}")),
        ("VAULT_TOKEN", "root".into()),
        ("VAULT_CACERT", ca.clone()),
    ]);
    let start = format!(
        "vault server -dev-tls -dev-tls-cert-dir=. -dev-tls-san={} -dev-no-store-token -dev-root-token-id=root -dev-listen-address={address}",
        address.ip()
    );
    let vault = server(&shop, &start, "vault kv put secret/other a=1");
    shell(
        &shop,
        r#"vault auth enable approle; vault write auth/approle/role/shop policies=shop
        vault policy write shop - <<<'path "secret/+/shop/*" { capabilities = ["read", "list"] }
            path "secret/data/shop/private" { capabilities = ["deny"] }
            path "old/*" { capabilities = ["read", "list"] }'
        printf 'role_id = %s\r\nsecret_id = "%s"\r\n' "$(vault read -field=role_id auth/approle/role/shop/role-id)" \
            "$(vault write -f -field=secret_id auth/approle/role/shop/secret-id)" >login"#,
    );
    sync_from_vault(&shop, "secret/shop");
    (shop, vault)
}

fn sync_from_vault(shop: &SyncFixture, path: &str) {
    shop.configure(&format!("source = 'vault'\npath = '{path}'\nadmin = '{}'", shop.path("login")));
}

#[test]
#[ignore = "scripts/test-stores installs Vault"]
fn vault_remains_the_source_of_truth_through_deletions_and_sealing() {
    let (shop, _vault) = vault();
    assert_output(&shop.run_rotator(&["check"]), 1, "mistyped");
    shell(
        &shop,
        r#"vault kv put secret/shop/db user=a password=b; vault kv put secret/shop/dead x=1; vault kv delete secret/shop/dead
        vault kv put secret/shop/app/mail - <<<'{"hosts": {"a": [1]}, "nothing": null}'"#,
    );
    assert_output(&import(&shop, "vault path=secret/shop/"), 0, "once.app.mail.nothing is empty");
    assert_eq!(shop.versions(), "once.app.mail.hosts 1, once.db.password 1, once.db.user 1");
    assert_eq!(shop.value("once.app.mail.hosts").unwrap(), r#"{"a":[1]}"#);
    assert_output(&import(&shop, "vault path=secret/shop ca=/dev/null"), 1, "no PEM certificate");

    let _rotator = shop.start();
    shop.wait_for_value("shop.db.password", "b");
    shell(
        &shop,
        "vault kv metadata delete secret/shop/db; vault kv put secret/shop/db user=a password=again",
    );
    shop.wait_for_value("shop.db.password", "again");
    shell(&shop, "vault kv delete secret/shop/db; vault kv put secret/shop/private a=1");
    shop.wait_for_problem("its policy does not allow secret/data/shop/private; item db is missing");
    let login = shell(&shop, "cat login");
    shop.write("login", "hvs.expired\n");
    shop.wait_for_problem("it has expired");
    shop.write("login", &login);
    shell(&shop, "vault operator seal");
    shop.wait_for_problem("Vault is sealed");
    assert_eq!(shop.value("shop.db.password").unwrap(), "again");
}

#[test]
#[ignore = "scripts/test-stores installs Vault"]
fn vault_kv1_syncs_without_a_hash_of_the_value() {
    let (shop, _vault) = vault();
    shell(&shop, "vault secrets enable -path=old -version=1 kv; vault kv put old/db password=a");
    sync_from_vault(&shop, "old");
    let _rotator = shop.start();
    shop.wait_for_value("shop.db.password", "a");
    shell(&shop, "vault kv put old/db password=b");
    shop.wait_for_value("shop.db.password", "b");
    assert_eq!(shop.versions(), "shop.db.password 2");
}

#[test]
#[ignore = "scripts/test-stores installs Vault"]
fn a_path_names_an_item_or_a_directory_and_a_sync_keeps_its_meaning() {
    let (shop, _vault) = vault();
    shell(
        &shop,
        r#"vault kv put secret/shop/app KEY=a
        vault policy write shop - <<<'path "secret/data/shop/app" { capabilities = ["read"] }'"#,
    );
    sync_from_vault(&shop, "secret/shop/app");
    let _rotator = shop.start();
    shop.wait_for_value("shop.KEY", "a");
    shell(
        &shop,
        r#"vault policy write shop - <<<'path "secret/*" { capabilities = ["read", "list"] }'
        vault kv put secret/shop/app/gcp - <<<'{"a key": 1}'; vault kv put secret/shop/app KEY=b"#,
    );
    shop.wait_for_value("shop.KEY", "b");
    shop.machine
        .wait_until("the note", || shop.status().contains("the item secret/shop/app was read"));
    assert_eq!(shop.versions(), "shop.KEY 2");

    assert_output(
        &import(&shop, "vault path=secret/shop/app whole=gcp"),
        0,
        "not the item secret/shop/app",
    );
    assert_eq!(shop.value("once.gcp").unwrap(), r#"{"a key":1}"#);
    assert_output(
        &import(&shop, "vault path=secret/shop/app/gcp whole=true"),
        0,
        "once.gcp: unchanged",
    );
    let output = import(&shop, "vault item=secret/shop/app");
    assert_eq!(output.stdout + &output.stderr, "once.KEY: created, version 1\n");
}

#[test]
#[ignore = "scripts/test-stores installs Vault"]
fn only_a_token_that_cannot_be_renewed_gets_a_warning() {
    let (shop, _vault) = vault();
    shell(&shop, "vault kv put secret/shop/db a=1");
    for (options, max_ttl, is_expiring) in [
        ("-period=1h", "768h", false),
        ("-ttl=1h", "768h", false),
        ("-ttl=700h -renewable=false", "768h", false),
        ("-ttl=1h -renewable=false", "768h", true),
        ("-ttl=1h -explicit-max-ttl=2h", "768h", true),
        ("-ttl=2h", "1h", true),
    ] {
        shell(
            &shop,
            &format!(
                "vault token create -policy=shop -field=token {options} >login
            vault auth tune -default-lease-ttl=1h -max-lease-ttl={max_ttl} token/"
            ),
        );
        let output = shop.run_rotator(&["check"]);
        assert_eq!(
            (output.code, output.stderr.contains("cannot be renewed")),
            (0, is_expiring),
            "{options}: {output:?}"
        );
    }
}

/// Only Vault Enterprise has such standbys, so this stands in front of the real server. It answers the
/// first two requests of each token with 412, and redirects those below `/moved`.
const STANDBY: &str = r#"import collections, http.server, os, ssl, sys, urllib.error, urllib.request
seen = collections.Counter()
class Standby(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        token = self.headers["X-Vault-Token"]
        seen[token] += 1
        body = self.rfile.read(int(self.headers["Content-Length"] or 0)) or None
        if self.path.startswith("/moved"):
            status, body = 307, b""
        elif token and seen[token] <= 2:
            status, body = 412, b'{"errors": ["required index state not present"]}'
        else:
            request = urllib.request.Request(os.environ["VAULT_ADDR"] + self.path, body, dict(self.headers), method=self.command)
            try:
                answer = urllib.request.urlopen(request, context=ssl.create_default_context(cafile=os.environ["VAULT_CACERT"]))
            except urllib.error.HTTPError as error:
                answer = error
            status, body = answer.status, answer.read()
        self.send_response(status)
        self.send_header("Location", "https://active.example:8200" + self.path)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
    do_POST = do_GET
http.server.HTTPServer((sys.argv[1], int(sys.argv[2])), Standby).serve_forever()"#;

#[test]
#[ignore = "scripts/test-stores installs Vault"]
fn a_standby_gets_time_to_learn_a_token_and_a_redirection_is_named() {
    let (shop, _vault) = vault();
    shell(&shop, "vault kv put secret/shop/db user=a");
    shop.write("standby.py", STANDBY);
    let address = free_address();
    let start = format!("/usr/bin/python3 standby.py {} {}", address.ip(), address.port());
    let _standby = server(&shop, &start, &format!("curl -sf http://{address}/v1/sys/health"));
    let settings = format!("vault path=secret/shop admin=login address=http://{address}");
    assert_output(&import(&shop, &settings), 0, "once.db.user: created");
    let moved = import(&shop, &format!("{settings}/moved"));
    assert_output(&moved, 1, "redirects to https://active.example:8200,");
}

#[test]
#[ignore = "scripts/test-stores installs Vault"]
fn five_hundred_vault_items_are_imported_despite_a_rate_limit() {
    let (shop, _vault) = vault();
    let fill = |value: &str| {
        let data = format!(r#"{{"data": {{"v": "{value}"}}}}"#);
        shell(
            &shop,
            &format!(
                r#"curl -sf --cacert "$VAULT_CACERT" -H 'X-Vault-Token: root' -d '{data}' "$VAULT_ADDR/v1/secret/data/shop/[0-4]/[00-99]""#
            ),
        );
    };
    let all_have = |version: &str| {
        wait::until_within(Duration::from_secs(60), "all items", || {
            match shop.versions().matches(version).count() {
                500 => Ok(()),
                count => Err(count.to_string()),
            }
        });
    };
    fill("one");
    let began = Instant::now();
    let mut rotator = shop.start();
    all_have(".v 1");
    println!("500 items took {:?}", began.elapsed());
    rotator.terminate();
    fill("two");
    shell(&shop, "vault write sys/quotas/rate-limit/all rate=60 interval=1s");
    let _rotator = shop.start();
    all_have(".v 2");
    assert_eq!(shop.run_rotator(&["ls", "--format", "{{.Problem}}"]).stdout.trim(), "");
}

#[test]
#[ignore = "scripts/test-stores installs SOPS"]
fn a_sops_file_syncs_and_numeric_values_are_flagged() {
    let mut shop = SyncFixture::new();
    shop.env.extend([
        ("SOPS_AGE_KEY_FILE", shop.path("key")),
        ("SOPS_DISABLE_VERSION_CHECK", "1".into()),
    ]);
    shell(
        &shop,
        r#"age-keygen -o key; to=$(age-keygen -y key)
        printf 'db:\n  user: a\n  pin: 012345\ntoken: t\n' >plain.yaml; sops -e --age "$to" plain.yaml >shop.yaml
        printf 'A="x" # note\n' >plain.env; sops -e --age "$to" plain.env >shop.env
        printf 'B=x\r\n' >plain.env; sops -e --age "$to" plain.env >crlf.env
        printf 'a: x\n---\nb: y\n' >two.yaml; sops -e -i --age "$to" two.yaml"#,
    );
    assert_output(&import(&shop, "sops path=shop.yaml"), 0, "item db: pin is a number");
    assert_output(&import(&shop, "sops path=shop.env"), 0, "has quotes or a comment");
    assert_output(&import(&shop, "sops path=crlf.env"), 0, "ends with CR");
    assert_output(&import(&shop, "sops path=two.yaml"), 1, "several YAML documents");
    assert_output(&import(&shop, "sops path=plain.yaml"), 1, "not encrypted");
    assert_output(
        &import(&shop, "sops path=shop.yaml admin=/dev/null HOME=x"),
        1,
        "unknown setting",
    );
    shop.configure(&format!(
        "source = 'sops'\npath = '{}'\nadmin = '{}'",
        shop.path("shop.yaml"),
        shop.path("key")
    ));
    let _rotator = shop.start();
    shop.wait_for_value("shop.token", "t");
    shell(&shop, r#"sops set shop.yaml '["token"]' '"u"'"#);
    shop.wait_for_value("shop.token", "u");
    shop.machine.cluster.ok(["secret", "rollback", "shop.token"]);
    shell(&shop, r#"sops set shop.yaml '["zoo"]' '"z"'"#);
    shop.wait_for_value("shop.zoo", "z");
    assert_eq!(shop.value("shop.token").unwrap(), "t");

    shell(&shop, "sed -i '1i stripe: hunter2hunter2' shop.yaml");
    shop.wait_for_problem("the file has a value that is not encrypted");
    shop.assert_nowhere("hunter2hunter2");
    assert_output(&shop.run_rotator(&["check"]), 1, "hunter2hunter2");
}

#[test]
#[ignore = "scripts/test-stores installs SOPS"]
fn a_dotenv_file_gives_the_values_of_sops_exec_env() {
    let mut shop = SyncFixture::new();
    shop.env.extend([
        ("SOPS_AGE_KEY_FILE", shop.path("key")),
        ("SOPS_DISABLE_VERSION_CHECK", "1".into()),
    ]);
    shop.write("plain.env", "USER=CORP\\nadia\nDIR=C:\\temp\n");
    shell(
        &shop,
        r#"age-keygen -o key; sops -e --age "$(age-keygen -y key)" plain.env | tee shop.env >SHOP.ENV"#,
    );
    let output = import(&shop, "sops path=SHOP.ENV");
    assert_output(&output, 0, "item USER: its value has a line break");
    assert!(!output.stderr.contains("DIR"), "{output:?}");
    for name in ["USER", "DIR"] {
        let theirs = shell(&shop, &format!(r#"sops exec-env shop.env 'printf %s "${name}"'"#));
        assert_eq!(shop.value(&format!("once.{name}")).unwrap(), theirs);
    }
}

/// Encrypts a text as `shop.yaml`, which the section syncs from.
fn encrypt(shop: &SyncFixture, yaml: &str) {
    shop.write("plain.yaml", yaml);
    shell(
        shop,
        r#"[ -e key ] || age-keygen -o key
        SOPS_DISABLE_VERSION_CHECK=1 sops -e --age "$(age-keygen -y key)" plain.yaml >shop.yaml"#,
    );
    shop.configure(&format!(
        "source = 'sops'\npath = '{}'\nadmin = '{}'",
        shop.path("shop.yaml"),
        shop.path("key")
    ));
}

#[test]
#[ignore = "scripts/test-stores installs SOPS"]
fn a_manifest_in_sops_is_decoded_unless_a_sync_has_its_old_names() {
    let shop = SyncFixture::new();
    encrypt(&shop, "data: {pw: YQ==}");
    assert_output(&shop.run_rotator(&["check", "--adopt", "shop.*"]), 0, "shop.data.pw");
    encrypt(
        &shop,
        "apiVersion: v1\nkind: Secret\nmetadata: {name: db}\ndata: {pw: Yg==, user: eA==}\nstringData: {user: u}",
    );
    assert_output(
        &shop.run_rotator(&["check", "--adopt", "shop.*"]),
        0,
        "keeps the values of 'data' in Base64",
    );
    assert_eq!(shop.value("shop.data.pw").unwrap(), "Yg==");
    assert_eq!(import(&shop, "sops path=shop.yaml admin=key").stdout.lines().count(), 2);
    assert_eq!(shop.value("once.db.pw").unwrap() + &shop.value("once.db.user").unwrap(), "bu");
}

#[test]
#[ignore = "scripts/test-stores installs SOPS"]
fn every_byte_comes_from_sops_intact_or_is_refused() {
    let shop = SyncFixture::new();
    let all = Vec::from_iter(0..=u8::MAX);
    let values = all.chunks(16).chain([&all[..], "\u{fffd}\n".as_bytes(), br"\ufffd"]);
    let encoded: Vec<_> = values.map(|bytes| STANDARD.encode(bytes)).collect();
    let mut yaml = "deep: {list: [!!binary /w==]}\n".to_owned();
    let mut template = String::new();
    for (number, text) in encoded.iter().enumerate() {
        yaml += &format!("top{number}: !!binary {text}\nitem{number}:\n  a.b: !!binary {text}\n");
        for name in [format!("top{number}"), format!("item{number}.a.b")] {
            template += &format!("{{{{ secret `once.{name}` | base64 }}}}");
        }
    }
    encrypt(&shop, &yaml);
    assert_output(
        &import(&shop, "sops path=shop.yaml admin=key"),
        1,
        "item deep: list has binary data",
    );
    crate::values::templates::write(&shop.machine.cluster, "all", &template);
    assert_eq!(
        shop.value("all").unwrap(),
        encoded.iter().map(|text| text.repeat(2)).collect::<String>()
    );

    assert_output(
        &import(&shop, "sops path=shop.yaml admin=key whole=true"),
        1,
        "JSON cannot hold",
    );
    encrypt(&shop, "a: {b: x y}");
    assert_output(
        &import(&shop, "sops path=shop.yaml admin=key whole=true"),
        0,
        "once.shop: created",
    );
    assert_eq!(shop.value("once.shop").unwrap(), r#"{"a":{"b":"x y"}}"#);
}

/// Starts moto, and returns its address.
fn moto(shop: &mut SyncFixture) -> (SocketAddr, Daemon) {
    let address = free_address();
    shop.env.extend([
        ("AWS_ENDPOINT_URL", format!("http://{address}")),
        ("AWS_EC2_METADATA_DISABLED", "true".into()),
    ]);
    shop.env.extend(
        [
            ("AWS_ACCESS_KEY_ID", "dummy"),
            ("AWS_SECRET_ACCESS_KEY", "dummy"),
            ("AWS_DEFAULT_REGION", "us-east-1"),
        ]
        .map(|(name, value)| (name, value.into())),
    );
    let moto = server(
        shop,
        &format!("moto_server -H {} -p {}", address.ip(), address.port()),
        "curl -s $AWS_ENDPOINT_URL",
    );
    (address, moto)
}

#[test]
#[ignore = "scripts/test-stores installs moto"]
fn aws_works_with_a_usual_policy_or_names_the_missing_action() {
    let mut shop = SyncFixture::new();
    let (address, _moto) = moto(&mut shop);
    // After the last request, moto enforces policies.
    shell(
        &shop,
        r#"for name in a b; do aws secretsmanager create-secret --name prod/$name --secret-string $name; done
        user() {
            aws iam create-user --user-name $1 >&2
            aws iam put-user-policy --user-name $1 --policy-name p --policy-document "$(jq -n '{Version: "2012-10-17",
                Statement: [{Effect: "Allow", Resource: "*", Action: $ARGS.positional | map("secretsmanager:" + .)}]}' --args "${@:2}")"
            aws iam create-access-key --user-name $1 |
                jq -r '.AccessKey | "[\(.UserName)]\naws_access_key_id=\(.AccessKeyId)\naws_secret_access_key=\(.SecretAccessKey)"'
        }
        { user get GetSecretValue; user list ListSecrets; user both GetSecretValue ListSecrets; } >logins
        curl -sf -H 'Content-Type: text/plain' -d 0 "$AWS_ENDPOINT_URL/moto-api/reset-auth""#,
    );
    for (settings, code, text) in [
        ("profile=get item=prod/a", 0, "once.a: created"),
        ("profile=get path=prod", 1, "allow secretsmanager:ListSecrets"),
        ("profile=list path=prod", 1, "allow secretsmanager:GetSecretValue"),
        ("profile=both path=prod", 0, "once.b: created"),
    ] {
        let output =
            import(&shop, &format!("aws admin=logins endpoint=http://{address} {settings}"));
        assert_output(&output, code, text);
    }
}

#[test]
#[ignore = "scripts/test-stores installs moto"]
fn aws_returns_the_current_values_under_exactly_one_prefix() {
    let mut shop = SyncFixture::new();
    let (address, _moto) = moto(&mut shop);
    shell(
        &shop,
        r#"make() { curl -sf "$AWS_ENDPOINT_URL" -H "X-Amz-Target: secretsmanager.$1" -H 'Content-Type: application/x-amz-json-1.1' \
            -H 'Authorization: AWS4-HMAC-SHA256 Credential=dummy/20260101/us-east-1/secretsmanager/aws4_request, SignedHeaders=host, Signature=0' -d "$2"; }
        for n in $(seq 101); do make CreateSecret '{"Name": "prod/n'"$n"'", "SecretString": "v"}'; done
        make CreateSecret '{"Name": "prod/db", "SecretString": "{\"user\": \"a\"}"}'
        make PutSecretValue '{"SecretId": "prod/db", "SecretString": "{\"user\": \"pending\"}", "VersionStages": ["AWSPENDING"]}'
        make CreateSecret '{"Name": "prod/raw", "SecretBinary": "eA=="}'
        make CreateSecret '{"Name": "prod/none"}'; make CreateSecret '{"Name": "production/db", "SecretString": "no"}'"#,
    );
    let output = import(&shop, &format!("aws path=prod endpoint=http://{address}"));
    assert_output(&output, 1, "item none: it has no current value");
    assert_eq!(output.stdout.lines().count(), 103, "{output:?}");
    assert_eq!(shop.value("once.db.user").unwrap() + &shop.value("once.raw").unwrap(), "ax");
    assert_output(
        &import(&shop, &format!("aws path=prod/db endpoint=http://{address}")),
        0,
        "once.user: created",
    );
    assert_output(
        &import(&shop, &format!("aws path=prod/db whole=true endpoint=http://{address}")),
        0,
        "once.db: created",
    );
    assert_eq!(shop.value("once.db").unwrap(), r#"{"user": "a"}"#);
    shell(&shop, "aws secretsmanager create-secret --name shop/pw --secret-string one");
    shop.configure(&format!("source = 'aws'\npath = 'shop'\nendpoint = 'http://{address}'"));
    let _rotator = shop.start();
    shop.wait_for_value("shop.pw", "one");
    shell(&shop, "aws secretsmanager put-secret-value --secret-id shop/pw --secret-string two");
    shop.wait_for_value("shop.pw", "two");
}

#[test]
#[ignore = "scripts/test-stores installs the API server of Kubernetes"]
fn kubernetes_secrets_sync_from_a_namespace() {
    let mut shop = SyncFixture::new();
    let [client, peer, api] = [(); 3].map(|()| free_address());
    shop.env.push(("KUBECONFIG", shop.path("kubeconfig")));
    shell(&shop, &format!("openssl genrsa -out key.pem; echo dummy,admin,1,system:masters >tokens.csv
        kubectl config set-cluster c --server https://{api} --insecure-skip-tls-verify; kubectl config set-credentials u --token dummy
        kubectl config set-context x --cluster c --user u; kubectl config use-context x"));
    let etcd = format!(
        "etcd --data-dir etcd --listen-client-urls http://{client} --advertise-client-urls http://{client} --listen-peer-urls http://{peer}"
    );
    let _etcd = server(&shop, &etcd, &format!("curl -s http://{client}/health"));
    let start = format!(
        "kube-apiserver --etcd-servers http://{client} --bind-address {} --secure-port {} --advertise-address 192.0.2.1 --cert-dir . \
         --token-auth-file tokens.csv --service-cluster-ip-range 10.96.0.0/24 --service-account-key-file key.pem \
         --service-account-signing-key-file key.pem --service-account-issuer https://kubernetes.default.svc",
        api.ip(),
        api.port()
    );
    let _api = server(&shop, &start, "kubectl create namespace shop");
    shell(&shop, "kubectl -n shop create secret generic db --from-literal user=a --from-literal password=b
        kubectl -n shop create secret generic release --type helm.sh/release.v1 --from-literal release=x");
    assert_output(&import(&shop, "kubernetes namespace=shopp"), 1, "no matching Secret");
    assert_eq!(
        import(&shop, "kubernetes namespace=shop").stdout,
        "once.db.password: created, version 1\nonce.db.user: created, version 1\n"
    );
    shop.configure(&format!(
        "source = 'kubernetes'\nnamespace = 'shop'\nadmin = '{}'",
        shop.path("kubeconfig")
    ));
    let _rotator = shop.start();
    shop.wait_for_value("shop.db.password", "b");
    shell(&shop, r#"kubectl -n shop patch secret db -p '{"stringData": {"password": "c"}}'"#);
    shop.wait_for_value("shop.db.password", "c");
    assert!(shop.versions().ends_with("shop.db.password 2, shop.db.user 1"));

    // A pod has no kubeconfig, but two variables and the files of its service account.
    let in_pod = shop
        .machine
        .cluster
        .command("secret import --prefix pod. --from kubernetes namespace=shop".split(' '));
    let mut pod = command(
        &shop,
        r#"exec unshare --mount bash -ec 'mount -t tmpfs pod /var/run; files=/var/run/secrets/kubernetes.io/serviceaccount
        mkdir -p $files; printf dummy >$files/token; cp apiserver.crt $files/ca.crt; exec "$@"' pod "$0" "$@""#,
    );
    pod.arg(in_pod.get_program())
        .args(in_pod.get_args())
        .env_remove("KUBECONFIG")
        .env("HOME", &shop.dir);
    pod.env("KUBERNETES_SERVICE_HOST", api.ip().to_string());
    pod.env("KUBERNETES_SERVICE_PORT", api.port().to_string());
    assert_output(&run(pod, b""), 0, "pod.db.password: created");
}

#[test]
#[ignore = "needs root"]
fn a_person_logs_in_through_vault() {
    let (shop, _vault) = vault();
    let cluster = &shop.machine.cluster;
    let rule = shell(
        &shop,
        r#"exec 3>&1 >&2
        vault auth enable userpass; vault write auth/userpass/users/ann password=x
        vault write identity/oidc/client/cli client_type=public assignments=allow_all \
            redirect_uris=http://127.0.0.1:1/callback
        vault write identity/oidc/provider/team issuer=$VAULT_ADDR allowed_client_ids='*'
        vault write -format=json auth/userpass/login/ann password=x >ann.json
        echo --issuer $VAULT_ADDR/v1/identity/oidc/provider/team --issuer-ca $VAULT_CACERT \
            --audience $(vault read -field=client_id identity/oidc/client/cli) \
            --claim sub=$(jq -r .auth.entity_id ann.json) >&3"#,
    );
    cluster.ok(format!("operator create ops --role admin {rule}").split_whitespace());
    shop.write("ca.crt", &cluster.ok(["cluster", "ca"]));
    let context = format!("--context-dir {} --context ops", shop.path("contexts"));
    let line = format!(
        "{context} login ops --ca {} --managers {}",
        shop.path("ca.crt"),
        cluster.address()
    );
    let mut login = plain_command();
    login.env_clear().args(line.split(' '));
    let mut login = Daemon::start(cluster.test_env(), "login", login);

    // Vault's login page makes the same two requests.
    shop.write("address", &crate::access::login::printed_address(&login));
    shell(
        &shop,
        r#"port=$(sed -E 's/.*%3A([0-9]+)%2Fcallback.*/\1/' address)
        callback() { curl -fsS --noproxy '*' "http://127.0.0.1:$port/callback?$1"; }
        if callback 'code=x&state=forged'; then exit 1; fi
        callback "$(curl -fsS --noproxy '*' --cacert $VAULT_CACERT "$(sed s,/ui/vault/,/v1/, address)" \
            -H "X-Vault-Token: $(jq -r .auth.client_token ann.json)" |
            jq -r '"code=\(.code)&state=\(.state)"')""#,
    );
    assert!(login.wait().success(), "{}", login.log());
    let mut list = plain_command();
    list.args(format!("{context} operator ls").split(' '));
    assert_eq!(run(list, b"").code, 0);
}
