//! Reports the users that another owner or mode could lock out of a file.
//!
//! Only the uid of an open counts, because many programs read as root and then change their user.

use keyhole_domain::{GrantId, SecretId};
use keyhole_proto::v1;
use keyhole_view::View;
use rustix::thread::CapabilitySet;

use super::ReaderTracker;
use crate::evidence::members::MemberSearch;
use crate::kernel::mount::FS_TYPE;
use crate::kernel::mountinfo;
use crate::kernel::processes::read_text;
use crate::memory::registry::Task;

pub(super) fn find(
    tracker: &ReaderTracker,
    view: &View,
    search: &mut MemberSearch,
    task: &Task,
    secret: SecretId,
    grant: GrantId,
) -> Vec<v1::Opener> {
    let Some(file) = view.files_of_secret(task.id, secret).find(|file| file.grant == grant) else {
        return Vec::new();
    };
    let mut users = tracker.opens.lock().users(task.id, secret, &file.target);
    let mut processes = Vec::from_iter(search.members(task).processes);
    processes.sort_by_key(|(pid, stat)| stat.id(*pid).start_order());
    let mut openers = Vec::new();
    for (pid, stat) in processes {
        if let Some(credentials) = ProcessCredentials::read(pid)
            && users.remove(&credentials.uid)
            && !credentials.bypasses_modes
            && !has_mapped_owners(pid)
        {
            let ProcessCredentials { uid, groups, .. } = credentials;
            openers.push(v1::Opener { program: stat.program, uid, groups });
        }
    }
    openers
}

/// In a pod with a user namespace, the grant's ids are not those of the host.
fn has_mapped_owners(pid: u32) -> bool {
    let mounts = mountinfo::read_for(pid).unwrap_or_default();
    mounts.iter().any(|mount| mount.fs_type == FS_TYPE && mount.has_option("idmapped"))
}

/// What the kernel compares with a file's owner and mode.
struct ProcessCredentials {
    uid: u32,
    groups: Vec<u32>,
    bypasses_modes: bool,
}

impl ProcessCredentials {
    fn read(pid: u32) -> Option<Self> {
        let status = read_text(pid, "status").ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name));
        let ids =
            |name| field(name).unwrap_or_default().split_ascii_whitespace().flat_map(str::parse);
        let capabilities = u64::from_str_radix(field("CapEff:")?.trim(), 16).ok()?;
        let bypass = CapabilitySet::DAC_OVERRIDE | CapabilitySet::DAC_READ_SEARCH;
        // The last of a line's four ids is the one for files.
        Some(Self {
            uid: ids("Uid:").next_back()?,
            groups: ids("Gid:").next_back().into_iter().chain(ids("Groups:")).collect(),
            bypasses_modes: capabilities & bypass.bits() != 0,
        })
    }
}
