"""The scenes for what differs between clusters, and between ways to install (docs/apps/kubernetes.md)."""

import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import manual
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
IN_MANAGER = "kubectl exec -i -n keyhole keyhole-manager-0 -- keyhole"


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


def remove_keyhole(cluster: Cluster) -> None:
    cluster.run("kubectl delete namespace shop --ignore-not-found")
    cluster.run("helm uninstall keyhole -n keyhole --wait --ignore-not-found && kubectl delete namespace keyhole")
    cluster.worker.run("rm -r /var/lib/keyhole")
    cluster.run("kubectl create namespace keyhole && kubectl create namespace shop && kubectl create sa -n shop web")


def add_service(cluster: Cluster) -> str:
    """Creates the service web. Returns the command for the CLI."""
    cluster.node_pod()
    until("a manager", lambda: cluster.run(f"{IN_MANAGER} secret apply db_password -", "first"))
    cluster.run(f"{IN_MANAGER} service create web --secret db_password --pods shop/web")
    return IN_MANAGER


def start_anew(cluster: Cluster, install: str) -> str:
    """Replaces Keyhole with a new installation that has the service web. Returns the command for its CLI."""
    remove_keyhole(cluster)
    cluster.run(install)
    return add_service(cluster)


def tag_image(cluster: Cluster, tag: str) -> None:
    cluster.worker.run(f"ctr -n k8s.io images tag $(ctr -n k8s.io images ls -q | grep /keyhole: | sort | tail -n 1) localhost/keyhole:{tag}")


def check_rotation(cluster: Cluster, keyhole: str) -> None:
    until("a rotation", lambda: cluster.run(f"{keyhole} secret rotate --wait db_password -", "upgraded"))
    until("the new value", lambda: cluster.inside("reader", f"cat {SECRET}") == "upgraded")


def restore_at_level(cluster: Cluster, level: int) -> str:
    """Installs the previous release with a backup of level 0, which that release raises to `level`."""
    old_chart = "keyhole tests/kubernetes/chart-0.7.0.tgz -n keyhole"
    remove_keyhole(cluster)
    cluster.run(f"helm install {old_chart} --set manager.replicas=0")
    shutil.copy(ROOT / "tests/fixtures/golden/backup-plain.age", cluster.home / "keyhole.age")
    (cluster.home / "passphrase").write_text("correct horse\n")
    [(_, file, pod), (_, _, commands)] = manual.read_blocks()[manual.Section.RESTORE.value]
    (cluster.home / file).write_text(re.sub(r"keyhole:[\d.]+", "keyhole:0.7.0", pod))
    manual.type_commands(cluster, commands)
    cluster.run(f"helm upgrade {old_chart} --wait --set manager.replicas=3")
    until("three managers", lambda: cluster.run(f"{IN_MANAGER} manager ls --wait 3"))
    cluster.run(f"{IN_MANAGER} cluster update --level {level}")
    return add_service(cluster)


def level_of(cluster: Cluster) -> int:
    return int(until("the level", lambda: cluster.run(IN_MANAGER + " cluster status -f '{{.Level}}'")))


def previous_chart(cluster: Cluster) -> None:
    """Upgrades from the chart of 0.7.0, back, and up again, while its managers run. With the program of 0.7.0, it
    does so from each level that this release can leave, and goes back only from those that allow it."""
    if not (cluster.shared / "old.tar").exists():
        tag_image(cluster, "0.7.0")
        keyhole = start_anew(cluster, "helm install keyhole tests/kubernetes/chart-0.7.0.tgz -n keyhole --wait")
        with no_read_fails(cluster):
            for command in [UPGRADE, ROLLBACK, UPGRADE]:
                cluster.run(command)
            check_rotation(cluster, keyhole)
        return
    cluster.worker.run("ctr -n k8s.io images import ../old.tar")
    for level in [4, 5, 6]:
        keyhole = restore_at_level(cluster, level)
        with no_read_fails(cluster), no_change_is_lost(cluster):
            for command in [UPGRADE] if level == 4 else [UPGRADE, ROLLBACK, UPGRADE]:
                assert level_of(cluster) == level
                cluster.run(command)
            if level > 4:
                cluster.run(f"{keyhole} cluster update --level 7")
            until("level 7", lambda: level_of(cluster) == 7)
            check_rotation(cluster, keyhole)


@contextmanager
def no_change_is_lost(cluster: Cluster) -> Iterator[None]:
    """Keeps creating secrets through all managers. Those that were acknowledged must exist afterwards."""
    create = "echo -n x | kubectl exec -i -n keyhole keyhole-manager-$((i % 3)) -- keyhole secret create s$i -"
    loop = f"i=0; while [ ! -e enough ]; do i=$((i + 1)); if {create} >/dev/null 2>&1; then echo s$i; fi; sleep 0.5; done"
    cluster.run("rm -f enough")
    writer = cluster.start(loop, stdout=subprocess.PIPE)
    yield
    cluster.run("touch enough")
    acknowledged = set(writer.communicate()[0].split())
    assert acknowledged and acknowledged <= set(cluster.run(IN_MANAGER + " secret ls --format '{{.Name}}'").split())
    print(f"  none of {len(acknowledged)} acknowledged changes is lost")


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
