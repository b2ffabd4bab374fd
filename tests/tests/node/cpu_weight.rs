//! The node raises the CPU weight of its pod (docs/decisions.md#kubernetes), in whichever hierarchy
//! has that controller.

use std::fs;
use std::path::{Path, PathBuf};

use keyhole_tests::{Machine, NodeOptions, cgroup_root, wait};

const V1_HIERARCHY: &str = "/sys/fs/cgroup/cpu";

/// A cgroup that is named like a pod, with one container. It is removed when dropped.
struct PodCgroup(PathBuf);

impl PodCgroup {
    fn create(hierarchy: &Path) -> Self {
        let pod = Self(hierarchy.join(format!("test-kubepods-pod{}.slice", std::process::id())));
        fs::create_dir_all(pod.container()).unwrap();
        pod
    }

    fn container(&self) -> PathBuf {
        self.0.join("node.scope")
    }
}

impl Drop for PodCgroup {
    fn drop(&mut self) {
        for cgroup in [&self.container(), &self.0] {
            wait::until("an empty cgroup", || {
                fs::remove_dir(cgroup).map_err(|error| error.to_string())
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn the_node_keeps_raising_the_weight_of_its_pod() {
    let (hierarchy, file, raised) = if Path::new(V1_HIERARCHY).join("cpu.shares").exists() {
        (V1_HIERARCHY.into(), "cpu.shares", "2048\n")
    } else {
        (cgroup_root(), "cpu.weight", "200\n")
    };
    let pod = PodCgroup::create(&hierarchy);
    let enter = r#"echo 0 >"$0/cgroup.procs" && exec "$@""#;
    let machine = Machine::start_with(NodeOptions {
        command_prefix: ["sh", "-c", enter, &pod.container().to_string_lossy()]
            .map(str::to_owned)
            .into(),
        args: vec!["--min-cpu-weight=200".to_owned()],
        ..NodeOptions::default()
    });
    let weight = pod.0.join(file);
    // To enable the controller would change the machine's settings.
    if !weight.exists() {
        let has_warned =
            || machine.node.test_env().logs().contains("cannot apply --min-cpu-weight");
        return machine.wait_until("the warning", has_warned);
    }
    let is_raised = || fs::read_to_string(&weight).unwrap() == raised;
    machine.wait_until("the weight", is_raised);
    fs::write(&weight, "10").unwrap();
    machine.wait_until("the weight after the kubelet has reset it", is_raised);
}
