"""While its node is down, only the first change of a process waits in full."""

import contextlib
import os
import signal
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from coterie import Cluster, Indeterminate, NoQuorum, Unreachable
from coterie.actors.runtime import outage
from coterie.mesh.cache.commands import Command
from coterie.queues import continuing
from coterie.sdk.shared.cache_client import CacheClient
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry
from tests.support.processes.nodes import node_of, pause_process
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT, eventually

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
    monkeypatch.setattr(outage, "RECENT", 1.0)  # it equals the timeout by default too
    with contextlib.ExitStack() as stack:
        client = Cluster(hosts=free_entry(), secret=new_secret(), request_timeout=1.0)
        stack.callback(client.stop)
        with pytest.raises(Unreachable) as first:
            client.cache("pages").put("home", 1)
        assert AT_ONCE not in str(first.value)
        with pytest.raises(Unreachable, match=AT_ONCE):
            client.cache("pages").put("home", 1)


@contextlib.contextmanager
def hanging(directory):
    pause_process(node := node_of(directory))
    try:
        yield
    finally:
        os.kill(node, signal.SIGCONT)


def test_reads_that_raise_share_the_wait(directory):
    with Cluster(**ALONE, data_dir=directory, request_timeout=60) as cluster:
        cluster.cache("pages").put("home", 1)
        client = CacheClient(lambda: cluster.ref, lambda: 0.3)
        with hanging(directory):
            with pytest.raises(NoQuorum, match="no answer within"):
                client.run(client.scan("pages", b"", b""))
            for call in client.scan("pages", b"", b""), client.execute("pages", [Command("GET", b"home")]):
                with pytest.raises(NoQuorum, match=AT_ONCE):
                    client.run(call)


def fill_listen_queue(directory):
    """Connect as the processes and probes of a long outage do."""
    with contextlib.chdir(directory), contextlib.suppress(BlockingIOError):
        while True:
            with socket.socket(socket.AF_UNIX) as sock:
                sock.setblocking(False)
                sock.connect("node.sock")


@pytest.mark.parametrize(
    "obstacle", [pytest.param("none", marks=pytest.mark.long), "another start", pytest.param("full listen queue", marks=pytest.mark.long)]
)
def test_a_new_process_waits_once_for_a_node_that_hangs(directory, obstacle):
    with Cluster(**ALONE, data_dir=directory) as first, contextlib.ExitStack() as stack, ThreadPoolExecutor() as threads:
        first.cache("pages").put("home", "old", timeout=TIMEOUT)
        new = Cluster(**ALONE, data_dir=directory, request_timeout=0.5, worker=False)
        stack.callback(new.stop)
        cache = new.cache("pages")
        with hanging(directory):
            if obstacle == "another start":  # as in each web server with Django
                threads.submit(new.start)
            elif obstacle == "full listen queue":
                fill_listen_queue(directory)
            assert threads.submit(cache.get, "home").result(TIMEOUT) is None
            for _ in range(2):
                assert isinstance(error := threads.submit(cache.put, "home", "new").exception(TIMEOUT), Unreachable)
            assert AT_ONCE in str(error)
        assert eventually(lambda: cache.get("home")) == "old"
