"""While its node is down, only the first change of a process waits in full."""

import contextlib
import os
import signal

import pytest

from coterie import Cluster, Indeterminate, NoQuorum, Unreachable
from coterie.actors.service.shared import first_connection
from coterie.queues import continuing
from coterie.transport.secret import new_secret
from tests.ports import free_entry
from tests.product.nodes import node_of, pause_process
from tests.product.services import ALONE

pytestmark = pytest.mark.usefixtures("forked_nodes")

AT_ONCE = "changes fail at once until it is back"


def test_changes_outside_tasks_fail_at_once_and_have_no_effect(directory):
    with Cluster(**ALONE, data_dir=directory, request_timeout=60) as cluster:
        cache = cluster.cache("pages")
        cache.put("home", "old")
        pause_process(node := node_of(directory))
        try:
            with pytest.raises(Indeterminate):
                cache.put("other", 1, timeout=0.3)
            with pytest.raises(NoQuorum, match=AT_ONCE):
                cache.put("home", "new", timeout=0.3)
            with continuing(), pytest.raises(Indeterminate):
                cache.put("other", 1, timeout=0.3)
        finally:
            os.kill(node, signal.SIGCONT)
        assert cache.incr("visits") == 1
        assert cache.get("home") == "old"


def test_a_process_that_has_never_reached_a_node_waits_once_too(monkeypatch):
    monkeypatch.setattr(first_connection, "PAUSE", 1.0)  # it equals the timeout by default too
    with contextlib.ExitStack() as stack:
        client = Cluster(hosts=free_entry(), secret=new_secret(), request_timeout=1.0)
        stack.callback(client.stop)
        with pytest.raises(Unreachable) as first:
            client.cache("pages").put("home", 1)
        assert AT_ONCE not in str(first.value)
        with pytest.raises(Unreachable, match=AT_ONCE):
            client.cache("pages").put("home", 1)
