//! Converts labels to and from protobuf, and hides the labels that managers use internally.

use std::collections::BTreeMap;

use keyhole_domain::{ImportedVersions, Labels};
use keyhole_state::{EXPIRY_LABEL, has_expiry_label};
use tonic::Status;

use crate::status::invalid;

pub(crate) fn parse(labels: BTreeMap<String, String>) -> Result<Labels, Status> {
    Labels::new(labels.into_iter().collect()).map_err(invalid)
}

pub(crate) fn to_map(labels: &Labels) -> BTreeMap<String, String> {
    labels.as_map().clone().into_iter().collect()
}

/// The labels of a secret, without the internal ones.
pub(crate) fn visible(labels: &Labels) -> BTreeMap<String, String> {
    let mut visible = to_map(labels);
    if has_expiry_label(labels) {
        visible.remove(EXPIRY_LABEL);
    }
    if ImportedVersions::from_labels(labels).is_some() {
        visible.remove(ImportedVersions::LABEL);
    }
    visible
}
