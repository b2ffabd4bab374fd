//! Reads the kubelet's requests.
//!
//! A pod's author can write any attribute, including those that the kubelet would add. Invariant:
//! the pod's identity comes only from its token, which must belong to the pod whose directory
//! contains the volume.

use std::collections::BTreeMap;
use std::path::{Component, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use keyhole_domain::{KUBERNETES_NAME, Pod};
use keyhole_proto::csi::{self, volume_capability::AccessType};
use serde_json::Value;

use crate::cluster::agent::PodToken;

/// The attributes that the kubelet adds begin with this.
const KUBELET_PREFIX: &str = "csi.storage.k8s.io/";
const TOKENS: &str = "csi.storage.k8s.io/serviceAccount.tokens";
/// In the attribute `service`, this stands for the pod's namespace. No service can have it in its
/// name.
const NAMESPACE: &str = "$(NAMESPACE)";
/// A manager accepts no longer path.
const MAX_PATH_BYTES: usize = 4096;

/// A volume that the kubelet asks for.
#[derive(Debug)]
pub(super) struct PodVolume {
    pub(super) service: String,
    pub(super) target: PathBuf,
    /// Nobody has checked the token yet, but a manager does before it sends any file.
    pub(super) pod: Pod,
    pub(super) token: PodToken,
}

impl PodVolume {
    pub(super) fn from_request(request: csi::PublishRequest) -> Result<Self, String> {
        let target = target(&request.volume_id, request.target_path)?;
        let access = request.volume_capability.and_then(|capability| capability.access_type);
        if !matches!(access, Some(AccessType::Mount(_))) {
            return Err("the volume's capability is missing or is not mount".to_owned());
        }
        let mut attributes = request.volume_context;
        let service = attributes.remove("service").ok_or(
            "the volume does not specify a service: set volumeAttributes: {service: NAME}",
        )?;
        if let Some(other) = attributes.keys().find(|key| !key.starts_with(KUBELET_PREFIX)) {
            return Err(format!(
                "unknown volume attribute {other:?}; the only supported attribute is \"service\""
            ));
        }
        let (pod, token) = pod_from_token(&attributes).ok_or_else(|| {
            format!(
                "the pod has no token for Keyhole: in the CSIDriver, set tokenRequests: \
                 [{{audience: {KUBERNETES_NAME}}}]"
            )
        })?;
        if !target.iter().any(|dir| *dir == *pod.uid) {
            return Err(format!(
                "the token belongs to pod {pod}, but the volume belongs to another pod"
            ));
        }
        let service = service.replace(NAMESPACE, &pod.namespace);
        Ok(Self { service, target, pod, token })
    }
}

/// Validates and normalises a volume's target path.
pub(super) fn target(volume_id: &str, path: String) -> Result<PathBuf, String> {
    if volume_id.is_empty() {
        return Err("the volume's id is missing".to_owned());
    }
    let is_text = path.len() <= MAX_PATH_BYTES && !path.contains(char::is_control);
    let path: PathBuf = PathBuf::from(path).components().collect();
    if is_text && path.is_absolute() && !path.components().any(|part| part == Component::ParentDir)
    {
        return Ok(path);
    }
    Err("the target path is missing or is not absolute".to_owned())
}

fn pod_from_token(attributes: &BTreeMap<String, String>) -> Option<(Pod, PodToken)> {
    let tokens: Value = serde_json::from_str(attributes.get(TOKENS)?).ok()?;
    let token = tokens.get(KUBERNETES_NAME)?.get("token")?.as_str()?;
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    let claim = |path: &str| Some(claims.get("kubernetes.io")?.pointer(path)?.as_str()?.to_owned());
    let pod = Pod {
        namespace: claim("/namespace")?,
        name: claim("/pod/name")?,
        uid: claim("/pod/uid")?,
        account: claim("/serviceaccount/name")?,
    };
    pod.is_well_formed().then(|| (pod, PodToken::new(token)))
}
