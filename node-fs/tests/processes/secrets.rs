//! A worker that serves secrets. Over the control socket, a test tells the worker which secrets to
//! show.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::{Command, ExitCode};
use std::sync::Arc;

use keyhole_domain::{
    AssignedGrant, AssignedTask, Assignment, GrantId, Revision, SecretId, TaskId, Timestamp,
    ValueKey, Version,
};
use keyhole_node_fs::kernel::cgroups::CgroupRoot;
use keyhole_node_fs::kernel::handover;
use keyhole_node_fs::memory::values::SealedValues;
use keyhole_node_fs::process::inheritance::WorkerInheritance;
use keyhole_node_fs::process::meter::RequestMeter;
use keyhole_node_fs::serve::caller::{CallerResolver, IdentitySource};
use keyhole_node_fs::serve::containers::VolumeUsers;
use keyhole_node_fs::serve::fuse::SecretsFilesystem;
use keyhole_node_fs::serve::mounter::Mounter;
use keyhole_node_fs::serve::open::FileOpener;
use keyhole_node_fs::serve::published_view::PublishedView;
use keyhole_secmem::{SecretBytes, harden};
use keyhole_view::cgroup::CgroupId;
use keyhole_view::{MountProperties, ShownValue, View};
use serde::{Deserialize, Serialize};

/// The secrets that the worker must show. Each key of `tasks` is the id of a task's cgroup. Its
/// value is the version of the task's secret.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Scenario {
    pub(crate) tasks: BTreeMap<u64, u64>,
    pub(crate) identity: IdentitySource,
}

/// The value of a task's secret. Every line names the task and the version, so a test notices when
/// two values are mixed.
pub(crate) fn value(cgroup: u64, version: u64) -> Vec<u8> {
    format!("task {cgroup} version {version}\n").repeat(500).into_bytes()
}

/// Runs the worker in tests that pass a [`Scenario`] in the supervisor's settings.
pub(crate) fn serve(inheritance: WorkerInheritance) -> ExitCode {
    harden::install_panic_hook();
    harden::set_non_dumpable().unwrap();
    let scenario: Scenario = serde_json::from_value(inheritance.app["show"].clone()).unwrap();
    let root = Arc::new(CgroupRoot::find().unwrap());
    let callers = CallerResolver::new(root.clone(), scenario.identity);
    assert_eq!(callers.source(), scenario.identity);
    let callers = Arc::new(callers);
    let values = SealedValues::open_in(&inheritance.key, inheritance.values, []).unwrap();
    let view = View::empty(MountProperties { mounted: Timestamp(1) });
    let published_view = PublishedView::new(view, inheritance.handles, values);
    let meter = Arc::new(RequestMeter::default());
    // In these tests, no task has a directory of its own. So the mounter is never started.
    let mounter = Mounter::new(Box::new(|| Command::new("false")), inheritance.mount);
    let secrets = SecretsFilesystem::new(
        published_view.clone(),
        Arc::new(VolumeUsers::new(callers.clone(), root)),
        mounter.clone(),
        meter.clone(),
        inheritance.resend_counts,
        Arc::default(),
        FileOpener::new(
            published_view.clone(),
            callers.clone(),
            Box::new(|opened| assert!(opened.tid != 0 && opened.file.size > 0)),
            None,
        ),
    );
    let adopted = handover::adopt(secrets, inheritance.device, &inheritance.init, 2).unwrap();
    published_view.connect(adopted.notifier(), mounter).unwrap();
    // The previous worker saved in `state` which secrets it showed. The first worker finds nothing
    // there, so it shows the secrets from the settings.
    let mut text = String::new();
    let mut state = &inheritance.state;
    std::io::Seek::rewind(&mut state).unwrap();
    std::io::Read::read_to_string(&mut state, &mut text).unwrap();
    let scenario = serde_json::from_str(&text).unwrap_or(scenario);
    publish(&published_view, &callers, &scenario);
    let reporter = Arc::new(inheritance.reporter);
    let listener = inheritance.listener;
    let state = inheritance.state;
    std::thread::spawn(move || {
        serve_control(&listener, |scenario| {
            let text = serde_json::to_string(scenario).unwrap();
            std::os::unix::fs::FileExt::write_all_at(&state, text.as_bytes(), 0).unwrap();
            state.set_len(text.len() as u64).unwrap();
            publish(&published_view, &callers, scenario);
        })
    });
    reporter.ready().unwrap();
    reporter.start_heartbeat(meter, || 0).unwrap();
    adopted.run().unwrap();
    ExitCode::FAILURE
}

/// Reads a [`Scenario`] from each connection, publishes it, and then answers.
fn serve_control(listener: &UnixListener, publish: impl Fn(&Scenario)) {
    for connection in listener.incoming() {
        let mut connection = connection.unwrap();
        let mut line = String::new();
        BufReader::new(connection.try_clone().unwrap()).read_line(&mut line).unwrap();
        publish(&serde_json::from_str(&line).unwrap());
        connection.write_all(b"published\n").unwrap();
    }
}

fn publish(published_view: &PublishedView, callers: &CallerResolver, scenario: &Scenario) {
    let tasks: Vec<AssignedTask> =
        scenario.tasks.iter().map(|(cgroup, version)| assigned(*cgroup, *version)).collect();
    for (cgroup, version) in &scenario.tasks {
        for grant in assigned(*cgroup, *version).grants.iter() {
            let bytes = SecretBytes::copy_and_wipe(&mut value(*cgroup, *version)).unwrap();
            let shown = ShownValue { incarnation: 1, key: grant.value };
            published_view.values().insert(shown, bytes).unwrap();
        }
    }
    callers
        .register(scenario.tasks.keys().map(|cgroup| (CgroupId(*cgroup), task(*cgroup))).collect());
    let live: BTreeSet<TaskId> = tasks.iter().map(|task| task.id).collect();
    let assignment = Assignment { revision: Revision { incarnation: 1, index: 1 }, tasks };
    published_view.publish(&assignment, &live, Timestamp(2_000_000_000));
    assert!(published_view.view().refusals().is_empty());
}

fn task(cgroup: u64) -> TaskId {
    TaskId::from_entropy(u128::from(cgroup).to_be_bytes())
}

fn assigned(cgroup: u64, version: u64) -> AssignedTask {
    let grant = |id: u64, target: &str, uid, mode: &str| AssignedGrant {
        id: GrantId(cgroup * 10 + id),
        value: ValueKey {
            secret: SecretId::from_entropy(u128::from(cgroup).to_be_bytes()),
            version: Version::new(version).unwrap(),
        },
        size: u32::try_from(value(cgroup, version).len()).unwrap(),
        is_written: false,
        name: format!("secret-{cgroup}").parse().unwrap(),
        target: target.parse().unwrap(),
        uid,
        gid: 0,
        mode: mode.parse().unwrap(),
        window: None,
    };
    AssignedTask {
        id: task(cgroup),
        service: "web".parse().unwrap(),
        grants: [grant(1, "password", 0, "0444"), grant(2, "tls/key", 1000, "0400")].into(),
        rejected: None,
        on_rotate: None,
        is_canary: false,
    }
}
