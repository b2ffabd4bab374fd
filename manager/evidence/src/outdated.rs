//! Decides whether a task still uses another version than its files have.
//!
//! Invariant: a doubt never hides an outdated process, and never yields "no".

use keyhole_domain::{Verdict, Version};

use crate::{Holder, Process, Reason};

/// The processes of one task that are known to have another version than `expected`.
pub fn outdated_processes<'a>(holders: &[&'a Holder], expected: Version) -> Vec<&'a Process> {
    holders
        .iter()
        .filter(|holder| holder.version.exact() != Some(expected))
        .filter_map(|holder| match &holder.reason {
            Reason::Process(process) if process.version.is_ok() => Some(process),
            _ => None,
        })
        .collect()
}

/// Whether a task with these [`outdated_processes`] is outdated.
pub fn outdated_verdict(outdated: &[&Process], has_doubt: bool) -> Verdict {
    if !outdated.is_empty() {
        Verdict::Yes
    } else if has_doubt {
        Verdict::Unknown
    } else {
        Verdict::No
    }
}

#[cfg(test)]
mod tests {
    use keyhole_domain::{HoldKind, SecretId, Timestamp};

    use super::*;
    use crate::{HeldVersion, UnknownVersion};

    fn reader(version: Result<Version, UnknownVersion>) -> Holder {
        Holder {
            service: "web".to_owned(),
            service_id: None,
            node: None,
            task: None,
            carrier: SecretId::from_entropy([1; 16]),
            version: version.map_or(HeldVersion::Any, HeldVersion::Exactly),
            reason: Reason::Process(Process {
                pid: Some(7),
                program: "nginx".to_owned(),
                version,
                kind: HoldKind::Open,
                read_at: Timestamp(1),
                more: 0,
            }),
        }
    }

    #[test]
    fn only_a_known_other_version_makes_a_task_outdated() {
        let expected = Version::new(2).unwrap();
        let old = reader(Ok(Version::FIRST));
        let current = reader(Ok(expected));
        let unknown = reader(Err(UnknownVersion::Restored));
        for (holders, has_doubt, verdict) in [
            (vec![&current], false, Verdict::No),
            (vec![&current, &unknown], true, Verdict::Unknown),
            (vec![&old, &unknown], true, Verdict::Yes),
        ] {
            assert_eq!(
                outdated_verdict(&outdated_processes(&holders, expected), has_doubt),
                verdict
            );
        }
    }
}
