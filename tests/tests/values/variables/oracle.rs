//! Plain Docker is the oracle: an application cannot tell `x-keyhole.env` from `environment:`.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use keyhole_tests::{Cluster, in_task_directories, is_soak, run, wait};
use serde_json::{Value, json};

use crate::containers::compose::ComposeProject;

const VALUES: [(&str, &str); 4] = [
    ("QUOTES", r#"it's "a" \ `b` #c"#),
    ("DOLLAR", "$HOME ${X:-y} $$ = "),
    ("LINES", "\n a\r\n\nb"),
    ("app.non-ascii", "pässwörd 密码"),
];

/// Prints what the process can see of itself. As `report`, it then exits.
const APP: &str = r#"#!/busybox sh
trap 'echo USR1; exit 7' USR1
printf '[%s]' "$@"; /busybox id; /busybox sort -z /proc/$$/environ
/busybox grep -E 'Sig(Ign|Blk)' /proc/self/status; /busybox ls /proc/self/fd
case "$*" in *report) /busybox cat; exit 3; esac
echo "first: $(($$ == 1)) ready"; /busybox sleep 999 & wait
"#;

/// The instructions of each image. Only the first one has `/bin/sh`, and none has a C library.
const IMAGES: [&[&str]; 3] = [
    &[
        "CMD exec /app shell form",
        "HEALTHCHECK --interval=1s CMD /app $DOLLAR report",
        "ENV QUOTES=default",
    ],
    &[
        r#"ENTRYPOINT ["app", "--", "entry point"]"#,
        r#"CMD ["of the", "", "image"]"#,
        r#"HEALTHCHECK --interval=1s CMD ["/app", "report"]"#,
        "USER 33:44",
    ],
    &[r#"ENTRYPOINT ["/app"]"#],
];

fn overrides() -> [Value; 7] {
    [
        json!({}),
        json!({"healthcheck": {"retries": 9}, "read_only": true}),
        json!({"command": ["/app", "own"], "healthcheck": {"test": ["CMD", "/app", "own report"], "interval": "1s"}}),
        json!({"entrypoint": [], "command": "/app bare", "user": "65534"}),
        json!({"entrypoint": ["/app", "own"], "healthcheck": {"disable": true}}),
        json!({"entrypoint": [""], "command": "/app bare", "init": true}),
        json!({"tmpfs": ["/run/secrets"], "cap_drop": ["ALL"]}),
    ]
}

/// Each image replaces the previous one under the same name, as an update does.
fn import_image(shop: &ComposeProject, number: usize) {
    let root = tempfile::tempdir_in(&shop.dir).unwrap();
    fs::copy("/bin/busybox", root.path().join("busybox")).unwrap();
    fs::write(root.path().join("app"), APP).unwrap();
    fs::create_dir(root.path().join("bin")).unwrap();
    for name in ["app", "bin"] {
        fs::set_permissions(root.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    symlink("/app", root.path().join("bin/app")).unwrap();
    if number == 0 {
        symlink("/busybox", root.path().join("bin/sh")).unwrap();
    }
    let tar = Command::new("tar")
        .current_dir(&root)
        .args(["-c", "app", "bin", "busybox"])
        .output()
        .unwrap();
    let changes = IMAGES[number].iter().flat_map(|change| ["-c", change]);
    let imported = run(
        shop.docker.command(["import"].into_iter().chain(changes).chain(["-", "app"])),
        &tar.stdout,
    );
    assert_eq!(imported.code, 0, "{imported:?}");
}

fn write_projects(shop: &ComposeProject, mut service: Value) {
    service["image"] = "app".into();
    service["hostname"] = "box".into();
    service["network_mode"] = "none".into();
    service["stop_signal"] = "SIGUSR1".into();
    service["environment"] = json!({"PLAIN": "1"});
    let mut plain = json!({"name": "plain", "services": {"web": service}});
    service["secrets"] = VALUES.iter().map(|(name, _)| *name).collect();
    let mut own = json!({"name": "own", "services": {"web": service}});
    for (name, value) in VALUES {
        plain["services"]["web"]["environment"][name] = value.replace('$', "$$").into();
        own["services"]["web"]["x-keyhole"]["env"][name] = name.into();
        own["secrets"][name] = json!({"file": name});
        shop.write(name, &format!("{value}\n\n"));
        fs::set_permissions(shop.dir.join(name), fs::Permissions::from_mode(0o600)).unwrap();
    }
    shop.write("plain.yaml", &plain.to_string());
    shop.write("own.yaml", &own.to_string());
}

/// What the application, its health check, `exec` and `run` see in one of the two projects.
fn observe(shop: &ComposeProject, project: &str) -> Vec<String> {
    let compose = |args: &str, code: i32| {
        let args = format!("compose -f {project}.yaml {args}");
        let mut command = if project == "own" {
            shop.command(&args)
        } else {
            shop.docker.command(args.split(' '))
        };
        command.current_dir(&shop.dir);
        let output = run(command, b"input");
        assert_eq!(output.code, code, "{args}: {output:?}");
        output.stdout
    };
    let container = format!("{project}-web-1");
    let state = || -> Value {
        serde_json::from_str(&shop.docker.ok(["inspect", "-f", "{{json .State}}", &container]))
            .unwrap()
    };
    compose("up -d", 0);
    let health = wait::until("the application and its health check", || {
        let log = shop.docker.run(["logs", &container]);
        let health = state()["Health"].take();
        let is_ready =
            log.stdout.ends_with("ready\n") && (health.is_null() || health["Log"][0].is_object());
        is_ready.then(|| health["Log"][0]["Output"].to_string()).ok_or(log.stderr)
    });
    let exec = compose("exec -T -u 5 -e DOLLAR=own web /app -h report", 3);
    let one_off = compose("run --rm -T -e LINES=own web /app report", 3);
    compose("stop", 0);
    assert_eq!(state()["ExitCode"], 7);
    vec![shop.docker.ok(["logs", &container]), health, exec, one_off]
}

#[test]
#[ignore = "needs root"]
fn an_application_sees_the_same_as_with_environment() {
    in_task_directories(|| {
        let shop = ComposeProject::new(Cluster::start());
        for (turn, service) in overrides().into_iter().enumerate() {
            write_projects(&shop, service.clone());
            for image in (0..IMAGES.len())
                .filter(|image| is_soak() || turn == 0 || *image == turn % IMAGES.len())
            {
                import_image(&shop, image);
                assert_eq!(
                    observe(&shop, "own"),
                    observe(&shop, "plain"),
                    "image {image} with {service}"
                );
            }
        }
    });
}
