//! The limits on what operators may store (docs/reference/limits.md).

/// Largest value of a secret, in bytes (500 KiB).
pub const MAX_SECRET_BYTES: usize = 512_000;
/// Largest request of an operator, in bytes. It has room for sixteen values of the largest size.
pub const MAX_REQUEST_BYTES: usize = 8 << 20;
/// How many of the newest versions of a secret are kept. An older version is kept only while it is
/// current, or while a service has pinned it with `version=N`.
pub const KEPT_VERSIONS: usize = 10;
/// How long a removed secret can be restored.
pub const RESTORE_PERIOD: std::time::Duration = std::time::Duration::from_hours(7 * 24);
/// Largest total size of all values in a cluster, in bytes, unless an operator sets another quota.
pub const DEFAULT_QUOTA_BYTES: u64 = 1 << 30;
/// Largest number of labels on one object.
pub const MAX_LABELS: usize = 128;
/// Largest total size of one object's label keys and values, in bytes.
pub const MAX_LABEL_BYTES: usize = 64 * 1024;
/// Largest number of grants of one service.
pub const MAX_GRANTS: usize = 1_000;
/// Largest number of constraints of one service.
pub const MAX_CONSTRAINTS: usize = 128;
/// Largest total size of one service's constraints, in bytes.
pub const MAX_CONSTRAINT_BYTES: usize = 64 * 1024;
/// The longest rotator error message that the managers store, in bytes.
pub const MAX_PROBLEM_BYTES: usize = 1024;

/// Why a value's length is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueLenError {
    #[error("the value is empty; a secret has 1 to {MAX_SECRET_BYTES} bytes")]
    Empty,
    #[error("the value has {size} bytes; the limit is {MAX_SECRET_BYTES} bytes (500 KiB)")]
    TooLarge { size: u64 },
}

/// Checks the length of a value, in bytes.
pub fn check_value_len(size: u64) -> Result<(), ValueLenError> {
    match size {
        0 => Err(ValueLenError::Empty),
        size if size > MAX_SECRET_BYTES as u64 => Err(ValueLenError::TooLarge { size }),
        _ => Ok(()),
    }
}

/// The grace period for client certificates, so that a machine that was switched off can still
/// renew. It applies after a certificate expires, and also before it becomes valid. During the
/// grace period, the client is marked as `expired` and may only renew its certificate.
pub const CERTIFICATE_GRACE_PERIOD: std::time::Duration =
    std::time::Duration::from_secs(30 * 24 * 3600);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_limit_is_inclusive_and_shown_in_the_error() {
        assert_eq!(check_value_len(1), Ok(()));
        assert_eq!(check_value_len(512_000), Ok(()));
        assert_eq!(check_value_len(0), Err(ValueLenError::Empty));
        let text = check_value_len(512_001).unwrap_err().to_string();
        assert!(text.contains("512001") && text.contains("512000"), "{text}");
    }
}
