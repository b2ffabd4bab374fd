//! A problem, and the kinds of problems.

use keyhole_domain::{Timestamp, Version};

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident $word:literal $heading:literal;)*) => {
        /// The kinds of problems, most severe first.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemKind {
            $($(#[$doc])* $kind,)*
        }

        impl ProblemKind {
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            /// The kind in JSON and in the metrics.
            pub fn as_str(self) -> &'static str {
                match self {
                    $(Self::$kind => $word,)*
                }
            }

            /// The beginning of the line in `keyhole status`.
            pub fn heading(self) -> &'static str {
                match self {
                    $(Self::$kind => $heading,)*
                }
            }
        }
    };
}

kinds! {
    /// The manager waits for its unlock key.
    Locked "locked" "CLUSTER";
    /// Nothing can be changed.
    NoQuorum "no_quorum" "CLUSTER";
    /// The cluster works, but is degraded.
    Cluster "cluster" "CLUSTER";
    /// A running manager would fail to restart, or not restart as intended.
    NextStart "next_start" "NEXT START";
    /// Running tasks have lost their files, or wait for them.
    NoFiles "no_files" "NO FILES";
    /// Tasks have crashed or turned unhealthy after a change.
    TasksFailing "tasks_end" "TASKS END";
    /// `--on-rotate restart` has stopped, or cannot restart a task.
    Restart "restart" "RESTART";
    /// A certificate does not match its key.
    Mismatch "mismatch" "MISMATCH";
    /// A task was refused its start.
    Refused "refused" "REFUSED";
    /// Tasks are being restarted for a new version.
    Rollout "rollout" "ROLLOUT";
    /// A value in use or a certificate has expired.
    Expired "ended" "ENDED";
    /// A manager does not answer.
    ManagerUnreachable "manager_away" "AWAY";
    /// A node is not connected.
    NodeOffline "node_away" "AWAY";
    /// Something could not be checked.
    Unknown "not_known" "NOT KNOWN";
    /// A rotation at the source fails, is late, or has no rotator.
    Rotation "rotation" "ROTATION";
    /// A canary version has no verdict yet.
    Canary "trial" "ON TRIAL";
    /// Secrets may differ from those of their external store.
    Sync "sync" "SYNC";
    /// A manager's database is not encrypted with the current keys.
    Store "store" "STORE";
    /// A shred is not finished.
    Shred "shred" "SHRED";
    /// The quota is nearly used up.
    Quota "quota" "QUOTA";
    /// There is no recent backup.
    Backup "backup" "BACKUP";
    /// A program has an old version.
    StillInUse "still_in_use" "STILL IN USE";
    /// The root CA expires soon, or has expired.
    RootCa "root_ca" "ENDS SOON";
    /// A value in use or a certificate expires soon, or its CA will soon be distrusted.
    ExpiresSoon "ends_soon" "ENDS SOON";
    /// No login with a new credential has been seen. This is only a note, because short logins are
    /// missed.
    NoLogin "no_login" "NO LOGIN";
    /// A sync works, but has a warning, or one of its secrets was rolled back. This is only a note.
    SyncNote "sync_note" "SYNC NOTE";
    /// A node has joined under the name of a forcibly removed one. This is only a note.
    Rejoined "rejoined" "REJOINED";
    /// A restore has turned autolock off. This is only a note.
    KeyFile "key_file" "KEY FILE";
    /// A packaged manager or rotator runs as root. This is only a note.
    NoSandbox "no_sandbox" "NO SANDBOX";
    /// A manager needs manual intervention after a reboot. This is only a note.
    ManualStart "manual_start" "MANUAL START";
    /// No node meets the constraints of a service. This is only a note.
    NoNode "no_node" "NO NODE";
    /// Some secrets are not used by any service. This is only a note.
    Unused "not_used" "NOT USED";
    /// The join token for managers was shown long ago. This is only a note, because scripts may
    /// need the token.
    OldToken "old_token" "OLD TOKEN";
    /// The caller may not see everything.
    NotShown "not_shown" "NOT SHOWN";
}

/// Something that needs attention.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    /// The name of the secret, service, machine or operator. Empty if it concerns the whole
    /// cluster.
    pub name: String,
    /// What is wrong. A colon and the command may follow it.
    pub text: String,
    /// The command to run next. It must work in exactly this situation.
    pub command: String,
    /// When the problem began, or when something expires. 0 if unknown.
    pub at: Timestamp,
    /// The services that use a secret, or the unused secrets.
    pub names: Vec<String>,
    /// The node of the tasks that it concerns.
    pub hostname: String,
    /// An old version that is in use, and the current one.
    pub versions: Option<(Version, Version)>,
    /// What expires: `root CA`, `manager`, `node`, `secret` or `operator`.
    pub subject: &'static str,
}

impl Problem {
    /// A problem without details.
    pub fn new(
        kind: ProblemKind,
        name: &str,
        text: impl Into<String>,
        command: impl Into<String>,
    ) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            text: text.into(),
            command: command.into(),
            at: Timestamp::default(),
            names: Vec::new(),
            hostname: String::new(),
            versions: None,
            subject: "",
        }
    }

    /// The exit code of `keyhole status --check` for this problem: 2 if the cluster cannot commit
    /// changes, 0 for a note, and 1 otherwise.
    pub fn exit_code(&self) -> u8 {
        match self.kind {
            ProblemKind::Locked | ProblemKind::NoQuorum => 2,
            ProblemKind::Rejoined
            | ProblemKind::KeyFile
            | ProblemKind::NoSandbox
            | ProblemKind::ManualStart
            | ProblemKind::Unused
            | ProblemKind::NoNode
            | ProblemKind::NoLogin
            | ProblemKind::SyncNote
            | ProblemKind::OldToken => 0,
            _ => 1,
        }
    }
}
