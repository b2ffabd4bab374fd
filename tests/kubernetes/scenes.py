"""What scripts/test-kubernetes tries. All scenes share one cluster, and each before `uninstall` leaves it working."""

import json
import os
import shutil
import subprocess
import sys
import time
from functools import partial
from pathlib import Path

import bench
import manual
import operations
import platforms
import policy
import pool
import restarts
import rollout
import templates
import window
from cluster import NODES, SECRET, TOKEN, Cluster, container, no_read_fails, volume
from manual import Section
from wait import until

ONE_FILE = [
    {"name": "s", "mountPath": "/run/secrets"},
    {"name": "s", "mountPath": "/etc/password", "subPath": "db_password"},
]


def install(cluster: Cluster) -> None:
    with policy.never_unrestricted(cluster):
        manual.type_sections(cluster, Section.INSTALL)
    manual.type_sections(cluster, Section.CONNECT, Section.MOUNT, Section.STAGING)
    # port-forward would end with its manager, and the Service has none for a moment when the kubelet restarts.
    managers = ",".join(f"keyhole-manager-{n}.keyhole-manager.keyhole.svc.cluster.local:7070" for n in range(3))
    cluster.run("umask 077; keyhole operator create tests --role admin --out tests.toml")
    cluster.run(f"keyhole context create tests --from tests.toml --managers {managers} && keyhole context use tests")
    cluster.run("kubectl delete pod -n shop web --now")
    # The other scenes mount at /run/secrets itself, which has to keep working.
    cluster.start_pod("web")
    cluster.await_keyhole()


def daily_work(cluster: Cluster) -> None:
    level = "pod-security.kubernetes.io/enforce"
    cluster.run(f"kubectl label namespace shop {level}=restricted")
    manual.type_sections(cluster, Section.RESTART, Section.PIPELINE, Section.OTHER_CHART)
    assert "Warning" not in cluster.run(f"kubectl label namespace ci {level}=restricted")
    cluster.run(f"kubectl delete -f api.yaml -f deploy.yaml && kubectl label namespace shop {level}-")
    cluster.run("keyhole service rm --force api shop-worker && keyhole secret rm api_key")


def chart(cluster: Cluster) -> None:
    assert cluster.worker.run("ps -o uid= -p $(pgrep -d, -f '^keyhole manager run')").split() == ["65532"] * 3
    assert cluster.get("-n keyhole pdb/keyhole-manager")["status"]["expectedPods"] == 3
    for account, verb in [("manager", "get secrets"), ("manager", "list configmaps"), ("node", "list nodes")]:
        cluster.refused(f"kubectl auth can-i -n keyhole {verb} --as system:serviceaccount:keyhole:keyhole-{account}")
    for pod in cluster.get("-n keyhole pods -l app.kubernetes.io/component!=grant")["items"]:
        port = pod["spec"]["containers"][0]["ports"][-1]["containerPort"]
        assert "keyhole_" in cluster.run(f"busybox wget -qO- {pod['status']['podIP']}:{port}/metrics")
    pod_cgroup = cluster.worker.run(f"grep ^0:: /proc/{cluster.node_processes()[0]}/cgroup")
    assert pod_cgroup.startswith("0::/kubepods.slice/kubepods-burstable.slice/"), pod_cgroup
    assert "KEYHOLE_NODE_RUN_MIN_CPU_WEIGHT=100" in cluster.run("kubectl set env -n keyhole daemonset/keyhole-node --list")
    render = "helm template keyhole packaging/kubernetes --kube-version 1.34.0 --set"
    assert "CPU_WEIGHT" not in cluster.run(f"{render} node.cpuWeight=0")
    assert "kind: ServiceMonitor" in cluster.run(f"{render} serviceMonitor.enabled=true")
    assert "replica" in cluster.refused(f"{render} manager.replica=5")


def joining(cluster: Cluster) -> None:
    """A second machine exists only in the API, and its node runs outside any pod."""
    metadata = {"name": "node-2", "labels": {"kubernetes.io/os": "linux"}}
    status = {"capacity": {"cpu": "1", "memory": "1Gi", "pods": "1"}}
    machine = {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status}
    cluster.run("kubectl create -f -", json.dumps(machine))
    pod = until("its pod", lambda: cluster.get(f"pods {NODES} --field-selector spec.nodeName=node-2")["items"])[0]
    folder = cluster.home / "node-2"
    folder.mkdir()
    for key, text in cluster.get("-n keyhole configmap/keyhole-ca")["data"].items():
        (folder / key).write_text(text)
    address = cluster.get("-n keyhole service/keyhole")["spec"]["clusterIP"]
    own = f"keyhole-node --bound-object-kind Pod --bound-object-name {pod['metadata']['name']}"
    manager = "keyhole-manager --bound-object-kind Pod --bound-object-name keyhole-manager-0"
    cluster.run(f"kubectl create token -n keyhole {own} > node-2/token")
    cluster.worker.run(
        "cd node-2;"
        f" keyhole node run --kubernetes . --join {address}:7070 --token-file token --data-dir data"
        " --mount secrets --control-socket n.sock --csi-socket csi.sock --volume-plugin none --own-namespaces"
        " --hostname node-1 >log 2>&1 & echo $! >pid"
    )

    def has_logged(words: str) -> bool:
        return words in (folder / "log").read_text()

    until("the refusal of another audience", partial(has_logged, "audiences"))
    for token, words in [
        (f"{manager} --audience keyhole", "keyhole/keyhole-manager may not join as a node"),
        ("keyhole-node --audience keyhole", "not bound to a pod"),
        (f"{own} --audience keyhole", "joined"),
    ]:
        cluster.run(f"kubectl create token -n keyhole {token} > node-2/next; mv node-2/next node-2/token")
        until(words, partial(has_logged, words))
    nodes = "keyhole node ls --format '{{.Hostname}}' | sort"
    assert cluster.run(nodes).split() == ["node-1", "node-2"]
    cluster.worker.run("kill $(cat node-2/pid); kubectl delete node node-2")
    cluster.run(f"kubectl delete pod -n keyhole {pod['metadata']['name']} --force --ignore-not-found")
    until("the node to be removed", lambda: cluster.run(nodes) == "node-1")


def foreign_pods(cluster: Cluster) -> None:
    cluster.run("kubectl create serviceaccount -n shop other; keyhole service create open --any-node --secret db_password")
    forged = volume("web", **{"csi.storage.k8s.io/serviceAccount.name": "web"})
    cluster.create_pod("other", serviceAccountName="other", volumes=[forged])
    cluster.create_pod("open", volumes=[volume("open")])
    cluster.create_pod("typo", volumes=[volume("wbe")])

    def waits_with(pod: str, words: str) -> bool:
        described = cluster.run(f"kubectl describe pod -n shop {pod}")
        return "ContainerCreating" in described and words in described

    for pod, words in [("other", "--pods-add shop/other web"), ("open", "--pods-add shop/web open"), ("typo", "wbe not")]:
        until(f"{pod} to say why it waits", partial(waits_with, pod, words))
    problems = json.loads(cluster.run("keyhole status --format json"))["Problems"]
    assert {problem["Name"] for problem in problems if problem["Kind"] == "refused"} == {"web", "open", "wbe"}, problems
    in_node = f"kubectl exec -n keyhole {cluster.node_pod()} -- keyhole"
    assert "only for pods" in cluster.refused(f"{in_node} run --service web -- keyhole version")
    cluster.run("keyhole service update web --pods-add 'shop/o*'")
    cluster.run("kubectl wait -n shop pod/other --for condition=Ready --timeout 90s")
    cluster.inside("other", f"cat {SECRET}")
    cluster.run("keyhole service update web --pods-rm 'shop/o*'")
    until("the pod to lose its file", lambda: cluster.inside("other", f"cat {SECRET} || echo lost").endswith("lost"))
    cluster.run("kubectl delete pod -n shop other open typo && keyhole service rm --force open")


def isolation(cluster: Cluster) -> None:
    cluster.run("keyhole service create told --secret db_password --pods shop/web --on-rotate signal:HUP")
    listener = f"trap 'echo HUP' HUP; cat {SECRET} >/dev/null; sleep infinity & while :; do wait; done"
    containers = [container(listener, volumeMounts=ONE_FILE), container(listener, "sidecar")]
    cluster.start_pod("told", containers=containers, volumes=[volume("told")])
    everything = container(listener, volumeMounts=[{"name": "s", "mountPath": "/machine"}])
    cluster.start_pod("curious", containers=[everything], volumes=[{"name": "s", "hostPath": {"path": "/"}}])
    folder = f"/var/lib/kubelet/pods/{cluster.get('-n shop pod/told')['metadata']['uid']}"
    for path in [f"{folder}/volumes/kubernetes.io~csi/s/mount/db_password", f"{folder}/volume-subpaths/s/app/1"]:
        cluster.inside("curious", f"test -f /machine{path} && ! cat /machine{path}")
        cluster.worker.run(f"test -f {path} && ! cat {path}")
    cluster.rotate("signalled")
    for name in ["app", "sidecar"]:
        until(f"the signal for {name}", partial(manual.says, cluster, f"kubectl logs -n shop told -c {name}", "HUP"))
    assert "HUP" not in cluster.run("kubectl logs -n shop curious")
    node = cluster.node_pod()
    for command in [
        f"kubectl exec -n keyhole {node} -- keyhole task ls",
        "keyhole service ps told",
        "keyhole secret status db_password || true",
        "cat /var/lib/keyhole/node/audit/*",
        "cat ../disks/*/manager/audit/*",
    ]:
        assert "shop/told" in cluster.worker.run(command), command
    assert cluster.inside("told", f"test -s {TOKEN} && ls -A /run/secrets") == "db_password"
    cluster.run("kubectl delete pod -n shop told curious && keyhole service rm --force told")


def canary(cluster: Cluster) -> None:
    cluster.run("keyhole secret create key -", "one")
    cluster.run("keyhole service create tried --secret key --pods shop/web --on-rotate signal:HUP")
    read = "read -r it </run/secrets/key; echo $it; [ $it != bad ] || exit 3"
    # A child that lasts would count as a holder of the old version.
    program = container(f"trap '{read}' HUP; {read}; while :; do usleep 50000; done")
    pods = ["first", "second"]
    for pod in pods:
        cluster.start_pod(pod, containers=[program], volumes=[volume("tried")])

    def have_read(*wanted: str) -> bool:
        """The values in the logs of the two running containers, in any order of the pods."""
        logs = [" ".join(cluster.run(f"kubectl logs -n shop {pod}").split()) for pod in pods]
        # If the canary has restarted just when the trial ends, it gets the signal, too.
        assert sorted("two" if log == "two two" else log for log in logs) == list(wanted), logs
        return True

    until("both pods to read", partial(have_read, "one", "one"))
    said = cluster.run("keyhole secret rotate --canary=2s --check 'echo checked $CANARY_POD' key -", "two")
    assert sum(f"checked shop/{pod}" in said for pod in pods) == 1, said
    until("both pods to read again", partial(have_read, "one two", "one two"))
    assert "version 2 stays" in cluster.refused("printf bad | keyhole secret rotate --canary=5s key -")
    until("one pod to run again, and the other to notice nothing", partial(have_read, "one two", "two"))
    cluster.run("kubectl delete pod -n shop first second && keyhole service rm --force tried && keyhole secret rm key")


def upgrades(cluster: Cluster) -> None:
    def roll_out(command: str = "kubectl rollout restart -n keyhole daemonset/keyhole-node") -> None:
        before = cluster.node_pod()
        cluster.run(command)
        assert cluster.node_pod() != before

    with no_read_fails(cluster):
        more = "--set manager.resources.requests.cpu=101m --set node.resources.requests.cpu=101m"
        roll_out(f"helm upgrade keyhole packaging/kubernetes -n keyhole {more}")
        cluster.run("kubectl rollout status -n keyhole statefulset/keyhole-manager --timeout 120s")
        roll_out(f"kubectl delete pod {NODES}")
        cluster.run("kubectl scale -n keyhole statefulset/keyhole-manager --replicas 0")
        cluster.run("kubectl wait -n keyhole pods -l app.kubernetes.io/component=manager --for delete")
        roll_out()
        for process in [1, 1, 1, 2]:
            cluster.worker.run(f"kill -KILL {until('all processes', cluster.node_processes)[process]}")
            cluster.inside("web", f"cat {SECRET}")
    cluster.run("kubectl scale -n keyhole statefulset/keyhole-manager --replicas 3")
    cluster.await_keyhole()
    cluster.start_pod("later")
    cluster.run("kubectl delete pod -n shop later")


def killed_container(cluster: Cluster) -> None:
    """Also with a file that was rotated away under its subPath."""
    cluster.start_pod("single", containers=[container("trap exit TERM; sleep infinity & wait", volumeMounts=ONE_FILE)])
    until("a rotation", lambda: cluster.run("keyhole secret rotate --wait db_password -", "killed"))
    keeper = cluster.node_processes()[0]
    read = f"cat {SECRET} {TOKEN} /etc/password >/dev/null 2>&1"
    watch = f"echo begun; while {read}; do usleep 9000; done; until {read}; do usleep 9000; done; cut -d' ' -f1 /proc/uptime"
    watcher = cluster.start(f'kubectl exec -n shop single -- timeout 90 sh -c "{watch}"', stdout=subprocess.PIPE)
    assert watcher.stdout and watcher.stdout.readline()
    cluster.worker.run(f"kill -KILL {keeper}")
    read_at = float(watcher.stdout.readline())
    ticks = int(cluster.worker.run(f"cut -d' ' -f22 /proc/{cluster.node_processes()[0]}/stat"))
    print(f"  the pod read again {read_at - ticks / os.sysconf('SC_CLK_TCK'):.2f} s after the node's start")
    cluster.run("kubectl exec -n shop single -- kill 1 || true")
    restarts = "kubectl get -n shop pod/single -o jsonpath={..restartCount}"
    until("the restart", lambda: cluster.run(restarts) == "1" and cluster.inside("single", "cat /etc/password") == "killed")
    cluster.run("kubectl delete pod -n shop single")


def restarted_kubelet(cluster: Cluster) -> None:
    tasks = "keyhole service ps web -q -f desired-state=running"
    until("the other tasks to end", lambda: len(cluster.run(tasks).split()) == 1)
    before = cluster.run(tasks)
    # Without controllers, a kubelet exits if its slices exist. It takes them for new if it cannot open these files.
    for_each = "for file in /sys/fs/cgroup/kubepods.slice/kubepods-{besteffort,burstable}.slice/cgroup.controllers"
    cluster.worker.run(f"{for_each}; do mount --bind /run/systemd/notify $file; done && systemctl restart kubelet")
    cluster.start_pod("later")
    cluster.worker.run(f"{for_each}; do umount $file; done")
    assert before in cluster.run(tasks) and cluster.inside("web", f"cat {SECRET}")
    cluster.run("kubectl delete pod -n shop later")


def lost_disks(cluster: Cluster) -> None:
    identity = "kubectl get -n keyhole configmap/keyhole-ca -o jsonpath={.data.cluster}"
    managers = "keyhole manager ls -q"
    before = cluster.run(identity)

    def is_replaced(lost: set[str]) -> bool:
        return len(set(cluster.run(managers).split()) - lost) == 1

    for number in range(3):
        lost = set(cluster.run(managers).split())
        cluster.run(f"kubectl delete -n keyhole pvc/data-keyhole-manager-{number} pod/keyhole-manager-{number}")
        until(f"manager {number} to join again", partial(is_replaced, lost))
        cluster.await_keyhole()
    assert cluster.run(identity) == before
    cluster.rotate("new disks")
    assert cluster.inside("web", f"cat {SECRET}") == "new disks"


def power_cut(cluster: Cluster) -> None:
    cluster.rotate("dark")
    cluster.cut_off(1)
    cluster.add_worker(1)
    until("the pod to read its secret", lambda: cluster.inside("web", f"cat {SECRET}") == "dark", 150)
    cluster.await_keyhole()
    assert cluster.run("keyhole node ls --format '{{.Hostname}}'") == "node-1"
    cluster.rotate("light")


def restore(cluster: Cluster) -> None:
    (cluster.home / "passphrase").write_text("correct horse battery staple")
    manual.type_sections(cluster, Section.MANUAL_BACKUP, Section.RESTORE)
    cluster.await_keyhole()
    cluster.rotate("restored")
    assert cluster.inside("web", f"cat {SECRET}") == "restored"


def unlocking(cluster: Cluster) -> None:
    folder = cluster.worker.path("/var/lib/unlock")
    folder.mkdir()
    shutil.copy(cluster.worker.path("/usr/bin/busybox"), folder)
    (folder / "mirror").write_text("#!/etc/keyhole/unlock/busybox sh\nexec /etc/keyhole/unlock/busybox rev\n")
    (folder / "mirror").chmod(0o755)
    values = "--set manager.unlock.program=mirror --set manager.unlock.volume.hostPath.path=/var/lib/unlock"
    cluster.run(f"helm upgrade keyhole packaging/kubernetes -n keyhole --reuse-values {values}")
    cluster.run("kubectl rollout status -n keyhole statefulset/keyhole-manager --timeout 120s")
    until("autolock", lambda: cluster.run("keyhole cluster update --autolock=true"))
    locked = "keyhole cluster status --format '{{range .Managers}}{{.StoreLocked}} {{end}}'"
    until("three locked stores", lambda: cluster.run(locked).split() == ["true"] * 3)
    cluster.run("kubectl delete pod -n keyhole -l app.kubernetes.io/component=manager")
    cluster.await_keyhole()
    cluster.rotate("unlocked")


def uninstall(cluster: Cluster) -> None:
    mounts = "grep fuse.keyhole /proc/self/mountinfo"
    cluster.worker.run(mounts)
    cluster.run("kubectl delete pod -n shop web --now")
    manual.type_sections(cluster, Section.UNINSTALL)
    until("all mounts to go", lambda: not cluster.worker.attempt(mounts)[1])


def user_namespaces(cluster: Cluster) -> None:
    cluster.run("keyhole service create mapped --secret source=db_password,uid=33,mode=0400 --pods shop/web")
    cluster.start_pod("mapped", hostUsers=False, volumes=[volume("mapped")], securityContext={"runAsUser": 33})
    assert cluster.inside("mapped", "cat /proc/self/uid_map").split()[1] != "0"
    read = f"cat {SECRET} {TOKEN} >/dev/null && stat -c %u {SECRET}"
    assert cluster.inside("mapped", read) == "33"
    keeper = cluster.node_processes()[0]
    cluster.worker.run(f"kill -KILL {keeper}")
    until("the next node", lambda: cluster.node_processes()[0] != keeper)
    until("the files to be back", lambda: cluster.inside("mapped", read) == "33")
    assert "4294967295" not in cluster.worker.run("cat /var/lib/keyhole/node/audit/*")


SCENES = [
    daily_work,
    chart,
    policy.narrow_right,
    platforms.values,
    platforms.stored_values,
    joining,
    foreign_pods,
    isolation,
    canary,
    rollout.rollouts,
    restarts.evictions,
    restarts.outage,
    restarts.single_replica,
    restarts.failed_job,
    templates.held_back,
    templates.staged_database,
    templates.blocked_rolls,
    platforms.pods,
    window.servers,
    operations.vault,
    operations.nightly_backup,
    operations.lost_quorum,
    operations.status,
    operations.failed_upgrade,
    upgrades,
    killed_container,
    restarted_kubelet,
    lost_disks,
    power_cut,
    restore,
    operations.stale_restore,
    unlocking,
    uninstall,
    platforms.previous_chart,
    platforms.gitops,
]
# `--quick` leaves these out.
SLOW = [
    templates.staged_database,
    templates.blocked_rolls,
    window.servers,
    restarts.single_replica,
    operations.vault,
    operations.lost_quorum,
    operations.status,
    operations.failed_upgrade,
    operations.stale_restore,
    platforms.previous_chart,
    platforms.gitops,
]


def main(folder: str, *names: str) -> None:
    if names == ("--quick",):
        names = tuple(scene.__name__ for scene in SCENES if scene not in SLOW)
    if names == ("--pool",):
        names = tuple(scene.__name__ for scene in pool.SCENES)
    known = {scene.__name__: scene for scene in [*SCENES, *pool.SCENES]}
    known |= {"--bench": bench.measure, "--user-namespaces": user_namespaces}
    if not set(names) <= set(known):
        sys.exit(f"test-kubernetes: there are only these scenes: {' '.join(known)}")
    manual.check_all_listed()
    cluster = Cluster(Path(folder))
    cluster.boot()
    cluster.add_worker(1)
    for scene in [install, *([known[name] for name in names] or SCENES)]:
        began = time.monotonic()
        try:
            scene(cluster)
        except Exception:
            print(f"test-kubernetes: {scene.__name__} has failed\n{cluster.report()}", flush=True)
            raise
        print(f"test-kubernetes: {scene.__name__} has passed in {time.monotonic() - began:.0f} s", flush=True)
    if not names:
        manual.check_all_typed()


if __name__ == "__main__":
    main(*sys.argv[1:])
