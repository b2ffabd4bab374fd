"""A real Kubernetes on booted machines, and the commands that many scenes need."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from machine import Machine
from wait import until

NODES = "-n keyhole -l app.kubernetes.io/component=node"
MANAGERS = "-n keyhole -l app.kubernetes.io/component=manager"
SECRET = "/run/secrets/db_password"
TOKEN = "/run/secrets/kubernetes.io/serviceaccount/token"


def container(script: str = "sleep infinity", name: str = "app", **fields: Any) -> dict[str, Any]:
    """A container with the volume at /run/secrets, unless `fields` says otherwise."""
    mounts = [{"name": "s", "mountPath": "/run/secrets"}]
    return {"name": name, "image": "busybox:1.37", "command": ["sh", "-c", script], "volumeMounts": mounts, **fields}


def volume(service: str, **attributes: str) -> dict[str, Any]:
    csi = {"driver": "keyhole", "readOnly": True, "volumeAttributes": {"service": service, **attributes}}
    return {"name": "s", "csi": csi}


class Cluster(Machine):
    """The control plane's machine, on which the operator types, too."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, "control-plane")
        self.home = self.shared / "home"
        self.workers: dict[int, Machine] = {}

    def boot(self) -> None:
        super().boot()
        self.run("tests/kubernetes/control-plane")

    @property
    def worker(self) -> Machine:
        """The only one, as in most scenes."""
        [only] = self.workers.values()
        return only

    def add_worker(self, number: int) -> None:
        """After `cut_off`, this boots the same disk."""
        worker = self.workers[number] = Machine(self.shared.parent, f"node-{number}")
        worker.boot()
        link = ["ip", "link", "add", worker.name, "netns", self.init_pid, "type", "veth"]
        subprocess.run([*link, "peer", "name", "eth0", "netns", worker.init_pid], check=True)
        self.run(f"ip address add 10.0.{number}.1/24 dev {worker.name} && ip link set {worker.name} up")
        self.run(f"ip route add 10.244.{number}.0/24 via 10.0.{number}.2")
        worker.run(f"tests/kubernetes/worker {number}")
        until("the kubelet", lambda: self.run(f"kubectl wait node/{worker.name} --for condition=Ready"), 180)

    def cut_off(self, number: int) -> None:
        """The machine vanishes without a last packet, and Kubernetes is not told."""
        self.run(f"ip link delete node-{number}")
        self.workers.pop(number).cut_power()

    def get(self, what: str) -> Any:
        return json.loads(self.run(f"kubectl get -o json {what}"))

    def inside(self, pod: str, script: str, name: str = "app") -> str:
        return self.run(f"kubectl exec -i -n shop {pod} -c {name} -- sh", script)

    def create_pod(self, name: str, **spec: Any) -> None:
        """A pod in the namespace shop, by default with the service web."""
        defaults = {"serviceAccountName": "web", "containers": [container()], "volumes": [volume("web")]}
        spec = {**defaults, "terminationGracePeriodSeconds": 0, **spec}
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "shop"}, "spec": spec}
        self.run("kubectl create --validate=false -f -", json.dumps(pod))

    def start_pod(self, name: str, **spec: Any) -> None:
        self.create_pod(name, **spec)
        self.run(f"kubectl wait -n shop pod/{name} --for condition=Ready --timeout 90s")

    def rotate(self, value: str) -> None:
        self.run("keyhole secret rotate --wait db_password -", value)

    def await_keyhole(self) -> None:
        """An offline node does not fail `--check`, and it may reconnect seconds after the managers are back."""
        voters = "keyhole cluster status --check && keyhole manager ls --format '{{.Role}}'"
        until("three managers", lambda: self.run(voters).split() == ["ok", "Voter", "Voter", "Voter"])
        ready = {f"{worker.name} Ready" for worker in self.workers.values()}
        nodes = "keyhole node ls --format '{{.Hostname}} {{.Status}}'"
        until("the nodes", lambda: ready <= set(self.run(nodes).splitlines()), 120)

    def node_pod(self) -> str:
        """Waits until the machine has one node, which is ready and of the newest template."""
        self.run("kubectl rollout status -n keyhole daemonset/keyhole-node --timeout 120s")
        until("the previous node to end", lambda: len(self.get(f"pods {NODES}")["items"]) == 1)
        return str(self.get(f"pods {NODES}")["items"][0]["metadata"]["name"])

    def node_processes(self) -> list[str]:
        """The keeper, the supervisor and the worker, by their pids on the machine."""
        pids = [self.worker.run("pgrep --oldest --full '^keyhole node run'")]
        for _ in range(2):
            pids.append(self.worker.run(f"pgrep --oldest --parent {pids[-1]}"))
        return pids

    def report(self) -> str:
        logs = "kubectl logs -n keyhole -l app.kubernetes.io/name=keyhole --prefix --tail 25"
        events = "kubectl get events -A --field-selector type=Warning --sort-by .metadata.creationTimestamp | tail -n 20"
        return self.attempt(f"set +e; kubectl get pods,pvc -A -o wide; {events}; {logs}; keyhole status")[1]


@contextmanager
def no_read_fails(cluster: Cluster) -> Iterator[None]:
    loop = f"while [ ! -e /tmp/stop ]; do cat {SECRET} {TOKEN} >/dev/null && echo read; usleep 30000; done 2>&1; echo end"
    cluster.start_pod("reader", containers=[container(f"{loop}; sleep infinity")])
    yield
    cluster.inside("reader", "touch /tmp/stop")
    until("the reader's end", lambda: cluster.run("kubectl logs -n shop reader --tail 1") == "end")
    lines = cluster.run("kubectl logs -n shop reader").splitlines()
    assert set(lines) == {"read", "end"}, [line for line in lines if line != "read"]
    print(f"  none of {len(lines) - 1} reads has failed")
    cluster.run("kubectl delete pod -n shop reader")
