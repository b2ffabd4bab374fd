"""The Kubernetes of ./up, and the commands that the scenes run on its machine."""

import json
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
NODES = "-n keyhole -l app.kubernetes.io/component=node"
SECRET = "/run/secrets/db_password"
TOKEN = "/run/secrets/kubernetes.io/serviceaccount/token"
T = TypeVar("T")


def until(what: str, ask: Callable[[], T], seconds: float = 60) -> T:
    """Asks until the answer is true. A failed command counts as false."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            answer = ask()
            if answer:
                return answer
            missing = repr(answer)
        except AssertionError as error:
            missing = str(error)
        assert time.monotonic() < deadline, f"waited {seconds} s for {what}: {missing}"
        time.sleep(0.3)


def container(script: str = "sleep infinity", name: str = "app", **fields: Any) -> dict[str, Any]:
    """A container with the volume at /run/secrets, unless `fields` says otherwise."""
    mounts = [{"name": "s", "mountPath": "/run/secrets"}]
    return {"name": name, "image": "busybox:1.37", "command": ["sh", "-c", script], "volumeMounts": mounts, **fields}


def volume(service: str, **attributes: str) -> dict[str, Any]:
    csi = {"driver": "keyhole", "readOnly": True, "volumeAttributes": {"service": service, **attributes}}
    return {"name": "s", "csi": csi}


class Cluster:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.variables: dict[str, str] = {}
        self.home = folder / "home"
        self.home.mkdir(exist_ok=True)
        if not (self.home / "packaging").exists():
            (self.home / "packaging").symlink_to(ROOT / "packaging")

    def boot(self) -> None:
        subprocess.run([HERE / "up", self.folder], check=True)

    def cut_power(self) -> None:
        subprocess.run([HERE / "down", "--keep", self.folder], check=True)

    def start(self, command: str, **streams: Any) -> "subprocess.Popen[str]":
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.home), **self.variables}
        arguments = [str(self.folder / "enter"), "bash", "-o", "pipefail", "-c", command]
        return subprocess.Popen(arguments, cwd=self.home, env=environment, text=True, **streams)

    def attempt(self, command: str, given: str = "") -> tuple[int, str]:
        """The exit code, and both outputs."""
        # Not a pipe, which a command in the background would keep open.
        with tempfile.TemporaryFile("w+") as output:
            process = self.start(command, stdin=subprocess.PIPE, stdout=output, stderr=output)
            process.communicate(given, timeout=130)
            output.seek(0)
            return process.returncode, output.read().strip()

    def run(self, command: str, given: str = "") -> str:
        code, output = self.attempt(command, given)
        assert code == 0, f"{command}: exit code {code}: {output}"
        return output

    def refused(self, command: str) -> str:
        code, output = self.attempt(command)
        assert code != 0, f"{command} should fail: {output}"
        return output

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

    def await_managers(self) -> None:
        voters = "keyhole cluster status --check && keyhole manager ls --format '{{.Role}}'"
        until("three managers", lambda: self.run(voters).split() == ["ok", "Voter", "Voter", "Voter"])

    def node_pod(self) -> str:
        """Waits until the machine has one node, which is ready and of the newest template."""
        self.run("kubectl rollout status -n keyhole daemonset/keyhole-node --timeout 120s")
        until("the previous node to end", lambda: len(self.get(f"pods {NODES}")["items"]) == 1)
        return str(self.get(f"pods {NODES}")["items"][0]["metadata"]["name"])

    def node_processes(self) -> list[str]:
        """The keeper, the supervisor and the worker, by their pids on the machine."""
        pids = [self.run("pgrep --oldest --full '^keyhole node run'")]
        for _ in range(2):
            pids.append(self.run(f"pgrep --oldest --parent {pids[-1]}"))
        return pids

    def report(self) -> str:
        logs = "kubectl logs -n keyhole -l app.kubernetes.io/name=keyhole --prefix --tail 25"
        events = "kubectl get events -A --field-selector type=Warning | tail -n 20"
        return self.attempt(f"kubectl get pods -A; {events}; {logs}")[1]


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
