"""The scenes for what differs between clusters, and between ways to install (docs/reference/kubernetes.md)."""

import json
import shutil

from cluster import SECRET, Cluster, container, no_read_fails, volume
from machine import ROOT
from wait import until

POD_FIELDS = {
    "podLabels": {"mesh": "off", "app.kubernetes.io/name": "ignored"},
    "podAnnotations": {"scrape": "true"},
    "affinity": {"podAffinity": {}},
    "topologySpreadConstraints": [{"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}],
    "podSecurityContext": {"supplementalGroups": [7]},
    "securityContext": {"readOnlyRootFilesystem": False},
    "extraEnv": [{"name": "EXTRA", "value": "1"}],
    "extraVolumes": [{"name": "extra", "configMap": {"name": "extra"}}],
    "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
}

UPGRADE = "helm upgrade keyhole packaging/kubernetes -n keyhole --wait --reuse-values"
ROLLBACK = "helm rollback keyhole -n keyhole --wait"


def values(cluster: Cluster) -> None:
    """The API server accepts all values at once, and each reaches every pod."""
    digest = "sha256:" + "0" * 64
    given = {
        "image": {"digest": digest},
        "commonLabels": {"team": "platform"},
        "openShift": True,
        "manager": POD_FIELDS,
        "node": POD_FIELDS,
        "backup": {"enabled": True, "recipients": ["age1x"], "volume": {"emptyDir": {}}, **POD_FIELDS},
        "rotator": {"enabled": True, "config": "#", **POD_FIELDS},
    }
    render = "helm template other packaging/kubernetes -n default -f -"
    apply = "kubectl apply --server-side --force-conflicts --dry-run=server -o json -f -"
    objects = json.loads(cluster.run(f"{render} | {apply}", json.dumps(given)))["items"]
    assert all(found["metadata"]["labels"]["team"] == "platform" for found in objects)
    specs = [found["spec"].get("jobTemplate", found)["spec"] for found in objects if "spec" in found and found["kind"] != "Job"]
    templates = [spec["template"] for spec in specs if "template" in spec]
    assert len(templates) == 4
    for template in templates:
        metadata, spec = template["metadata"], template["spec"]
        [only] = spec["containers"]
        assert metadata["labels"]["mesh"] == "off" and metadata["annotations"].pop("scrape") == "true"
        for_autoscaler = {"cluster-autoscaler.kubernetes.io/enable-ds-eviction": "false"}
        assert metadata["annotations"] == (for_autoscaler if only["name"] == "node" else {})
        assert spec["topologySpreadConstraints"][0]["labelSelector"]["matchLabels"].items() < metadata["labels"].items()
        assert "podAffinity" in spec["affinity"]
        assert spec["securityContext"]["supplementalGroups"] == [7] and "runAsUser" not in spec["securityContext"]
        assert only["image"].endswith(f"@{digest}") and only["securityContext"]["readOnlyRootFilesystem"] is False
        assert only["env"][-1]["name"] == "EXTRA" and only["volumeMounts"][-1]["name"] == "extra"
    cluster.run("kubectl drain node-1 --ignore-daemonsets --dry-run=client --pod-selector app.kubernetes.io/name=keyhole")
    warnings = cluster.run("kubectl label --dry-run=server namespace keyhole pod-security.kubernetes.io/enforce=restricted")
    assert "keyhole-node" in warnings and "keyhole-manager" not in warnings, warnings


def stored_values(cluster: Cluster) -> None:
    """With --reuse-values, Helm renders the chart with an older chart's defaults in place of its own."""
    shutil.copytree(ROOT / "packaging/kubernetes", cluster.home / "reused")
    shutil.copy(ROOT / "tests/kubernetes/values-0.3.0.yaml", cluster.home / "reused/values.yaml")
    apply = "kubectl apply --server-side --force-conflicts --dry-run=server -o name -f -"
    reused, default = (
        cluster.run(f"helm template other {chart} -n default | {apply}") for chart in ["reused", "packaging/kubernetes"]
    )
    assert reused == default and "daemonset.apps/keyhole-node" in reused, reused


def pods(cluster: Cluster) -> None:
    """A pod with a cloud identity, an fsGroup, and the service of its namespace."""
    cluster.run("keyhole service create shop-app --secret source=db_password,gid=2000,mode=0440 --pods shop/web")
    cloud = "/var/run/secrets/eks.amazonaws.com/serviceaccount"
    token = {"name": "cloud", "projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}}
    mounts = [{"name": "s", "mountPath": "/run/secrets/keyhole"}, {"name": "cloud", "mountPath": cloud}]
    cluster.start_pod(
        "app",
        containers=[container(volumeMounts=mounts)],
        volumes=[volume("$(NAMESPACE)-app"), token],
        securityContext={"runAsUser": 1000, "runAsGroup": 1000, "fsGroup": 2000},
    )
    cluster.inside("app", f"cat /run/secrets/keyhole/db_password {cloud}/token >/dev/null")
    cluster.run("kubectl delete pod -n shop app && keyhole service rm --force shop-app")


def start_anew(cluster: Cluster, install: str) -> str:
    """Replaces Keyhole with a new installation that has the service web. Returns the command for its CLI."""
    cluster.run("kubectl delete namespace shop --ignore-not-found")
    cluster.run("helm uninstall keyhole -n keyhole --wait --ignore-not-found && kubectl delete namespace keyhole")
    cluster.worker.run("rm -r /var/lib/keyhole")
    cluster.run("kubectl create namespace keyhole && kubectl create namespace shop && kubectl create sa -n shop web")
    cluster.run(install)
    cluster.node_pod()
    keyhole = "kubectl exec -i -n keyhole keyhole-manager-0 -- keyhole"
    until("a manager", lambda: cluster.run(f"{keyhole} secret apply db_password -", "first"))
    cluster.run(f"{keyhole} service create web --secret db_password --pods shop/web")
    return keyhole


def tag_image(cluster: Cluster, tag: str) -> None:
    cluster.worker.run(f"ctr -n k8s.io images tag $(ctr -n k8s.io images ls -q | grep /keyhole: | sort | tail -n 1) localhost/keyhole:{tag}")


def check_rotation(cluster: Cluster, keyhole: str) -> None:
    until("a rotation", lambda: cluster.run(f"{keyhole} secret rotate --wait db_password -", "upgraded"))
    until("the new value", lambda: cluster.inside("reader", f"cat {SECRET}") == "upgraded")


def previous_chart(cluster: Cluster) -> None:
    """Upgrades from the chart of 0.7.0, back, and up again, while its managers run."""
    if (cluster.shared / "old.tar").exists():
        cluster.worker.run("ctr -n k8s.io images import ../old.tar")
    else:
        tag_image(cluster, "0.7.0")
    keyhole = start_anew(cluster, "helm install keyhole tests/kubernetes/chart-0.7.0.tgz -n keyhole --wait")
    with no_read_fails(cluster):
        for command in [UPGRADE, ROLLBACK, UPGRADE]:
            cluster.run(command)
        check_rotation(cluster, keyhole)


def gitops(cluster: Cluster) -> None:
    """An umbrella chart is rendered and applied, with IPv6 and a user as OpenShift would choose it."""
    umbrella = cluster.home / "umbrella"
    shutil.copytree(ROOT / "packaging/kubernetes", umbrella / "charts/keyhole")
    dependency = {"name": "keyhole", "version": "*", "condition": "keyhole.enabled"}
    chart = {"apiVersion": "v2", "name": "platform", "version": "1.0.0", "dependencies": [dependency]}
    (umbrella / "Chart.yaml").write_text(json.dumps(chart))
    manager = {"replicas": 1, "podSecurityContext": {"runAsUser": 1000650000, "fsGroup": 1000650000}}
    given = {"enabled": True, "namespaceOverride": "keyhole", "ipv6": True, "openShift": True, "manager": manager}
    (umbrella / "values.yaml").write_text(json.dumps({"global": {"team": "a"}, "keyhole": given}))
    render = "helm template platform umbrella -n elsewhere"
    start_anew(cluster, f"{render} | kubectl apply --server-side -f -")
    assert cluster.run(f"{render} | kubectl diff --server-side -f -") == ""
    cluster.start_pod("web")
    assert cluster.inside("web", f"cat {SECRET}") == "first"
    in_pod = "nsenter -n -t $(pgrep -f '^keyhole manager run')"
    cluster.worker.run(f"{in_pod} bash -c ': </dev/tcp/::1/7070 && : </dev/tcp/::1/9464'")
