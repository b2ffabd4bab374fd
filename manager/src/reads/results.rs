//! Reading a result counts as reading its inputs. Nodes know only the result, so this module puts what they say
//! into the versions of an input.
//!
//! Invariant: whoever has a version of a result that is no longer stored, or is older than its template, may have
//! any version of each input.

use std::collections::BTreeSet;

use futures::stream::{self, StreamExt};
use keyhole_domain::{NodeId, SecretId, Version};
use keyhole_proto::v1;
use keyhole_state::{Ingredient, Secret};

use crate::manager::Manager;
use crate::questions::NodeAnswers;

/// How many questions a node gets at the same time.
const CONCURRENT_QUESTIONS: usize = 8;

/// A secret, and one that programs read in its place. Both may be the same.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SecretCarrier<'a> {
    pub(crate) secret: &'a Secret,
    pub(crate) carrier: &'a Secret,
}

impl SecretCarrier<'_> {
    /// What the carrier's version with this number has of the secret. 0 is no version.
    pub(crate) fn ingredient(self, number: u64) -> Ingredient {
        match Version::new(number).map(|version| self.carrier.ingredient(version, self.secret.id)) {
            None => Ingredient::Absent,
            Some(Ingredient::Unknown) if self.secret.last == Version::FIRST => {
                Ingredient::Version(Version::FIRST)
            }
            Some(known) => known,
        }
    }

    /// As [`Self::ingredient`], with 0 if there is none or it is not known.
    pub(crate) fn version(self, number: u64) -> u64 {
        match self.ingredient(number) {
            Ingredient::Version(version) => version.get(),
            Ingredient::Absent | Ingredient::Unknown => 0,
        }
    }

    /// What a task has read of the carrier, as reads of the secret.
    pub(crate) fn reads(self, mut reads: v1::SecretReads) -> v1::SecretReads {
        reads.holders.retain(|holder| {
            holder.version == 0 || self.ingredient(holder.version) != Ingredient::Absent
        });
        for holder in &mut reads.holders {
            if self.ingredient(holder.version) == Ingredient::Unknown {
                holder.set_doubt(v1::Doubt::Pruned);
            }
            holder.version = self.version(holder.version);
        }
        reads.readers.iter_mut().for_each(|reader| reader.version = self.version(reader.version));
        reads.version = self.version(reads.version);
        reads.shown.iter_mut().for_each(|shown| *shown = self.version(*shown));
        reads
    }
}

/// Asks the nodes of each of these secrets about it. `form` has the rest of the question.
pub(crate) async fn gather_each(
    manager: &Manager,
    form: &v1::ReadsQuestion,
    questions: Vec<(SecretId, BTreeSet<NodeId>)>,
) -> Vec<(SecretId, BTreeSet<NodeId>, NodeAnswers)> {
    let ask = |(secret, nodes): (SecretId, BTreeSet<NodeId>)| async move {
        let answers = if nodes.is_empty() {
            NodeAnswers::default()
        } else {
            super::gather(
                manager,
                v1::ReadsQuestion { secret: secret.to_string(), ..form.clone() },
                &nodes,
            )
            .await
        };
        (secret, nodes, answers)
    };
    stream::iter(questions).map(ask).buffered(CONCURRENT_QUESTIONS).collect().await
}
