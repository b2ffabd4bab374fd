//! The secrets of AWS Secrets Manager at or below a path, through the command `aws`.

use std::collections::BTreeMap;

use keyhole_domain::Diagnosis;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::process::Command;

use super::selection::{PathKind, Selection};
use super::{Failure, JsonFields, PageBuilder, Stop, run_json};
use crate::stores::fetch::{FetchedItem, FieldValue};

/// The most values that AWS returns for one request.
const BATCH_SIZE: usize = 20;
/// The pause after AWS has throttled the command in spite of its own retries, in seconds.
const THROTTLED_WAIT_SECS: u64 = 5;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Listing {
    secret_list: Vec<ListedSecret>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedSecret {
    #[serde(rename = "ARN")]
    arn: String,
    name: String,
    secret_versions_to_stages: Option<BTreeMap<String, Vec<String>>>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct Batch {
    secret_values: Vec<SecretValue>,
    errors: Vec<BatchError>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SecretValue {
    #[serde(rename = "ARN")]
    arn: String,
    name: String,
    version_id: String,
    secret_string: Option<String>,
    secret_binary: Option<FieldValue>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BatchError {
    secret_id: String,
    error_code: String,
}

/// The stamp of a version: its id and the ARN's suffix.
///
/// A client can choose version ids, but the ARN's suffix changes when a secret is recreated.
fn stamp(arn: &str, version: &str) -> String {
    format!("{version}@{}", arn.rsplit('-').next().unwrap_or_default())
}

impl ListedSecret {
    /// Returns the stamp of the `AWSCURRENT` version.
    ///
    /// `AWSPENDING` may not work yet.
    fn current_stamp(&self) -> Option<String> {
        let mut versions = self.secret_versions_to_stages.iter().flatten();
        versions
            .find(|(_, stages)| stages.iter().any(|stage| stage == "AWSCURRENT"))
            .map(|(id, _)| stamp(&self.arn, id))
    }
}

impl SecretValue {
    fn item(&self, selection: &Selection<'_>, name: &str) -> FetchedItem {
        let stamp = &stamp(&self.arn, &self.version_id);
        let text = self.secret_string.as_deref().unwrap_or_default();
        if !selection.is_whole(name)
            && let Ok(fields) = serde_json::from_str::<JsonFields>(text)
        {
            return selection.object(name, stamp, &fields);
        }
        selection.value(
            name,
            stamp,
            self.secret_binary.clone().unwrap_or_else(|| FieldValue::new(text)),
        )
    }
}

impl Batch {
    fn item(&self, selection: &Selection<'_>, name: &str, secret: &ListedSecret) -> FetchedItem {
        if let Some(value) = self.secret_values.iter().find(|value| value.name == secret.name) {
            return value.item(selection, name);
        }
        let ids = [&secret.arn, &secret.name];
        if let Some(error) = self.errors.iter().find(|error| ids.contains(&&error.secret_id)) {
            let reason = format!("AWS did not return its value: {}", error.error_code);
            return FetchedItem::failed(name, reason);
        }
        match secret.current_stamp() {
            Some(stamp) => FetchedItem {
                name: name.to_owned(),
                stamp: selection.stamp(name, &stamp),
                ..FetchedItem::default()
            },
            None => FetchedItem::failed(name, "it has no current value"),
        }
    }
}

/// The selected secrets by item name. AWS's filter also returns names that are merely similar.
fn select<'a>(
    page: &mut PageBuilder<'_>,
    selection: &Selection<'_>,
    listed: &'a [ListedSecret],
) -> BTreeMap<&'a str, &'a ListedSecret> {
    let is_everything = page.request.settings.get("path").is_some_and(|path| path == "");
    let directory = if is_everything { String::new() } else { format!("{}/", selection.path) };
    let mut below: BTreeMap<_, _> = listed
        .iter()
        .filter_map(|secret| Some((secret.name.strip_prefix(&directory)?, secret)))
        .collect();
    below.remove("");
    let item = listed.iter().find(|secret| secret.name == selection.path);
    let kind = selection.kind.unwrap_or_else(|| {
        selection.choose(item.is_some(), !below.is_empty(), &mut page.page.warnings)
    });
    match kind {
        PathKind::Directory => below,
        PathKind::Item => item.into_iter().map(|secret| ("", secret)).collect(),
    }
}

pub(super) async fn fetch(page: &mut PageBuilder<'_>) -> Result<(), Stop> {
    let [admin, region, profile, endpoint, ..] =
        page.settings(["admin", "region", "profile", "endpoint", "path", "item", "whole"])?;
    let aws = AwsCli { admin, region, profile, endpoint };
    let selection = Selection::new(page.request, "prod/shop, or \"\" for all")?;
    let path = selection.path;

    // A usual policy allows only `GetSecretValue`, and that is enough for one item.
    if selection.kind == Some(PathKind::Item) {
        return page.add(aws.value(path).await?.item(&selection, ""));
    }

    let secret_list = aws.list(path).await?;
    let listed = select(page, &selection, &secret_list);
    if listed.is_empty() {
        return Err(Failure::new(format!(
            "AWS has no secret at or below {path:?}: check the path and the region"
        ))
        .into());
    }

    let remaining: Vec<_> =
        listed.into_iter().filter(|(name, _)| page.is_after_cursor(name)).collect();
    for secrets in remaining.chunks(BATCH_SIZE) {
        let mut changed = Vec::new();
        for (name, secret) in secrets {
            if let Some(stamp) = secret.current_stamp()
                && !page.is_known(name, &selection.stamp(name, &stamp))
            {
                changed.push(secret.arn.as_str());
            }
        }
        let (batch, one_by_one) = match aws.batch(&changed).await {
            Ok(batch) => (batch, Vec::new()),
            // Batches need a permission of their own, and a newer CLI than that of Debian 12.
            Err(Stop::Failed(_)) => (Batch::default(), changed),
            Err(stop) => return Err(stop),
        };
        for (name, secret) in secrets {
            let item = if one_by_one.contains(&secret.arn.as_str()) {
                match aws.value(&secret.arn).await {
                    Ok(value) => value.item(&selection, name),
                    Err(Stop::Failed(failure)) => FetchedItem::failed(name, failure.to_string()),
                    Err(stop) => return Err(stop),
                }
            } else {
                batch.item(&selection, name, secret)
            };
            page.add(item)?;
        }
    }
    Ok(())
}

/// The settings that become options of `aws`.
struct AwsCli<'a> {
    admin: Option<&'a str>,
    region: Option<&'a str>,
    profile: Option<&'a str>,
    endpoint: Option<&'a str>,
}

impl AwsCli<'_> {
    async fn list(&self, path: &str) -> Result<Vec<ListedSecret>, Stop> {
        let mut command = self.command("list-secrets");
        if !path.is_empty() {
            command.arg(format!("--filters={}", json!([{"Key": "name", "Values": [path]}])));
        }
        let advice = "allow secretsmanager:ListSecrets on the resource *, or name one secret in the \
                      setting item instead of path";
        let Listing { secret_list } = run_aws(&mut command, advice).await?;
        Ok(secret_list)
    }

    async fn batch(&self, arns: &[&str]) -> Result<Batch, Stop> {
        if arns.is_empty() {
            return Ok(Batch::default());
        }
        let mut command = self.command("batch-get-secret-value");
        command.arg(format!("--secret-id-list={}", json!(arns)));
        run_aws(&mut command, "allow secretsmanager:BatchGetSecretValue").await
    }

    /// `id` is a name or an ARN.
    async fn value(&self, id: &str) -> Result<SecretValue, Stop> {
        let mut command = self.command("get-secret-value");
        // As an option's own value, `file://…` would be read from this machine.
        command.args(["--cli-input-json", &json!({"SecretId": id}).to_string()]);
        let advice = "allow secretsmanager:GetSecretValue, and kms:Decrypt if the secret has a key of your own";
        run_aws(&mut command, advice).await
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new("aws");
        command.args(["secretsmanager", verb, "--output=json"]).env("AWS_PAGER", "");
        command.envs(self.admin.map(|file| ("AWS_SHARED_CREDENTIALS_FILE", file)));
        let options =
            [("region", self.region), ("profile", self.profile), ("endpoint-url", self.endpoint)];
        command.args(
            options.iter().filter_map(|(name, value)| Some(format!("--{name}={}", (*value)?))),
        );
        command
    }
}

/// `policy_advice` says what to do if the policy denies the call.
async fn run_aws<T: DeserializeOwned>(
    command: &mut Command,
    policy_advice: &str,
) -> Result<T, Stop> {
    // The command has one exit code for all errors of the service.
    run_json(command, b"").await.map_err(|failure| match failure.diagnosis {
        Some(Diagnosis::THROTTLED) => Stop::Throttled(THROTTLED_WAIT_SECS),
        Some(Diagnosis::PERMISSION_DENIED) => failure.advice(policy_advice).into(),
        _ => failure.into(),
    })
}
