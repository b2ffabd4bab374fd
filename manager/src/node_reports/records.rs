//! Converts the answers of nodes for `keyhole_evidence`, and back.

use std::time::Duration;

use keyhole_domain::{HoldKind, Timestamp, Version};
use keyhole_evidence::{Process, Reader, SecretReport, ServiceRead, TaskReads, UnknownVersion};
use keyhole_proto::v1;
use keyhole_wire::records::{hold_kind_from_proto, hold_kind_to_proto};

pub(super) fn answer_in(answer: &v1::ReadsAnswer) -> SecretReport {
    let lost_at = answer.lost.map(|lost| lost.service_reads_at).filter(|at| *at != 0);
    SecretReport {
        is_complete: answer.complete,
        tasks: answer
            .reads
            .iter()
            .filter_map(|reads| Some((reads.task.parse().ok()?, reads_in(reads))))
            .collect(),
        service_reads: answer.service_reads.iter().filter_map(service_read_in).collect(),
        reads_lost_at: lost_at.map(Timestamp),
    }
}

fn service_read_in(read: &v1::ServiceRead) -> Option<ServiceRead> {
    let version = Version::new(read.version)?;
    Some(ServiceRead { service: read.service.clone(), version, at: Timestamp(read.at) })
}

pub(super) fn reads_in(reads: &v1::SecretReads) -> TaskReads {
    TaskReads {
        service: Some(reads.service.clone()).filter(|name| !name.is_empty()),
        files: reads.shown.iter().map(|number| Version::new(*number)).collect(),
        last_read: Version::new(reads.version),
        processes: reads.holders.iter().map(process_in).collect(),
        is_checked: reads.checked,
        readers: reads
            .readers
            .iter()
            .map(|reader| Reader {
                process: process_in(reader),
                age: reader.age.map(Duration::from_nanos),
            })
            .collect(),
    }
}

fn process_in(holder: &v1::Holder) -> Process {
    let doubt = match holder.doubt() {
        v1::Doubt::Pruned => UnknownVersion::Pruned,
        v1::Doubt::Restored => UnknownVersion::Restored,
        v1::Doubt::Unrecorded | v1::Doubt::None => UnknownVersion::Unrecorded,
    };
    Process {
        pid: Some(holder.pid).filter(|pid| *pid != 0),
        program: holder.program.clone(),
        version: Version::new(holder.version).ok_or(doubt),
        kind: hold_kind_from_proto(holder),
        read_at: Timestamp(holder.at),
        more: holder.more,
    }
}

/// The record of a process. `None` if its version is unknown.
pub(crate) fn process_out(process: &Process) -> Option<v1::Holder> {
    Some(v1::Holder {
        version: process.version.ok()?.get(),
        at: process.read_at.0,
        program: process.program.clone(),
        pid: process.pid.unwrap_or(0),
        open: process.kind == HoldKind::Open,
        kind: hold_kind_to_proto(process.kind).into(),
        more: process.more,
        doubt: v1::Doubt::None.into(),
        age: None,
    })
}
