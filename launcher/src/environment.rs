//! Which variables a program gets from which files.

use std::ffi::OsString;
use std::fmt;
use std::io::{Write, stderr};
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::Command;

use crate::env_file::{self, EnvDialect, UNPORTABLE_COMMENT};
use crate::files::TaskFiles;
use crate::variable::check_value;
use crate::{PROGRAM, Variable};

/// The sources of a program's variables. It holds no values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Environment {
    /// Files with lines of `NAME=VALUE`. A later file overrides an earlier one.
    pub files: Vec<String>,
    /// Single variables, which override those of the files.
    pub variables: Vec<Variable>,
    /// The variables that stay as the caller has set them.
    pub kept: Vec<String>,
}

/// Why the variables cannot be set.
#[derive(Debug)]
pub struct LaunchError(String);

impl fmt::Display for LaunchError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for LaunchError {}

impl Environment {
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.variables.is_empty()
    }

    /// The launcher's command-line options for this environment.
    pub fn to_args(&self) -> Vec<String> {
        let files = self.files.iter().map(|file| format!("--env-file={file}"));
        let variables =
            self.variables.iter().map(|Variable { name, file }| format!("--env={name}={file}"));
        files
            .chain(variables)
            .chain(self.kept.iter().map(|name| format!("--keep={name}")))
            .collect()
    }

    /// Reads the files and gives `command` its variables. Relative paths start at `directory`.
    /// Call this on the main thread, just before `exec`.
    pub fn apply(&self, directory: &Path, command: &mut Command) -> Result<(), LaunchError> {
        if self.is_empty() {
            return Ok(());
        }

        // Best effort: without a writable /proc, `comm` stays the executable's name, which is
        // usually the same.
        let _ = std::fs::write("/proc/thread-self/comm", PROGRAM);
        let files = TaskFiles::open(directory);

        for file in &self.files {
            let to_error = |reason: String| LaunchError(format!("--env-file {file}: {reason}"));
            let read = files.read(file).map_err(to_error)?;
            let dialect =
                if read.is_written() { EnvDialect::Written } else { EnvDialect::Rendered };
            let variables = env_file::parse(&read.content, dialect)
                .map_err(|error| to_error(error.to_string()))?;
            for variable in variables {
                let name = variable.name;
                if variable.caveat == Some(UNPORTABLE_COMMENT) {
                    let line = variable.line;
                    let _ = writeln!(
                        stderr(),
                        "{PROGRAM}: warning: {file}, line {line}: {name} has {UNPORTABLE_COMMENT}, \
                         which Compose would take for a part of the value; move the comment to its \
                         own line"
                    );
                }
                let value = OsString::from_vec(variable.value());
                if !self.is_kept(name) {
                    command.env(name, value);
                } else if std::env::var_os(name).is_some_and(|inherited| inherited != value) {
                    let _ = writeln!(
                        stderr(),
                        "{PROGRAM}: warning: the container's own {name} overrides the value in \
                         {file}"
                    );
                }
            }
        }

        for Variable { name, file } in &self.variables {
            if self.is_kept(name) {
                continue;
            }
            let to_error = |reason: String| LaunchError(format!("variable {name}: {reason}"));
            let mut value = files.read(file).map_err(to_error)?.content;
            while value.ends_with(b"\n") {
                value.pop();
            }
            check_value(name.as_bytes(), &value).map_err(|reason| to_error(reason.to_owned()))?;
            command.env(name, OsString::from_vec(value));
        }
        Ok(())
    }

    fn is_kept(&self, name: &str) -> bool {
        self.kept.iter().any(|kept| kept == name)
    }
}
