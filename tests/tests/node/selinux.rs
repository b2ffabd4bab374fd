//! A node beside a security policy that is only imitated. `scripts/long/policies` has the real ones.

use keyhole_tests::systemd::Systemd;
use keyhole_tests::{Machine, NodeOptions, TestEnv};

/// Kernels without secret memory refuse the first of these calls by themselves.
#[test]
#[ignore = "needs root"]
fn a_node_serves_although_a_policy_denies_any_use_of_memfd_secret() {
    for calls in ["memfd_secret", "ftruncate", "fstat,newfstatat,statx", "mmap"] {
        let only_secret_memory: &[&str] = match calls {
            "memfd_secret" => &[],
            _ => &["-P", "/secretmem", "-P", "/secretmem (deleted)"],
        };
        let strace = format!("strace -D -e trace={calls} -e inject={calls}:error=EACCES");
        let words = strace.split(' ').chain(only_secret_memory.iter().copied());
        let command_prefix = words.map(str::to_owned).collect();
        let machine = Machine::start_with(NodeOptions { command_prefix, ..NodeOptions::default() });
        assert_eq!(machine.web("first").text(machine.secret_path("pw")).unwrap(), "first");
        assert!(machine.node.test_env().logs().contains("key is on a ramfs"), "{calls}");
    }
}

/// SELinux refuses the label inside a container, and under a policy that does not know it.
#[test]
#[ignore = "needs root"]
fn only_a_chosen_label_stops_a_node_where_selinux_refuses_it() {
    let test_env = TestEnv::new();
    let systemd = Systemd::boot(&test_env, &[]);
    systemd.start_manager("one");
    systemd.ok("printf 'nodev\\tselinuxfs\\n' | cat /proc/filesystems - >/run/filesystems");
    systemd.ok("mount --bind /run/filesystems /proc/filesystems && systemctl start keyhole-node");
    assert_eq!(systemd.ok("keyhole run --service web -- cat /run/secrets/pw"), "one");

    systemd.ok("echo KEYHOLE_NODE_RUN_SELINUX_CONTEXT=no:such:label >>/etc/default/keyhole");
    assert_ne!(systemd.run("systemctl stop keyhole-node && systemctl start keyhole-node").code, 0);
    let log = systemd.ok("journalctl --sync && journalctl -o cat -u keyhole-node");
    assert!(log.contains("knows the label no:such:label of --selinux-context"), "{log}");
}
