//! Reads the workloads to which pods belong, and lets Deployments roll.
//!
//! Invariant: a name becomes part of a path only after a check, because a pod's author chooses it.

use hyper::{Method, StatusCode};
use keyhole_domain::{KUBERNETES_NAME, OnRotate, TaskId};
use keyhole_rollout::{Owner, Replacement};
use keyhole_state::{OwnerRef, Service};
use serde_json::{Value, json};

use super::json::{condition, controller, items};
use super::{ApiError, KubernetesApi, PodStatus};

const KINDS: [&str; 4] = ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet"];
const JOB: &str = "batch/v1/Job";
const CRON_JOB: &str = "batch/v1/CronJob";
const MAX_NAME_BYTES: usize = 253;
/// The chart's admission policy has this name, too.
const ANNOTATION: &str = "keyhole/rollout";
/// The kinds of volume that two pods can have at once. Any other is a disk, or a claim.
const SHARED_VOLUMES: [&str; 12] = [
    "azureFile",
    "cephfs",
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "hostPath",
    "image",
    "nfs",
    "projected",
    "secret",
];

impl KubernetesApi {
    /// The workload above a pod's controller. `None` if the managers cannot read it.
    pub(crate) async fn top_owner(&self, direct: &OwnerRef) -> Result<Option<OwnerRef>, ApiError> {
        let mut owner = direct.clone();
        if direct.kind == "ReplicaSet" {
            let Some(set) = self.read(path(direct)).await? else { return Ok(None) };
            owner = controller(&set).unwrap_or(owner);
        }
        if direct.kind == JOB
            && let Some(job) = self.read(path(direct)).await?
        {
            owner = controller(&job).filter(|above| above.kind == CRON_JOB).unwrap_or(owner);
        }
        Ok(path(&owner).is_some().then_some(owner))
    }

    /// `None` if the managers may not read it.
    pub(crate) async fn owner(
        &self,
        id: &OwnerRef,
        service: &Service,
        pods: &[(TaskId, &PodStatus)],
    ) -> Result<Option<Owner>, ApiError> {
        let Some(workload) = self.read(path(id)).await? else { return Ok(None) };
        if workload.is_null() || !workload["metadata"]["deletionTimestamp"].is_null() {
            return Ok(Some(Owner::default()));
        }
        let spec = &workload["spec"];
        let status = &workload["status"];
        let counts = match id.kind.as_str() {
            "DaemonSet" => [&status["desiredNumberScheduled"], &status["numberReady"]],
            _ => [&spec["replicas"], &status["readyReplicas"]],
        };
        let [wanted, ready] = counts.map(|count| count.as_u64().unwrap_or(0));
        let could_roll = id.kind == "Deployment"
            && wanted == 1
            && service.spec.on_rotate() == Some(OnRotate::Restart);
        let annotation = spec["template"]["metadata"]["annotations"][ANNOTATION].as_str();
        let held_back = pods.iter().filter(|(_, pod)| pod.revision.is_held_back(&workload));
        let failure = condition(&workload, "ReplicaFailure");
        let cannot_create = failure["status"] == "True" && failure["reason"] == "FailedCreate";
        Ok(Some(Owner {
            replacement: if could_roll {
                self.replacement(&id.namespace, &workload).await?
            } else {
                Replacement::Evict
            },
            held_back: held_back.map(|(task, _)| *task).collect(),
            creation_error: cannot_create.then(|| cause(&failure["message"]).to_owned()),
            rolled_for: annotation.and_then(|index| index.parse().ok()).unwrap_or(0),
            wanted: wanted.try_into().unwrap_or(usize::MAX),
            unobserved: 0,
            is_scheduled: id.kind == CRON_JOB
                && uses_service(&spec["jobTemplate"]["spec"], id, service),
            is_ready_without_service: !uses_service(spec, id, service) && ready >= wanted,
        }))
    }

    /// How the only pod of a Deployment is replaced.
    async fn replacement(
        &self,
        namespace: &str,
        deployment: &Value,
    ) -> Result<Replacement, ApiError> {
        // It would revert the annotation.
        if controller(deployment).is_some() {
            return Ok(Replacement::CannotRoll("another controller owns the Deployment"));
        }
        let spec = &deployment["spec"];
        let pod = &spec["template"]["spec"];
        let mut ports = items(&pod["containers"]).flat_map(|container| items(&container["ports"]));
        if pod["hostNetwork"] == true || ports.any(|port| port["hostPort"].is_number()) {
            return Ok(Replacement::CannotRoll("it uses its machine's ports"));
        }
        if spec["paused"] == true {
            return Ok(Replacement::CannotRoll("the Deployment is paused"));
        }
        for volume in items(&pod["volumes"]) {
            if !self.is_shared(namespace, volume).await? {
                return Ok(Replacement::CannotRoll("a volume cannot be attached twice"));
            }
        }
        Ok(if self.may_roll(namespace).await? {
            Replacement::Roll
        } else {
            Replacement::MayNotRoll
        })
    }

    async fn is_shared(&self, namespace: &str, volume: &Value) -> Result<bool, ApiError> {
        let Some(name) = volume["persistentVolumeClaim"]["claimName"].as_str() else {
            return Ok(SHARED_VOLUMES.iter().any(|kind| volume[kind].is_object()));
        };
        let path = format!("/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}");
        let claim = self.read(is_name(name).then_some(path)).await?.unwrap_or_default();
        let modes = &claim["spec"]["accessModes"];
        Ok(items(modes).any(|mode| mode == "ReadWriteMany") || *modes == json!(["ReadOnlyMany"]))
    }

    /// Makes a Deployment replace its pods, once for the change with this log index.
    pub(crate) async fn roll(&self, id: &OwnerRef, change: u64) -> Result<(), ApiError> {
        let path = path(id).ok_or(ApiError::Unreadable)? + "?fieldManager=keyhole";
        let metadata = json!({"annotations": {ANNOTATION: change.to_string()}});
        let patch = json!({"spec": {"template": {"metadata": metadata}}});
        self.server.call(Method::PATCH, &path, Some(&patch)).await.map(drop)
    }

    /// An object that does not exist is `null`. `None` without a path, or without the right.
    async fn read(&self, path: Option<String>) -> Result<Option<Value>, ApiError> {
        let Some(path) = path else { return Ok(None) };
        match self.server.call(Method::GET, &path, None).await {
            Err(ApiError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(Some(Value::Null)),
            Err(ApiError::Refused { status: StatusCode::FORBIDDEN, .. }) => Ok(None),
            answer => answer.map(Some),
        }
    }
}

/// An admission error without the name of the pod, which has never existed.
fn cause(message: &Value) -> &str {
    let message = message.as_str().unwrap_or_default();
    message.split_once(" is forbidden: ").map_or(message, |(_, cause)| cause)
}

/// Whether the pod template in `spec` has a volume of the service.
fn uses_service(spec: &Value, id: &OwnerRef, service: &Service) -> bool {
    items(&spec["template"]["spec"]["volumes"])
        .filter(|volume| volume["csi"]["driver"] == KUBERNETES_NAME)
        .filter_map(|volume| volume["csi"]["volumeAttributes"]["service"].as_str())
        .any(|name| name.replace("$(NAMESPACE)", &id.namespace) == service.name.as_str())
}

fn path(OwnerRef { kind, namespace, name }: &OwnerRef) -> Option<String> {
    let (api, kind) = match kind.as_str() {
        JOB | CRON_JOB => kind.rsplit_once('/')?,
        kind if KINDS.contains(&kind) => ("apps/v1", kind),
        _ => return None,
    };
    is_name(name)
        .then(|| format!("/apis/{api}/namespaces/{namespace}/{}s/{name}", kind.to_lowercase()))
}

fn is_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_cannot_choose_another_path() {
        let path_of = |kind: &str, name: &str| {
            path(&OwnerRef { kind: kind.into(), namespace: "shop".into(), name: name.into() })
        };
        assert_eq!(
            path_of("Deployment", "web").unwrap(),
            "/apis/apps/v1/namespaces/shop/deployments/web"
        );
        assert_eq!(path_of("ControllerRevision", "web"), None);
        for name in ["", "..", "a/../../../bank/deployments/web", "web?watch=1"] {
            assert_eq!(path_of("Deployment", name), None, "{name}");
        }
    }
}
