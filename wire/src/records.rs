//! Converts assignments between the messages of `dispatch.proto` and the types of `keyhole-domain`.
//! An assignment lists the tasks of a node, and the files that each task may read.
//!
//! Invariant: a message with an invalid field is refused as a whole, and the error names the field.
//! Nothing is skipped or guessed.

use keyhole_domain::HoldKind;
use keyhole_domain::{
    AssignedGrant, AssignedTask, AssignedWindow, FailureAction, FileMode, GrantId, Revision,
    TaskId, UpdateConfig, ValueKey, Version, Window,
};
use keyhole_proto::v1;

/// A message with an invalid field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} {text:?} cannot be read; managers and nodes must run compatible versions")]
pub struct RecordError {
    field: &'static str,
    text: String,
}

impl RecordError {
    pub fn new(field: &'static str, text: impl ToString) -> Self {
        Self { field, text: text.to_string().chars().take(120).collect() }
    }
}

/// Parses `text`. `field` is the field's name for the error.
pub fn parse<T: std::str::FromStr>(field: &'static str, text: &str) -> Result<T, RecordError> {
    text.parse().map_err(|_| RecordError::new(field, text))
}

/// Reads a revision from a message. A missing revision means that the sender has not seen any state
/// yet.
pub fn revision(record: Option<v1::RevisionRef>) -> Revision {
    record.map_or_else(Revision::default, |record| Revision {
        incarnation: record.incarnation,
        index: record.index,
    })
}

pub fn revision_ref(revision: Revision) -> v1::RevisionRef {
    v1::RevisionRef { incarnation: revision.incarnation, index: revision.index }
}

pub fn value_key(record: Option<&v1::ValueRef>) -> Result<ValueKey, RecordError> {
    let record = record.ok_or_else(|| RecordError::new("value", "(missing)"))?;
    Ok(ValueKey {
        secret: parse("secret id", &record.secret)?,
        version: Version::new(record.version)
            .ok_or_else(|| RecordError::new("version", record.version))?,
    })
}

pub fn value_ref(key: ValueKey) -> v1::ValueRef {
    v1::ValueRef { secret: key.secret.as_str().to_owned(), version: key.version.get() }
}

pub fn update_config(record: Option<v1::UpdateConfig>) -> UpdateConfig {
    let record = record.unwrap_or_default();
    let failure_action = match record.failure_action() {
        v1::FailureAction::Default => None,
        v1::FailureAction::Pause => Some(FailureAction::Pause),
        v1::FailureAction::Rollback => Some(FailureAction::Rollback),
    };
    UpdateConfig {
        parallelism: record.parallelism,
        monitor_millis: record.monitor_millis,
        failure_action,
    }
}

/// Encodes a service's update settings.
///
/// Omits the defaults, as the rows of all releases do.
pub fn update_config_record(config: UpdateConfig) -> Option<v1::UpdateConfig> {
    let UpdateConfig { parallelism, monitor_millis, failure_action } = config;
    let failure_action = failure_action.map(|action| match action {
        FailureAction::Pause => v1::FailureAction::Pause.into(),
        FailureAction::Rollback => v1::FailureAction::Rollback.into(),
    });
    (config != UpdateConfig::default()).then_some(v1::UpdateConfig {
        parallelism,
        monitor_millis,
        failure_action,
    })
}

pub fn grant(record: &v1::AssignedGrantRecord) -> Result<AssignedGrant, RecordError> {
    Ok(AssignedGrant {
        id: GrantId(record.id),
        value: value_key(record.value.as_ref())?,
        size: record.size,
        is_written: record.is_written,
        name: parse("secret name", &record.name)?,
        target: parse("target", &record.target)?,
        uid: record.uid,
        gid: record.gid,
        mode: FileMode::new(record.mode).map_err(|_| RecordError::new("mode", record.mode))?,
        window: record.window.map(window).transpose()?.map(Box::new),
    })
}

fn window(record: v1::WindowRecord) -> Result<AssignedWindow, RecordError> {
    let v1::WindowRecord { seconds, requests, opens_on_delivery } = record;
    let length = Window::from_seconds(seconds).map_err(|_| RecordError::new("window", seconds))?;
    Ok(AssignedWindow { length, requests, opens_on_delivery })
}

/// `None` if the grant has no window.
pub fn grant_window(grant: &v1::GrantInfo) -> Option<Window> {
    Window::from_seconds(grant.window).ok().filter(|window| window.is_on())
}

pub fn grant_record(grant: &AssignedGrant) -> v1::AssignedGrantRecord {
    v1::AssignedGrantRecord {
        id: grant.id.0,
        value: Some(value_ref(grant.value)),
        size: grant.size,
        is_written: grant.is_written,
        name: grant.name.as_str().to_owned(),
        target: grant.target.as_str().to_owned(),
        uid: grant.uid,
        gid: grant.gid,
        mode: grant.mode.bits().into(),
        window: grant.window.as_ref().map(|window| v1::WindowRecord {
            seconds: window.length.seconds(),
            requests: window.requests,
            opens_on_delivery: window.opens_on_delivery,
        }),
    }
}

pub fn task(record: &v1::AssignedTaskRecord) -> Result<AssignedTask, RecordError> {
    Ok(AssignedTask {
        id: parse("task id", &record.id)?,
        service: parse("service name", &record.service)?,
        grants: record.grants.iter().map(grant).collect::<Result<_, _>>()?,
        rejected: (!record.rejected.is_empty()).then(|| record.rejected.clone()),
        // Ignore an action that only a newer manager knows: the task still needs its files.
        on_rotate: record.on_rotate.parse().ok(),
        is_canary: record.is_canary,
    })
}

/// Reads the changed grants of one task. The task is otherwise unchanged.
pub fn changed_grants(
    record: &v1::ChangedGrantsRecord,
) -> Result<(TaskId, Vec<AssignedGrant>), RecordError> {
    let grants = record.grants.iter().map(grant).collect::<Result<_, _>>()?;
    Ok((parse("task id", &record.task)?, grants))
}

pub fn task_record(task: &AssignedTask) -> v1::AssignedTaskRecord {
    v1::AssignedTaskRecord {
        id: task.id.to_string(),
        service: task.service.to_string(),
        grants: task.grants.iter().map(grant_record).collect(),
        rejected: task.rejected.clone().unwrap_or_default(),
        on_rotate: task.on_rotate.map(|action| action.to_string()).unwrap_or_default(),
        is_canary: task.is_canary,
        is_held: task.on_rotate.is_some(),
    }
}

pub fn hold_kind_to_proto(kind: HoldKind) -> v1::HoldKind {
    match kind {
        HoldKind::Open => v1::HoldKind::Open,
        HoldKind::Mount => v1::HoldKind::Mount,
        HoldKind::Read => v1::HoldKind::Read,
        HoldKind::Orphan => v1::HoldKind::Orphan,
        HoldKind::Fork => v1::HoldKind::Fork,
        HoldKind::InitContainer => v1::HoldKind::InitContainer,
        HoldKind::Variable => v1::HoldKind::Variable,
    }
}

/// Decodes the way in which a process holds a version.
///
/// A kind that only a newer node knows is treated as an open descriptor, which no setting can
/// override.
pub fn hold_kind_from_proto(holder: &v1::Holder) -> HoldKind {
    match v1::HoldKind::try_from(holder.kind) {
        Ok(v1::HoldKind::Read) if !holder.open => HoldKind::Read,
        Ok(v1::HoldKind::Mount) => HoldKind::Mount,
        Ok(v1::HoldKind::Orphan) => HoldKind::Orphan,
        Ok(v1::HoldKind::Fork) => HoldKind::Fork,
        Ok(v1::HoldKind::InitContainer) => HoldKind::InitContainer,
        Ok(v1::HoldKind::Variable) => HoldKind::Variable,
        Ok(v1::HoldKind::Read | v1::HoldKind::Open) | Err(_) => HoldKind::Open,
    }
}
