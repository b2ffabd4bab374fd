//! The types that all parts of Keyhole share: ids, names, versions, grants, constraints and
//! assignments.
//!
//! Input is validated once, when it is parsed, so a [`SecretName`] or a [`Target`] is always valid.
//! This crate depends on no other crate in the workspace. It uses no clock, files or randomness,
//! and never holds a secret value.

mod assignment;
mod ciphertext;
mod constraint;
mod delta;
mod diagnosis;
mod grant;
mod id;
mod imported;
mod join_terms;
mod level;
mod limits;
mod login_subject;
pub mod manager_file;
mod mode;
mod name;
mod newline;
mod on_rotate;
pub mod passphrase;
mod pod;
mod read_pattern;
mod rollback;
pub mod rotator;
mod section;
mod selection;
mod shell;
mod target;
mod task_status;
mod template;
mod text_file;
mod update_config;
mod value_form;
mod verdict;
mod version;
mod window;

pub use assignment::{AssignedGrant, AssignedTask, Assignment, ValueKey};
pub use ciphertext::encrypting_tool;
pub use constraint::{Constraint, ConstraintError, NodeFacts};
pub use delta::{AssignmentDelta, DeltaError};
pub use diagnosis::Diagnosis;
pub use grant::{GrantEdit, GrantId, GrantSpec, GrantSpecError};
pub use id::{ClusterId, ID_LEN, IdError, NodeId, SHORT_ID_LEN, SecretId, ServiceId, TaskId};
pub use imported::ImportedVersions;
pub use join_terms::{JoinTerms, time_argument};
pub use level::{NEWEST_LEVEL, PREVIOUS_LEVEL, PREVIOUS_RELEASE};
pub use limits::{
    CERTIFICATE_GRACE_PERIOD, DEFAULT_QUOTA_BYTES, KEPT_VERSIONS, MAX_CONSTRAINT_BYTES,
    MAX_CONSTRAINTS, MAX_GRANTS, MAX_LABEL_BYTES, MAX_LABELS, MAX_PROBLEM_BYTES, MAX_REQUEST_BYTES,
    MAX_SECRET_BYTES, RESTORE_PERIOD, ValueLenError, check_value_len,
};
pub use login_subject::LoginSubject;
pub use mode::{FileMode, ModeError};
pub use name::{
    DATABASE_ADMIN_LABEL, DOCKER_RECORD_LABEL, FOREGROUND_PREFIX, LOST_LIMITS_LABEL, Labels,
    LabelsError, NameError, OperatorName, PROJECT_LABEL, REFUSAL_LABEL_PREFIX, SERVICE_FILE_LABEL,
    SWARM_LABEL, SecretName, ServiceName, redact_secret_name,
};
pub use newline::has_stray_newline;
pub use on_rotate::{OnRotate, OnRotateError, SignalName};
pub use pod::{KUBERNETES_NAME, Pod, PodPattern, PodPatternError};
pub use read_pattern::{HoldKind, LAUNCHER_PROGRAM, ReadPattern, ReadPatternError};
pub use rollback::rollback_command;
pub use section::{SectionName, SectionNameError, is_same_store};
pub use selection::Selection;
pub use shell::shell_quote;
pub use target::{Target, TargetError};
pub use task_status::{TaskProgress, TaskStatus};
pub use template::{
    MAX_RENDER_BYTES, MAX_RESULTS_BYTES, MAX_TEMPLATE_INPUTS, MAX_TEMPLATES_OF_INPUT,
    ParsedTemplate, Placeholder, TemplateError, TemplateFunction, TemplatePart, field_template,
};
pub use text_file::{EncodingError, NOT_UTF8, decode_text, strip_bom};
pub use update_config::{FailureAction, UpdateConfig};
pub use value_form::{FORM_LABEL, ValueEncoding, ValueForm, ValueFormError};
pub use verdict::Verdict;
pub use version::{Revision, Timestamp, Version, VersionError};
pub use window::{AssignedWindow, Window, WindowError};
