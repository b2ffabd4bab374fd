"""Random good and bad values for a Deployment, judged by a client (G38 and G40). See tests/tests/rollouts/random_values.rs."""

import os
import random
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

from cluster import Cluster
from deployment import MONITOR_SECONDS, Deployment
from wait import until

# The replicas, what somebody else does during the first rollout, and the fewest replicas that must answer.
SETTINGS = [
    (3, "true", 2),
    (1, "true", 1),
    (3, "kubectl scale -n shop deployment/{name} --replicas 2", 1),
    (3, "kubectl set env -n shop deployment/{name} RELEASE=2", 2),
    (1, "kubectl set env -n shop deployment/{name} RELEASE=2", 1),
    (2, "kubectl scale -n shop deployment/{name} --replicas 3", 1),
    (1, "kubectl scale -n shop deployment/{name} --replicas 2", 1),
    (3, "kubectl get pods -n shop -l app={name} -o name | sed -n 2p | xargs kubectl delete -n shop --ignore-not-found", 1),
]


class Faults:
    """Several seeds share the cluster, so each has to know of the others' faults."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.lock = threading.Lock()
        self.count = 0

    def inject(self, kind: str) -> None:
        cluster = self.cluster
        with self.lock:
            self.count += 1
            if kind == "worker":
                cluster.worker.run(f"kill -KILL {cluster.node_processes()[2]}")
            else:
                leader = cluster.run("keyhole manager ls --format '{{.Hostname}} {{.Status}}' | grep Leader").split()[0]
                for pid in cluster.worker.run("pgrep -f '^keyhole manager run'").split():
                    if cluster.worker.run(f"nsenter -u -t {pid} hostname") == leader:
                        cluster.worker.run(f"kill -KILL {pid}")
                # The kubelet would wait longer and longer before it restarts the same pod.
                cluster.run(f"kubectl delete pod -n keyhole {leader} --now")
            cluster.await_keyhole()


class Seed:
    def __init__(self, faults: Faults, seed: int) -> None:
        self.faults = faults
        self.cluster = faults.cluster
        self.choices = random.Random(seed)
        name = f"seed{seed}"
        replicas, interference, self.min_serving = SETTINGS[seed % len(SETTINGS)]
        self.interference = interference.format(name=name)
        with faults.lock:
            self.web = Deployment(self.cluster, name, replicas)
        if seed // len(SETTINGS) % 2:
            self.cluster.run(f"kubectl create pdb -n shop {name} --selector app={name} --min-available {self.min_serving}")

    def change(self, command: str, limit: int, meanwhile: str = "true") -> tuple[int, str]:
        """Only a fault may interrupt the wait, which then continues."""
        kind = self.choices.choice(["leader", "worker", None, None])
        delay = self.choices.uniform(0, 8)
        wait = f"keyhole secret status -q {self.web.name} --wait=read --wait-timeout {limit}s"
        with self.faults.lock:
            faults = self.faults.count
            self.cluster.run(command)
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(self.cluster.attempt, wait)
            time.sleep(delay)
            self.cluster.run(meanwhile)
            if kind:
                self.faults.inject(kind)
        code, output = waiting.result()
        while code != 0 and self.faults.count != faults and "roll back" not in output:
            with self.faults.lock:
                faults = self.faults.count
            code, output = self.cluster.attempt(wait)
        return code, f"{command} with the fault {kind}: {output}"

    def expect_success(self, command: str, value: str, meanwhile: str = "true") -> None:
        # After a fallback, a rollback changes no file, so no pod has anything to prove.
        evidence = "read version" if "rollback" in command and "fallback" in self.web.problems() else "stayed healthy"
        code, output = self.change(command, 120, meanwhile)
        assert code == 0 and evidence in output and "warning" not in output, output
        assert set(self.web.served()) == {value}, output
        # Somebody else's rollout, or the roll after a rollback, may still be under way.
        if meanwhile != "true" or self.web.replicas == 1:
            self.web.await_ready()
        wanted = self.cluster.get(f"-n shop deployment/{self.web.name}")["spec"]["replicas"]
        assert self.web.served() == [value] * wanted, output

    def expect_failure(self) -> None:
        value = self.choices.choice(["exit", "late", "hang"])
        self.set_failure_action("default")
        code, output = self.change(self.web.rotation(value), 12 if value == "hang" else 120)
        assert code == 1 and (value == "hang" or "fell back" in output), output
        with self.faults.lock:
            assert self.web.problems() & {"fallback", "rollout"}, output
        if value != "hang":
            # An attempt would take one pod out while this test deletes another.
            self.set_failure_action("pause")
            status = f"keyhole secret status {self.web.name} 2>&1 | grep 'has recovered'"
            until("no attempt", lambda: self.cluster.run(status), 120)
            self.walk_away()

    def set_failure_action(self, action: str) -> None:
        with self.faults.lock:
            self.cluster.run(f"keyhole service update --update-failure-action {action} {self.web.name}")

    def walk_away(self) -> None:
        """Nobody reacts to the failure, while Kubernetes adds a pod, and replaces one as in a drain."""
        deployment = f"-n shop deployment/{self.web.name}"
        wanted = self.cluster.get(deployment)["spec"]["replicas"]
        self.await_serving(wanted)
        self.cluster.run(f"kubectl scale {deployment} --replicas {wanted + 1}")
        self.await_serving(wanted + 1)
        self.cluster.run(f"kubectl delete pod -n shop {min(self.web.pods())}")
        self.await_serving(wanted + 1)
        self.cluster.run(f"kubectl scale {deployment} --replicas {wanted}")
        self.await_serving(wanted)

    def await_serving(self, count: int) -> None:
        self.web.await_ready()
        until("the working value", lambda: self.web.served() == ["better"] * count)

    def run(self) -> None:
        web = self.web
        web.await_ready()
        web.start_client()
        first = web.pods().keys()
        self.expect_success(web.rotation("better"), "better", self.interference)
        assert not first & web.pods().keys(), "the pods are replaced, and not restarted in place"
        until("a clean status", lambda: not web.problems())
        for _ in range(self.choices.randint(1, 2)):
            self.expect_failure()
        if self.choices.randrange(3):
            self.expect_success(f"keyhole secret rollback --to 2 {web.name}", "better")
        else:
            self.expect_success(web.rotation("best"), "best")
        served = web.stop_client()
        assert min(map(len, served)) >= self.min_serving, f"{web.name}: {served}"
        with self.faults.lock:
            web.remove()
        print(f"  {web.name} has passed", flush=True)


def rollouts(cluster: Cluster) -> None:
    is_soak = "KEYHOLE_SOAK" in os.environ
    chosen = os.environ.get("KEYHOLE_SEED")
    seeds = [int(seed) for seed in chosen.split(",")] if chosen else list(range(30 if is_soak else 3))
    faults = Faults(cluster)

    def passes(seed: int) -> bool:
        try:
            Seed(faults, seed).run()
        except AssertionError:
            print(f"  seed{seed} has failed: {traceback.format_exc()}", flush=True)
            return False
        return True

    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(passes, seeds))
    assert all(results), f"{results.count(False)} seeds have failed"
    if is_soak:
        report_added_time(cluster)


def report_added_time(cluster: Cluster) -> None:
    web = Deployment(cluster, "timed")
    web.await_ready()
    began = time.monotonic()
    for pod in web.pods():
        cluster.run(f"kubectl delete pod -n shop {pod}")
        web.await_ready()
    by_hand = time.monotonic() - began
    cluster.run(f"{web.rotation('timed')} --wait=read")
    rollout = time.monotonic() - began - by_hand - 3 * MONITOR_SECONDS
    print(f"  three restarts take {by_hand:.1f} s by hand, and {rollout:.1f} s beside the monitor periods in a rollout")
    web.remove()
