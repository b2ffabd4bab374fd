//! The format number of requests. Each request contains the format number of its sender. A receiver
//! refuses a request with a newer format, because it might misread the request.
//!
//! The number is sent in the `user-agent` header, as `keyhole/VERSION format/NUMBER level/LEVEL`.
//! LEVEL is the highest cluster level that the sender supports. Invariant: the number increases
//! with every change that an older receiver would misread, but not for a new field that it can
//! ignore.

use keyhole_domain::PREVIOUS_RELEASE;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

/// The format of the requests that this program sends. This is also the newest format that this
/// program can read.
pub const FORMAT: u32 = 1;

/// The `user-agent` header of each request.
pub const USER_AGENT: &str = concat!("keyhole/", env!("CARGO_PKG_VERSION"), " format/1 level/7");

/// The longest accepted version string, in bytes. It may come from an unauthenticated caller.
const VERSION_LIMIT: usize = 32;

/// Accepts a request if this program can read its format. A request without a format number counts
/// as format 1.
///
/// # Errors
/// `FAILED_PRECONDITION` if the format is newer than [`FORMAT`]. The message names both numbers.
/// `INVALID_ARGUMENT` if the format is not a whole number from 1 up.
pub fn check(request: Request<()>) -> Result<Request<()>, Status> {
    let Some(text) = user_agent_field(request.metadata(), "format/") else { return Ok(request) };
    match text.parse::<u32>() {
        Ok(0) | Err(_) => {
            let excerpt: String = text.chars().take(VERSION_LIMIT).collect();
            Err(Status::invalid_argument(format!(
                "invalid request format {excerpt:?}: it must be a positive integer"
            )))
        }
        Ok(format) if format > FORMAT => Err(Status::failed_precondition(format!(
            "the request uses format {format}, but the server runs keyhole {} and supports only \
             formats up to {FORMAT}; upgrade the server first (managers, then nodes, then the \
             CLI)",
            env!("CARGO_PKG_VERSION")
        ))),
        Ok(_) => Ok(request),
    }
}

/// Why a manager of this version cannot be in one cluster with this program, and what to do.
pub fn unsupported_peer(version: &str) -> String {
    format!(
        "keyhole {version} cannot run beside {}; upgrade all managers to {PREVIOUS_RELEASE} first, \
         or stop them all and upgrade them together",
        env!("CARGO_PKG_VERSION")
    )
}

/// The Keyhole version that the sender claims. Empty if it is missing or invalid.
#[must_use]
pub fn version(metadata: &MetadataMap) -> &str {
    user_agent_field(metadata, "keyhole/").filter(|text| is_valid_version(text)).unwrap_or_default()
}

fn is_valid_version(text: &str) -> bool {
    text.len() <= VERSION_LIMIT
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b".+-".contains(&b))
}

/// The highest cluster level that the sender supports. 0 if it does not say.
#[must_use]
pub fn level(metadata: &MetadataMap) -> u32 {
    user_agent_field(metadata, "level/").and_then(|level| level.parse().ok()).unwrap_or(0)
}

fn user_agent_field<'a>(metadata: &'a MetadataMap, name: &str) -> Option<&'a str> {
    let agent = metadata.get("user-agent")?.to_str().ok()?;
    agent.split(' ').find_map(|token| token.strip_prefix(name))
}

#[cfg(test)]
mod tests {
    use keyhole_domain::NEWEST_LEVEL;

    use super::*;

    fn request_from(agent: &str) -> Request<()> {
        let mut request = Request::new(());
        request.metadata_mut().insert("user-agent", agent.parse().unwrap());
        request
    }

    #[test]
    fn current_and_missing_formats_are_accepted() {
        assert!(USER_AGENT.ends_with(&format!("format/{FORMAT} level/{NEWEST_LEVEL}")));
        assert!(check(request_from(USER_AGENT)).is_ok());
        assert!(check(request_from(&format!("{USER_AGENT} tonic/0.14.9"))).is_ok());
        assert!(check(request_from("grpc-go/1.70")).is_ok());
        assert!(check(Request::new(())).is_ok());
    }

    #[test]
    fn a_newer_format_is_refused_with_both_numbers() {
        let refused = check(request_from("keyhole/9.0.0 format/2 tonic/1")).unwrap_err();
        assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        for part in ["format 2", "up to 1", "upgrade"] {
            assert!(refused.message().contains(part), "{refused}");
        }
        for bad in ["format/", "format/0", "format/-1", "format/x", "format/99999999999"] {
            assert_eq!(
                check(request_from(bad)).unwrap_err().code(),
                tonic::Code::InvalidArgument,
                "{bad}"
            );
        }
    }

    #[test]
    fn missing_level_is_zero() {
        assert_eq!(level(request_from(USER_AGENT).metadata()), NEWEST_LEVEL);
        for old in ["keyhole/0.1.0 format/1 tonic/0.14.9", "keyhole/1 level/x", "level/-1", ""] {
            assert_eq!(level(request_from(old).metadata()), 0, "{old}");
        }
    }

    #[test]
    fn a_version_is_short_and_plain() {
        assert_eq!(version(request_from(USER_AGENT).metadata()), env!("CARGO_PKG_VERSION"));
        assert_eq!(version(request_from("keyhole/1.2.3-rc.1+g0 x").metadata()), "1.2.3-rc.1+g0");
        for bad in ["grpc-go/1", "keyhole/", "keyhole/1\t2", "keyhole/<b>"] {
            assert_eq!(version(request_from(bad).metadata()), "", "{bad}");
        }
        assert_eq!(version(request_from(&format!("keyhole/{}", "1".repeat(33))).metadata()), "");
    }
}
