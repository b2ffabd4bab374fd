//! The refusals of a security policy, which strace plays.

use keyhole_tests::{Machine, NodeOptions};

/// SELinux refuses with another error than seccomp does.
#[test]
#[ignore = "needs root"]
fn a_node_serves_although_a_policy_denies_memfd_secret() {
    let strace = "strace -D -e trace=memfd_secret -e inject=memfd_secret:error=EACCES";
    let command_prefix = strace.split(' ').map(str::to_owned).collect();
    let machine = Machine::start_with(NodeOptions { command_prefix, ..NodeOptions::default() });
    assert_eq!(machine.web("first").text(machine.secret_path("pw")).unwrap(), "first");
    assert!(machine.node.test_env().logs().contains("(INJECTED)"));
}
