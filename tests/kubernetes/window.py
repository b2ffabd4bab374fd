"""Real servers in pods, with `window=`."""

from cluster import Cluster


def servers(cluster: Cluster) -> None:
    script = cluster.worker.start("~/tests/fixtures/window/servers.sh pod /")
    assert script.wait(timeout=600) == 0
    cluster.run("kubectl delete pod -n shop nginx haproxy postgres")
    cluster.run("keyhole service rm nginx haproxy postgres && keyhole secret rm site.pem")
