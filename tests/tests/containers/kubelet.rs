//! The node as a CSI driver, with a gRPC client in place of the kubelet. A container is played by a process
//! in the cgroup of its pod, with the volume at a path of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use keyhole_node_fs::kernel::mountinfo;
use keyhole_proto::csi::{self, node_client::NodeClient, volume_capability::AccessType};
use keyhole_proto::registration::{self, registration_client::RegistrationClient};
use keyhole_tests::kubernetes_api::{KubernetesApi, SIGNATURE, pod_uid, token};
use keyhole_tests::{
    Cluster, Daemon, Machine, NodeOptions, Probe, TestEnv, free_address, probe_binary, wait,
};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

/// A manager and a node on the machine `one`. The service `web` has `pw`, for the pods of `shop/web`.
struct Kubelet {
    machine: Machine,
    api: KubernetesApi,
}

impl Kubelet {
    fn start() -> Self {
        let test_env = Arc::new(TestEnv::new());
        let api = KubernetesApi::start(&test_env.dir().join("account"));
        api.objects().machines.insert("one".to_owned());
        let account = api.account().display().to_string();
        let nobody = free_address().to_string();
        let args = [
            "--kubernetes",
            "keyhole",
            "--kubernetes-account",
            &account,
            "--join",
            &nobody,
            "--token-file",
            "unused",
        ];
        let cluster = Cluster::start_with_vars(test_env, &args, api.environment());
        let dir = cluster.test_env().dir();
        let data = wait::until("the root CA in the ConfigMap", || {
            let data = api.objects().config_map.clone().unwrap_or_default()["data"].take();
            if data["ca.crt"].is_string() { Ok(data) } else { Err(data.to_string()) }
        });
        for key in ["ca.crt", "cluster"] {
            fs::write(dir.join(key), data[key].as_str().unwrap()).unwrap();
        }
        fs::write(dir.join("token"), token("keyhole/keyhole-node", "0", "one")).unwrap();
        let at = |name| dir.join(name).display().to_string();
        let args = [
            format!("--kubernetes={}", dir.display()),
            format!("--csi-socket={}", at("csi.sock")),
            format!("--join={}", cluster.address()),
            "--hostname=another".to_owned(),
            "--token-file".to_owned(),
            at("token"),
            "--volume-plugin".to_owned(),
            at("plugin.sock"),
        ];
        let node = cluster.node_with(NodeOptions { args: args.into(), ..NodeOptions::default() });
        let machine = Machine { node, cluster };
        machine.secret("pw", "hunter2");
        machine.cluster.ok(["service", "create", "web", "--secret", "pw", "--pods", "shop/web"]);
        Self { machine, api }
    }

    fn dir(&self) -> &Path {
        self.machine.cluster.test_env().dir()
    }

    fn call<T>(
        &self,
        call: impl AsyncFnOnce(Channel) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, Status> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let socket =
            Endpoint::from_shared(format!("unix://{}/csi.sock", self.dir().display())).unwrap();
        let connect = || runtime.block_on(socket.connect()).map_err(|error| error.to_string());
        runtime
            .block_on(call(wait::until("the driver's socket", connect)))
            .map(tonic::Response::into_inner)
    }

    fn target(&self, pod: &str) -> PathBuf {
        self.dir().join(format!("pods/{}/mount", pod_uid(pod)))
    }

    /// The kubelet's request for the volume of a pod with this token.
    fn request(&self, pod: &str, service: &str, token: &str) -> csi::PublishRequest {
        let target = self.target(pod);
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        let tokens = json!({"keyhole": {"token": token}}).to_string();
        csi::PublishRequest {
            volume_id: format!("csi-{pod}"),
            target_path: target.display().to_string(),
            volume_capability: Some(csi::VolumeCapability {
                access_type: Some(AccessType::Mount(csi::Empty {})),
            }),
            volume_context: [
                ("service".to_owned(), service.to_owned()),
                ("csi.storage.k8s.io/serviceAccount.tokens".to_owned(), tokens),
            ]
            .into(),
        }
    }

    fn send(&self, request: csi::PublishRequest) -> Result<(), Status> {
        self.call(async |channel| NodeClient::new(channel).node_publish_volume(request).await)
            .map(drop)
    }

    fn publish(&self, pod: &str, service: &str, account: &str) -> Result<(), Status> {
        self.send(self.request(pod, service, &token(account, pod, "one")))
    }

    fn unpublish(&self, target: &Path) -> Result<(), Status> {
        let request = csi::UnpublishRequest {
            volume_id: "csi".to_owned(),
            target_path: target.display().to_string(),
        };
        self.call(async |channel| NodeClient::new(channel).node_unpublish_volume(request).await)
            .map(drop)
    }

    /// A container of `pod` that has the volume of `owner`, and the path of `pw` in it.
    fn container(&self, pod: &str, owner: &str) -> (Probe, PathBuf) {
        let test_env = self.machine.cluster.test_env();
        let at = self.dir().join(format!("in-{pod}"));
        fs::create_dir_all(&at).unwrap();
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation", "private", "sh", "-c"]);
        command.args([r#"mount --bind "$1" "$2" && exec "$3""#, "sh"]);
        command.arg(self.target(owner)).arg(&at).arg(probe_binary());
        let probe = Probe::start(test_env, pod, command).unwrap();
        let cgroup = test_env.cgroup().path().join(format!(
            "kubepods.slice/kubepods-pod{}.slice/c.scope",
            pod_uid(pod).replace('-', "_")
        ));
        fs::create_dir_all(&cgroup).unwrap();
        probe.join(&cgroup);
        (probe, at.join("pw"))
    }

    fn mounts_at(&self, pod: &str) -> usize {
        mountinfo::read()
            .unwrap()
            .iter()
            .filter(|mount| mount.mount_point == self.target(pod))
            .count()
    }

    fn pods(&self) -> String {
        self.machine.node.ok(["task", "ls", "--format", "{{.Pod}}"])
    }

    fn nodes(&self) -> String {
        self.machine.cluster.ok(["node", "ls", "--format", "{{.Hostname}} {{.Status}} {{.ID}}"])
    }
}

impl Drop for Kubelet {
    fn drop(&mut self) {
        for mount in mountinfo::read().unwrap() {
            if mount.mount_point.starts_with(self.dir().join("pods")) {
                let _gone =
                    rustix::mount::unmount(&mount.mount_point, rustix::mount::UnmountFlags::DETACH);
            }
        }
    }
}

#[track_caller]
fn assert_refused(outcome: Result<(), Status>, code: Code, words: &str) {
    let status = outcome.unwrap_err();
    assert!(status.code() == code && status.message().contains(words), "{status}");
}

#[test]
#[ignore = "needs root"]
fn repeated_calls_change_nothing() {
    let kubelet = Kubelet::start();
    let info = kubelet.call(async |channel| {
        RegistrationClient::new(channel).get_info(registration::Empty {}).await
    });
    assert_eq!(info.map(|info| [info.r#type, info.name]).unwrap(), ["CSIPlugin", "keyhole"]);
    for _ in 0..2 {
        kubelet.publish("a-1", "web", "shop/web").unwrap();
        assert_eq!((kubelet.mounts_at("a-1"), kubelet.pods().as_str()), (1, "shop/pod-a-1\n"));
    }
    assert_refused(
        kubelet.publish("a-1", "api", "shop/web"),
        Code::AlreadyExists,
        "another volume",
    );
    for _ in 0..2 {
        kubelet.unpublish(&kubelet.target("a-1")).unwrap();
        assert!(!kubelet.target("a-1").exists() && kubelet.pods().is_empty());
    }
    kubelet.unpublish(&kubelet.target("never")).unwrap();
}

#[test]
#[ignore = "needs root"]
fn invalid_calls_are_refused_and_leave_nothing() {
    let kubelet = Kubelet::start();
    let good = kubelet.request("1", "web", &token("shop/web", "1", "one"));
    let refused = |words, change: &dyn Fn(&mut csi::PublishRequest)| {
        let mut request = good.clone();
        change(&mut request);
        assert_refused(kubelet.send(request), Code::InvalidArgument, words);
    };
    refused("id is missing", &|request| request.volume_id.clear());
    refused("target path is missing", &|request| request.target_path.clear());
    refused("is not absolute", &|request| request.target_path += "/../../2/mount");
    refused("capability", &|request| request.volume_capability = None);
    refused("does not specify a service", &|request| {
        drop(request.volume_context.remove("service"))
    });
    refused("\"secret\"", &|request| {
        drop(request.volume_context.insert("secret".into(), "pw".into()))
    });
    refused("no token", &|request| request.volume_context.retain(|key, _| key == "service"));
    refused("belongs to another pod", &|request| {
        request.target_path = kubelet.target("2").display().to_string()
    });
    assert_refused(kubelet.unpublish(Path::new("")), Code::InvalidArgument, "target");
    assert_refused(kubelet.publish("1", "wbe", "shop/web"), Code::NotFound, "wbe");
    assert_eq!((kubelet.mounts_at("1"), kubelet.pods().as_str()), (0, ""));
}

#[test]
#[ignore = "needs root"]
fn the_manager_checks_the_token_of_a_pod() {
    let kubelet = Kubelet::start();
    let Machine { node, cluster } = &kubelet.machine;
    kubelet.machine.service("open", &["pw"]);
    let own = token("shop/web", "1", "one");
    for (service, token, words) in [
        ("web", token("shop/other", "1", "one"), "--pods-add shop/other web"),
        ("web", token("shop/web", "1", "two"), "runs on two"),
        ("web", own.replace(SIGNATURE, "forged"), "does not accept the token"),
        ("open", own, "--pods-add shop/web open"),
    ] {
        assert_refused(
            kubelet.send(kubelet.request("1", service, &token)),
            Code::FailedPrecondition,
            words,
        );
        assert_eq!((kubelet.mounts_at("1"), kubelet.pods().as_str()), (0, ""));
    }
    assert!(node.try_task("web", &[]).unwrap_err().stderr.contains("only for pods"));
    cluster.ok(["service", "update", "web", "--pods-add", "sh*/other"]);
    kubelet.publish("1", "web", "shop/other").unwrap();
    let (container, pw) = kubelet.container("1", "1");
    assert_eq!(container.text(&pw).unwrap(), "hunter2");
    cluster.ok(["service", "update", "web", "--pods-rm", "sh*/other"]);
    kubelet.machine.wait_until("the pod to lose its file", || container.text(&pw).is_err());
}

#[test]
#[ignore = "needs root"]
fn only_the_containers_of_the_pod_read_its_files() {
    let kubelet = Kubelet::start();
    kubelet.publish("a-1", "web", "shop/web").unwrap();
    let (own, pw) = kubelet.container("a-1", "a-1");
    assert_eq!(own.text(&pw).unwrap(), "hunter2");
    let volume = pw.parent().unwrap();
    own.stat(volume.join("kubernetes.io/serviceaccount")).unwrap();
    assert!(!own.names(volume).unwrap().contains(&"kubernetes.io".to_owned()));
    let (foreign, pw) = kubelet.container("b-2", "a-1");
    assert!(foreign.text(pw).is_err());
    assert!(kubelet.machine.node.outsider().text(kubelet.target("a-1").join("pw")).is_err());
}

#[test]
#[ignore = "needs root"]
fn a_pod_keeps_what_a_container_that_has_exited_has_read() {
    let kubelet = Kubelet::start();
    let machine = &kubelet.machine;
    kubelet.publish("a-1", "web", "shop/web").unwrap();
    let state =
        || machine.cluster.ok(["secret", "status", "--format", "{{.State}}: {{.LastRead}}", "pw"]);
    let (init, pw) = kubelet.container("a-1", "a-1");
    init.text(&pw).unwrap();
    drop(init);
    machine.rotate("pw", "new");
    machine.wait_until("the pod to be outdated", || state().contains("init container"));
    assert!(state().starts_with("outdated: version 1"), "{}", state());
    let (app, pw) = kubelet.container("a-1", "a-1");
    app.text(&pw).unwrap();
    assert!(state().starts_with("current"), "{}", state());
}

#[test]
#[ignore = "needs root"]
fn without_a_manager_only_the_same_service_account_starts() {
    let mut kubelet = Kubelet::start();
    kubelet.publish("1", "web", "shop/web").unwrap();
    kubelet.machine.cluster.stop(Signal::KILL);
    kubelet.publish("1", "web", "shop/web").unwrap();
    assert_refused(kubelet.publish("2", "wbe", "shop/web"), Code::Unavailable, "manager");
    assert_refused(kubelet.publish("3", "web", "shop/other"), Code::Unavailable, "manager");
    kubelet.publish("4", "web", "shop/web").unwrap();
    let (container, pw) = kubelet.container("4", "4");
    assert_eq!(container.text(&pw).unwrap(), "hunter2");
    kubelet.machine.cluster.resume();
    let tasks = ["service", "ps", "web", "-f", "desired-state=running", "--format", "{{.Pod}}"];
    kubelet.machine.wait_until("the manager to know both", || {
        kubelet.machine.cluster.ok(tasks).lines().count() == 2
    });
}

#[test]
#[ignore = "needs root"]
fn a_volume_that_no_container_has_stays_over_a_restart() {
    let mut kubelet = Kubelet::start();
    kubelet.publish("1", "web", "shop/web").unwrap();
    kubelet.machine.node.stop(Signal::TERM);
    kubelet.machine.node.resume();
    kubelet.machine.wait_until("the volume to be back", || kubelet.target("1").join("pw").exists());
    let (container, pw) = kubelet.container("1", "1");
    assert_eq!(container.text(&pw).unwrap(), "hunter2");
}

#[test]
#[ignore = "needs root"]
fn a_running_pod_gets_its_files_back_or_is_told_to_go() {
    let mut kubelet = Kubelet::start();
    kubelet.publish("1", "web", "shop/web").unwrap();
    let (container, pw) = kubelet.container("1", "1");
    let cluster = &kubelet.machine.cluster;
    let has_file = || container.text(&pw).is_ok_and(|text| text == "hunter2");
    let comes_back = || kubelet.publish("1", "web", "shop/web").is_ok() && has_file();
    cluster.ok(["service", "rm", "--force", "web"]);
    kubelet.machine.wait_until("the pod to lose its file", || !has_file());
    cluster.ok(["service", "create", "web", "--secret", "pw", "--pods", "shop/web"]);
    kubelet.machine.wait_until("the file of the new service", comes_back);

    cluster.ok(["node", "rm", "--force", "one"]);
    kubelet
        .machine
        .wait_until("the node to join again", || kubelet.nodes().starts_with("one Ready"));
    kubelet.machine.wait_until("the file from the new node", comes_back);
    kubelet.machine.rotate("pw", "next");
    let state = cluster.ok(["secret", "status", "pw", "--format", "{{.Pod}} {{.State}}"]);
    assert_eq!(state, "shop/pod-1 outdated\n");

    // The keeper would wait for a successor.
    let keeper = kubelet.machine.node.supervisor();
    kill_process(Pid::from_raw(keeper.children()[0]).unwrap(), Signal::TERM).unwrap();
    kubelet.machine.node.stop(Signal::TERM);
    fs::remove_dir_all(kubelet.machine.node.data()).unwrap();
    kubelet.machine.node.resume();
    assert_refused(
        kubelet.publish("1", "web", "shop/web"),
        Code::FailedPrecondition,
        "delete the pod",
    );
}

#[test]
#[ignore = "needs root"]
fn no_read_fails_when_a_keeper_takes_over_or_gives_up() {
    let mut kubelet = Kubelet::start();
    kubelet.publish("1", "web", "shop/web").unwrap();
    let (container, pw) = kubelet.container("1", "1");
    let held = container.open(&pw, libc::O_RDONLY).unwrap();
    // A new mount could not have the value again, and would not serve the open file.
    kubelet.machine.cluster.stop(Signal::KILL);
    let reads = || {
        assert_eq!(container.text(&pw).unwrap(), "hunter2");
        assert_eq!(container.pread(held, 9, 0).unwrap(), b"hunter2");
    };
    let node = &mut kubelet.machine.node;
    for end in [Signal::KILL, Signal::TERM] {
        let mut next = Daemon::start(node.test_env(), "next", node.start_command());
        next.wait_for_word("serving");
        reads();
        kill_process(Pid::from_raw(next.children()[0]).unwrap(), Signal::KILL).unwrap();
        reads();
        next.signal(end);
        next.wait();
        reads();
    }
    let mut next = Daemon::start(node.test_env(), "next", node.start_command());
    next.wait_for_word("serving");
    assert!(node.stop(Signal::TERM).success());
    reads();
    kubelet.publish("1", "web", "shop/web").unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_stopped_keeper_serves_until_it_has_a_successor_or_no_pod_runs() {
    let mut kubelet = Kubelet::start();
    kubelet.publish("1", "web", "shop/web").unwrap();
    let (container, pw) = kubelet.container("1", "1");
    let held = container.open(&pw, libc::O_RDONLY).unwrap();
    let node = &mut kubelet.machine.node;
    node.supervisor().signal(Signal::TERM);
    node.supervisor().wait_for_word("successor");
    assert_eq!(container.text(&pw).unwrap(), "hunter2");

    let mut next = Daemon::start(node.test_env(), "next", node.start_command());
    next.wait_for_word("serving");
    assert!(node.supervisor().wait().success());
    next.signal(Signal::TERM);
    next.wait_for_word("successor");
    assert_eq!(container.pread(held, 9, 0).unwrap(), b"hunter2");
    // As in a shutdown, no kubelet removes the volume.
    drop(container);
    assert!(next.wait().success());
}

#[test]
#[ignore = "needs root"]
fn a_node_joins_only_with_its_own_account_and_goes_with_its_machine() {
    let mut kubelet = Kubelet::start();
    let first = kubelet.nodes();
    assert!(first.starts_with("one "), "its name comes from its token: {first}");
    let file = kubelet.dir().join("token");
    fs::write(&file, token("keyhole/keyhole-manager", "0", "two")).unwrap();
    kubelet.api.objects().machines = ["two".to_owned()].into();
    // A new leader looks at once.
    kubelet.machine.cluster.restart(Signal::KILL);
    for account in ["keyhole/keyhole-manager", "shop/keyhole-node"] {
        fs::write(&file, token(account, "0", "two")).unwrap();
        let refusal = format!("the service account {account} may not join as a node");
        kubelet
            .machine
            .wait_until(&refusal, || kubelet.machine.node.test_env().logs().contains(&refusal));
        assert_eq!(kubelet.nodes(), "");
    }
    fs::write(&file, token("keyhole/keyhole-node", "0", "two")).unwrap();
    kubelet
        .machine
        .wait_until("the node to join again", || kubelet.nodes().starts_with("two Ready"));
}

#[test]
#[ignore = "needs root"]
fn the_status_says_when_kubernetes_refuses_the_manager_and_no_pod_is_admitted() {
    let mut kubelet = Kubelet::start();
    kubelet.api.objects().is_forbidden = true;
    kubelet.machine.cluster.restart(Signal::KILL);
    let status = || kubelet.machine.cluster.keyhole(["status", "--format", "json"]).stdout;
    kubelet
        .machine
        .wait_until("the status to say it", || status().contains("the role lacks this verb"));
    assert_refused(
        kubelet.publish("1", "web", "shop/web"),
        Code::Unavailable,
        "the role lacks this verb",
    );
    assert_eq!(kubelet.nodes().lines().count(), 1, "no list of machines, so none is removed");
    kubelet.api.objects().is_forbidden = false;
    kubelet.machine.wait_until("the status to forget it", || !status().contains("Kubernetes"));
}

#[test]
#[ignore = "needs root"]
fn status_reports_a_daemon_set_that_matches_no_machine() {
    let kubelet = Kubelet::start();
    kubelet.api.objects().daemon_set_status = json!({"desiredNumberScheduled": 0});
    // The manager grants a new DaemonSet about a minute.
    wait::until_within(Duration::from_secs(120), "the problem", || {
        let status = kubelet.machine.cluster.keyhole(["status", "--format", "json"]).stdout;
        if status.contains("DaemonSet matches no machine") { Ok(()) } else { Err(status) }
    });
}

#[test]
#[ignore = "needs root"]
fn one_volume_gives_each_namespace_its_own_service() {
    let kubelet = Kubelet::start();
    kubelet.machine.secret("test-pw", "for staging");
    let create = "service create staging-web --secret source=test-pw,target=pw --pods */web";
    kubelet.machine.cluster.ok(create.split(' '));
    let refusal = kubelet.publish("1", "web", "staging/web").unwrap_err();
    assert!(
        refusal.message().contains("$(NAMESPACE)") && !refusal.message().contains("--pods-add"),
        "{refusal}"
    );
    assert_refused(
        kubelet.publish("2", "$(NAMESPACE)-web", "shop/web"),
        Code::NotFound,
        "shop-web",
    );
    kubelet.publish("3", "$(NAMESPACE)-web", "staging/web").unwrap();
    let (container, pw) = kubelet.container("3", "3");
    assert_eq!(container.text(&pw).unwrap(), "for staging");
}

#[test]
#[ignore = "needs root"]
fn a_pod_logs_in_as_the_operator_of_its_service_account() {
    let kubelet = Kubelet::start();
    let cluster = &kubelet.machine.cluster;
    let directory = cluster.test_env().dir();
    let record = kubelet.api.objects().config_map.clone().unwrap();
    fs::write(directory.join("pod.crt"), record["data"]["ca.crt"].as_str().unwrap()).unwrap();
    let as_pod = |token: &str, words: &str| {
        fs::write(directory.join("pod.token"), token).unwrap();
        let mut command = std::process::Command::new(keyhole_tests::keyhole_binary());
        let options =
            format!("-H tcp://{} --ca pod.crt --pod-token pod.token {words}", cluster.address());
        command.args(options.split(' ')).current_dir(directory);
        let output = keyhole_tests::run(command, b"");
        if output.code == 0 { Ok(output.stdout) } else { Err(output.stderr) }
    };
    cluster.ok("operator create ci --role auditor --pods ci/deploy".split(' '));
    let own = token("ci/deploy", "1", "one");
    assert_eq!(as_pod(&own, "secret ls --format {{.Name}}").unwrap(), "pw\n");
    assert!(!cluster.keyhole(["status"]).stdout.contains("operator"));

    // The API server may close an idle connection just as a call uses it, so the manager repeats the call.
    kubelet.api.objects().drops_next_review = true;
    as_pod(&own, "secret ls").unwrap();
    assert!(!kubelet.api.objects().drops_next_review, "no token was reviewed");

    for (token, words, why) in [
        (&own, "service rm --force web", "auditor"),
        (&own.replace(SIGNATURE, "forged"), "secret ls", "does not accept the token"),
        (&token("shop/deploy", "1", "one"), "secret ls", "is no operator"),
    ] {
        assert!(as_pod(token, words).unwrap_err().contains(why), "{why}");
    }
    cluster.ok("operator create all --role admin --pods ci/*".split(' '));
    assert!(as_pod(&own, "secret ls").unwrap_err().contains("several operators"));
}

#[test]
#[ignore = "needs root"]
fn a_manager_from_before_a_recovery_does_not_start() {
    let mut kubelet = Kubelet::start();
    kubelet.machine.cluster.stop(Signal::TERM);
    let mut record = kubelet.api.objects().config_map.take().unwrap();
    assert_eq!(record["data"]["incarnation"], "1");
    record["data"]["incarnation"] = "2".into();
    kubelet.api.objects().config_map = Some(record);
    assert!(kubelet.machine.cluster.fails_to_start().contains("recovered or restored without it"));
}

#[test]
#[ignore = "needs root"]
fn a_slow_manager_does_not_undo_the_start_of_a_pod() {
    let kubelet = Kubelet::start();
    let api = &kubelet.api;
    let is_stalled = std::sync::Barrier::new(2);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _stalled = api.objects();
            is_stalled.wait();
            // Longer than a container engine would wait.
            std::thread::sleep(Duration::from_secs(7));
        });
        is_stalled.wait();
        kubelet.publish("1", "web", "shop/web").unwrap();
    });
}
