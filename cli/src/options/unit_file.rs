//! Reads `/etc/default/keyhole` as systemd's `EnvironmentFile=` does, and finds the lines that have no effect.
//!
//! Invariant: a message names a line by its number, never by its value, which may be a PIN or a token.

use std::io::{self, ErrorKind};

use clap::Command;
use keyhole_client::options::environment_file::{self, Line};
use keyhole_domain::NOT_UTF8;

use super::config::{UnitEnvironment, intended_variable, known_variables};

/// The file with the options of the packaged units.
pub(crate) const UNIT_FILE: &str = "/etc/default/keyhole";
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Builds the whole command line, which knows the names of all variables.
pub(crate) type CommandLine = fn() -> Command;

/// The lines of the file that are neither empty nor comments.
#[derive(Default)]
pub(crate) struct UnitFile(Vec<Line>);

impl UnitFile {
    /// Reads [`UNIT_FILE`]. A missing file is empty.
    pub(crate) fn read() -> io::Result<Self> {
        match std::fs::read(UNIT_FILE) {
            // systemd skips comments in any encoding, and keeps a byte-order mark. `warnings` reports the rest.
            Ok(bytes) => Ok(Self::parse(&String::from_utf8_lossy(&bytes))),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn parse(text: &str) -> Self {
        Self(environment_file::parse(text))
    }

    /// The variables that a unit gets. If several lines set one, the last counts. An empty value counts as none.
    pub(crate) fn variables(&self) -> UnitEnvironment {
        let valid = self.0.iter().filter(|line| is_name(&line.name));
        let mut variables: UnitEnvironment =
            valid.filter_map(|line| Some((line.name.clone(), line.value.clone()?))).collect();
        variables.retain(|_, value| !value.is_empty());
        variables
    }

    /// A message for each line that does not do what its author intended.
    pub(crate) fn warnings(&self, command_line: CommandLine) -> Vec<String> {
        if let Some(line) = self.0.iter().find(|line| !is_text(line)) {
            return vec![format!("{UNIT_FILE}, line {}: {NOT_UTF8}", line.number)];
        }
        let known = known_variables(&command_line());
        self.0
            .iter()
            .filter_map(|line| {
                Some(format!("{UNIT_FILE}, line {}: {}", line.number, mistake(line, &known)?))
            })
            .collect()
    }
}

fn mistake(line: &Line, known: &[String]) -> Option<String> {
    let name = line.name.as_str();
    if let Some(rest) = name.strip_prefix(BYTE_ORDER_MARK) {
        let is_harmless = rest.is_empty() || rest.starts_with(['#', ';']);
        let reason = "systemd ignores it because of the byte-order mark; save the file without one";
        return (!is_harmless).then(|| reason.to_owned());
    }
    if name.split_whitespace().next() == Some("export") && !is_name(name) {
        return Some("systemd ignores it because of 'export'; remove that word".to_owned());
    }
    if line.value.is_none() || !is_name(name) {
        return Some("systemd ignores it; write NAME=VALUE".to_owned());
    }
    if known.iter().any(|known| known == name) {
        let reason = "systemd treats the comment as part of the value; move it to its own line";
        return line.has_comment.then(|| reason.to_owned());
    }
    if let Some(intended) = intended_variable(&name.to_ascii_uppercase(), known) {
        return Some(format!("{name} sets no option; did you mean {intended}?"));
    }
    // Other names may belong to an unlock program or a source.
    let daemons = ["KEYHOLE_MANAGER_", "KEYHOLE_NODE_", "KEYHOLE_ROTATOR_"];
    daemons
        .iter()
        .any(|prefix| name.starts_with(prefix))
        .then(|| format!("{name} sets no option; 'man keyhole' lists the options"))
}

fn is_text(line: &Line) -> bool {
    let mut parts = [Some(&line.name), line.value.as_ref()].into_iter().flatten();
    !parts.any(|part| part.contains(['\0', char::REPLACEMENT_CHARACTER]))
}

fn is_name(text: &str) -> bool {
    text.starts_with(|c: char| !c.is_ascii_digit())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::parse::args::Cli;

    fn mistakes(text: &str) -> Vec<String> {
        UnitFile::parse(text).warnings(Cli::command)
    }

    #[test]
    fn values_are_read_as_systemd_reads_them() {
        let text = format!(
            "# A=1\n; B=2\nC=one\r\n\n C = \"two x\" \nD='a\n\\b'\nE=\nF=a\\\nb\\ c\nexport G=1\nH={}\nI=a\"b",
            environment_file::quoted("a \"b\" \\ $c")
        );
        let variables = UnitFile::parse(&text).variables();
        let pairs: Vec<_> = variables.iter().map(|(name, value)| (&**name, &**value)).collect();
        let expected =
            [("C", "two x"), ("D", "a\n\\b"), ("F", "ab c"), ("H", "a \"b\" \\ $c"), ("I", "a\"b")];
        assert_eq!(pairs, expected);
    }

    #[test]
    fn a_line_without_effect_is_reported_without_its_value() {
        for (line, reason) in [
            ("export KEYHOLE_MANAGER_RUN_KEK_FILE=hunter2", "'export'"),
            ("export HSM_PIN=hunter2", "'export'"),
            ("\u{feff}KEYHOLE_MANAGER_RUN_KEK_FILE=hunter2", "byte-order mark"),
            ("KEYHOLE_MANAGER_RUN_KEK_FILE: hunter2", "write NAME=VALUE"),
            ("KEYHOLE_MANAGER_RUN_KEK_FILE=hunter2 # stick", "comment"),
            ("KEYHOLE_MANAGER_RUN_KEK_FILE='hunter2' # stick", "comment"),
            ("KEYHOLE_MANAGER_RUN_KEY_FILE=hunter2", "mean KEYHOLE_MANAGER_RUN_KEK_FILE?"),
            ("KEYHOEL_MANAGER_RUN_KEK_FILE=hunter2", "mean KEYHOLE_MANAGER_RUN_KEK_FILE?"),
            ("keyhole_manager_run_kek_file=hunter2", "mean KEYHOLE_MANAGER_RUN_KEK_FILE?"),
            ("KEYHOLE_KEK_FILE=hunter2", "mean KEYHOLE_MANAGER_RUN_KEK_FILE?"),
            ("KEYHOLE_MANAGER_RUN_STICK=hunter2", "sets no option"),
            ("K\0E\0Y\0=\0", "not UTF-8"),
            ("HSM_PIN=hunter2\u{fffd}", "not UTF-8"),
        ] {
            let found = mistakes(&format!("{line}\nHSM_PIN=1\n")).concat();
            assert!(found.contains("line 1: ") && found.contains(reason), "{line}: {found}");
            assert!(!found.contains("hunter2"), "{found}");
        }
    }

    #[test]
    fn comments_and_the_variables_of_other_programs_are_no_mistakes() {
        let text = "\u{feff}# a=b\r\n# \u{fffd}\nKEYHOLE_HSM_PIN=1\r\nVAULT_TOKEN='a\nb'\nKEYHOLE_NODE_RUN_OWN_NAMESPACES=1\nKEYHOLE_CONFIG=/a#b";
        assert_eq!(mistakes(text), [""; 0]);
    }
}
