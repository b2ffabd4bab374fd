//! Writes a node's identity and its list of tasks, with the code of a real node: `node_files DATA
//! INPUT`. INPUT is a folder with a file `identity`, and a file `cgroup` that contains the path of
//! a cgroup.
//!
//! Tests of failing disks use this program, because a complete node takes long to start.
//!
//! Invariant: the program prints a line when a change is complete, and never earlier. It makes the
//! next change only after the test has answered with a line.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use keyhole_domain::{TaskId, Timestamp};
use keyhole_node_fs::cluster::join::IdentityStore;
use keyhole_node_fs::kernel::cgroups::CgroupRoot;
use keyhole_node_fs::memory::registry::{RegisteredCgroup, Task, TaskKind, TaskRegistry};
use keyhole_view::cgroup::CgroupId;

fn main() -> Result<()> {
    let mut args = std::env::args_os().skip(1).map(PathBuf::from);
    let data = args.next().context("the data folder")?;
    let dir = args.next().context("the folder of what is given")?;
    let input = IdentityStore::open(&dir)?.load()?.context("an identity")?;
    let store = IdentityStore::open(&data)?;
    for managers in ["first:1", "second:2"] {
        store.save(
            &input.identity,
            &input.roots,
            &[managers.to_owned()],
            &[],
            input.cluster_size,
        )?;
        acknowledge()?;
    }
    let root = CgroupRoot::find()?;
    let mut registry = TaskRegistry::restore(&data, "boot".to_owned(), &root)?;
    let cgroup = PathBuf::from(std::fs::read_to_string(dir.join("cgroup"))?);
    for (number, path) in [(1, root.path()), (2, &*cgroup)] {
        registry.add(task(number, path, root.id_of(path)?))?;
        acknowledge()?;
    }
    registry.remove(TaskId::from_entropy([1; 16]));
    acknowledge()
}

/// The cgroup must exist, because a node forgets tasks whose cgroup is gone.
fn task(number: u8, path: &Path, cgroup: CgroupId) -> Task {
    Task {
        id: TaskId::from_entropy([number; 16]),
        service: "web".to_owned(),
        service_id: None,
        kind: TaskKind::Cgroup(RegisteredCgroup { id: cgroup, path: path.to_owned(), own: false }),
        since: Timestamp(5),
        login_uid: None,
    }
}

fn acknowledge() -> Result<()> {
    writeln!(std::io::stdout(), "done").context("nobody listens")?;
    std::io::stdin().read_line(&mut String::new()).context("nobody goes on").map(drop)
}
