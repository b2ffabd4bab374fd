//! The documented limits of the managers, each at its maximum and just beyond.

use std::fs;

use keyhole_tests::{Cluster, Ran};

fn write(cluster: &Cluster, name: &str, content: impl AsRef<[u8]>) -> String {
    let file = cluster.ground().folder().join(name);
    fs::write(&file, content).unwrap();
    file.display().to_string()
}

/// Runs `command` with one more word for each number below `count`.
fn repeat(cluster: &Cluster, command: &str, count: usize, word: impl Fn(usize) -> String) -> Ran {
    cluster.keyhole(command.split(' ').map(str::to_owned).chain((0..count).map(word)))
}

#[track_caller]
fn succeeds(ran: Ran) {
    assert_eq!(ran.code, 0, "{}", ran.stderr);
}

#[track_caller]
fn is_refused(ran: Ran, limit: &str) {
    assert!(ran.code != 0 && ran.stderr.contains(limit), "{}", ran.stderr);
}

#[test]
#[ignore = "needs root"]
fn the_largest_rotation_is_replicated() {
    let managers = Cluster::of(3);
    let cluster = &managers[0];
    let one = write(cluster, "one", "a");
    let inputs = format!("secret apply shared={one} rest={one}");
    succeeds(repeat(cluster, &inputs, 16, |number| format!("big{number}={one}")));
    let text = write(cluster, "text", r#"{{ secret "shared" }}"#);
    succeeds(repeat(cluster, "secret apply --template", 200, |number| {
        format!("result{number}={text}")
    }));

    let big = write(cluster, "big", [b'b'; 512_000]);
    let rest = write(cluster, "rest", [b'c'; 150_000]);
    let rotate = |shared_bytes| {
        let shared = write(cluster, "shared", vec![b'd'; shared_bytes]);
        let command = format!("secret rotate shared={shared} rest={rest}");
        repeat(cluster, &command, 16, |number| format!("big{number}={big}"))
    };
    is_refused(rotate((8 << 20) / 200 + 1), "8 MiB");
    succeeds(rotate((8 << 20) / 200));
    for manager in &managers {
        assert_eq!(
            manager.ok(["secret", "inspect", "result0", "--format", "{{.CurrentVersion}}"]).trim(),
            "2"
        );
    }
}
