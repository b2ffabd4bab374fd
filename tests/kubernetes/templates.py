"""A rotation leaves the pod templates to their owners (docs/decisions.md#kubernetes)."""

import json
from typing import Any

from cluster import Cluster, container
from deployment import APP, RESTARTS, Deployment, server, workload
from wait import until


def held_back(cluster: Cluster) -> None:
    """Every pod gets the new value, and keeps its release."""
    on_delete = {"type": "OnDelete"}
    workloads = {
        "staged": workload("StatefulSet", "staged", server(), updateStrategy=on_delete),
        "current": workload("StatefulSet", "current", server(), updateStrategy=on_delete),
        "partition": workload("StatefulSet", "partition", server(), updateStrategy={"rollingUpdate": {"partition": 1}}),
        "agent": workload("DaemonSet", "agent", server(), updateStrategy=on_delete),
        "paused": workload("Deployment", "paused", server()),
        "owned": workload("Deployment", "owned", server()),
    }
    uid = cluster.get("-n shop serviceaccount/web")["metadata"]["uid"]
    operator = {"apiVersion": "v1", "kind": "ServiceAccount", "name": "web", "uid": uid, "controller": True}
    workloads["owned"]["metadata"]["ownerReferences"] = [operator]
    manifests = "".join(map(json.dumps, workloads.values()))
    selector = f"-n shop -l 'app in ({','.join(workloads)})'"

    def pods() -> dict[str, Any]:
        found = cluster.get(f"pods {selector}")["items"]
        return {pod["metadata"]["labels"]["app"]: pod for pod in found if "deletionTimestamp" not in pod["metadata"]}

    cluster.run("echo good | keyhole secret create shared -")
    for name in workloads:
        cluster.run(f"keyhole service create {name} --secret source=shared,target=pw {RESTARTS}")
    cluster.run("kubectl create -n shop --validate=false -f -", manifests)
    until("the pods", lambda: pods().keys() == workloads.keys())
    cluster.run(f"kubectl wait pods {selector} --for condition=Ready --timeout 120s")
    cluster.run("kubectl rollout pause -n shop deployment/paused")
    cluster.run("kubectl set env -n shop statefulset/{staged,partition} daemonset/agent deployment/paused RELEASE=2")
    before = pods()

    said = cluster.run("echo new | keyhole secret rotate shared - --wait=read --wait-timeout 150s")
    assert "meanwhile: shop/staged-0" in said and "another controller owns" in said, said
    after = pods()
    for name in workloads:
        pod = after[name]
        assert cluster.run(f"curl -fsS {pod['status']['podIP']}:8080") == "new", name
        assert "env" not in pod["spec"]["containers"][0], f"{name} has got the staged release"
        assert (pod["metadata"]["uid"] == before[name]["metadata"]["uid"]) == (name in ["staged", "agent"]), name
    assert cluster.get("-n shop deployment/owned")["metadata"]["generation"] == 1
    cluster.run("kubectl delete -n shop -f -", manifests)
    cluster.run(f"keyhole service rm --force {' '.join(workloads)} && keyhole secret rm shared")


def staged_database(cluster: Cluster) -> None:
    """It stops slowly. Later it gets an init container, which no restart in place would run."""
    # /dev/shm lasts as long as the pod, while the kubelet may forget the previous container, and so its log.
    slow = APP.replace("trap 'exit 0'", "trap 'sleep 13; echo $value >>/dev/shm/stopped; exit 0'")
    database = workload("StatefulSet", "db", server(slow), updateStrategy={"type": "OnDelete"})
    wait = "keyhole secret status db --wait=read --wait-timeout 150s"

    def start_and_stage() -> None:
        cluster.run("kubectl replace -n shop --force --cascade=foreground -f -", json.dumps(database))
        until("the pod", lambda: cluster.run("kubectl wait -n shop pod/db-0 --for condition=Ready"))
        cluster.run("kubectl set env -n shop statefulset/db RELEASE=2")

    def await_clean_restart(value: str, stopped: list[str]) -> None:
        cluster.run(wait)
        assert cluster.inside("db-0", "cat /dev/shm/stopped").split() == stopped
        assert cluster.get("-n shop pod/db-0")["status"]["containerStatuses"][0]["restartCount"] == len(stopped)
        assert cluster.inside("db-0", "wget -qO- 127.0.0.1:8080") == value
        assert "TASKS END" not in cluster.run("keyhole status")

    cluster.run(f"echo good | keyhole secret create db - && keyhole service create db --secret source=db,target=pw {RESTARTS}")
    start_and_stage()
    # A second pod finds no machine, so the first is the last that serves.
    nowhere = {"spec": {"replicas": 2, "template": {"spec": {"nodeSelector": {"rack": "none"}}}}}
    cluster.run(f"kubectl patch -n shop statefulset/db -p '{json.dumps(nowhere)}' && echo second | keyhole secret rotate db -")
    until("the refusal", lambda: "no other pod" in cluster.run("keyhole status --format json"), 90)
    cluster.run("kubectl scale -n shop statefulset/db --replicas 1")
    await_clean_restart("second", stopped=["good"])
    # From the second restart on, the kubelet backs off.
    cluster.run("echo third | keyhole secret rotate db -")
    await_clean_restart("third", stopped=["good", "second"])

    database["spec"]["template"]["spec"]["initContainers"] = [container("cat /run/secrets/pw", "init")]
    start_and_stage()
    cluster.run("echo fourth | keyhole secret rotate db -")
    until("the refusal", lambda: "its init container mounts" in cluster.run("keyhole status --format json"))
    cluster.refused("keyhole secret status db --wait=read --wait-timeout 1s")
    cluster.run(f"kubectl rollout undo -n shop statefulset/db && {wait}")
    assert cluster.run("kubectl logs -n shop db-0 -c init") == "fourth"
    cluster.run("kubectl delete -n shop statefulset/db --cascade=foreground")
    cluster.run("keyhole service rm --force db && keyhole secret rm db")


def blocked_rolls(cluster: Cluster) -> None:
    """A quota, `rollout undo`, and a controller that does not mark what it owns."""
    web = Deployment(cluster, "blocked", 1)
    deployment = "-n shop deployment/blocked"
    wait = "keyhole secret status blocked --wait=read --wait-timeout 150s"

    def status_says(words: str) -> bool:
        return words in " ".join(cluster.run("keyhole status").split())

    cluster.run(f"kubectl set env {deployment} RELEASE=2")
    web.await_ready()
    cluster.run("kubectl create quota -n shop small --hard pods=1")
    cluster.run("kubectl wait -n shop quota/small --for jsonpath={.status.used.pods}")
    cluster.run(web.rotation("roomy"))
    until("the quota's name", lambda: status_says("exceeded quota: small"))
    assert web.served() == ["good"]
    cluster.run(f"kubectl delete quota -n shop small && {wait}")
    assert web.served() == ["roomy"]

    cluster.run(f"kubectl rollout undo {deployment}")
    web.await_ready()
    assert web.served() == ["roomy"] and "RELEASE=2" in cluster.run(f"kubectl set env {deployment} --list")

    cluster.run(web.rotation("disputed"))
    revert = json.dumps([{"op": "remove", "path": "/spec/template/metadata/annotations/keyhole~1rollout"}])
    for _ in range(3):
        until("a roll", lambda: cluster.run(f"kubectl patch {deployment} --type json -p '{revert}'"))
    until("the end of the dispute", lambda: status_says("keeps reverting"))
    cluster.run(f"kubectl delete pod -n shop -l app=blocked && {wait}")
    assert web.served() == ["disputed"]
    web.remove()
