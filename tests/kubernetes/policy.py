"""The managers' right to patch Deployments, and the admission policy that narrows it."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from cluster import Cluster
from wait import until

ACCOUNT = "system:serviceaccount:keyhole:keyhole-manager"
MAY_PATCH = f"kubectl auth can-i patch deployments --as {ACCOUNT}"
# kubectl would be too slow, and would need the right to read the Deployment.
TRY_IMAGE = f"""
import http.client, pathlib, ssl, time
token = pathlib.Path("../tokens.csv").read_text().split(",")[0]
headers = {{"Authorization": "Bearer " + token, "Impersonate-User": "{ACCOUNT}", "Content-Type": "application/json-patch+json"}}
patch = '[{{"op": "replace", "path": "/spec/template/spec/containers/0/image", "value": "other"}}]'
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.load_verify_locations("../ca.pem")
server = http.client.HTTPSConnection("10.0.0.1", 6443, context=context)
seen = set()
while not pathlib.Path("tried").exists():
    server.request("PATCH", "/apis/apps/v1/namespaces/default/deployments/other?dryRun=All", patch, headers)
    answer = server.getresponse()
    answer.read()
    if answer.status not in seen:
        seen.add(answer.status)
        print(answer.status, flush=True)
    time.sleep(0.05)
"""


@contextmanager
def never_unrestricted(cluster: Cluster) -> Iterator[None]:
    """The managers' account keeps trying to change an image, until the block has given it its right."""
    cluster.run("rm -f tried; kubectl get deployment other || kubectl create deployment other --image app --replicas 0")
    (cluster.home / "try.py").write_text(TRY_IMAGE)
    attempts = cluster.start("python3 try.py", stdout=subprocess.PIPE)
    assert attempts.stdout and attempts.stdout.readline() == "403\n"
    yield
    until("the right", lambda: cluster.run(MAY_PATCH), 120)
    cluster.run("touch tried")
    assert (attempts.stdout.read(), attempts.wait()) == ("", 0)


def narrow_right(cluster: Cluster) -> None:
    pod = "/spec/template"
    own = f"{pod}/metadata/annotations/keyhole~1rollout"

    def patch(*steps: tuple[str, str, Any]) -> str:
        operations = json.dumps([{"op": op, "path": path, "value": value} for op, path, value in steps])
        return f"kubectl patch deployment other --type json -p '{operations}'"

    cluster.run(patch(("add", f"{pod}/metadata/annotations", {"theirs": "1"})))
    cluster.run(f"{patch(('add', own, '1'))} --as {ACCOUNT}")
    forbidden: list[tuple[str, str, Any]] = [
        ("add", "/metadata/labels/a", "b"),
        ("remove", "/metadata/labels", None),
        ("add", "/metadata/annotations/a", "b"),
        ("add", "/metadata/finalizers", ["example.com/stay"]),
        ("add", "/metadata/ownerReferences", [{"apiVersion": "v1", "kind": "Pod", "name": "a", "uid": "1"}]),
        ("replace", "/spec/replicas", 1),
        ("add", "/spec/paused", True),
        ("replace", "/spec/strategy", {"type": "Recreate"}),
        ("add", f"{pod}/metadata/labels/a", "b"),
        ("add", f"{pod}/metadata/annotations/inject", "true"),
        ("replace", f"{pod}/metadata/annotations/theirs", "2"),
        ("remove", f"{pod}/metadata/annotations/theirs", None),
        ("replace", own, "$(id)"),
        ("add", f"{pod}/spec/hostPID", True),
        ("add", f"{pod}/spec/containers/0/command", ["id"]),
    ]
    for step in forbidden:
        assert "may change only" in cluster.refused(f"{patch(('add', own, '2'), step)} --as {ACCOUNT}"), step
    for request in ["create deployments", "patch deployments --subresource scale", "patch replicasets", "patch statefulsets"]:
        cluster.refused(f"kubectl auth can-i {request} --as {ACCOUNT}")
