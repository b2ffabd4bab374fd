//! The types for the worker's saved state, and their encoding (`node_state.proto`). Invariant: a
//! saved state is loaded exactly as it was, or not at all.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;

use keyhole_domain::{AssignedGrant, AssignedTask, Assignment, Pod, ServiceId, TaskId, Timestamp};
use keyhole_proto::v1;
use keyhole_view::{
    FileState, Ino, OfflineTasks, SavedFileSet, ShownFile, ShownValue, TaskExit, TaskView,
    ViewRecord,
};
use keyhole_wire::records::{self, RecordError};
use prost::Message;

use crate::memory::registry::{Task, TaskKind};
use crate::memory::value_memory::Extent;

use super::seal::RecordSeal;

/// The extent of each sealed value.
pub type SavedValues = BTreeMap<ShownValue, Extent>;

/// Everything that the next worker needs. A single task's chunk has the same type, but uses only
/// some of the fields.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SavedState {
    /// The last assignment from the managers.
    pub assignment: Assignment,
    /// The values of the assignment, and of files that are still open.
    pub values: SavedValues,
    /// The live tasks.
    pub registered: Vec<Task>,
    /// The files and directories that the kernel may still refer to.
    pub record: ViewRecord,
    /// The time when the filesystem was mounted. The root directory shows this time.
    pub mounted: Timestamp,
    /// The time for files that are assigned, but are not in `record` yet.
    pub at: Timestamp,
    /// The number of workers that were started since the node started.
    pub worker_starts: u64,
    /// The id of the node. Empty in states of earlier versions.
    pub node: String,
    /// The tasks that the managers' assignment does not have.
    pub offline: OfflineTasks,
}

/// Everything that is saved about one task. If this value has not changed since the last saved
/// state, the task's chunk is not written again.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskState {
    /// The task on this node. `None` if it has ended.
    pub registered: Option<Arc<Task>>,
    /// The task's entry in the assignment. There is none while the managers do not know the task
    /// yet.
    pub assigned: Option<AssignedTask>,
    /// The incarnation of the cluster from which the grants in `assigned` come. A restore of the
    /// cluster begins a new incarnation. In a new incarnation, the same version of a secret may
    /// have another value.
    pub incarnation: u64,
    /// What the task sees. `None` if it sees nothing.
    pub shown: Option<TaskView>,
}

impl TaskState {
    /// The task's chunk of the state, with the extents of its values.
    pub(super) fn state(&self, extent: impl Fn(&ShownValue) -> Option<Extent>) -> SavedState {
        let record = self.shown.as_ref().map(TaskView::record).unwrap_or_default();
        let incarnation = self.incarnation;
        let granted = self.assigned.iter().flat_map(|task| task.grants.iter());
        let assigned = granted.map(|grant| ShownValue { incarnation, key: grant.value });
        let shown = record.files.iter().map(|(file, _)| file.shown_value());
        // Nearly all values are in both lists.
        let values: BTreeSet<ShownValue> = assigned.chain(shown).collect();
        let values = values.into_iter().filter_map(|value| Some((value, extent(&value)?)));
        let tasks = self.assigned.iter().cloned().collect();
        SavedState {
            assignment: Assignment { tasks, ..Assignment::default() },
            registered: self.registered.iter().map(|task| Task::clone(task)).collect(),
            values: values.collect(),
            record,
            ..SavedState::default()
        }
    }
}

pub(super) fn sealed_chunk(extent: Extent, seal: &RecordSeal) -> v1::SealedPart {
    let Extent { offset, length } = extent;
    let RecordSeal { salt, tag } = seal;
    v1::SealedPart { offset, length, salt: salt.to_vec().into(), tag: tag.to_vec().into() }
}

pub(super) fn extent_and_seal(chunk: &v1::SealedPart) -> Result<(Extent, RecordSeal), RecordError> {
    let v1::SealedPart { offset, length, salt, tag } = chunk;
    let seal =
        RecordSeal::from_parts(salt, tag).ok_or_else(|| RecordError::new("seal", "(cut)"))?;
    Ok((Extent { offset: *offset, length: *length }, seal))
}

impl SavedState {
    /// Encodes the state as many small `NodeState` messages, one after the other. A reader decodes
    /// them as one message, because Protobuf merges them. So only one small piece of the state has
    /// to be copied at a time.
    pub(super) fn encode(&self) -> Vec<u8> {
        let SavedState {
            assignment,
            values,
            registered,
            record,
            mounted,
            at,
            worker_starts,
            node,
            offline,
        } = self;
        let mut bytes = Vec::new();
        let mut add = |piece: v1::NodeState| {
            // It fails only if the buffer cannot grow.
            let _grows = piece.encode(&mut bytes);
        };
        let empty = v1::NodeState::default;

        add(v1::NodeState {
            revision: Some(records::revision_ref(assignment.revision)),
            registered: registered.iter().map(registered_task).collect(),
            mounted: mounted.0,
            at: at.0,
            worker_starts: *worker_starts,
            node: node.clone(),
            ..empty()
        });
        for task in &assignment.tasks {
            add(v1::NodeState { tasks: vec![records::task_record(task)], ..empty() });
        }
        for (value, extent) in values {
            add(v1::NodeState { values: vec![held_value(*value, *extent)], ..empty() });
        }
        for (file, state) in &record.files {
            add(v1::NodeState { files: vec![known_file(file, *state)], ..empty() });
        }
        for (task, ended) in offline.tasks() {
            let task = Some(records::task_record(task));
            let service = ended.as_ref().and_then(|end| end.service);
            let task = v1::OfflineTask {
                task,
                ended: ended.as_ref().map_or(0, |end| end.at.0),
                account: ended.and_then(|end| end.account).unwrap_or_default(),
                service_id: service.map(|id| id.to_string()).unwrap_or_default(),
            };
            add(v1::NodeState { offline: vec![task], ..empty() });
        }
        for set in &record.sets {
            add(v1::NodeState { sets: vec![known_set(set)], ..empty() });
        }
        bytes
    }
}

fn held_value(value: ShownValue, extent: Extent) -> v1::HeldValue {
    let ShownValue { incarnation, key } = value;
    let Extent { offset, length } = extent;
    v1::HeldValue { key: Some(records::value_ref(key)), incarnation, offset, length }
}

fn registered_task(task: &Task) -> v1::RegisteredTask {
    let (cgroup, path, own) = task.kind.to_stored();
    v1::RegisteredTask {
        id: task.id.to_string(),
        service: task.service.clone(),
        service_id: task.service_id.map(|id| id.to_string()).unwrap_or_default(),
        cgroup,
        path: path.as_os_str().as_bytes().to_vec().into(),
        own,
        since: task.since.0,
        login_uid: task.login_uid,
        pod: task.pod().cloned().map(|Pod { namespace, name, uid, account }| v1::PodRecord {
            namespace,
            name,
            uid,
            account,
        }),
    }
}

fn known_file(file: &ShownFile, state: FileState) -> v1::KnownFile {
    v1::KnownFile {
        ino: file.ino.0,
        task: file.task.as_str().to_owned(),
        incarnation: file.incarnation,
        grant: Some(records::grant_record(&AssignedGrant {
            id: file.grant,
            value: file.value,
            size: file.size,
            is_written: file.is_written,
            name: file.secret.clone(),
            target: file.target.clone(),
            uid: file.uid,
            gid: file.gid,
            mode: file.mode,
            window: None,
        })),
        shown: file.shown.0,
        state: match state {
            FileState::Current => 1,
            FileState::Pinned => 2,
            FileState::Retired => 3,
            FileState::Revoked => 4,
        },
    }
}

fn known_set(set: &SavedFileSet) -> v1::KnownSet {
    v1::KnownSet { task: set.task.to_string(), files: set.files.iter().map(|ino| ino.0).collect() }
}

impl TryFrom<v1::NodeState> for SavedState {
    type Error = RecordError;

    fn try_from(state: v1::NodeState) -> Result<Self, RecordError> {
        let tasks = state.tasks.iter().map(records::task).collect::<Result<_, _>>()?;
        let revision = records::revision(state.revision);
        let values = state.values.into_iter().map(|held| {
            let key = records::value_key(held.key.as_ref())?;
            Ok((
                ShownValue { incarnation: held.incarnation, key },
                Extent { offset: held.offset, length: held.length },
            ))
        });
        let sets = state.sets.into_iter().map(|set| {
            let files = set.files.into_iter().map(Ino).collect();
            Ok(SavedFileSet { task: records::parse("task id", &set.task)?, files })
        });
        Ok(Self {
            assignment: Assignment { revision, tasks },
            values: values.collect::<Result<_, RecordError>>()?,
            registered: state.registered.into_iter().map(task).collect::<Result<_, _>>()?,
            record: ViewRecord {
                files: state.files.into_iter().map(file).collect::<Result<_, _>>()?,
                sets: sets.collect::<Result<_, RecordError>>()?,
            },
            mounted: Timestamp(state.mounted),
            at: Timestamp(state.at),
            worker_starts: state.worker_starts,
            node: state.node,
            offline: OfflineTasks::resume(
                state.offline.iter().map(offline_task).collect::<Result<Vec<_>, _>>()?,
            ),
        })
    }
}

fn task(task: v1::RegisteredTask) -> Result<Task, RecordError> {
    Ok(Task {
        id: records::parse("task id", &task.id)?,
        service: task.service,
        service_id: service_id(&task.service_id)?,
        kind: TaskKind::from_stored(
            task.cgroup,
            PathBuf::from(OsStr::from_bytes(&task.path)),
            task.own,
            task.pod.map(|v1::PodRecord { namespace, name, uid, account }| Pod {
                namespace,
                name,
                uid,
                account,
            }),
        ),
        since: Timestamp(task.since),
        login_uid: task.login_uid,
    })
}

fn service_id(text: &str) -> Result<Option<ServiceId>, RecordError> {
    match text {
        "" => Ok(None),
        id => records::parse("service id", id).map(Some),
    }
}

fn offline_task(record: &v1::OfflineTask) -> Result<(AssignedTask, Option<TaskExit>), RecordError> {
    let task = record.task.as_ref().ok_or_else(|| RecordError::new("task", "(missing)"))?;
    let end = TaskExit {
        at: Timestamp(record.ended),
        service: service_id(&record.service_id)?,
        account: Some(record.account.clone()).filter(|account| !account.is_empty()),
    };
    Ok((records::task(task)?, (record.ended != 0).then_some(end)))
}

fn file(known: v1::KnownFile) -> Result<(ShownFile, FileState), RecordError> {
    let task: TaskId = records::parse("task id", &known.task)?;
    let grant = known.grant.ok_or_else(|| RecordError::new("grant", "(missing)"))?;
    let grant = records::grant(&grant)?;
    let state = match known.state {
        1 => FileState::Current,
        2 => FileState::Pinned,
        3 => FileState::Retired,
        4 => FileState::Revoked,
        other => return Err(RecordError::new("file state", other)),
    };
    let file = ShownFile {
        ino: Ino(known.ino),
        task,
        incarnation: known.incarnation,
        grant: grant.id,
        value: grant.value,
        size: grant.size,
        is_written: grant.is_written,
        secret: grant.name,
        target: grant.target,
        uid: grant.uid,
        gid: grant.gid,
        mode: grant.mode,
        shown: Timestamp(known.shown),
    };
    Ok((file, state))
}
