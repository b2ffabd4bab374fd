//! Plays the few calls that a manager makes to the API of Kubernetes. `scripts/test-kubernetes` has the real
//! one, but it has only one machine that runs pods.

use std::collections::BTreeSet;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};

use crate::network::free_address;

/// The last part of each token that this server accepts.
pub const SIGNATURE: &str = "signed";
const TOKEN_REVIEW: &str = "POST /apis/authentication.k8s.io/v1/tokenreviews";

/// What the server knows.
#[derive(Debug, Default)]
pub struct ApiObjects {
    /// The names of the machines, which are their uids, too.
    pub machines: BTreeSet<String>,
    /// The cluster's ConfigMap.
    pub config_map: Option<Value>,
    pub daemon_set_status: Value,
    /// Whether the server refuses each call.
    pub is_forbidden: bool,
    /// Whether the server closes the connection of the next token review, instead of answering.
    pub drops_next_review: bool,
}

/// A server that runs until the test ends.
#[derive(Debug)]
pub struct KubernetesApi {
    address: SocketAddr,
    account: PathBuf,
    objects: Arc<Mutex<ApiObjects>>,
}

/// The uid of a test's pod. Nodes look at all processes of the machine, also at those of other tests.
pub fn pod_uid(pod: &str) -> String {
    format!("{pod}-{}", std::process::id())
}

/// The token for Keyhole of a pod on `machine`. `account` is `NAMESPACE/NAME`.
pub fn token(account: &str, pod: &str, machine: &str) -> String {
    let (namespace, account) = account.split_once('/').expect("it has two parts");
    let claims = json!({"kubernetes.io": {
        "namespace": namespace,
        "serviceaccount": {"name": account},
        "pod": {"name": format!("pod-{pod}"), "uid": pod_uid(pod)},
        "node": {"name": machine},
    }});
    format!("head.{}.{SIGNATURE}", URL_SAFE_NO_PAD.encode(claims.to_string()))
}

impl KubernetesApi {
    /// Starts the server, and makes the files of a manager's service account in a new directory.
    pub fn start(account: &Path) -> Self {
        let address = free_address();
        let own = rcgen::generate_simple_self_signed([address.ip().to_string()]).unwrap();
        std::fs::create_dir(account).unwrap();
        let root = pem::encode(&pem::Pem::new("CERTIFICATE", own.cert.der().to_vec()));
        for (name, text) in [("ca.crt", root.as_str()), ("namespace", "keyhole"), ("token", "own")]
        {
            std::fs::write(account.join(name), text).unwrap();
        }
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let key = own.signing_key.serialize_der().try_into().unwrap();
        let tls =
            tls.unwrap().with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key);
        let tls = Arc::new(tls.unwrap());
        let listener = TcpListener::bind(address).unwrap();
        let objects = Arc::<Mutex<ApiObjects>>::default();
        let served = objects.clone();
        std::thread::spawn(move || {
            // A client's pool may hold a connection without using it, which must not block the others.
            for stream in listener.incoming().flatten() {
                let tls = tls.clone();
                let served = served.clone();
                // Errors are ignored, because a manager may be killed in the middle of a call.
                std::thread::spawn(move || serve(stream, tls, &served));
            }
        });
        Self { address, account: account.to_owned(), objects }
    }

    /// What a manager needs in its environment.
    pub fn environment(&self) -> Vec<(String, String)> {
        vec![
            ("KUBERNETES_SERVICE_HOST".into(), self.address.ip().to_string()),
            ("KUBERNETES_SERVICE_PORT".into(), self.address.port().to_string()),
        ]
    }

    /// The directory for `--kubernetes-account`.
    pub fn account(&self) -> &Path {
        &self.account
    }

    /// The server waits as long as the caller has them.
    pub fn objects(&self) -> MutexGuard<'_, ApiObjects> {
        self.objects.lock().unwrap()
    }
}

/// Answers calls until the client closes the connection.
fn serve(stream: TcpStream, tls: Arc<ServerConfig>, objects: &Mutex<ApiObjects>) -> io::Result<()> {
    let connection = ServerConnection::new(tls).map_err(io::Error::other)?;
    let mut stream = BufReader::new(StreamOwned::new(connection, stream));
    loop {
        let lines = stream.by_ref().lines().map_while(Result::ok);
        let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
        let Some(first_line) = head.first() else { return Ok(()) };
        let call = first_line.trim_end_matches(" HTTP/1.1");
        let length =
            head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        stream.read_exact(&mut body)?;
        let body = serde_json::from_slice(&body).unwrap_or_default();
        if call == TOKEN_REVIEW && std::mem::take(&mut objects.lock().unwrap().drops_next_review) {
            return Ok(());
        }
        let (status, answer) = objects.lock().unwrap().answer(call, body);
        let answer = answer.to_string();
        let response =
            format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{answer}", answer.len());
        stream.get_mut().write_all(response.as_bytes())?;
        stream.get_mut().flush()?;
    }
}

impl ApiObjects {
    fn answer(&mut self, call: &str, body: Value) -> (u16, Value) {
        match call {
            _ if self.is_forbidden => (403, json!({"message": "the role lacks this verb"})),
            TOKEN_REVIEW => {
                let status = body["spec"]["token"].as_str().and_then(review);
                (201, json!({"status": status.unwrap_or(json!({"error": "invalid signature"}))}))
            }
            "GET /apis/apps/v1/namespaces/keyhole/daemonsets/keyhole-node" => {
                (200, json!({"status": self.daemon_set_status}))
            }
            "POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews" => {
                (201, json!({"status": {"allowed": true}}))
            }
            "GET /api/v1/nodes" => {
                let items = self.machines.iter().map(|uid| json!({"metadata": {"uid": uid}}));
                (200, json!({"items": items.collect::<Value>()}))
            }
            "GET /api/v1/namespaces/keyhole/configmaps/keyhole-ca" => {
                self.config_map.clone().map_or((404, Value::Null), |map| (200, map))
            }
            "POST /api/v1/namespaces/keyhole/configmaps" if self.config_map.is_some() => {
                (409, Value::Null)
            }
            "POST /api/v1/namespaces/keyhole/configmaps"
            | "PUT /api/v1/namespaces/keyhole/configmaps/keyhole-ca" => {
                (200, self.config_map.insert(body).clone())
            }
            _ => (404, Value::Null),
        }
    }
}

fn review(token: &str) -> Option<Value> {
    let claims = token.strip_circumfix("head.", SIGNATURE)?.strip_suffix('.')?;
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(claims).ok()?).ok()?;
    let claim = |path| claims["kubernetes.io"].pointer(path)?.as_str();
    let username = format!(
        "system:serviceaccount:{}:{}",
        claim("/namespace")?,
        claim("/serviceaccount/name")?
    );
    let extra = json!({
        "authentication.kubernetes.io/pod-name": [claim("/pod/name")?],
        "authentication.kubernetes.io/pod-uid": [claim("/pod/uid")?],
        "authentication.kubernetes.io/node-name": [claim("/node/name")?],
        "authentication.kubernetes.io/node-uid": [claim("/node/name")?],
    });
    Some(
        json!({"authenticated": true, "audiences": ["keyhole"], "user": {"username": username, "extra": extra}}),
    )
}
