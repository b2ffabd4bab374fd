//! The one verb of a store. The rules of [`contract`](crate::contract) hold for it.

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
    /// The settings of the section.
    pub settings: Settings,
    /// The stamps that the cluster has, by the names of their items.
    #[serde(default)]
    pub known: BTreeMap<String, String>,
    /// The `next` of the answer before. `None` asks for the first items.
    #[serde(default)]
    pub after: Option<String>,
}

impl SourceRequest for FetchRequest {
    const VERB: Verb = Verb::Fetch;
    type Answer = FetchedPage;
}

/// Some items of a store.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct FetchedPage {
    /// Also the known ones, because what no page has counts as gone.
    pub items: Vec<FetchedItem>,
    /// Where to go on. Without it and without `wait`, this is the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The store wants a pause of so many seconds before the next question.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<u64>,
    /// What an operator should know about the store as a whole. `keyhole status` shows it.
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
    /// A text that changes with the content. It is stored in the cluster, so it must not allow to check a guess.
    #[serde(default)]
    pub stamp: String,
    /// Its values. An item with only one has the field `""`. A known item needs none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fields: Option<BTreeMap<String, FieldValue>>,
    /// Why it cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// What an operator should know about it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl FetchedItem {
    pub(crate) fn new(name: &str, stamp: String, fields: BTreeMap<String, FieldValue>) -> Self {
        Self { name: name.to_owned(), stamp, fields: Some(fields), ..Self::default() }
    }

    pub(crate) fn failed(name: &str, why: impl Into<String>) -> Self {
        Self { name: name.to_owned(), error: Some(why.into()), ..Self::default() }
    }
}

/// The bytes of a field. They are Base64 in JSON, and never printed.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct FieldValue(Zeroizing<Vec<u8>>);

impl FieldValue {
    /// Takes over the bytes.
    pub fn new(bytes: impl Into<Vec<u8>>) -> Self {
        Self(Zeroizing::new(bytes.into()))
    }

    /// The secret itself.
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
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(self.as_slice()))
    }
}

impl<'de> Deserialize<'de> for FieldValue {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut text = Zeroizing::new(String::deserialize(from)?);
        // The program `base64` breaks its lines.
        text.retain(|letter| !letter.is_ascii_whitespace());
        STANDARD.decode(&*text).map(Self::new).map_err(|_| D::Error::custom("not Base64"))
    }
}
