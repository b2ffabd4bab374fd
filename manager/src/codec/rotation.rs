//! Encodes what is known about credentials that are made at their source, and decodes it.

use keyhole_domain::Timestamp;
use keyhole_proto::v1::envelope::rotate_at_source::{Begin, Deliver, Ended, Ending, Step};
use keyhole_proto::v1::{self, rotation_row};
use keyhole_state::{Asked, Credential, Life, Rotation, SourceStep};

use super::{Result, parse, required, revision_in, revision_out, value_in, value_out, version};

pub(super) fn step_out(step: &SourceStep) -> Step {
    match step {
        SourceStep::Begin { name } => Step::Begin(Begin { name: name.to_string() }),
        SourceStep::Deliver { run, credential, version, value } => Step::Deliver(Deliver {
            run: Some(revision_out(*run)),
            credential: credential.clone(),
            version: version.get(),
            value: Some(value_out(value)),
        }),
        SourceStep::Ending { version, now } => {
            Step::Ending(Ending { version: version.get(), now: *now })
        }
        SourceStep::Ended { version, evidence, warnings } => Step::Ended(Ended {
            version: version.get(),
            evidence: evidence.clone(),
            warnings: warnings.clone(),
        }),
        SourceStep::Failed { problem } => Step::Failed(problem.clone()),
    }
}

pub(super) fn step_in(step: Step) -> Result<SourceStep> {
    Ok(match step {
        Step::Begin(begin) => SourceStep::Begin { name: parse("begin.name", &begin.name)? },
        Step::Deliver(deliver) => SourceStep::Deliver {
            run: revision_in(deliver.run),
            credential: deliver.credential,
            version: version("deliver.version", deliver.version)?,
            value: value_in(required("deliver.value", deliver.value)?)?,
        },
        Step::Ending(ending) => SourceStep::Ending {
            version: version("ending.version", ending.version)?,
            now: ending.now,
        },
        Step::Ended(ended) => SourceStep::Ended {
            version: version("ended.version", ended.version)?,
            evidence: ended.evidence,
            warnings: ended.warnings,
        },
        Step::Failed(problem) => SourceStep::Failed { problem },
    })
}

pub(super) fn row_out(rotation: &Rotation) -> v1::RotationRow {
    let asked =
        |asked: Asked| rotation_row::Asked { at: asked.at.0, index: asked.index, now: asked.now };
    let credentials = rotation.credentials.iter().map(|(version, credential)| {
        let ended = match credential.life {
            Life::Ended(at) => at.0,
            Life::Living | Life::Ending { .. } => 0,
        };
        rotation_row::Credential {
            version: version.get(),
            id: credential.id.clone(),
            ending: matches!(credential.life, Life::Ending { .. }),
            now: matches!(credential.life, Life::Ending { now: true }),
            ended,
            warnings: credential.warnings.clone(),
        }
    });
    v1::RotationRow {
        secret: rotation.secret.to_string(),
        name: rotation.name.to_string(),
        asked: rotation.asked.map(asked),
        run: Some(revision_out(rotation.run)),
        credentials: credentials.collect(),
        problem: rotation.problem.clone(),
    }
}

pub(super) fn row_in(row: v1::RotationRow) -> Result<Rotation> {
    let asked = |asked: rotation_row::Asked| Asked {
        at: Timestamp(asked.at),
        index: asked.index,
        now: asked.now,
    };
    let credential = |one: rotation_row::Credential| {
        let life = match (one.ended, one.ending) {
            (0, false) => Life::Living,
            (0, true) => Life::Ending { now: one.now },
            (at, _) => Life::Ended(Timestamp(at)),
        };
        Ok((
            version("credential.version", one.version)?,
            Credential { id: one.id, life, warnings: one.warnings },
        ))
    };
    Ok(Rotation {
        secret: parse("rotation.secret", &row.secret)?,
        name: parse("rotation.name", &row.name)?,
        asked: row.asked.map(asked),
        run: revision_in(row.run),
        credentials: row.credentials.into_iter().map(credential).collect::<Result<_>>()?,
        problem: row.problem,
    })
}
