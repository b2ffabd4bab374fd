//! The error of the built-in sources.

use std::fmt;
use std::io::{self, Write};

use keyhole_domain::Diagnosis;

/// A source's error. It contains neither a value nor text from another program.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Failure {
    text: String,
    pub(super) diagnosis: Option<Diagnosis>,
}

impl Failure {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), diagnosis: None }
    }

    /// Prefixes the text with what has failed.
    pub(super) fn context(self, context: impl fmt::Display) -> Self {
        Self { text: format!("{context}: {}", self.text), ..self }
    }

    /// Appends what to do.
    pub(super) fn advice(self, advice: &str) -> Self {
        Self { text: format!("{}; {advice}", self.text), ..self }
    }

    /// Classifies the error `output` of another program or a server. `context` says what failed.
    ///
    /// The output itself goes to this source's standard error, which only interactive commands show.
    pub(super) fn diagnose(context: impl fmt::Display, output: &[u8]) -> Self {
        // The diagnosis is still useful if nobody reads the pipe.
        let _ = io::stderr().write_all(&[output, b"\n"].concat());
        let diagnosis = Diagnosis::from_output(output);
        let text = match diagnosis {
            Some(diagnosis) => format!("{context}: {diagnosis}"),
            None => context.to_string(),
        };
        Self { text, diagnosis }
    }
}
