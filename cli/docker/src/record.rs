//! The last configuration that Docker applied to a service, stored in one of the service's labels.
//!
//! It is the base of a three-way merge: whatever differs between the record and the service is an
//! operator's change, so only the difference between the record and Docker's next request is applied.

use std::fmt;

use keyhole_domain::FailureAction;
use keyhole_domain::Window;
use keyhole_proto::v1;
use serde::{Deserialize, Serialize};

pub(crate) const RECORD_LABEL: &str = keyhole_domain::DOCKER_RECORD_LABEL;

/// Owner and mode of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[u32; 3]", into = "[u32; 3]")]
pub(crate) struct FileAccess {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) mode: u32,
}

impl FileAccess {
    /// Swarm's default.
    pub(crate) const DEFAULT: Self = Self { uid: 0, gid: 0, mode: 0o444 };

    pub(crate) fn from_grant(grant: &v1::GrantInfo) -> Self {
        Self { uid: grant.uid, gid: grant.gid, mode: grant.mode }
    }

    /// Takes uid, gid and mode from `other` where `mask` is true.
    pub(crate) fn overlay(self, other: Self, mask: [bool; 3]) -> Self {
        let [base, other] = [self, other].map(<[u32; 3]>::from);
        std::array::from_fn(|index| if mask[index] { other[index] } else { base[index] }).into()
    }

    /// Which of uid, gid and mode are different in `other`.
    pub(crate) fn differences(self, other: Self) -> [bool; 3] {
        [self.uid != other.uid, self.gid != other.gid, self.mode != other.mode]
    }

    /// Whether the same users can read both files.
    pub(crate) fn same_readers(self, other: Self) -> bool {
        let readers = |access: Self| match access.mode & 0o444 {
            0o444 => [0, 0, 0o444],
            mode => [access.uid, if mode & 0o044 == 0 { 0 } else { access.gid }, mode],
        };
        readers(self) == readers(other)
    }
}

impl From<[u32; 3]> for FileAccess {
    fn from([uid, gid, mode]: [u32; 3]) -> Self {
        Self { uid, gid, mode }
    }
}

impl From<FileAccess> for [u32; 3] {
    fn from(access: FileAccess) -> Self {
        [access.uid, access.gid, access.mode]
    }
}

/// A file that Docker wants in a service's containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WantedFile {
    /// The name of the secret.
    pub(crate) secret: String,
    pub(crate) target: String,
    pub(crate) access: FileAccess,
    /// Which of uid, gid and mode come from the secret's own file, because the compose file leaves them out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) inherits: [bool; 3],
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) field: Option<String>,
    /// As in a grant's record. `None` leaves the setting to operators.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) reads: Option<String>,
    /// `None` leaves the setting to operators.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) window: Option<Window>,
    /// It concerns only this command, so the record does not have it.
    #[serde(skip)]
    pub(crate) force_window: bool,
}

impl WantedFile {
    /// A file with a whole secret.
    pub(crate) fn new(secret: String, target: String, access: FileAccess) -> Self {
        Self {
            secret,
            target,
            access,
            inherits: [false; 3],
            field: None,
            reads: None,
            window: None,
            force_window: false,
        }
    }

    /// Whether the grant has this secret or field, at any target.
    pub(crate) fn same_source(&self, grant: &v1::GrantInfo) -> bool {
        match self.field {
            Some(_) => self.secret == grant.field_source && self.field == grant.field,
            None => self.secret == grant.secret_name,
        }
    }

    /// Whether the grant has this secret at this target.
    pub(crate) fn matches(&self, grant: &v1::GrantInfo) -> bool {
        self.same_source(grant) && self.target == grant.target
    }

    pub(crate) fn same_reads(&self, grant: &v1::GrantInfo) -> bool {
        self.reads.as_deref().unwrap_or_default() == grant.reads
    }

    pub(crate) fn same_window(&self, grant: &v1::GrantInfo) -> bool {
        self.window.unwrap_or_default().seconds() == grant.window
    }

    pub(crate) fn has_window(&self) -> bool {
        self.window.is_some_and(Window::is_on)
    }

    /// Checks that a variable may come from this file.
    pub(crate) fn check_for_variable(&self) -> Result<(), String> {
        if self.has_window() {
            return Err(format!(
                "secret {} cannot have a window, because a variable stays readable; let the \
                 program read the file, or leave out the window",
                self.secret
            ));
        }
        Ok(())
    }

    /// The grant for this file, before a manager has created it.
    pub(crate) fn grant(&self) -> v1::GrantInfo {
        let Self { secret, target, access: FileAccess { uid, gid, mode }, field, reads, .. } =
            self.clone();
        let grant = v1::GrantInfo {
            target,
            uid,
            gid,
            mode,
            reads: reads.unwrap_or_default(),
            window: self.window.unwrap_or_default().seconds(),
            ..Default::default()
        };
        match field {
            Some(_) => v1::GrantInfo { field_source: secret, field, ..grant },
            None => v1::GrantInfo { secret_name: secret, ..grant },
        }
    }
}

/// A setting that narrows what a container can read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Limit {
    Field,
    Window,
}

impl Limit {
    /// Its key under `x-keyhole`.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Field => "field",
            Self::Window => "window",
        }
    }
}

/// A limit that a compose file sets, and an override file drops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LostLimit {
    pub(crate) target: String,
    pub(crate) limit: Limit,
}

impl fmt::Display for LostLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the '{}' of the file {}", self.limit.key(), self.target)
    }
}

/// What Docker says about one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ServiceRecord {
    pub(crate) files: Vec<WantedFile>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) constraints: Vec<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) on_rotate: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) parallelism: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) monitor_millis: Option<u64>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) failure_action: Option<String>,
    /// The target of the password that a database applies only to a new volume.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) database_admin: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) lost_limits: Vec<LostLimit>,
    /// Files that only the old containers need, where tasks cannot keep their own grants.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) leaving: Vec<WantedFile>,
    /// An operator's settings for those of `files` whose secrets Docker has removed, and may create again.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) saved: Vec<WantedFile>,
    /// Whether Keyhole 0.2 created the service. Its files did not inherit owner and mode.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_adopted: bool,
    /// Whether Docker has removed its service, so that this one only keeps an operator's settings.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_retired: bool,
}

impl ServiceRecord {
    /// Docker's `continue` means a pause, because Keyhole passes no failed value on. So does an unknown
    /// action, which Compose accepts.
    pub(crate) fn failure_action(&self) -> Option<FailureAction> {
        Some(self.failure_action.as_ref()?.parse().unwrap_or(FailureAction::Pause))
    }

    pub(crate) fn from_service(service: &v1::ServiceInfo) -> Option<Self> {
        serde_json::from_str(service.spec.as_ref()?.labels.get(RECORD_LABEL)?).ok()
    }

    /// The value of the label. `None` if it would leave no room for other labels.
    pub(crate) fn label(&self) -> Option<String> {
        let text = serde_json::to_string(self).ok()?;
        (text.len() < keyhole_domain::MAX_LABEL_BYTES * 7 / 8).then_some(text)
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
