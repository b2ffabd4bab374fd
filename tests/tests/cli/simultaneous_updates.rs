//! Configuration management changes one service from many machines at once.

use std::thread;

use keyhole_tests::Cluster;

/// Runs `service update web` with each of these options at the same time. All must succeed.
fn update_together(cluster: &Cluster, options: impl IntoIterator<Item = String>) {
    let commands = options.into_iter().map(|options| {
        cluster.command(["service", "update", "web"].into_iter().chain(options.split(' ')))
    });
    thread::scope(|scope| {
        for command in commands {
            scope.spawn(move || {
                let output = keyhole_tests::run(command, b"");
                assert_eq!(output.code, 0, "{output:?}");
            });
        }
    });
}

#[test]
#[ignore = "needs root"]
fn simultaneous_updates_all_succeed_and_none_is_lost() {
    let cluster = Cluster::start();
    cluster.ok(["secret", "create", "--generate", "db"]);
    cluster.ok_with(["secret", "create", "login", "-"], br#"{"user": "shop"}"#);
    cluster.ok(["service", "create", "--any-node", "web"]);

    for grant in ["db", "source=login,field=user,target=user", "source=db,window=1m"] {
        update_together(&cluster, vec![format!("--secret-add {grant}"); 12]);
    }
    for round in 1..=3 {
        let options = [
            format!("--secret-add source=db,uid={round}"),
            format!("--secret-add source=db,gid={round}"),
            format!("--secret-add source=db,window={round}m"),
            format!("--update-parallelism {round}"),
            format!("--update-monitor {round}s"),
        ];
        update_together(&cluster, options);
        let settings = cluster.ok(["service", "export", "web"]);
        for setting in [
            format!("uid={round},gid={round},window={round}m"),
            format!("update-parallelism = {round}"),
            format!("update-monitor = \"{round}s\""),
            "field=user".to_owned(),
        ] {
            assert!(settings.contains(&setting), "{setting} is missing in {settings}");
        }
    }
}
