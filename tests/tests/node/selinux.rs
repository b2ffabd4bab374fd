//! The refusals of a security policy, which strace plays.

use keyhole_tests::{Machine, NodeOptions};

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
