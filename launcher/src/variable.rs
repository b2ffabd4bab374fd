//! One variable and the file that holds its value.

use std::fmt;
use std::str::FromStr;

/// The kernel refuses to start a program with a longer variable.
const MAX_VARIABLE_BYTES: usize = 128 << 10;

/// The argument of `--env NAME=FILE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Variable {
    pub(crate) name: String,
    pub(crate) file: String,
}

/// An invalid [`Variable`]. It does not quote the input, which may be a secret passed by mistake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VariableError {
    /// The name is empty or has other characters than Kubernetes allows.
    InvalidName,
    MissingFile,
}

impl Variable {
    /// Checks the name. Dots and hyphens are allowed, as in `spring.datasource.password`.
    pub fn new(name: &str, file: &str) -> Result<Self, VariableError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        if !name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
            || !name.bytes().all(is_allowed)
        {
            return Err(VariableError::InvalidName);
        }
        if file.is_empty() {
            return Err(VariableError::MissingFile);
        }
        Ok(Self { name: name.to_owned(), file: file.to_owned() })
    }

    pub fn name(&self) -> &str {
        &self.name
    }
}

impl FromStr for Variable {
    type Err = VariableError;

    fn from_str(text: &str) -> Result<Self, VariableError> {
        let (name, file) = text.split_once('=').ok_or(VariableError::MissingFile)?;
        Self::new(name, file)
    }
}

impl fmt::Display for VariableError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::InvalidName => "a variable's name starts with a letter or _, and has only letters, digits, _, . and -",
            Self::MissingFile => "write NAME=FILE, where FILE is the target of a grant",
        })
    }
}

impl std::error::Error for VariableError {}

pub(crate) fn check_value(name: &[u8], value: &[u8]) -> Result<(), &'static str> {
    if value.contains(&0) {
        return Err("the value has a NUL byte, which no variable can hold: use a file, or Base64");
    }
    if name.len() + value.len() + "=\0".len() > MAX_VARIABLE_BYTES {
        return Err("the value is larger than the 128 KiB that a variable can hold: use a file");
    }
    Ok(())
}
