//! Reads the options file, and remembers the line of each key for error messages.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use keyhole_domain::decode_text;
use keyhole_terminal::failure::Failure;
use toml::Table;
use toml::de::{DeTable, DeValue};

const MAX_FILE_BYTES: u64 = 16 << 20;

/// The content of an options file.
#[derive(Default)]
pub(crate) struct OptionsFile {
    /// The values by their keys. The keys are spelled as in the file.
    pub(super) table: Table,
    name: String,
    /// The line number of each key. Keys are written with their tables: `manager.run.listen`.
    lines: BTreeMap<String, usize>,
}

impl OptionsFile {
    pub(crate) fn read(path: &Path) -> Result<Self, Failure> {
        let name = path.display().to_string();
        let unreadable =
            |reason: String| Failure::new(format!("cannot read the options file {name}: {reason}"));
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
            .map_err(|error| unreadable(error.to_string()))?;
        if bytes.len() as u64 > MAX_FILE_BYTES {
            return Err(unreadable(format!("it has more than {} MiB", MAX_FILE_BYTES >> 20)));
        }
        let text = decode_text(&bytes).map_err(|error| unreadable(error.to_string()))?;
        Self::parse(name, text)
    }

    /// Parses `text`, the content of the file `name`.
    pub(super) fn parse(name: String, text: &str) -> Result<Self, Failure> {
        let line_of = |at: usize| text[..at].matches('\n').count() + 1;
        let table = text.parse::<Table>().map_err(|error| {
            // Do not show the message of the TOML library, because this message may quote the file.
            // If `--config` names the wrong file, the quoted text could be a private key.
            let line = error.span().map_or(1, |span| line_of(span.start));
            Failure::new(format!(
                "{name}, line {line}: this is not TOML; write NAME = \"VALUE\", with quotes around text, and [COMMAND] \
                 above the options of a command"
            ))
        })?;
        let mut lines = BTreeMap::new();
        if let Ok(parsed) = DeTable::parse(text) {
            collect_lines(parsed.get_ref(), "", &line_of, &mut lines);
        }
        Ok(Self { table, name, lines })
    }

    /// The location of a key for messages, for example `FILE, line 3`.
    pub(super) fn source_of(&self, path: &[String], key: &str) -> String {
        let path: Vec<&str> = path.iter().map(String::as_str).chain([key]).collect();
        match self.lines.get(&path.join(".")) {
            Some(line) => format!("{}, line {line}", self.name),
            None => self.name.clone(),
        }
    }
}

fn collect_lines(
    table: &DeTable<'_>,
    prefix: &str,
    line_of: &impl Fn(usize) -> usize,
    lines: &mut BTreeMap<String, usize>,
) {
    for (key, value) in table {
        let path = format!("{prefix}{}", key.get_ref().replace('_', "-"));
        if let DeValue::Table(inner) = value.get_ref() {
            collect_lines(inner, &format!("{path}."), line_of, lines);
        }
        lines.insert(path, line_of(key.span().start));
    }
}
