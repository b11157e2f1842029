"""Applications leave the directory of `coterie run` to its next node for a minute."""

import os
import signal
import time

import pytest

from coterie import Cluster, CoterieError, Unreachable
from tests.support.ports import free_entry
from tests.support.processes.nodes import node_of
from tests.support.processes.services import clusterctl_run
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def application(directory, request_timeout=60):
    return Cluster(node_id="n1", hosts=free_entry(), data_dir=directory, request_timeout=request_timeout)


def let_pass(seconds, directory):
    then = time.time() - seconds
    os.utime(directory / "reserved", (then, then))
    return then


@pytest.mark.parametrize("ending", [signal.SIGKILL, pytest.param(signal.SIGTERM, marks=pytest.mark.long)])
def test_only_a_new_process_replaces_the_node_and_only_after_a_minute(directory, ending):
    with clusterctl_run(directory) as node, application(directory) as running:
        assert running.publish("t", b"1").seq == 1
        then = let_pass(3600, directory)
        eventually(lambda: (directory / "reserved").stat().st_mtime > then + 1)
        os.kill(node, ending)
        os.waitid(os.P_PID, node, os.WEXITED | os.WNOWAIT)

        late = application(directory, request_timeout=0.1)
        with pytest.raises(Unreachable, match="the node of `coterie run` has ended; start it again"):
            late.start()
        assert late.cache("pages").get("home") is None
        late.stop()
        assert node_of(directory) == 0

        let_pass(62, directory)
        with pytest.raises(CoterieError):
            running.publish("other", b"", timeout=3)
        assert node_of(directory) == 0, "an operator may be copying or repairing the files"
        with application(directory):
            assert running.publish("t", b"2").seq == 2


@pytest.mark.long
def test_a_new_process_waits_for_the_next_node(directory, services):
    with clusterctl_run(directory), application(directory):
        pass
    late = services(request_timeout=60)
    late.post("cluster.publish('t', b'1').seq")
    with clusterctl_run(directory):
        assert late.answer() == 1
    assert not (directory / "node.log").exists(), "the application has started a node"


@pytest.mark.long
def test_a_node_that_no_application_has_used_delays_none(directory):
    with clusterctl_run(directory):
        pass
    with application(directory, request_timeout=1) as cluster:
        assert cluster.publish("t", b"1", timeout=60).seq == 1
