//! The requests about secrets that several commands make.

use std::borrow::Borrow;
use std::fmt;

use keyhole_domain::{MAX_REQUEST_BYTES, ValueForm};
use keyhole_proto::v1;
use keyhole_proto::v1::rotate_secrets_request::Item as SealedItem;
use keyhole_rotator::stores::walk::NamedItem;
use keyhole_secmem::SecretBytes;
use keyhole_terminal::failure::Failure;
use keyhole_wire::seal::InputPurpose;
use tonic::Status;

use crate::manager::{ManagerClient, object_request};
use crate::seal::SealRecipient;

/// What [`apply`] did to a secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SecretChange {
    /// The secret is new.
    Created,
    /// The secret has a new value. Its labels may have changed, too.
    Rotated,
    /// Only the labels of the secret changed.
    Labelled,
    /// The secret keeps another value, because the one from the request's origin has not changed.
    Kept,
    /// The secret had this value and these labels already.
    Unchanged,
}

/// A secret that has the wanted value and labels now.
#[derive(Debug, Clone, PartialEq)]
pub struct AppliedSecret {
    /// The name, the id, the version with the value, and the revision to wait for.
    pub secret: v1::SecretChanged,
    pub change: SecretChange,
    /// The secrets that its template names.
    pub inputs: Vec<String>,
}

impl From<v1::secrets_applied::Item> for AppliedSecret {
    fn from(item: v1::secrets_applied::Item) -> Self {
        let change = if item.created {
            SecretChange::Created
        } else if item.rotated {
            SecretChange::Rotated
        } else if item.kept {
            SecretChange::Kept
        } else if item.labelled {
            SecretChange::Labelled
        } else {
            SecretChange::Unchanged
        };
        Self { secret: item.secret.unwrap_or_default(), change, inputs: item.inputs }
    }
}

impl AppliedSecret {
    /// The lines of a dry run.
    pub fn preview(&self) -> String {
        let name = &self.secret.name;
        let change = match self.change {
            SecretChange::Created => "would be created",
            SecretChange::Rotated => "would be rotated",
            SecretChange::Labelled => "would get new labels",
            SecretChange::Kept | SecretChange::Unchanged => "unchanged",
        };
        let mut lines = format!("{name}: {change}\n");
        // A *result* is a secret that a template renders from this one.
        for result in &self.secret.results {
            lines += &format!("{}: would change\n", result.name);
        }
        lines
    }
}

impl fmt::Display for AppliedSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let v1::SecretChanged { name, version, .. } = &self.secret;
        let change = match self.change {
            SecretChange::Created => "created",
            SecretChange::Rotated => "rotated",
            SecretChange::Labelled => "new labels",
            SecretChange::Kept => "kept because its file is unchanged",
            SecretChange::Unchanged => "unchanged",
        };
        let from = match (self.change, self.inputs.as_slice()) {
            (SecretChange::Created | SecretChange::Rotated, [only]) => format!(" from {only}"),
            (SecretChange::Created | SecretChange::Rotated, [first @ .., last]) => {
                format!(" from {} and {last}", first.join(", "))
            }
            _ => String::new(),
        };
        write!(f, "{name}: {change}{from}, version {version}")
    }
}

/// A line for each new version that templates have rendered from these secrets.
pub fn result_lines(changed: &[v1::SecretChanged]) -> String {
    let results = changed.iter().flat_map(|secret| &secret.results);
    results.map(|result| format!("{}: version {}\n", result.name, result.version)).collect()
}

/// The secrets with these names or ids, as far as they exist. Unlike an inspection, this refuses
/// nothing, so it adds no refusal to the audit log.
pub async fn look_up(
    manager: &mut ManagerClient,
    names: Vec<String>,
) -> Result<FoundSecrets, Status> {
    let request = v1::ListObjectsRequest { only: names, ..Default::default() };
    Ok(FoundSecrets(manager.api.list_secrets(request).await?.into_inner().secrets))
}

/// The result of [`look_up`].
#[derive(Debug)]
pub struct FoundSecrets(Vec<v1::SecretInfo>);

impl FoundSecrets {
    /// `typed` is a name, or the beginning of an id.
    pub fn get(&self, typed: &str) -> Option<&v1::SecretInfo> {
        let named = self.0.iter().find(|secret| secret.name == typed);
        named.or_else(|| self.0.iter().find(|secret| secret.id.starts_with(typed)))
    }
}

/// Says that an existing secret keeps a value whose length shows that it is not of this form.
pub fn other_form_warning(secret: &v1::SecretInfo, form: ValueForm) -> Option<String> {
    let size = secret.versions.iter().find(|version| version.current)?.size;
    (size != form.length() as u64).then(|| {
        format!(
            "secret {name} keeps its value of {size} bytes, although {form} gives {}; to replace \
             it: keyhole secret rotate --generate={form} {name}",
            form.length(),
            name = secret.name
        )
    })
}

/// Which task has which version of a secret.
pub async fn status(
    manager: &mut ManagerClient,
    secret: &str,
) -> Result<v1::SecretDelivery, Status> {
    Ok(manager.api.secret_status(object_request(secret)).await?.into_inner())
}

/// The health of the services that received these secrets.
pub async fn rollouts(
    manager: &mut ManagerClient,
    changed: &[v1::SecretChanged],
) -> Result<tonic::Response<v1::RolloutList>, tonic::Status> {
    let secrets = changed.iter().map(|secret| secret.id.clone()).collect();
    manager.api.rollout_status(v1::RolloutStatusRequest { secrets, ..Default::default() }).await
}

/// Creates each secret that does not exist, and rotates each one that has another value. `items` are
/// names and values, and `request` has everything else. The result has the order of `items`. Each value
/// is sealed before the next one is read.
pub async fn apply<V: Borrow<SecretBytes>>(
    manager: &mut ManagerClient,
    items: impl IntoIterator<Item = Result<(String, V), Failure>>,
    request: v1::ApplySecretsRequest,
) -> Result<Vec<AppliedSecret>, Failure> {
    let items = seal(&manager.seal_recipient().await?, InputPurpose::Apply, items)?;
    apply_sealed(manager, v1::ApplySecretsRequest { items, ..request }).await
}

/// As [`apply`], for a request that has its sealed items.
pub async fn apply_sealed(
    manager: &mut ManagerClient,
    mut request: v1::ApplySecretsRequest,
) -> Result<Vec<AppliedSecret>, Failure> {
    let to_failure = refusal_for(&request.items);
    request.consent.get_or_insert_default();
    let applied = manager.api.apply_secrets(request).await;
    Ok(applied
        .map_err(to_failure)?
        .into_inner()
        .items
        .into_iter()
        .map(AppliedSecret::from)
        .collect())
}

/// Seals the values for one request. Each value is sealed before the next one is read, and none is read
/// after the request is full.
pub fn seal<V: Borrow<SecretBytes>>(
    recipient: &SealRecipient,
    purpose: InputPurpose,
    values: impl IntoIterator<Item = Result<(String, V), Failure>>,
) -> Result<Vec<SealedItem>, Failure> {
    // The encoding adds at most this many bytes to each item.
    const FRAME_BYTES: usize = 32;
    let values = values.into_iter();
    let (count, _) = values.size_hint();
    let mut sequence = recipient.sequence(purpose);
    let mut sealed = Vec::new();
    let mut bytes = 0;
    for value in values {
        let (secret, value) = value?;
        let value = sequence.seal(&secret, value.borrow())?;
        bytes += secret.len() + value.enc.len() + value.ciphertext.len() + FRAME_BYTES;
        if bytes > MAX_REQUEST_BYTES {
            let verb = purpose.label();
            return Err(Failure::new(format!(
                "cannot {verb} {count} secrets in one command, because a request is limited to \
                 {} MiB: {verb} the first {}, then the others",
                MAX_REQUEST_BYTES >> 20,
                sealed.len()
            )));
        }
        sealed.push(SealedItem { value: Some(value), secret });
    }
    Ok(sealed)
}

/// The fields of an item of a store, for [`seal`].
pub fn item_values(
    item: &NamedItem,
) -> impl Iterator<Item = Result<(String, SecretBytes), Failure>> {
    item.secrets.iter().map(|(name, value)| {
        Ok((name.to_string(), SecretBytes::concat(&[value.as_slice()]).map_err(Failure::new)?))
    })
}

/// Turns a refusal of these items into a failure. If there is only one item, it has the item's name.
pub fn refusal_for(items: &[SealedItem]) -> impl Fn(Status) -> Failure + use<> {
    let only = match items {
        [item] => Some(item.secret.clone()),
        _ => None,
    };
    move |status| match &only {
        Some(name) => Failure::from(status).about(name),
        None => status.into(),
    }
}

/// Removes a secret, also if previous specs of services have it. These services can no longer be
/// rolled back, which the first warning says.
pub async fn remove(
    manager: &mut ManagerClient,
    secret: &str,
    purge: bool,
) -> Result<v1::Removed, Failure> {
    let request =
        v1::RemoveSecretRequest { secret: secret.to_owned(), forget_previous: true, purge };
    let mut removed = manager.api.remove_secret(request).await?.into_inner();
    removed.warnings.splice(..0, lost_rollback_warning(&removed));
    Ok(removed)
}

fn lost_rollback_warning(removed: &v1::Removed) -> Option<String> {
    let services = match removed.services.as_slice() {
        [] => return None,
        [service] => format!("service {service}"),
        services => format!("services {}", services.join(", ")),
    };
    Some(format!(
        "{services} can no longer be rolled back, because the previous spec had secret {}",
        removed.name
    ))
}
