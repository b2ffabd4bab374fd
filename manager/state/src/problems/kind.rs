//! A problem, and the kinds of problems.

use keyhole_domain::{NodeId, SecretId, ServiceId, Timestamp, Version};

/// How urgent a problem is, most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Applications or data are at risk now, so its alert pages.
    Critical,
    /// It can wait for the morning.
    Warning,
    /// It may be deliberate, so it has no alert.
    Note,
}

impl Severity {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Note => "note",
        }
    }

    pub fn parse(word: &str) -> Option<Self> {
        [Self::Critical, Self::Warning, Self::Note]
            .into_iter()
            .find(|severity| severity.as_str() == word)
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident $word:literal $heading:literal $severity:ident;)*) => {
        /// The kinds of problems. Within one severity, they are listed in this order.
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

            pub fn severity(self) -> Severity {
                match self {
                    $(Self::$kind => Severity::$severity,)*
                }
            }

            /// `None` for a kind that only a newer manager knows.
            pub fn parse(word: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|kind| kind.as_str() == word)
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
    Locked "locked" "CLUSTER" Critical;
    /// Nothing can be changed.
    NoQuorum "no_quorum" "CLUSTER" Critical;
    /// The cluster works, but is degraded.
    Cluster "cluster" "CLUSTER" Warning;
    /// A running manager would fail to restart, or not restart as intended.
    NextStart "next_start" "NEXT START" Critical;
    /// Running tasks have lost their files, or wait for them.
    NoFiles "no_files" "NO FILES" Critical;
    /// Tasks have crashed or turned unhealthy after a change.
    TasksFailing "tasks_end" "TASKS END" Critical;
    /// A value has failed, so a service has its last working versions again.
    Fallback "fallback" "FELL BACK" Warning;
    /// A rollout has paused, or cannot restart or notify a task.
    Restart "restart" "RESTART" Warning;
    /// A job has failed in its first run with a new version.
    JobFailed "job_failed" "JOB FAILED" Warning;
    /// A certificate does not match its key.
    Mismatch "mismatch" "MISMATCH" Warning;
    /// Several connected nodes have a host name that a constraint uses, or a node has a clone.
    SameName "same_name" "SAME NAME" Warning;
    /// A token that may be in a machine template has been replaced.
    StaleToken "stale_token" "STALE TOKEN" Warning;
    /// Any repository of a public platform can log in as an operator.
    OpenLogin "open_login" "OPEN LOGIN" Warning;
    /// A process has tried to open a file outside its window.
    LateOpen "late_open" "LATE OPEN" Warning;
    /// A task was refused its start.
    Refused "refused" "REFUSED" Warning;
    /// A Compose project runs without one of its values or limits.
    Deployment "deployment" "DEPLOYMENT" Warning;
    /// Tasks are being restarted or notified for a new version, or none is healthy with it.
    Rollout "rollout" "ROLLOUT" Warning;
    /// A value in use or a certificate has expired.
    Expired "ended" "ENDED" Critical;
    /// An operator is locked out. No application is affected.
    OperatorExpired "operator_expired" "ENDED" Warning;
    /// A manager does not answer.
    ManagerUnreachable "manager_away" "AWAY" Warning;
    /// A node is not connected.
    NodeOffline "node_away" "AWAY" Warning;
    /// Something could not be checked.
    Unknown "not_known" "NOT KNOWN" Warning;
    /// A rotation at the source fails, is late, or has no rotator.
    Rotation "rotation" "ROTATION" Warning;
    /// A canary version has no verdict yet.
    Canary "trial" "ON TRIAL" Warning;
    /// Secrets may differ from those of their external store.
    Sync "sync" "SYNC" Warning;
    /// A manager's database is not encrypted with the current keys.
    Store "store" "STORE" Warning;
    /// A shred is not finished.
    Shred "shred" "SHRED" Warning;
    /// The quota is nearly used up.
    Quota "quota" "QUOTA" Critical;
    /// There is no recent backup.
    Backup "backup" "BACKUP" Warning;
    /// A program has an old version.
    StillInUse "still_in_use" "STILL IN USE" Warning;
    /// The root CA expires soon, or has expired.
    RootCa "root_ca" "ENDS SOON" Warning;
    /// A value in use or a certificate expires soon, or its CA will soon be distrusted.
    ExpiresSoon "ends_soon" "ENDS SOON" Warning;
    /// No login with a new credential has been seen. This is only a note, because short logins are
    /// missed.
    NoLogin "no_login" "NO LOGIN" Note;
    /// A sync works, but has a warning, or one of its secrets was rolled back or has a leaked value.
    SyncNote "sync_note" "SYNC NOTE" Note;
    /// A certificate and its key were last written by two commands, of which the first now fails.
    SplitPair "split_pair" "KEY PAIR" Note;
    /// A node with `--remove-after` is not connected.
    NodeLeaving "node_leaving" "AWAY" Note;
    /// A node has joined under the name of a forcibly removed one.
    Rejoined "rejoined" "REJOINED" Note;
    /// Any repository of another issuer can log in as an operator.
    WideLogin "wide_login" "OPEN LOGIN" Note;
    /// A packaged manager or rotator runs as root.
    NoSandbox "no_sandbox" "NO SANDBOX" Note;
    /// A manager needs manual intervention after a reboot.
    ManualStart "manual_start" "MANUAL START" Note;
    /// No node meets the constraints of a service.
    NoNode "no_node" "NO NODE" Note;
    /// An upgrade has admitted nodes to a service that they have never run.
    SpareNodes "spare_nodes" "SPARE NODES" Note;
    /// Some secrets are not used by any service.
    Unused "not_used" "NOT USED" Note;
    /// The cluster has yet to move to the newest level.
    Upgrade "upgrade" "UPGRADE" Note;
    /// The caller may not see everything.
    NotShown "not_shown" "NOT SHOWN" Note;
}

/// Something that one problem reports, and another may explain.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    /// Tasks of the service have an old version of the secret.
    Outdated(ServiceId, SecretId),
    /// The service's latest change has not proven itself yet.
    Unsettled(ServiceId),
    /// The service's replicas fail, or its rollout has stalled, because of a value that has fallen back.
    FailedValue(ServiceId),
    /// An old credential of the secret stays valid.
    Unrevoked(SecretId),
    Degraded,
    NoBackup,
    NoRotator(SecretId),
    /// The node on the machine with this host name is offline.
    MachineOffline(String),
    /// The node's tasks do not have what they should.
    NodeBehind(NodeId),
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
    /// The text without its advice. If it is set, the problem joins the incident of an earlier one with
    /// the same command.
    pub effect: Option<String>,
    pub symptom: Option<Symptom>,
    pub explains: Vec<Symptom>,
    /// If this is a consequence, the position of its cause in the list.
    pub cause: Option<usize>,
    /// Whether this is a normal part of a healthy rollout.
    pub is_progress: bool,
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
            effect: None,
            symptom: None,
            explains: Vec::new(),
            cause: None,
            is_progress: false,
        }
    }

    /// A problem whose text ends with the purpose of its command. As a consequence, it omits both.
    pub fn with_purpose(
        kind: ProblemKind,
        name: &str,
        effect: &str,
        purpose: &str,
        command: impl Into<String>,
    ) -> Self {
        let problem = Self::new(kind, name, format!("{effect}; {purpose}"), command);
        Self { effect: Some(effect.to_owned()), ..problem }
    }

    /// Lets a problem without advice in its text join an incident with the same command.
    pub(super) fn shareable(self) -> Self {
        Self { effect: Some(self.text.clone()), ..self }
    }

    pub fn severity(&self) -> Severity {
        if self.is_progress { Severity::Note } else { self.kind.severity() }
    }

    /// The exit code of `keyhole status --check` for this problem: 2 if the cluster cannot commit
    /// changes, 0 for a note, and 1 otherwise. Scripts wait for 0 after a rotation, so progress gives 1.
    pub fn exit_code(&self) -> u8 {
        match (self.kind, self.kind.severity()) {
            (ProblemKind::Locked | ProblemKind::NoQuorum, _) => 2,
            // What the caller cannot see may be critical.
            (ProblemKind::NotShown, _) | (_, Severity::Critical | Severity::Warning) => 1,
            (_, Severity::Note) => 0,
        }
    }
}
