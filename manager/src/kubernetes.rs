//! A client for the API of the Kubernetes cluster that the manager runs in.
//!
//! Invariant: only the API server says who the holder of a token is. If it does not answer, nobody is
//! admitted.

mod https;
mod json;
mod owners;
mod placement;
mod pods;
mod policy;
mod revisions;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use hyper::{Method, StatusCode};
use keyhole_domain::{KUBERNETES_NAME, Pod};
use keyhole_state::TokenRole;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::Instant;

pub(crate) use https::ApiError;
use https::ApiServer;
pub(crate) use pods::{PodLookup, PodStatus};
pub use policy::{GrantError, grant_restarts};

/// A token of Kubernetes has about 1 KiB.
const MAX_TOKEN_BYTES: usize = 16 << 10;

/// The objects that the chart has created for this cluster.
#[derive(Debug, Clone)]
pub struct KubernetesConfig {
    /// The names of the service accounts and of the ConfigMap begin with this.
    pub name: String,
    /// The directory in which Kubernetes gives this pod its token, its CA and its namespace.
    pub account_dir: PathBuf,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TokenHolder {
    pub(crate) pod: Pod,
    /// The name and the uid of the machine on which the pod runs.
    pub(crate) machine_name: String,
    pub(crate) machine_uid: String,
}

/// The proof that Kubernetes has vouched for a pod with the managers' service account.
pub(crate) struct ManagerPod(());

/// Why a token proves nothing.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TokenError {
    #[error("Kubernetes does not accept the token: {0}")]
    Refused(String),
    #[error("cannot check the token: {0}")]
    Unchecked(#[from] ApiError),
}

impl From<TokenError> for tonic::Status {
    fn from(error: TokenError) -> Self {
        match error {
            TokenError::Refused(_) => Self::failed_precondition(error.to_string()),
            TokenError::Unchecked(_) => Self::unavailable(error.to_string()),
        }
    }
}

/// The ConfigMap that identifies the Keyhole cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct ClusterRecord {
    /// The name of the pod that may create the cluster.
    #[serde(default)]
    pub(crate) creator: String,
    /// The cluster's id. It is empty until the cluster is created, as is the next field.
    #[serde(default)]
    pub(crate) cluster: String,
    /// The certificate of the root CA, as PEM.
    #[serde(default, rename = "ca.crt")]
    pub(crate) root: String,
    /// The cluster's incarnation, which grows with each restore or recovery. A ConfigMap holds only strings.
    #[serde(default)]
    pub(crate) incarnation: String,
}

impl ClusterRecord {
    /// Whether the cluster has been restored or recovered since this incarnation.
    pub(crate) fn supersedes(&self, cluster: &str, incarnation: u64) -> bool {
        self.cluster == cluster
            && self.incarnation.parse().is_ok_and(|recorded: u64| recorded > incarnation)
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ReviewStatus {
    authenticated: bool,
    audiences: Vec<String>,
    user: ReviewUser,
    error: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ReviewUser {
    username: String,
    extra: BTreeMap<String, Vec<String>>,
}

/// The API of the Kubernetes in which this manager runs.
#[derive(Debug)]
pub(crate) struct KubernetesApi {
    server: ApiServer,
    policy_seen_at: Mutex<Option<Instant>>,
    pub(crate) namespace: String,
    /// The names of the chart's objects begin with this.
    pub(crate) name: String,
}

impl KubernetesApi {
    /// Reads the pod's environment and service account, without calling the API.
    pub(crate) fn new(config: &KubernetesConfig) -> Result<Self, ApiError> {
        let server = ApiServer::new(&config.account_dir)?;
        let namespace = server.account_file("namespace")?.trim().to_owned();
        Ok(Self { server, policy_seen_at: Mutex::default(), namespace, name: config.name.clone() })
    }

    /// `NAMESPACE/NAME` of the ConfigMap.
    pub(crate) fn record_name(&self) -> String {
        format!("{}/{}-ca", self.namespace, self.name)
    }

    /// The role in which a pod may join.
    pub(crate) fn join_role(&self, pod: &Pod) -> Option<TokenRole> {
        if pod.namespace != self.namespace {
            return None;
        }
        match pod.account.strip_prefix(&self.name)? {
            "-manager" => Some(TokenRole::Manager),
            "-node" => Some(TokenRole::Worker),
            _ => None,
        }
    }

    /// `None` unless the holder has the managers' service account.
    pub(crate) fn manager_pod(&self, holder: &TokenHolder) -> Option<ManagerPod> {
        (self.join_role(&holder.pod) == Some(TokenRole::Manager)).then_some(ManagerPod(()))
    }

    /// Identifies the holder of a token. Its audience must be Keyhole, and its pod must still exist.
    pub(crate) async fn review_token(&self, token: &str) -> Result<TokenHolder, TokenError> {
        if token.len() > MAX_TOKEN_BYTES || !is_jwt(token) {
            return Err(TokenError::Refused("it is no token of a service account".to_owned()));
        }
        let review = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenReview",
            "spec": {"token": token, "audiences": [KUBERNETES_NAME]},
        });
        let path = "/apis/authentication.k8s.io/v1/tokenreviews";
        let mut answer = self.server.call(Method::POST, path, Some(&review)).await?;
        let status = answer.get_mut("status").map(Value::take).unwrap_or_default();
        token_holder(serde_json::from_value(status).unwrap_or_default())
            .map_err(TokenError::Refused)
    }

    /// The uids of all machines.
    pub(crate) async fn machine_uids(&self) -> Result<BTreeSet<String>, ApiError> {
        let list = self.server.list_metadata("/api/v1/nodes").await?;
        let machines = list["items"].as_array().ok_or(ApiError::Unreadable)?;
        let mut uids = BTreeSet::new();
        for machine in machines {
            let uid = machine["metadata"]["uid"].as_str().ok_or(ApiError::Unreadable)?;
            uids.insert(uid.to_owned());
        }
        Ok(uids)
    }

    pub(crate) async fn record(&self) -> Result<Option<ClusterRecord>, ApiError> {
        match self.server.call(Method::GET, &self.record_path(), None).await {
            Ok(map) if map["data"].is_null() => Ok(Some(ClusterRecord::default())),
            Ok(map) => {
                ClusterRecord::deserialize(&map["data"]).map(Some).map_err(|_| ApiError::Unreadable)
            }
            Err(ApiError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Creates the ConfigMap, unless it exists. Of several managers that try this, one succeeds.
    pub(crate) async fn create_record(&self, record: &ClusterRecord) -> Result<(), ApiError> {
        match self
            .server
            .call(Method::POST, &self.config_maps_path(), Some(&self.config_map(record)))
            .await
        {
            Ok(_) | Err(ApiError::Refused { status: StatusCode::CONFLICT, .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(crate) async fn replace_record(&self, record: &ClusterRecord) -> Result<(), ApiError> {
        self.server
            .call(Method::PUT, &self.record_path(), Some(&self.config_map(record)))
            .await
            .map(drop)
    }

    /// Builds the ConfigMap for `record`.
    /// A key without a value is left out, because the pod of a node starts as soon as the keys are there.
    fn config_map(&self, record: &ClusterRecord) -> Value {
        let ClusterRecord { creator, cluster, root, incarnation } = record;
        let data = [
            ("creator", creator),
            ("cluster", cluster),
            ("ca.crt", root),
            ("incarnation", incarnation),
        ];
        let data: BTreeMap<_, _> = data.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        let metadata = json!({"name": format!("{}-ca", self.name)});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})
    }

    fn config_maps_path(&self) -> String {
        format!("/api/v1/namespaces/{}/configmaps", self.namespace)
    }

    fn record_path(&self) -> String {
        format!("{}/{}-ca", self.config_maps_path(), self.name)
    }
}

/// Whether a text has the form of a JSON Web Token. A join token has no dots.
pub(crate) fn is_jwt(text: &str) -> bool {
    text.split('.').count() == 3 && text.bytes().all(|byte| byte.is_ascii_graphic())
}

fn token_holder(review: ReviewStatus) -> Result<TokenHolder, String> {
    if !review.authenticated {
        return Err(review.error);
    }
    // A server that knows no audiences would accept a token that is meant for anybody else.
    if !review.audiences.iter().any(|audience| audience == KUBERNETES_NAME) {
        return Err(format!("its audience is not {KUBERNETES_NAME}"));
    }
    let names = review.user.username.strip_prefix("system:serviceaccount:");
    let (namespace, account) = names.and_then(|names| names.split_once(':')).unwrap_or_default();
    let extra = |key: &str| {
        let values = review.user.extra.get(&format!("authentication.kubernetes.io/{key}"));
        values.and_then(|values| values.first()).cloned().unwrap_or_default()
    };
    let pod = Pod {
        namespace: namespace.to_owned(),
        name: extra("pod-name"),
        uid: extra("pod-uid"),
        account: account.to_owned(),
    };
    let holder =
        TokenHolder { pod, machine_name: extra("node-name"), machine_uid: extra("node-uid") };
    if !holder.pod.is_well_formed() {
        return Err("it is not bound to a pod".to_owned());
    }
    if holder.machine_name.is_empty() || holder.machine_uid.is_empty() {
        return Err("it does not name the pod's machine, which needs Kubernetes 1.30".to_owned());
    }
    Ok(holder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_needs_our_audience_a_pod_and_a_machine() {
        let key = |name| format!("authentication.kubernetes.io/{name}");
        let good = json!({
            "authenticated": true,
            "audiences": ["keyhole"],
            "user": {"username": "system:serviceaccount:shop:web", "extra": {
                key("pod-name"): ["web-1"], key("pod-uid"): ["7"], key("node-name"): ["one"], key("node-uid"): ["9"],
            }},
        });
        let judge = |review: &Value| token_holder(ReviewStatus::deserialize(review).unwrap());
        let found = judge(&good).unwrap();
        assert_eq!((found.pod.to_string(), found.machine_uid), ("shop/web-1".into(), "9".into()));
        for (path, value) in [
            ("/authenticated", json!(false)),
            ("/audiences", json!(["https://kubernetes.default.svc"])),
            ("/user/username", json!("shop:web")),
            ("/user/extra/authentication.kubernetes.io~1pod-uid", json!([])),
            ("/user/extra/authentication.kubernetes.io~1node-uid", json!([])),
        ] {
            let mut review = good.clone();
            *review.pointer_mut(path).unwrap() = value;
            assert!(judge(&review).is_err(), "{path}");
        }
    }
}
