//! The Secrets of one Kubernetes namespace, through `kubectl`.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Deserialize;
use tokio::process::Command;

use super::{Failure, PageBuilder, Stop, run_json};
use crate::stores::fetch::{FetchedItem, FieldValue};

/// These belong to Kubernetes and Helm, and no application reads them.
const EXCLUDE_SYSTEM_TYPES: &str = "--field-selector=type!=kubernetes.io/service-account-token,type!=helm.sh/release.v1,type!=bootstrap.kubernetes.io/token";

/// Not `--request-timeout`, with which kubectl ignores the service account of its pod.
const KUBECTL_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Deserialize)]
struct SecretList {
    items: Vec<KubernetesSecret>,
}

#[derive(Deserialize)]
struct KubernetesSecret {
    metadata: Metadata,
    #[serde(default)]
    data: BTreeMap<String, FieldValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    name: String,
    uid: String,
    resource_version: String,
}

pub(super) async fn fetch(page: &mut PageBuilder<'_>) -> Result<(), Stop> {
    let [namespace, selector, admin, context] =
        page.settings(["namespace", "selector", "admin", "context"])?;
    let namespace = namespace
        .filter(|namespace| !namespace.is_empty())
        .ok_or_else(|| Failure::new("the setting namespace is missing"))?;
    let mut command = Command::new("kubectl");
    command.args(["get", "secrets", "--output=json", EXCLUDE_SYSTEM_TYPES]);
    let options = [
        ("namespace", Some(namespace)),
        ("selector", selector),
        ("kubeconfig", admin),
        ("context", context),
    ];
    command
        .args(options.iter().filter_map(|(name, value)| Some(format!("--{name}={}", (*value)?))));
    let Ok(list) = tokio::time::timeout(KUBECTL_TIMEOUT, run_json(&mut command, b"")).await else {
        let seconds = KUBECTL_TIMEOUT.as_secs();
        return Err(Failure::new(format!(
            "kubectl did not finish within {seconds} s; check that it can reach the API server"
        ))
        .into());
    };
    let SecretList { mut items } = list?;
    if items.is_empty() {
        return Err(Failure::new(format!(
            "Kubernetes has no matching Secret in the namespace {namespace}: check namespace, \
             selector and context"
        ))
        .into());
    }
    items.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
    for KubernetesSecret { metadata, data } in items {
        let stamp = format!("{}@{}", metadata.resource_version, metadata.uid);
        page.add(FetchedItem::new(&metadata.name, stamp, data))?;
    }
    Ok(())
}
