//! What the node knows about SELinux and AppArmor.

use std::error::Error;
use std::{fs, io, iter};

/// Every confined server and container may read files of this type. Keyhole decides which ones they see.
pub const DEFAULT_CONTEXT: &str = "system_u:object_r:etc_t:s0";

/// Whether the kernel has SELinux. Unlike `/sys/fs/selinux`, this file says so in a container, too.
pub(crate) fn has_selinux() -> bool {
    fs::read_to_string("/proc/filesystems").is_ok_and(|list| list.contains("\tselinuxfs\n"))
}

/// The text of an error. If a system call was refused while a policy is enforced, it also says that.
pub fn explain(error: &(dyn Error + 'static)) -> String {
    let causes = iter::successors(Some(error), |&error| error.source());
    let mut io_errors = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    let is_refused = io_errors.any(|cause| cause.kind() == io::ErrorKind::PermissionDenied);
    match enforced_policy() {
        Some(hint) if is_refused => format!("{error}; {hint}"),
        _ => error.to_string(),
    }
}

fn enforced_policy() -> Option<&'static str> {
    let ends_with =
        |path, end| fs::read_to_string(path).is_ok_and(|text| text.trim().ends_with(end));
    if ends_with("/sys/fs/selinux/enforce", "1") {
        Some("SELinux is enforcing, so look for a denial with 'ausearch -m avc -ts recent'")
    } else if ends_with("/proc/self/attr/apparmor/current", "(enforce)") {
        Some(
            "an AppArmor profile confines Keyhole, so look for a denial with 'journalctl -g DENIED'",
        )
    } else {
        None
    }
}
