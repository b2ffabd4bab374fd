//! Keeps the CPU weight of the node's pod above a minimum, because every read waits for the node
//! (docs/decisions.md#kubernetes).
//!
//! Invariant: the weight is only raised, and only for the node's own pod or cgroup.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use keyhole_view::pod_of_cgroup;

use crate::kernel::cgroups::CgroupRoot;

/// systemd and the kubelet restore their own weight at times, as in `systemctl daemon-reload`.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const V1_HIERARCHY: &str = "/sys/fs/cgroup/cpu";

/// A file that holds a CPU weight, and the least value that it should have.
#[derive(Debug, PartialEq, Eq)]
struct MinimumWeight {
    file: PathBuf,
    value: u32,
}

/// Keeps raising the weight to `weight`, on the scale of cgroup v2. Ends after the first error.
pub async fn keep_at_least(weight: u32, cgroups: Arc<CgroupRoot>) {
    let error = loop {
        let raised = std::fs::read_to_string("/proc/self/cgroup")
            .and_then(|table| MinimumWeight::find(&table, cgroups.path(), weight)?.enforce());
        match raised {
            Ok(()) => tokio::time::sleep(CHECK_INTERVAL).await,
            Err(error) => break error,
        }
    };
    tracing::warn!(
        %error,
        "cannot apply --min-cpu-weight, so reads may be slow on a busy machine; raise the pod's CPU \
         request instead"
    );
}

impl MinimumWeight {
    /// `table` is the text of `/proc/self/cgroup`, and `unified` the root of cgroup v2.
    fn find(table: &str, unified: &Path, weight: u32) -> io::Result<Self> {
        let cgroup_with = |controller: &str| {
            table.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
                controllers.split(',').any(|name| name == controller).then(|| pod_or_self(path))
            })
        };
        if let Some(cgroup) = cgroup_with("cpu") {
            // The default is 1024 shares in cgroup v1, and a weight of 100 in v2.
            let file = Path::new(V1_HIERARCHY).join(cgroup).join("cpu.shares");
            return Ok(Self { file, value: weight * 1024 / 100 });
        }
        let cgroup = cgroup_with("").ok_or_else(|| io::Error::other("the node is in no cgroup"))?;
        Ok(Self { file: unified.join(cgroup).join("cpu.weight"), value: weight })
    }

    fn enforce(&self) -> io::Result<()> {
        let with_path = |error| io::Error::other(format!("{}: {error}", self.file.display()));
        let current = std::fs::read_to_string(&self.file).map_err(with_path)?;
        if current.trim().parse().is_ok_and(|current: u32| current < self.value) {
            std::fs::write(&self.file, self.value.to_string()).map_err(with_path)?;
        }
        Ok(())
    }
}

/// The relative path of the pod that contains `cgroup`, or else of `cgroup`. A container competes
/// with other pods only through the weight of its own.
fn pod_or_self(cgroup: &str) -> &str {
    let cgroup = cgroup.trim_start_matches('/');
    let mut ancestors = cgroup.match_indices('/').map(|(end, _)| &cgroup[..end]);
    ancestors.find(|ancestor| pod_of_cgroup(ancestor).is_some()).unwrap_or(cgroup)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_weight_is_that_of_the_pod_in_the_hierarchy_with_the_cpu_controller() {
        let pod = "kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_1.slice";
        let v1 = "5:cpuset:/x\n4:cpu,cpuacct:/kubepods/burstable/poda-1/7\n0::/y\n";
        for (table, file, value) in [
            (format!("0::/{pod}/cri-containerd-7.scope\n"), format!("/v2/{pod}/cpu.weight"), 100),
            (v1.to_owned(), format!("{V1_HIERARCHY}/kubepods/burstable/poda-1/cpu.shares"), 1024),
            (
                "0::/a.slice/b.service\n".to_owned(),
                "/v2/a.slice/b.service/cpu.weight".to_owned(),
                100,
            ),
        ] {
            let found = MinimumWeight::find(&table, Path::new("/v2"), 100).unwrap();
            assert_eq!(found, MinimumWeight { file: file.into(), value });
        }
    }

    #[test]
    fn a_higher_weight_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let minimum = MinimumWeight { file: dir.path().join("cpu.weight"), value: 100 };
        assert!(minimum.enforce().unwrap_err().to_string().contains("cpu.weight: No such file"));
        for (before, after) in [("1\n", "100"), ("250\n", "250\n")] {
            std::fs::write(&minimum.file, before).unwrap();
            minimum.enforce().unwrap();
            assert_eq!(std::fs::read_to_string(&minimum.file).unwrap(), after);
        }
    }
}
