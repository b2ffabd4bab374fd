//! The contract between the rotator and a source.
//!
//! A source is a program with one argument, the verb. It reads one JSON object from standard input,
//! and writes one to standard output. If something fails, its exit code is not 0, and it writes
//! `{"error": "…"}`, which must not contain a value. Only interactive commands show its standard error.
//!
//! | verb | request | answer |
//! |---|---|---|
//! | `make` | [`MakeRequest`] | [`NewCredential`] |
//! | `test` | [`TestRequest`] | [`EmptyAnswer`] |
//! | `used` | [`UsedRequest`] | [`UsedBy`] |
//! | `end` | [`EndRequest`] | [`EndAnswer`] |
//! | `list` | [`ListRequest`] | [`CredentialList`] |
//! | `adopt` | [`AdoptRequest`] | [`EmptyAnswer`] |
//! | `meet` | [`MeetRequest`] | [`Meeting`] |
//! | `fetch` | [`FetchRequest`](crate::stores::fetch::FetchRequest) | [`FetchedPage`](crate::stores::fetch::FetchedPage) |
//!
//! The rotator may kill a source at any moment and retry, so every verb must be safe to repeat. A
//! custom source is sent `list` and `adopt` only if its section sets `compare`, and never `meet`.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use keyhole_secmem::SecretBytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The program that the built-in sources report for the rotator's own logins.
pub(crate) const OWN_PROGRAM: &str = "keyhole rotator";

/// The settings of a secret: its section of `rotator.toml`, and its name as `name`.
pub type Settings = serde_json::Map<String, serde_json::Value>;

/// The prefix of `make`'s error when all credentials are in use. A retry can succeed without an
/// operator's help.
pub const NONE_FREE: &str = "no credential is free";

/// What a source can be asked to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// Create a working credential.
    Make,
    /// Log in with a credential.
    Test,
    /// Report who uses a credential.
    Used,
    /// Revoke a credential.
    End,
    /// List the credentials that can log in.
    List,
    /// Take over credentials that the rotator did not create.
    Adopt,
    /// Show this rotator to others, or look for them.
    Meet,
    /// Fetch the items of an external store.
    Fetch,
}

impl Verb {
    const ALL: [Self; 8] = [
        Self::Make,
        Self::Test,
        Self::Used,
        Self::End,
        Self::List,
        Self::Adopt,
        Self::Meet,
        Self::Fetch,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Make => "make",
            Self::Test => "test",
            Self::Used => "used",
            Self::End => "end",
            Self::List => "list",
            Self::Adopt => "adopt",
            Self::Meet => "meet",
            Self::Fetch => "fetch",
        }
    }
}

impl fmt::Display for Verb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a verb: use make, test, used, end, list, adopt, meet or fetch")]
pub struct VerbError(String);

impl FromStr for Verb {
    type Err = VerbError;

    fn from_str(text: &str) -> Result<Self, VerbError> {
        Self::ALL
            .into_iter()
            .find(|verb| verb.as_str() == text)
            .ok_or_else(|| VerbError(text.to_owned()))
    }
}

/// A fencing token that the managers issue for each run, such as `1795623000-0000000000001207`.
/// Newer runs compare greater, byte by byte.
///
/// A source rejects a run's changes once a newer run has changed something, so a rotator that was
/// suspended for an hour cannot do harm.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RunNumber(String);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid run number: only 1 to 64 characters of [a-zA-Z0-9-] are allowed")]
pub struct RunNumberError;

impl RunNumber {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The mark of an adopted credential. It is older than every run, and belongs to no incarnation
    /// of a cluster.
    pub fn adopted() -> Self {
        Self("0-adopted".to_owned())
    }

    /// Whether the same cluster issued both numbers, with no restore in between. If so, its
    /// managers know whether the older run delivered a credential.
    pub fn is_same_incarnation(&self, other: &Self) -> bool {
        let [own, other] =
            [self, other].map(|run| run.0.rsplit_once('-').map(|(incarnation, _)| incarnation));
        own == other
    }

    /// The index in the managers' log at which the run began.
    pub fn index(&self) -> Option<u64> {
        self.0.rsplit('-').next()?.parse().ok()
    }
}

impl TryFrom<String> for RunNumber {
    type Error = RunNumberError;

    fn try_from(text: String) -> Result<Self, RunNumberError> {
        let is_valid = (1..=64).contains(&text.len())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        if is_valid { Ok(Self(text)) } else { Err(RunNumberError) }
    }
}

impl FromStr for RunNumber {
    type Err = RunNumberError;

    fn from_str(text: &str) -> Result<Self, RunNumberError> {
        text.to_owned().try_into()
    }
}

impl From<RunNumber> for String {
    fn from(run: RunNumber) -> Self {
        run.0
    }
}

impl fmt::Display for RunNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The request that belongs to a verb.
pub trait SourceRequest: Serialize {
    const VERB: Verb;
    type Answer: SourceAnswer;
}

/// What a source answers if it succeeds.
pub trait SourceAnswer: DeserializeOwned {
    /// The secret values in the answer.
    fn values(&self) -> Vec<&[u8]> {
        Vec::new()
    }

    /// The source's free text, which reaches logs and managers.
    fn messages(&mut self) -> Vec<&mut String> {
        Vec::new()
    }
}

/// Asks for a new credential.
///
/// The source must not touch the credentials in `keep`, unless one cannot log in at all: after a
/// restore of an old backup, the managers wrongly consider it active. If no credential is free, the
/// error starts with [`NONE_FREE`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MakeRequest {
    pub run: RunNumber,
    /// The ids of all credentials that somebody may still need.
    #[serde(default)]
    pub keep: Vec<String>,
    /// The ids of all credentials ever delivered for this secret, including revoked ones.
    #[serde(default)]
    pub known: Vec<String>,
    /// Whether a credential has leaked. If so, sessions opened with earlier passwords are closed
    /// too.
    #[serde(default)]
    pub now: bool,
    /// Whether the credential is the throwaway of `rotator check`, for which no file may change.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub check: bool,
    pub settings: Settings,
}

impl SourceRequest for MakeRequest {
    const VERB: Verb = Verb::Make;
    type Answer = NewCredential;
}

#[derive(Debug, Serialize, Deserialize)]
pub struct NewCredential {
    /// The source's name for the credential, such as `shop_b`.
    pub id: String,
    /// The value of the secret, as the applications read it. It is UTF-8.
    #[serde(with = "text")]
    pub value: SecretBytes,
    /// When the credential expires, in Unix seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires: Option<u64>,
    /// After a leak, what could not be done. They are reported with the old credential's revocation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl SourceAnswer for NewCredential {
    fn values(&self) -> Vec<&[u8]> {
        vec![self.value.as_slice()]
    }
}

/// Asks the source to log in as the applications do, and to check that the value belongs to `id`.
#[derive(Debug, Serialize, Deserialize)]
pub struct TestRequest {
    pub id: String,
    /// The value from [`NewCredential`].
    #[serde(with = "text")]
    pub value: SecretBytes,
    /// As in [`MakeRequest`]. If so, it is enough that one server accepts the login.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub now: bool,
    pub settings: Settings,
}

impl SourceRequest for TestRequest {
    const VERB: Verb = Verb::Test;
    type Answer = EmptyAnswer;
}

/// Success without a payload.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EmptyAnswer {}

impl SourceAnswer for EmptyAnswer {}

/// Asks who uses a credential.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UsedRequest {
    pub id: String,
    /// How long the source watches for logins, in seconds.
    pub watch: u64,
    pub settings: Settings,
}

impl SourceRequest for UsedRequest {
    const VERB: Verb = Verb::Used;
    type Answer = UsedBy;
}

/// The observed users of a credential.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedBy {
    /// One entry for each address and program. If it is empty, nobody was logged in at any time.
    pub by: Vec<CredentialUser>,
    /// Whether the server counts every login. Otherwise the source could only sample its sessions.
    #[serde(default)]
    pub exact: bool,
    /// Whether nobody ever logs in with such a credential, as with a signing key or a certificate.
    /// Its holders alone then decide when it is revoked.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub no_logins: bool,
    /// The reason for each server that was not watched. Only a server that accepted no logins may
    /// be skipped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unwatched: Vec<String>,
    /// The ids of all sessions that were seen, if the source has such ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sessions: Option<BTreeSet<String>>,
}

impl SourceAnswer for UsedBy {
    fn messages(&mut self) -> Vec<&mut String> {
        self.unwatched.iter_mut().collect()
    }
}

/// [`CredentialUser::from`] of a login that the server has only counted.
pub(crate) const UNKNOWN_ADDRESS: &str = "an unknown address";

/// A program that was seen with a credential.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialUser {
    /// The address that it connects from, or `local` for a socket of the same machine.
    pub from: String,
    /// The name that the program gives itself. It may be empty.
    #[serde(default)]
    pub program: String,
    /// The number of logins during the watch. It is 0 if all sessions are older; those do not block
    /// a revocation.
    #[serde(default = "one")]
    pub logins: u64,
    /// The last login in Unix seconds, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<u64>,
}

fn one() -> u64 {
    1
}

/// Asks the source to revoke a credential. Idempotent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct EndRequest {
    pub id: String,
    pub run: RunNumber,
    /// Whether the open sessions are closed, too.
    #[serde(default)]
    pub now: bool,
    /// As in [`MakeRequest`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub check: bool,
    pub settings: Settings,
}

impl SourceRequest for EndRequest {
    const VERB: Verb = Verb::End;
    type Answer = EndAnswer;
}

/// Confirms a revocation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndAnswer {
    /// How many sessions were closed.
    #[serde(default)]
    pub closed: u64,
    /// What the source could not reach, for the operator.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl SourceAnswer for EndAnswer {
    fn messages(&mut self) -> Vec<&mut String> {
        self.warnings.iter_mut().collect()
    }
}

/// Asks which credentials of this secret can log in.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListRequest {
    /// As in [`MakeRequest`].
    #[serde(default)]
    pub known: Vec<String>,
    /// Whether to fill [`CredentialList::unprotected`]. Each try is a line in the server's log.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub try_wrong_password: bool,
    /// Whether the source may finish a change that it could not save. A check must change no file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_save: bool,
    pub settings: Settings,
}

impl SourceRequest for ListRequest {
    const VERB: Verb = Verb::List;
    type Answer = CredentialList;
}

/// The credentials that can log in.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialList {
    /// One list for each server that has users of its own.
    pub servers: Vec<Vec<ActiveCredential>>,
    /// What an operator must fix, such as a server that is missing from the settings.
    #[serde(default)]
    pub problems: Vec<String>,
    /// What an operator should do eventually. `status` shows it, but `rotator check` passes.
    #[serde(default)]
    pub reminders: Vec<String>,
    /// Says so, if a server has accepted a wrong password.
    #[serde(default)]
    pub unprotected: Option<String>,
    /// What `rotator check` should mention.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl SourceAnswer for CredentialList {
    fn messages(&mut self) -> Vec<&mut String> {
        self.problems
            .iter_mut()
            .chain(&mut self.reminders)
            .chain(&mut self.warnings)
            .chain(&mut self.unprotected)
            .collect()
    }
}

/// A credential that can log in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActiveCredential {
    /// As in [`NewCredential`].
    pub id: String,
    /// The run that created it, if known.
    #[serde(default)]
    pub run: Option<RunNumber>,
}

/// Asks the source to treat all credentials of the settings as this secret's. Their passwords stay.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AdoptRequest {
    /// As in [`MakeRequest`].
    #[serde(default)]
    pub known: Vec<String>,
    pub settings: Settings,
}

impl SourceRequest for AdoptRequest {
    const VERB: Verb = Verb::Adopt;
    type Answer = EmptyAnswer;
}

/// How long one [`MeetRequest`] shows a rotator.
pub(crate) const PRESENCE_TIME: Duration = Duration::from_secs(20);

/// Shows a rotator for [`PRESENCE_TIME`], or else asks which ones are shown.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MeetRequest {
    pub show: Option<Presence>,
    pub settings: Settings,
}

impl SourceRequest for MeetRequest {
    const VERB: Verb = Verb::Meet;
    type Answer = Meeting;
}

/// A running rotator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    /// A random number.
    pub process: u64,
    pub running_seconds: u64,
}

/// The rotators that use the same roles.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Meeting {
    pub present: Vec<Presence>,
}

impl SourceAnswer for Meeting {}

/// Serializes a secret value as a JSON string.
mod text {
    use keyhole_secmem::SecretBytes;
    use serde::de::Error as _;
    use serde::ser::Error as _;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        value: &SecretBytes,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        // `Utf8Error` contains only an offset, not the bytes.
        serializer.serialize_str(std::str::from_utf8(value.as_slice()).map_err(S::Error::custom)?)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<SecretBytes, D::Error> {
        let mut bytes = String::deserialize(deserializer)?.into_bytes();
        SecretBytes::copy_and_wipe(&mut bytes).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_greater_run_is_a_newer_one() {
        let run = |text: &str| text.parse::<RunNumber>().unwrap();
        assert!(run("1795623000-0000000000001207") > run("1795623000-0000000000000999"));
        assert!(run("1795623001-0000000000000001") > run("1795623000-0000000000001207"));
        for wrong in ["", "1 2", "1'", &"1".repeat(65)] {
            assert_eq!(wrong.parse::<RunNumber>(), Err(RunNumberError), "{wrong}");
        }
    }

    #[test]
    fn json_matches_the_manual() {
        let value = SecretBytes::copy_and_wipe(&mut b"a\"b\n".to_vec()).unwrap();
        let made = serde_json::to_value(NewCredential {
            id: "shop_b".into(),
            value,
            expires: None,
            warnings: Vec::new(),
        });
        assert_eq!(made.unwrap(), json!({"id": "shop_b", "value": "a\"b\n"}));
        let made: NewCredential =
            serde_json::from_str(r#"{"id":"x","value":"a\"b\n","expires":7}"#).unwrap();
        assert_eq!((made.value.as_slice(), made.expires), (&b"a\"b\n"[..], Some(7)));
        let request: MakeRequest =
            serde_json::from_value(json!({"run": "1-2", "keep": ["a"], "settings": {}})).unwrap();
        assert_eq!(request.keep, ["a"]);
        assert_eq!(serde_json::from_str::<EndAnswer>("{}").unwrap(), EndAnswer::default());
    }

    #[test]
    fn a_value_is_never_printed() {
        let value = SecretBytes::copy_and_wipe(&mut b"hunter2".to_vec()).unwrap();
        let printed = format!(
            "{:?}",
            NewCredential { id: "a".into(), value, expires: None, warnings: Vec::new() }
        );
        assert!(printed.contains("7 bytes") && !printed.contains("hunter2"), "{printed}");
    }
}
