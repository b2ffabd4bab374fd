//! Encodes what a manager has decided about a task.

use keyhole_domain::{TaskProgress, TaskStatus, Verdict, Version};
use keyhole_proto::v1;

/// `current` and `canary` are versions of the secret.
#[must_use]
pub fn judgement(
    status: TaskStatus,
    current: Version,
    canary: Option<Version>,
) -> v1::TaskJudgement {
    let expected = canary.filter(|canary| status.entitled == Some(*canary)).unwrap_or(current);
    let progress = match status.progress() {
        TaskProgress::Read => v1::TaskProgress::Read,
        TaskProgress::Delivered => v1::TaskProgress::Delivered,
        TaskProgress::Waiting => v1::TaskProgress::Waiting,
        TaskProgress::Unknown => v1::TaskProgress::Unknown,
        TaskProgress::Outdated => v1::TaskProgress::Outdated,
    };
    v1::TaskJudgement {
        state: status.state().to_owned(),
        progress: progress.into(),
        uses_old: verdict_to_proto(status.uses_other_than(current)).into(),
        uses_unexpected: verdict_to_proto(status.uses_other_than(expected)).into(),
    }
}

#[must_use]
pub fn progress_from_proto(progress: v1::TaskProgress) -> TaskProgress {
    match progress {
        v1::TaskProgress::Read => TaskProgress::Read,
        v1::TaskProgress::Delivered => TaskProgress::Delivered,
        v1::TaskProgress::Waiting => TaskProgress::Waiting,
        v1::TaskProgress::Unknown => TaskProgress::Unknown,
        v1::TaskProgress::Outdated => TaskProgress::Outdated,
    }
}

#[must_use]
pub fn verdict_to_proto(verdict: Verdict) -> v1::Verdict {
    match verdict {
        Verdict::No => v1::Verdict::No,
        Verdict::Unknown => v1::Verdict::NotKnown,
        Verdict::Yes => v1::Verdict::Yes,
    }
}

#[must_use]
pub fn verdict_from_proto(verdict: v1::Verdict) -> Verdict {
    match verdict {
        v1::Verdict::No => Verdict::No,
        v1::Verdict::NotKnown => Verdict::Unknown,
        v1::Verdict::Yes => Verdict::Yes,
    }
}
