//! Grants: a grant lets a service read one secret as one file. This module also parses the text of
//! `--secret`.
//!
//! The syntax is that of Docker's `--secret`, with five differences:
//!
//! - The mode is always octal.
//! - Everything is checked when the secret is granted.
//! - With `version=N`, the file always shows version N. `version=current` is the default.
//! - `reads=` says how the programs use the file.
//! - `window=` limits when the file can be opened. `force-window=true` skips the check of a new one.

use std::fmt;
use std::str::FromStr;

use crate::{
    FileMode, ModeError, NameError, ReadPattern, ReadPatternError, SecretName, Target, TargetError,
    Version, VersionError, Window, WindowError,
};

/// A grant's number, unique in the cluster and never reused. A change of target, uid, gid or mode
/// makes a new grant.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize,
)]
pub struct GrantId(pub u64);

/// A grant as an operator writes it after `--secret`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantSpec {
    /// The secret's name.
    pub source: SecretName,
    /// If set, the file contains only this field of the secret.
    pub field: Option<String>,
    /// Where the file appears.
    pub target: Target,
    /// The file's owner.
    pub uid: u32,
    /// The file's group.
    pub gid: u32,
    /// The file's permission bits.
    pub mode: FileMode,
    /// The version that the file always shows, or `None` for the current version.
    pub pinned: Option<Version>,
    /// How the programs use the file.
    pub reads: ReadPattern,
    /// `None` if the text has no `window=`.
    pub window: Option<Window>,
    /// Whether to add the window although a program rereads the file. It is not stored.
    pub force_window: bool,
}

/// Why the text after `--secret` is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GrantSpecError {
    #[error(
        "invalid field {field:?} in --secret: must be key=value (source, field, target, uid, gid, \
         mode, version, reads, window)"
    )]
    NotKeyValue { field: String },
    /// `NAME:PATH`, as for a volume. The text is not shown, because it could be `NAME:VALUE`.
    #[error(
        "--secret does not accept NAME:PATH; write --secret source=NAME,target=PATH, with a path \
         below /run/secrets"
    )]
    VolumeSyntax,
    #[error("--secret accepts one secret; repeat it for each: --secret NAME1 --secret NAME2")]
    SeveralNames,
    #[error(
        "--secret needs source= before the name when options follow; write \
         --secret source={name},KEY=VALUE"
    )]
    NameWithOptions { name: SecretName },
    #[error(
        "invalid field {key:?} in --secret: the fields are source, field, target, uid, gid, mode, \
         version, reads, window and force-window"
    )]
    UnknownKey { key: String },
    #[error("field {key:?} is given twice in --secret")]
    Twice { key: &'static str },
    #[error("source is required in --secret")]
    NoSource,
    /// The text after `source=` is not a secret name.
    #[error(transparent)]
    Source(#[from] NameError),
    /// The text after `target=` is not a valid path below `/run/secrets`.
    #[error(transparent)]
    Target(#[from] TargetError),
    #[error(
        "invalid {key} {text:?} in --secret: must be a number from 0 to 4294967294, because names \
         differ between machines; look it up with '{}' where the program runs",
        lookup_command(key)
    )]
    Owner { key: &'static str, text: String },
    /// The text after `mode=` is not a valid mode.
    #[error(transparent)]
    Mode(#[from] ModeError),
    /// The text after `version=` is not a whole number from 1 up.
    #[error("{0}; for no pin, write version=current")]
    Version(#[from] VersionError),
    /// The text after `reads=` is not a known pattern.
    #[error(transparent)]
    Reads(#[from] ReadPatternError),
    #[error(transparent)]
    Window(#[from] WindowError),
    #[error("invalid force-window in --secret: must be true or false")]
    ForceWindow,
}

fn lookup_command(key: &str) -> &'static str {
    if key == "uid" { "id -u USER" } else { "getent group GROUP" }
}

/// The error for a `field` of the spec `text` that has no `=`.
fn missing_key_error(text: &str, field: &str) -> GrantSpecError {
    if !text.contains('=') {
        return GrantSpecError::SeveralNames;
    }
    let is_first = text.split(',').next() == Some(field);
    match field.parse::<SecretName>() {
        Ok(name) if is_first => GrantSpecError::NameWithOptions { name },
        _ => GrantSpecError::NotKeyValue { field: field.to_owned() },
    }
}

/// Largest uid or gid; the kernel uses 4294967295 for "no id".
const MAX_OWNER: u32 = u32::MAX - 1;

fn parse_owner(key: &'static str, text: &str) -> Result<u32, GrantSpecError> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let number = if digits { text.parse::<u32>().ok() } else { None };
    number
        .filter(|n| *n <= MAX_OWNER)
        .ok_or_else(|| GrantSpecError::Owner { key, text: text.chars().take(32).collect() })
}

/// The fields of one `--secret`. Each may be given once.
#[derive(Default)]
struct Fields<'a> {
    source: Option<&'a str>,
    field: Option<&'a str>,
    target: Option<&'a str>,
    uid: Option<&'a str>,
    gid: Option<&'a str>,
    mode: Option<&'a str>,
    version: Option<&'a str>,
    reads: Option<&'a str>,
    window: Option<&'a str>,
    force_window: Option<&'a str>,
}

impl<'a> Fields<'a> {
    fn parse(text: &'a str) -> Result<Self, GrantSpecError> {
        let mut fields = Self::default();
        if text.split([',', '=']).next().is_some_and(|first| first.contains(':')) {
            return Err(GrantSpecError::VolumeSyntax);
        }
        if !text.contains([',', '=']) {
            fields.source = Some(text);
            return Ok(fields);
        }
        for field in text.split(',') {
            let (key, value) =
                field.split_once('=').ok_or_else(|| missing_key_error(text, field))?;
            let (key, slot) = match key.to_ascii_lowercase().as_str() {
                "source" | "src" => ("source", &mut fields.source),
                "field" => ("field", &mut fields.field),
                "target" => ("target", &mut fields.target),
                "uid" => ("uid", &mut fields.uid),
                "gid" => ("gid", &mut fields.gid),
                "mode" => ("mode", &mut fields.mode),
                "version" => ("version", &mut fields.version),
                "reads" => ("reads", &mut fields.reads),
                "window" => ("window", &mut fields.window),
                "force-window" => ("force-window", &mut fields.force_window),
                _ => {
                    return Err(GrantSpecError::UnknownKey { key: key.to_owned() });
                }
            };
            if slot.replace(value).is_some() {
                return Err(GrantSpecError::Twice { key });
            }
        }
        Ok(fields)
    }
}

/// A grant with only the options that an operator has written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GrantEdit {
    pub source: SecretName,
    pub field: Option<String>,
    /// The given or the default target.
    pub target: Target,
    pub is_target_given: bool,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mode: Option<FileMode>,
    /// `Some(None)` for `version=current`.
    pub pinned: Option<Option<Version>>,
    pub reads: Option<ReadPattern>,
    pub window: Option<Window>,
    /// Whether to add the window although a program rereads the file. It is not stored.
    pub force_window: bool,
}

impl FromStr for GrantEdit {
    type Err = GrantSpecError;

    fn from_str(text: &str) -> Result<Self, GrantSpecError> {
        let fields = Fields::parse(text)?;
        let source: SecretName = match fields.source {
            None | Some("") => return Err(GrantSpecError::NoSource),
            Some(source) => source.parse()?,
        };
        let name =
            fields.field.map_or_else(|| source.to_string(), |field| format!("{source}_{field}"));
        Ok(Self {
            field: fields.field.map(str::to_owned),
            target: fields.target.unwrap_or(&name).parse()?,
            is_target_given: fields.target.is_some(),
            uid: fields.uid.map(|text| parse_owner("uid", text)).transpose()?,
            gid: fields.gid.map(|text| parse_owner("gid", text)).transpose()?,
            mode: fields.mode.map(str::parse).transpose()?,
            pinned: fields.version.map(parse_pin).transpose()?,
            reads: fields.reads.map(str::parse).transpose()?,
            window: fields.window.map(str::parse).transpose()?,
            force_window: fields
                .force_window
                .map_or(Ok(false), str::parse)
                .map_err(|_| GrantSpecError::ForceWindow)?,
            source,
        })
    }
}

fn parse_pin(text: &str) -> Result<Option<Version>, VersionError> {
    if text == "current" { Ok(None) } else { text.parse().map(Some) }
}

impl From<GrantEdit> for GrantSpec {
    fn from(edit: GrantEdit) -> Self {
        Self {
            source: edit.source,
            field: edit.field,
            target: edit.target,
            uid: edit.uid.unwrap_or(0),
            gid: edit.gid.unwrap_or(0),
            mode: edit.mode.unwrap_or(FileMode::DEFAULT),
            pinned: edit.pinned.flatten(),
            reads: edit.reads.unwrap_or(ReadPattern::Once),
            window: edit.window,
            force_window: edit.force_window,
        }
    }
}

impl FromStr for GrantSpec {
    type Err = GrantSpecError;

    fn from_str(text: &str) -> Result<Self, GrantSpecError> {
        text.parse::<GrantEdit>().map(Self::from)
    }
}

impl fmt::Display for GrantSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { source, field, target, uid, gid, mode, pinned, reads, window, force_window } =
            self;
        write!(f, "source={source},target={target},uid={uid},gid={gid},mode={mode}")?;
        if let Some(field) = field {
            write!(f, ",field={field}")?;
        }
        if let Some(version) = pinned {
            write!(f, ",version={version}")?;
        }
        if *reads != ReadPattern::Once {
            write!(f, ",reads={reads}")?;
        }
        if let Some(window) = window {
            write!(f, ",window={window}")?;
        }
        if *force_window {
            f.write_str(",force-window=true")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<GrantSpec, GrantSpecError> {
        text.parse()
    }

    #[test]
    fn short_form_has_dockers_defaults() {
        let grant = parse("db").unwrap();
        assert_eq!(grant.to_string(), "source=db,target=db,uid=0,gid=0,mode=0444");
    }

    #[test]
    fn long_form_accepts_every_field() {
        let grant =
            parse("SRC=db,target=tls/pw,uid=1000,gid=100,mode=440,version=3,reads=each-use")
                .unwrap();
        assert_eq!(
            grant.to_string(),
            "source=db,target=tls/pw,uid=1000,gid=100,mode=0440,version=3,reads=each-use"
        );
        assert_eq!(parse(&grant.to_string()), Ok(grant));
    }

    #[test]
    fn errors_mention_the_field() {
        for (text, word) in [
            ("db,target=x", "--secret source=db,"),
            ("db:/etc/app/pw", "source=NAME,target=PATH"),
            ("db,db2", "--secret NAME1 --secret NAME2"),
            ("source=db,ro", "must be key=value"),
            ("source=db,uid=www-data", "id -u"),
            ("source=db,gid=www-data", "getent group"),
            ("source=db,colour=red", "colour"),
            ("target=x", "source is required"),
            ("source=", "source is required"),
            ("", "source is required"),
            ("source=db,uid=www-data", "uid"),
            ("source=db,gid=4294967295", "gid"),
            ("source=db,uid=-1", "uid"),
            ("source=db,mode=1777", "mode"),
            ("source=db,mode=4755", "mode"),
            ("source=db,version=0", "version"),
            ("source=db,target=../x", ".."),
            ("source=db,source=db2", "twice"),
            ("a b", "name"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(word), "{text:?}: {error}");
        }
    }
}
