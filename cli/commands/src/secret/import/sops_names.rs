//! Keeps a repeated import of a Kubernetes Secret from SOPS under the names that 0.3 gave it, such
//! as `shop.stringData.password`, because services may have grants of them.

use std::collections::{BTreeMap, BTreeSet};

use keyhole_client::manager::ManagerClient;
use keyhole_client::secrets::{SecretChange, apply, item_values};
use keyhole_proto::v1;
use keyhole_rotator::config::StoreSection;
use keyhole_rotator::source::SourcePaths;
use keyhole_rotator::stores::walk::{NamedItem, StoreWalk};
use keyhole_terminal::failure::Failure;

const VALUE_KEYS: [&str; 2] = ["data", "stringData"];

/// Adds the items with the old names, if the cluster has those. `items` then keeps only what
/// exists under the new names, too.
pub(super) async fn add_old_names(
    manager: &mut ManagerClient,
    sources: &SourcePaths,
    section: &StoreSection,
    items: &mut Vec<NamedItem>,
    walk: &mut StoreWalk,
) -> Result<(), Failure> {
    let has_values = |item: &NamedItem| VALUE_KEYS.contains(&item.name.as_str());
    if items.len() != 1 || items.iter().any(has_values) {
        return Ok(());
    }
    let secrets = manager.api.list_secrets(v1::ListRequest {}).await?.into_inner().secrets;
    let names: BTreeSet<String> = secrets.into_iter().map(|secret| secret.name).collect();
    let prefixes = VALUE_KEYS.map(|key| section.name.name_for(key, "") + ".");
    if !names.iter().any(|name| prefixes.iter().any(|prefix| name.starts_with(prefix))) {
        return Ok(());
    }

    // The source uses the old names if it is told that a sync has them.
    let known = BTreeMap::from(VALUE_KEYS.map(|key| (key.to_owned(), String::new())));
    let mut old_walk = StoreWalk::default();
    let mut old_items = old_walk.next_page(sources, section, known).await.map_err(Failure::new)?;
    if !old_items.iter().any(has_values) {
        return Ok(());
    }
    if is_from_other_manifest(manager, section, &old_items).await? {
        walk.warnings.push(format!(
            "the secrets {} were imported from a Kubernetes Secret with another name, and were \
             not changed",
            prefixes.map(|prefix| prefix + "*").join(" and ")
        ));
        return Ok(());
    }

    let exists =
        |item: &NamedItem| item.secrets.iter().any(|(name, _)| names.contains(name.as_str()));
    old_items.retain(|item| has_values(item) || exists(item));
    items.retain(exists);
    items.append(&mut old_items);
    walk.problems.append(&mut old_walk.problems);
    walk.warnings.append(&mut old_walk.warnings);
    Ok(())
}

/// 0.3 also stored `metadata.name` as a secret, which shows where the old names came from.
async fn is_from_other_manifest(
    manager: &mut ManagerClient,
    section: &StoreSection,
    old_items: &[NamedItem],
) -> Result<bool, Failure> {
    let Some(metadata) = old_items.iter().find(|item| item.name == "metadata") else {
        return Ok(false);
    };
    let dry_run = v1::ApplySecretsRequest { dry_run: true, ..Default::default() };
    let planned = apply(manager, item_values(metadata), dry_run).await?;
    let name = section.name.name_for("metadata", "name");
    Ok(planned.iter().any(|plan| plan.secret.name == name && plan.change == SecretChange::Rotated))
}
