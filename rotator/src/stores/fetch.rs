//! `fetch`, the only verb of an external store. The rules of the [`contract`](crate::contract)
//! apply.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use crate::contract::{Settings, SourceAnswer, SourceRequest, Verb};

/// Asks for the next items of a store.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct FetchRequest {
    pub settings: Settings,
    /// The stamps that the cluster has stored, by item name.
    #[serde(default)]
    pub known: BTreeMap<String, String>,
    /// The previous page's `next`, or `None` for the first page.
    #[serde(default)]
    pub after: Option<String>,
}

impl SourceRequest for FetchRequest {
    const VERB: Verb = Verb::Fetch;
    type Answer = FetchedPage;
}

/// One page of a store's items.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FetchedPage {
    /// Includes unchanged items, because an item that is on no page counts as deleted.
    pub items: Vec<FetchedItem>,
    /// The cursor for the next page. The last page has neither `next` nor `wait`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The seconds to wait before the next request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<u64>,
    /// Warnings about the store as a whole, shown by `keyhole status`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl SourceAnswer for FetchedPage {
    fn values(&self) -> Vec<&[u8]> {
        let fields = self.items.iter().flat_map(|item| item.fields.iter().flatten());
        fields.map(|(_, value)| value.as_slice()).collect()
    }

    fn messages(&mut self) -> Vec<&mut String> {
        let items = self.items.iter_mut();
        let about_items = items.flat_map(|item| item.error.iter_mut().chain(&mut item.warnings));
        about_items.chain(&mut self.warnings).collect()
    }
}

/// One item of a store.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FetchedItem {
    /// Its name below the section's path.
    pub name: String,
    /// Changes with the content, like an ETag. The cluster stores it, so it must be useless for
    /// checking a guessed value.
    #[serde(default)]
    pub stamp: String,
    /// A single value has the field name `""`. An unchanged item may omit its fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fields: Option<BTreeMap<String, FieldValue>>,
    /// Why it cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl FetchedItem {
    pub(crate) fn new(name: &str, stamp: String, fields: BTreeMap<String, FieldValue>) -> Self {
        Self { name: name.to_owned(), stamp, fields: Some(fields), ..Self::default() }
    }

    pub(crate) fn failed(name: &str, reason: impl Into<String>) -> Self {
        Self { name: name.to_owned(), error: Some(reason.into()), ..Self::default() }
    }
}

/// The bytes of a field. They are Base64 in JSON, and never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct FieldValue(Zeroizing<Vec<u8>>);

impl FieldValue {
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(Zeroizing::new(bytes.into()))
    }

    pub fn as_slice(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for FieldValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "FieldValue({} bytes)", self.0.len())
    }
}

impl Serialize for FieldValue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(self.as_slice()))
    }
}

impl<'de> Deserialize<'de> for FieldValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut text = Zeroizing::new(String::deserialize(deserializer)?);
        // `base64` wraps its output.
        text.retain(|c| !c.is_ascii_whitespace());
        STANDARD.decode(&*text).map(Self::new).map_err(|_| D::Error::custom("not Base64"))
    }
}
