"""How each kind of pod is restarted (docs/apps/kubernetes.md)."""

import json

import policy
from cluster import Cluster, container, volume
from deployment import Deployment
from wait import until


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


def outage(cluster: Cluster) -> None:
    """All replicas are unready, so their budget refuses each eviction."""
    web = Deployment(cluster, "outage", 2)
    web.await_ready()
    cluster.run("kubectl create pdb -n shop outage --selector app=outage --max-unavailable 1")
    pods = web.pods().keys()
    for pod in pods:
        cluster.inside(pod, "rm /tmp/www8080/index.html")
    cluster.run("kubectl wait -n shop pods -l app=outage --for condition=Ready=false")
    cluster.run("kubectl wait -n shop pdb/outage --for jsonpath={.status.currentHealthy}=0")
    cluster.run(f"{web.rotation('right')} --wait=read --wait-timeout 100s")
    assert web.served() == ["right"] * 2 and web.pods().keys() == pods
    web.remove()


def single_replica(cluster: Cluster) -> None:
    """The only pod is evicted if it has a disk, or if the policy is gone."""
    web = Deployment(cluster, "single", 1)

    def rotate(value: str) -> str:
        web.await_ready()
        said = cluster.run(f"{web.rotation(value)} --wait=read --wait-timeout 100s")
        assert web.served() == [value], said
        return said

    def annotations() -> object:
        return cluster.get("-n shop deployment/single")["spec"]["template"]["metadata"]["annotations"]

    assert "evicted" not in rotate("rolled")
    rolled = annotations()
    # Argo CD and Flux compare in these two ways.
    for options in ["", "--server-side --field-manager kustomize-controller"]:
        assert cluster.run(f"kubectl diff -n shop {options} -f -", web.manifest) == ""

    cluster.run("kubectl delete validatingadmissionpolicy keyhole-restarts")
    until("the alarm", lambda: "may change any Deployment" in cluster.run("keyhole status --format json"), 120)
    assert "the managers may not roll it" in rotate("unguarded") and annotations() == rolled
    cluster.run("kubectl delete validatingadmissionpolicybinding keyhole-restarts")
    until("the right to go", lambda: cluster.refused(policy.MAY_PATCH))
    with policy.never_unrestricted(cluster):
        cluster.run("kubectl delete job -n keyhole -l app.kubernetes.io/component=grant")
        cluster.run("helm upgrade keyhole packaging/kubernetes -n keyhole --reuse-values")

    size = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "disk"}, "spec": size}
    cluster.run("kubectl create -n shop -f -", json.dumps(claim))
    pod = {"volumes": [{"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}]}
    cluster.run(f"kubectl patch -n shop deployment/single -p '{json.dumps({'spec': {'template': {'spec': pod}}})}'")
    assert "cannot be attached twice" in rotate("disk") and annotations() == rolled
    web.remove()


def failed_job(cluster: Cluster) -> None:
    """The warning outlasts the failed pod, until a run succeeds or the CronJob is gone."""
    cluster.run("echo good | keyhole secret create nightly - && keyhole service create nightly --secret nightly --pods shop/web")
    job = container("read -r value </run/secrets/nightly; sleep 1; [ $value = good ]")
    pod = {"serviceAccountName": "web", "containers": [job], "volumes": [volume("nightly")], "restartPolicy": "Never"}
    template = {"spec": {"backoffLimit": 0, "template": {"spec": pod}}}
    spec = {"schedule": "0 0 * * *", "suspend": True, "successfulJobsHistoryLimit": 0, "jobTemplate": template}
    cron_job = {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "nightly"}, "spec": spec}
    cluster.run("kubectl create -n shop -f -", json.dumps(cron_job))

    def is_reported() -> bool:
        return "JOB FAILED" in cluster.run("keyhole status")

    def run_with(value: str, day: str) -> None:
        cluster.run(f"echo {value} | keyhole secret rotate nightly - && kubectl create job -n shop nightly-{day} --from cronjob/nightly")
        until(f"the status of {day}", lambda: is_reported() == (value == "bad"))

    cluster.create_pod("monday", **pod)
    cluster.run("kubectl wait -n shop pod/monday --for jsonpath={.status.phase}=Succeeded")
    run_with("bad", "tuesday")
    # `status` sees a failure before the leader has recorded it.
    logs = "kubectl logs -n keyhole -l app.kubernetes.io/component=manager --tail 50"
    until("the leader's record", lambda: cluster.run(f"{logs} | grep 'has failed with.*nightly-tuesday'"))
    cluster.run("kubectl delete job -n shop nightly-tuesday --cascade=foreground")
    assert is_reported()
    run_with("good", "wednesday")
    run_with("bad", "thursday")
    cluster.run("kubectl delete -n shop cronjob/nightly pod/monday")
    until("the warning to go", lambda: not is_reported())
    cluster.run("keyhole service rm --force nightly && keyhole secret rm nightly")
