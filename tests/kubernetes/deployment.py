"""An application that reads its secret once, and a client that polls it."""

import json
from typing import Any

from cluster import Cluster, container, volume
from machine import ROOT
from wait import until

APP = (ROOT / "tests/fixtures/rollout/app.sh").read_text()
MONITOR_SECONDS = 3
RESTARTS = f"--pods shop/web --on-rotate restart --update-monitor {MONITOR_SECONDS}s"


def server(script: str = APP, **fields: Any) -> dict[str, Any]:
    probe = {"httpGet": {"port": 8080}, "periodSeconds": 1, "timeoutSeconds": 5}
    return container(script, args=["app", "8080"], readinessProbe=probe, **fields)


def workload(kind: str, name: str, app: dict[str, Any], **spec: Any) -> dict[str, Any]:
    """It uses the service of the same name."""
    pod = {"serviceAccountName": "web", "containers": [app], "volumes": [volume(name)]}
    template = {"metadata": {"labels": {"app": name}}, "spec": pod}
    spec |= {"selector": {"matchLabels": {"app": name}}, "template": template}
    return {"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}


class Deployment:
    """It has a secret and a service of the same name, and no budget."""

    def __init__(self, cluster: Cluster, name: str, replicas: int = 3) -> None:
        self.cluster = cluster
        self.name = name
        self.replicas = replicas
        cluster.run(f"echo good | keyhole secret create {name} -")
        cluster.run(f"keyhole service create {name} --secret source={name},target=pw {RESTARTS}")
        min_ready = {"minReadySeconds": 2 * MONITOR_SECONDS} if replicas == 1 else {}
        self.manifest = json.dumps(workload("Deployment", name, server(), replicas=replicas, **min_ready))
        cluster.run("kubectl apply -n shop --validate=false -f -", self.manifest)

    def await_ready(self) -> None:
        self.cluster.run(f"kubectl rollout status -n shop deployment/{self.name} --timeout 120s")

    def pods(self) -> dict[str, Any]:
        pods = self.cluster.get(f"pods -n shop -l app={self.name}")["items"]
        return {pod["metadata"]["name"]: pod for pod in pods if "deletionTimestamp" not in pod["metadata"]}

    def served(self) -> list[str]:
        """The answers of the pods that give one."""
        addresses = filter(None, (pod["status"].get("podIP") for pod in self.pods().values()))
        answers = [self.cluster.attempt(f"busybox wget -qO- {address}:8080") for address in addresses]
        return [value for code, value in answers if code == 0]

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
        until("the addresses", lambda: len(self.cluster.run(f"cat {name}.pods").split()) == self.replicas)
        client = f"python3 tests/fixtures/rollout/client.py {name}.pods"
        self.cluster.run(f"{client} >{name}.served & echo $! >>{name}.pids")
        until("the client", lambda: self.cluster.run(f"grep good {name}.served"))

    def stop_client(self) -> list[list[str]]:
        self.cluster.run(f"kill $(cat {self.name}.pids)")
        return [line.split() for line in (self.cluster.home / f"{self.name}.served").read_text().splitlines()]

    def remove(self) -> None:
        name = self.name
        self.cluster.run(f"kubectl delete -n shop deployment/{name} service/{name} pdb/{name} --ignore-not-found")
        self.cluster.run(f"keyhole service rm --force {name} && keyhole secret rm {name}")
