//! Fits errors and questions into a gRPC status, and maps status codes to their names.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

/// The longest error message, in bytes. The message is sent percent-encoded in a header, where it
/// may be three times as long. If a client gets more than 16 KiB of headers, it closes the
/// connection. The user would then see a lost connection instead of the error.
const MAX_BYTES: usize = 4 << 10;
/// Room for the suffix that reports the truncation.
const SUFFIX_BYTES: usize = 40;

/// Truncates an overlong message, and appends the number of omitted bytes.
#[must_use]
pub fn truncate_message(text: String) -> String {
    if text.len() <= MAX_BYTES {
        return text;
    }
    let end = text.floor_char_boundary(MAX_BYTES - SUFFIX_BYTES);
    format!("{}... and {} more bytes", &text[..end], text.len() - end)
}

/// Truncates the message of `status` if it is too long.
#[must_use]
pub fn truncate_status(status: Status) -> Status {
    if status.message().len() <= MAX_BYTES {
        return status;
    }
    Status::new(status.code(), truncate_message(status.message().to_owned()))
}

const QUESTION_KEY: &str = "keyhole-question";

/// Says that nothing was changed, because `doubt` suggests a mistake. The caller may repeat the
/// request with `force`.
#[must_use]
pub fn question(doubt: String) -> Status {
    let mut status = Status::failed_precondition(truncate_message(doubt));
    status.metadata_mut().insert(QUESTION_KEY, MetadataValue::from_static("1"));
    status
}

#[must_use]
pub fn is_question(status: &Status) -> bool {
    status.metadata().contains_key(QUESTION_KEY)
}

/// The name of a code in gRPC's documentation, such as `NOT_FOUND`.
#[must_use]
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_at_a_char_boundary_and_reports_the_omitted_bytes() {
        let at_limit = "x".repeat(MAX_BYTES);
        assert_eq!(truncate_message(at_limit.clone()), at_limit);
        for letter in ["x", "é", "\u{1f511}"] {
            let text = letter.repeat(MAX_BYTES + 1);
            let cut = truncate_message(text.clone());
            assert!(cut.len() <= MAX_BYTES, "{letter}: {}", cut.len());
            let (begin, missing) = cut.split_once("... and ").unwrap();
            let missing: usize = missing.strip_suffix(" more bytes").unwrap().parse().unwrap();
            assert!(text.starts_with(begin) && begin.len() + missing == text.len(), "{letter}");
        }
    }

    #[test]
    fn truncation_keeps_the_code() {
        let status = truncate_status(Status::not_found("x".repeat(MAX_BYTES + 1)));
        assert_eq!(status.code(), tonic::Code::NotFound);
        assert!(status.message().len() <= MAX_BYTES, "{}", status.message().len());
    }
}
