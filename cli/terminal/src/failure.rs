//! The error of a command: a message and an exit code. It may also have the name of the object that
//! the command was about.
//!
//! Invariant: a message never has a line break, a control character or a key in it. This also holds
//! for messages from managers and libraries.

use std::error::Error;
use std::fmt;
use std::io;

use keyhole_domain::SecretName;
use keyhole_wire::http2;
use keyhole_wire::status::{code_name, is_question};
use tonic::{Code, Status};

use crate::text::printable;
use crate::text::redact::redact_keys;

/// Why a command failed.
#[derive(Debug)]
pub struct Failure {
    kind: Kind,
    message: String,
    /// Whether the request may have been executed although no response arrived.
    is_outcome_unknown: bool,
    /// Whether the manager wants a person to confirm the request.
    is_question: bool,
    /// Further lines, printed below the message.
    details: Vec<String>,
    name: Option<String>,
}

/// The kind of a failure. It decides the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// The command line is wrong.
    Usage,
    /// The command was refused or did not work.
    Failed,
    /// The command looks like a mistake, and has changed nothing.
    Declined,
    /// The manager or the node refused the request with this status.
    Status(Code),
    /// All errors were already printed.
    Reported,
    /// The reader of the output has closed the pipe.
    BrokenPipe,
    /// `run`: the command exists but cannot be executed.
    CannotExecute,
    /// `run`: the command was not found.
    CommandNotFound,
    /// A child exited with this code, and has printed its own errors.
    Exited(u8),
}

impl Failure {
    /// The command line is wrong.
    pub fn usage(message: impl fmt::Display) -> Self {
        Self::with_kind(Kind::Usage, message)
    }

    /// A request was refused, or something did not work.
    pub fn new(message: impl fmt::Display) -> Self {
        Self::with_kind(Kind::Failed, message)
    }

    /// The command looks like a mistake, and nobody has confirmed it. The exit code is always 1.
    pub fn declined(message: impl fmt::Display) -> Self {
        Self::with_kind(Kind::Declined, message)
    }

    /// At least one of several operations failed, and each error was already printed.
    pub fn reported() -> Self {
        Self::with_kind(Kind::Reported, "")
    }

    /// The command of `run` exists but cannot be executed.
    pub fn cannot_execute(message: impl fmt::Display) -> Self {
        Self::with_kind(Kind::CannotExecute, message)
    }

    /// The command of `run` was not found.
    pub fn command_not_found(message: impl fmt::Display) -> Self {
        Self::with_kind(Kind::CommandNotFound, message)
    }

    /// Exits with this code and no message, usually on behalf of a child.
    pub fn exited(code: u8) -> Self {
        Self::with_kind(Kind::Exited(code), "")
    }

    fn with_kind(kind: Kind, message: impl fmt::Display) -> Self {
        let message = printable(&message.to_string());
        Self {
            kind,
            message: redact_keys(&message),
            is_outcome_unknown: false,
            is_question: false,
            details: Vec::new(),
            name: None,
        }
    }

    /// Adds lines that are printed below the message.
    pub fn with_details(mut self, lines: impl IntoIterator<Item = String>) -> Self {
        self.details.extend(lines.into_iter().map(|line| redact_keys(&printable(&line))));
        self
    }

    /// What went wrong, without the advice for a change whose outcome is unknown.
    pub fn cause(&self) -> &str {
        &self.message
    }

    /// What a person has to confirm, if that is why the request has failed.
    pub fn question(&self) -> Option<&str> {
        self.is_question.then_some(&self.message)
    }

    /// Turns a question that nobody can answer into a refusal. `remedy` says how to go ahead.
    pub fn unconfirmed(mut self, remedy: &str) -> Self {
        if std::mem::take(&mut self.is_question) {
            self.message += &format!(". Nothing was changed; if you mean it, {remedy}");
        }
        self
    }

    /// The name of the object that the failure is about.
    pub fn name(&self) -> Option<&str> {
        self.name.as_deref()
    }

    pub fn details(&self) -> &[String] {
        &self.details
    }

    /// Adds the name of the object that the failure is about. The name is part of the JSON output, unless it
    /// could be a value that the message has left out.
    pub fn about(mut self, name: &str) -> Self {
        if name.parse::<SecretName>().is_ok() || self.message.contains(name) {
            self.name.get_or_insert_with(|| name.to_owned());
        }
        self
    }

    /// The failure as JSON: message, code, exit code, and the object's name if there is one.
    pub fn json(&self, exit: u8) -> serde_json::Value {
        let mut error = self.to_string();
        for line in &self.details {
            error.push_str("; ");
            error.push_str(line.trim());
        }
        let mut json = serde_json::json!({"error": error, "code": self.code(), "exit": exit});
        if let Some(name) = &self.name {
            json["name"] = name.as_str().into();
        }
        json
    }

    /// The exit code of all commands except `run` and `dev`: 1 for a failure, 2 for a wrong command
    /// line. It is 0 if the reader of the output has closed the pipe. `cluster status --check` has its
    /// own codes.
    pub fn exit_code(&self) -> u8 {
        match self.kind {
            Kind::BrokenPipe => 0,
            Kind::Usage => 2,
            Kind::Exited(code) => code,
            _ => 1,
        }
    }

    /// The exit code of `run` and `dev`. As with `docker run`, Keyhole's own failures give 125 to
    /// 127, and all other codes come from the command.
    pub fn wrapper_exit_code(&self) -> u8 {
        match self.kind {
            Kind::Declined => 1,
            Kind::CannotExecute => 126,
            Kind::CommandNotFound => 127,
            Kind::Exited(code) => code,
            _ => 125,
        }
    }

    /// Whether there is a message to print.
    pub(crate) fn has_message(&self) -> bool {
        !matches!(self.kind, Kind::Reported | Kind::BrokenPipe | Kind::Exited(_))
    }

    /// The status code, if a manager or the node refused the request.
    pub fn grpc_code(&self) -> Option<Code> {
        match self.kind {
            Kind::Status(code) => Some(code),
            _ => None,
        }
    }

    /// The code in the JSON output.
    fn code(&self) -> String {
        match self.kind {
            Kind::Usage => "USAGE".to_owned(),
            Kind::Status(code) => code_name(code).to_owned(),
            _ => "FAILED".to_owned(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.is_outcome_unknown {
            f.write_str(
                "; the change may or may not have been made: check, then repeat it if necessary",
            )?;
        }
        Ok(())
    }
}

impl Failure {
    /// The failure of a request that only waits. The change itself was already made, so the message
    /// must not make the operator repeat the change.
    pub fn while_waiting(done: &str, status_command: &str, status: &Status) -> Self {
        let message = format!(
            "{done}; waiting for it failed ({}): check its progress with 'keyhole \
             {status_command}'",
            status_message(status)
        );
        Self::with_kind(Kind::Status(status.code()), message)
    }

    /// The failure to tell the managers that the operator has seen the unlock key.
    pub fn unacknowledged_unlock_key(status: &Status) -> Self {
        let message = format!(
            "the key was shown, but the managers could not be notified ({}), so they still use \
             the old database keys: run 'keyhole cluster unlock-key' again",
            status_message(status)
        );
        Self::with_kind(Kind::Status(status.code()), message)
    }
}

/// The message from the manager or the node, or the name of the status code if there is no message.
fn status_message(status: &Status) -> &str {
    match status.message() {
        "" => code_name(status.code()),
        message => message,
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        let kind = Kind::Status(status.code());
        match lost_response_cause(&status) {
            Some(cause) => Self { is_outcome_unknown: true, ..Self::with_kind(kind, cause) },
            None => Self {
                is_question: is_question(&status),
                ..Self::with_kind(kind, describe_status(&status))
            },
        }
    }
}

/// Why a request that was sent got no response.
fn lost_response_cause(status: &Status) -> Option<String> {
    if http2::never_sent(status) {
        return None;
    }
    if let Some(cause) = status.source() {
        return Some(format!(
            "the connection was lost before a response arrived ({})",
            root_cause(cause)
        ));
    }
    // tonic has no code of its own for this.
    let is_timeout = status.code() == Code::Cancelled && status.message() == "Timeout expired";
    is_timeout.then(|| "the request timed out".to_owned())
}

/// The text of an error for the operator. It says what happened to the connection, or repeats the
/// message from the manager or the node.
fn describe_status(status: &Status) -> String {
    if http2::never_sent(status) {
        return "the server closed the connection before the request was sent, perhaps because it is \
             stopping; nothing was done: try again"
            .to_owned();
    }
    match (status.code(), status.message()) {
        (Code::Unimplemented, _) => {
            "the server does not support this request, because it runs a different version of \
             keyhole: upgrade whichever is older"
                .to_owned()
        }
        (code, "") => format!("the request failed with {}, without a reason", code_name(code)),
        (_, message) => message.to_owned(),
    }
}

fn root_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// This conversion is used only for errors while writing to the standard streams, so the message
/// can say that the answer could not be written.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::with_kind(Kind::BrokenPipe, ""),
            _ => Self::new(format!("cannot write the output: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_those_of_the_contract() {
        assert_eq!(Failure::usage("x").exit_code(), 2);
        assert_eq!(Failure::new("x").exit_code(), 1);
        assert_eq!(Failure::reported().exit_code(), 1);
        assert_eq!(Failure::from(Status::not_found("x")).exit_code(), 1);
        assert_eq!(Failure::new("x").wrapper_exit_code(), 125);
        assert_eq!(Failure::usage("x").wrapper_exit_code(), 125);
        assert_eq!(Failure::cannot_execute("x").wrapper_exit_code(), 126);
        assert_eq!(Failure::command_not_found("x").wrapper_exit_code(), 127);
    }

    #[test]
    fn a_status_message_is_shown_on_one_line() {
        let failure = Failure::from(Status::not_found("secret\nx \x1b[31mnot found"));
        assert_eq!(failure.to_string(), "secret x  [31mnot found");
        assert_eq!(failure.code(), "NOT_FOUND");
        let silent = Failure::from(Status::internal(""));
        assert_eq!(silent.to_string(), "the request failed with INTERNAL, without a reason");
    }

    /// In this example, the root CA was already replaced. The message has to say so. Otherwise the
    /// operator would repeat the command and replace the root CA again.
    #[test]
    fn a_failed_wait_reports_that_the_change_was_made() {
        let gone = Status::unavailable("connection closed");
        let failure = Failure::while_waiting("root CA 2 is made", "cluster status", &gone);
        assert_eq!(
            failure.to_string(),
            "root CA 2 is made; waiting for it failed (connection closed): check its progress with 'keyhole cluster \
             status'"
        );
        assert_eq!(failure.code(), "UNAVAILABLE");
        let silent = Failure::while_waiting("x", "y", &Status::internal(""));
        assert!(silent.to_string().contains("(INTERNAL)"), "{silent}");
    }

    #[test]
    fn a_broken_pipe_is_not_a_failure() {
        let failure = Failure::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!((failure.exit_code(), failure.has_message()), (0, false));
    }
}
