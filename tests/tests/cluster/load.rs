//! Runs the load benchmark with 200 nodes, to check that it works. `scripts/soak` runs it with
//! 10,000 nodes.

use std::process::Command;

use keyhole_tests::{bench_binary, run};

#[test]
#[ignore = "needs root"]
fn every_simulated_node_gets_its_files_and_a_rotation() {
    let mut bench = Command::new(bench_binary());
    bench.arg("f").env("KEYHOLE_BENCH_NODES", "200");
    let output = run(bench, b"");
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    println!("{}", output.stdout);
    for figure in
        ["have their files", "KiB for each", "a rotation", "of the leader", "-STOP", "are back"]
    {
        assert!(output.stdout.contains(figure), "{}", output.stdout);
    }
}
