"""Random good and bad values for a Deployment, judged by a client (guarantee G38). See tests/tests/rollout.rs."""

import json
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from cluster import ROOT, Cluster, container, until, volume

APP = (ROOT / "tests/rollout/app.sh").read_text()
MONITOR_SECONDS = 3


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
                cluster.run(f"kill -KILL {cluster.node_processes()[2]}")
            else:
                leader = cluster.run("keyhole manager ls --format '{{.Hostname}} {{.Status}}' | grep Leader").split()[0]
                for pid in cluster.run("pgrep -f '^keyhole manager run'").split():
                    if cluster.run(f"nsenter -u -t {pid} hostname") == leader:
                        cluster.run(f"kill -KILL {pid}")
                # The kubelet would wait longer and longer before it restarts the same pod.
                cluster.run(f"kubectl delete pod -n keyhole {leader} --now")
                cluster.await_managers()
            until("the node", lambda: cluster.run("keyhole node ls --format '{{.Status}}'") == "Ready")


class Deployment:
    """Three replicas with a secret and a service of the same name. Only Keyhole protects them: there is no budget."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        cluster.run(f"echo good | keyhole secret create {name} -")
        options = f"--pods shop/web --on-rotate restart --update-monitor {MONITOR_SECONDS}s"
        cluster.run(f"keyhole service create {name} --secret source={name},target=pw {options}")
        probe = {"tcpSocket": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5}
        app = container(APP, args=["app", "8080"], readinessProbe=probe)
        pod = {"serviceAccountName": "web", "containers": [app], "volumes": [volume(name)]}
        template = {"metadata": {"labels": {"app": name}}, "spec": pod}
        spec = {"replicas": 3, "selector": {"matchLabels": {"app": name}}, "template": template}
        deployment = {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name}, "spec": spec}
        cluster.run("kubectl create -n shop --validate=false -f -", json.dumps(deployment))

    def await_ready(self) -> None:
        self.cluster.run(f"kubectl rollout status -n shop deployment/{self.name} --timeout 120s")

    def pods(self) -> dict[str, Any]:
        pods = self.cluster.get(f"pods -n shop -l app={self.name}")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods if "deletionTimestamp" not in pod["metadata"]}

    def served(self) -> list[str]:
        addresses = [pod["status"]["podIP"] for pod in self.pods().values()]
        return [self.cluster.run(f"busybox wget -qO- {address}:8080") for address in addresses]

    def problems(self) -> set[str]:
        status = json.loads(until("the status", lambda: self.cluster.run("keyhole status --format json")))
        return {problem["Kind"] for problem in status["Problems"] if problem["Name"] == self.name}

    def rotation(self, value: str) -> str:
        return f"echo {value} | keyhole secret rotate {self.name} -"

    def start_client(self) -> None:
        """The file has the addresses of all pods, also of those that are not ready."""
        name = self.name
        watch = f"kubectl get endpointslices -n shop -l kubernetes.io/service-name={name} --watch"
        form = """-o jsonpath='{.endpoints[*].addresses[0]}{"\\n"}'"""
        save = f"while read -r all; do printf '%s:8080 ' $all >{name}.new; mv {name}.new {name}.pods; done"
        self.cluster.run(f"kubectl expose -n shop deployment/{name} --port 8080 --cluster-ip None")
        self.cluster.run(f"{watch} {form} > >({save}) & echo $! >{name}.pids")
        until("the addresses", lambda: len(self.cluster.run(f"cat {name}.pods").split()) == 3)
        client = f"/usr/bin/python3 {ROOT}/tests/rollout/client.py {name}.pods"
        self.cluster.run(f"{client} >{name}.served & echo $! >>{name}.pids")
        until("the client", lambda: self.cluster.run(f"grep good {name}.served"))

    def stop_client(self) -> list[list[str]]:
        self.cluster.run(f"kill $(cat {self.name}.pids)")
        return [line.split() for line in (self.cluster.home / f"{self.name}.served").read_text().splitlines()]

    def remove(self) -> None:
        name = self.name
        self.cluster.run(f"kubectl delete -n shop deployment/{name} service/{name} --ignore-not-found")
        self.cluster.run(f"keyhole service rm --force {name} && keyhole secret rm {name}")


class Seed:
    def __init__(self, faults: Faults, seed: int) -> None:
        self.faults = faults
        self.cluster = faults.cluster
        self.choices = random.Random(seed)
        with faults.lock:
            self.web = Deployment(self.cluster, f"seed{seed}")

    def change(self, command: str, limit: int) -> tuple[int, str]:
        """Only a fault may interrupt the wait, which then continues."""
        kind = self.choices.choice(["leader", "worker", None, None])
        delay = self.choices.uniform(0, 8)
        wait = f"keyhole secret status -q {self.web.name} --wait=read --wait-timeout {limit}s"
        with self.faults.lock:
            faults = self.faults.count
            self.cluster.run(command)
        with ThreadPoolExecutor() as pool:
            waiting = pool.submit(self.cluster.attempt, wait)
            if kind:
                time.sleep(delay)
                self.faults.inject(kind)
        code, output = waiting.result()
        while code != 0 and self.faults.count != faults and "to roll back" not in output:
            with self.faults.lock:
                faults = self.faults.count
            code, output = self.cluster.attempt(wait)
        return code, f"{command} with the fault {kind}: {output}"

    def expect_success(self, command: str, value: str) -> None:
        code, output = self.change(command, 120)
        assert code == 0 and "stayed healthy" in output, output
        assert self.web.served() == [value] * 3, output

    def expect_failure(self) -> None:
        value = self.choices.choice(["exit", "late", "hang"])
        code, output = self.change(self.web.rotation(value), 12 if value == "hang" else 120)
        assert code == 1 and (value == "hang" or "paused" in output), output
        with self.faults.lock:
            assert self.web.problems() & {"restart", "rollout"}, output

    def run(self) -> None:
        web = self.web
        web.await_ready()
        web.start_client()
        first = web.pods().keys()
        self.expect_success(web.rotation("better"), "better")
        assert not first & web.pods().keys(), "the pods are evicted, and not restarted in place"
        until("a clean status", lambda: not web.problems())
        for _ in range(self.choices.randint(1, 2)):
            self.expect_failure()
        if self.choices.randrange(3):
            self.expect_success(f"keyhole secret rollback --to 2 {web.name}", "better")
        else:
            self.expect_success(web.rotation("best"), "best")
        served = web.stop_client()
        assert min(map(len, served)) >= 2, f"{web.name}: {served}"
        with self.faults.lock:
            web.remove()
        print(f"  {web.name} has passed", flush=True)


def rollouts(cluster: Cluster) -> None:
    is_soak = "KEYHOLE_SOAK" in os.environ
    seeds = [int(os.environ["KEYHOLE_SEED"])] if "KEYHOLE_SEED" in os.environ else list(range(30 if is_soak else 1))
    faults = Faults(cluster)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda seed: Seed(faults, seed).run(), seeds))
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


def evictions(cluster: Cluster) -> None:
    """A budget holds an eviction back. A canary restarts in place, and so does any pod without the right to evict."""
    web = Deployment(cluster, "budget")
    cluster.run("kubectl scale -n shop deployment/budget --replicas 2")
    web.await_ready()
    pods = web.pods().keys()
    cluster.run("kubectl create pdb -n shop budget --selector app=budget --min-available 2")
    cluster.run(f"{web.rotation('tried')} --canary=1s")
    until("the refusal", lambda: "disruption budget" in cluster.run("keyhole status --format json"))
    assert sorted(web.served()) == ["good", "tried"] and web.pods().keys() == pods

    def allow(verb: str) -> None:
        patch = json.dumps([{"op": "replace", "path": "/rules/3/verbs", "value": [verb]}])
        cluster.run(f"kubectl patch clusterrole keyhole-manager --field-manager helm --type json -p '{patch}'")

    allow("get")
    said = cluster.run("keyhole secret status budget --wait=read --wait-timeout 100s")
    assert "pods restart in place" in said and web.served() == ["tried"] * 2 and web.pods().keys() == pods, said
    allow("create")
    cluster.run("kubectl delete pdb -n shop budget")
    web.remove()
