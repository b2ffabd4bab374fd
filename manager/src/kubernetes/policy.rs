//! The right to patch Deployments, and the admission policy that narrows it to one annotation
//! (docs/decisions.md#restarts-in-kubernetes).
//!
//! Invariant: the right is granted only after the policy has been seen to refuse a request.

use std::time::Duration;

use hyper::{Method, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{ApiError, KubernetesApi, KubernetesConfig};

const POLICY_TIMEOUT: Duration = Duration::from_secs(120);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A rollout polls four times a second, and each probe is a refusal in the audit log of Kubernetes.
const PROBE_LIFETIME: Duration = Duration::from_secs(15);
/// Each API server reloads its policies once a second, and a probe reaches only one of them.
const SETTLE_DELAY: Duration = Duration::from_secs(5);

/// Why the managers did not get the right.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot let the managers roll Deployments: {0}; to do without, set manager.rollDeployments=false"
)]
pub struct GrantError(String);

/// Waits until the policy is enforced, and then gives the managers the right. A Job of the chart does this.
pub async fn grant_restarts(config: &KubernetesConfig) -> Result<(), GrantError> {
    let failed = |error: ApiError| GrantError(error.to_string());
    let api = KubernetesApi::new(config).map_err(failed)?;
    let deadline = Instant::now() + POLICY_TIMEOUT;
    while !api.is_policy_enforced().await.map_err(failed)? {
        if Instant::now() > deadline {
            let name = api.policy_name();
            return Err(GrantError(format!(
                "Kubernetes does not enforce the ValidatingAdmissionPolicy {name}"
            )));
        }
        sleep(PROBE_INTERVAL).await;
    }
    sleep(SETTLE_DELAY).await;
    api.bind_role().await.map_err(failed)
}

impl KubernetesApi {
    /// The name of the policy, of the role, and of their bindings.
    pub(crate) fn policy_name(&self) -> String {
        format!("{}-restarts", self.name)
    }

    /// Whether somebody has removed the policy, and left the right.
    pub(crate) async fn may_patch_freely(&self) -> Result<bool, ApiError> {
        Ok(self.may_patch("").await? && !self.is_policy_enforced().await?)
    }

    pub(super) async fn may_roll(&self, namespace: &str) -> Result<bool, ApiError> {
        if !self.may_patch(namespace).await? {
            return Ok(false);
        }
        if self.policy_seen_at.lock().is_some_and(|at| at.elapsed() < PROBE_LIFETIME) {
            return Ok(true);
        }
        let is_enforced = match self.is_policy_enforced().await {
            // Another rule of the cluster refuses the probe, which must not block all restarts.
            Err(ApiError::Refused {
                status:
                    StatusCode::BAD_REQUEST | StatusCode::FORBIDDEN | StatusCode::UNPROCESSABLE_ENTITY,
                ..
            }) => false,
            answer => answer?,
        };
        *self.policy_seen_at.lock() = is_enforced.then(Instant::now);
        Ok(is_enforced)
    }

    /// An empty `namespace` means all.
    async fn may_patch(&self, namespace: &str) -> Result<bool, ApiError> {
        let patch = json!({"namespace": namespace, "verb": "patch", "group": "apps", "resource": "deployments"});
        self.is_allowed(&patch).await
    }

    /// The policy also refuses a ConfigMap with its own name, which can be tried without the right.
    async fn is_policy_enforced(&self) -> Result<bool, ApiError> {
        let name = self.policy_name();
        let probe = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        let path = format!("{}?dryRun=All", self.config_maps_path());
        match self.server.call(Method::POST, &path, Some(&probe)).await {
            Ok(_) => Ok(false),
            Err(ApiError::Refused { message, .. })
                if message.contains(&format!("{name} is enforced")) =>
            {
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    async fn bind_role(&self) -> Result<(), ApiError> {
        let name = self.policy_name();
        let path = format!(
            "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings/{name}"
        );
        let policy = self.server.call(Method::GET, &path, None).await?;
        // Kubernetes deletes the right together with this owner.
        let owner = json!({
            "apiVersion": policy["apiVersion"],
            "kind": policy["kind"],
            "name": name,
            "uid": policy["metadata"]["uid"],
        });
        let account = format!("{}-manager", self.name);
        let binding = json!({
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": {"name": name, "ownerReferences": [owner]},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": account, "namespace": self.namespace}],
        });
        let path = format!(
            "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/{name}?fieldManager=keyhole&force=true"
        );
        self.server.call(Method::PATCH, &path, Some(&binding)).await.map(drop)
    }
}
