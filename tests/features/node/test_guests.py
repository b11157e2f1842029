"""A process with `worker=False` uses the node of its host, and never changes it."""

from __future__ import annotations

import pytest

from coterie import Cluster, PayloadTooLarge, Unreachable
from tests.support.processes.commands import clusterctl
from tests.support.processes.nodes import node_of
from tests.support.processes.services import ALONE, kill_node, running_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")

PUBLISH = "cluster.publish('t', b'x', timeout=60).seq"


def script(directory, **settings):
    return Cluster(**ALONE | {"grpc_addr": ""}, data_dir=directory, worker=False, request_timeout=60, **settings)


def limit_is_that_of_the_service(cluster):
    with pytest.raises(PayloadTooLarge):
        cluster.publish("t", bytes(2000))
    return cluster.publish("t", bytes(500)).seq > 0


def test_a_script_changes_nothing_while_the_service_comes_and_goes(services, directory, caplog):
    service = services(max_payload=1000, linger=600)
    assert service(PUBLISH) == 1
    node = running_node(directory)
    with script(directory, max_payload=5000) as cluster:
        assert "max_payload" in caplog.text and "because this process has worker=False" in caplog.text
        service.kill()  # now all remaining processes have other settings
        assert limit_is_that_of_the_service(cluster)
    with script(directory, max_payload=5000) as cluster:  # the first process after the service's end
        assert limit_is_that_of_the_service(cluster)
        assert node_of(directory) == node
        kill_node(directory)
        eventually(lambda: node_of(directory) not in (0, node) and cluster.status().leader_id, "the script has started the next node")
        assert limit_is_that_of_the_service(cluster)


def test_the_service_replaces_a_node_that_a_script_has_started(services, directory):
    with script(directory, max_payload=5000) as cluster:
        cluster.publish("t", bytes(2000))
        service = services(max_payload=1000)
        assert service("outcome(cluster.publish, 't', bytes(2000), timeout=60)") == "PayloadTooLarge"
        assert limit_is_that_of_the_service(cluster)


def test_a_script_needs_only_the_directory_and_then_never_starts_a_node(services, directory):
    cluster = Cluster(data_dir=directory, worker=False, request_timeout=60)
    with pytest.raises(Unreachable, match="no node serves"):
        cluster.start()
    assert not directory.exists()
    assert services()(PUBLISH) == 1
    with cluster, cluster.lock("report"):
        assert cluster.publish("t", b"x").seq == 2


@pytest.mark.long
def test_an_operator_applies_the_settings_of_a_service_that_has_only_such_processes(services, directory):
    old = services(max_payload=5000, worker=False)
    assert old(PUBLISH) == 1
    with script(directory, max_payload=1000) as new:
        old.kill()
        assert new.publish("t", bytes(2000)).seq == 2
        assert clusterctl("restart", "--data", str(directory)).returncode == 0
        assert limit_is_that_of_the_service(new)
