//! The documented limits of the managers, each at its maximum and just beyond.

use std::fs;

use keyhole_tests::{Cluster, CommandOutput};

fn write(cluster: &Cluster, name: &str, content: impl AsRef<[u8]>) -> String {
    let file = cluster.test_env().dir().join(name);
    fs::write(&file, content).unwrap();
    file.display().to_string()
}

/// Runs `command` with one more argument for each number below `count`.
fn repeat(
    cluster: &Cluster,
    command: &str,
    count: usize,
    word: impl Fn(usize) -> String,
) -> CommandOutput {
    cluster.keyhole(command.split(' ').map(str::to_owned).chain((0..count).map(word)))
}

#[track_caller]
fn assert_succeeds(output: CommandOutput) {
    assert_eq!(output.code, 0, "{}", output.stderr);
}

#[track_caller]
fn assert_refused(output: CommandOutput, limit: &str) {
    assert!(output.code != 0 && output.stderr.contains(limit), "{}", output.stderr);
}

/// Each template is a write of its own, so a slow disk cannot finish hundreds within the timeout of one request.
fn create_templates(cluster: &Cluster, count: usize, text: &str) {
    let file = write(cluster, "text", text);
    let items: Vec<_> = (0..count).map(|number| format!("result{number}={file}")).collect();
    for batch in items.chunks(25) {
        let items = batch.iter().map(String::as_str);
        cluster.ok(["secret", "apply", "--template"].into_iter().chain(items));
    }
}

#[test]
#[ignore = "needs root"]
fn the_largest_rotation_is_replicated() {
    let managers = Cluster::start_many(3);
    let cluster = &managers[0];
    let one = write(cluster, "one", "a");
    let inputs = format!("secret apply shared={one} rest={one}");
    assert_succeeds(repeat(cluster, &inputs, 16, |number| format!("big{number}={one}")));
    create_templates(cluster, 200, r#"{{ secret "shared" }}"#);

    let big = write(cluster, "big", [b'b'; 512_000]);
    let rest = write(cluster, "rest", [b'c'; 150_000]);
    let rotate = |shared_bytes| {
        let shared = write(cluster, "shared", vec![b'd'; shared_bytes]);
        let command = format!("secret rotate shared={shared} rest={rest}");
        repeat(cluster, &command, 16, |number| format!("big{number}={big}"))
    };
    assert_refused(rotate((8 << 20) / 200 + 1), "8 MiB");
    assert_succeeds(rotate((8 << 20) / 200));
    for manager in &managers {
        assert_eq!(
            manager.ok(["secret", "inspect", "result0", "--format", "{{.CurrentVersion}}"]).trim(),
            "2"
        );
    }
}

fn apply_template(cluster: &Cluster, name: &str, text: &str) -> CommandOutput {
    cluster.keyhole_with(["secret", "apply", "--template", name, "-"], text.as_bytes())
}

fn placeholders(names: impl Iterator<Item = String>) -> String {
    names.map(|name| format!("{{{{ secret \"{name}\" }}}}\n")).collect()
}

#[test]
#[ignore = "needs root"]
fn templates_work_up_to_their_limits() {
    let cluster = Cluster::start();
    let input = |number: usize| format!("in{number}");
    cluster.create_secrets((0..257).map(input), b"x");
    assert_succeeds(apply_template(&cluster, "inputs", &placeholders((0..256).map(input))));
    assert_refused(apply_template(&cluster, "inputs", &placeholders((0..257).map(input))), "256");

    cluster.ok_with(["secret", "create", "often", "-"], b"x");
    let with_functions = |count| format!("{{{{ secret \"often\"{} }}}}", " | trim".repeat(count));
    assert_succeeds(apply_template(&cluster, "busy", &with_functions(8).repeat(1000)));
    assert_refused(apply_template(&cluster, "busy", &with_functions(8).repeat(1001)), "000");
    assert_refused(apply_template(&cluster, "busy", &with_functions(9)), "8");
    let padded = write(&cluster, "padded", " ".repeat(511_999) + "x");
    assert_refused(cluster.keyhole(["secret", "rotate", "often", &padded]), "more than 1 GiB");

    let largest = write(&cluster, "largest", [b'x'; 512_000]);
    cluster.ok(["secret", "create", "largest", &largest]);
    assert_succeeds(apply_template(&cluster, "large", r#"{{ secret "largest" }}"#));
    assert_refused(apply_template(&cluster, "large", r#"{{ secret "largest" }}."#), "512,000");

    create_templates(&cluster, 1000, r#"{{ secret "in256" }}"#);
    assert_refused(apply_template(&cluster, "one-more", r#"{{ secret "in256" }}"#), "000");
    cluster.ok_with(["secret", "rotate", "in256", "-"], b"y");
}

#[test]
#[ignore = "needs root"]
fn a_service_works_with_all_its_limits_at_once() {
    let managers = Cluster::start_many(2);
    let cluster = &managers[0];
    cluster.ok_with(["secret", "create", "pw", "-"], b"x");
    let create = |[grants, constraints, labels]: [usize; 3]| {
        let directories = format!("{}/", "d".repeat(254)).repeat(4);
        let grant = |number| format!("--secret=source=pw,target={directories}{number:04}");
        let constraint =
            |number| format!("--constraint=node.labels.k{number:03}!={}", "v".repeat(490));
        let label = |number| format!("--label=k{number:03}={}", "v".repeat(508));
        let options = (0..grants)
            .map(grant)
            .chain((0..constraints).map(constraint))
            .chain((0..labels).map(label));
        cluster.keyhole(
            ["service", "create", "--any-node", "web"]
                .map(str::to_owned)
                .into_iter()
                .chain(options),
        )
    };
    assert_refused(create([1001, 1, 1]), "000");
    assert_refused(create([1, 129, 1]), "128");
    assert_refused(create([1, 1, 129]), "128");
    assert_succeeds(create([1000, 128, 128]));
    managers[1].ok_with(["secret", "rotate", "pw", "-"], b"y");
}

#[test]
#[ignore = "needs root"]
fn the_audit_log_keeps_every_fact_of_a_very_large_change() {
    let cluster = Cluster::start();
    let input = |number: usize| format!("{number:064}");
    cluster.create_secrets((0..256).map(input), b"x");
    assert_succeeds(apply_template(&cluster, "app.env", &placeholders((0..256).map(input))));
    let services: String = (0..60)
        .map(|number| format!("[services.s{number}]\nany-node = true\nsecrets = ['app.env']\n"))
        .collect();
    cluster.ok(["service", "apply", "-f", &write(&cluster, "services.toml", services)]);

    let log = fs::read_to_string(cluster.data().join("audit/audit-000001.jsonl")).unwrap();
    assert!(log.len() > 2 << 20 && log.lines().all(|line| line.len() <= 1 << 20));
    cluster.ok(["audit", "verify", "--data-dir", &cluster.data().display().to_string()]);
    for service in ["s0", "s59"] {
        let changes =
            cluster.ok(["audit", "changes", "--service", service, "--format", "{{.Change}}"]);
        assert!(changes.lines().count() == 1 && changes.contains("granted app.env"), "{changes}");
    }
}
