"""On the leader's host, a hit comes from shared memory."""

import asyncio
import os
import subprocess
import sys
from types import SimpleNamespace

import pytest

from coterie import AsyncCluster, Cluster
from coterie.actors.runtime import clock
from coterie.mesh.cache.mirror import READERS, MirrorReader
from coterie.node.ipc import mirror_access
from coterie.sdk.link import innermost
from tests.support.ports import free_entry
from tests.support.processes.commands import CLUSTERCTL, Program
from tests.support.processes.programs import output_of
from tests.support.processes.services import ALONE
from tests.support.waiting import TIMEOUT, eventually

pytestmark = [pytest.mark.usefixtures("forked_nodes"), pytest.mark.skipif(sys.platform != "linux", reason="the mirror needs Linux")]


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    return tmp_path_factory.mktemp("mirror")


@pytest.fixture(scope="module")
def cluster(data, forked_nodes):
    with Cluster(**ALONE, data_dir=data, request_timeout=60) as cluster:
        yield cluster


@pytest.fixture
def until_mirrored(monkeypatch):
    """Repeat a read until the mirror answers it, and return all results."""
    get = MirrorReader.get
    answers = []
    monkeypatch.setattr(MirrorReader, "get", lambda *arguments: answers.append(get(*arguments)) or answers[-1])

    def repeat(read):
        answers.clear()
        results = []
        end = clock.now() + TIMEOUT
        while not any(answers):
            assert clock.now() < end, "the mirror has answered no read"
            results.append(read())
        return results

    return repeat


@pytest.mark.smoke
def test_each_change_shows_at_once_and_each_hit_counts(cluster, until_mirrored):
    cache = cluster.cache("changes", int)
    for change, value in (
        (lambda: cache.put("a", 5), 5),
        (lambda: cache.incr("a"), 2),
        (lambda: cache.delete("a"), None),
        (cache.clear, None),
    ):
        cache.put_many({"a": 1, "b": 2})
        before = cluster.status().cache.hits
        results = until_mirrored(lambda: cache.get_many(["a", "b"], timeout=60))
        assert results[-1] == {"a": 1, "b": 2}
        assert cluster.status().cache.hits == before + 2 * len(results)
        change()
        assert cache.get("a", timeout=60) == value


def test_a_coroutine_gets_hits_and_lets_other_tasks_run(cluster, data, until_mirrored):
    async def read():
        other = asyncio.get_running_loop().create_future()
        asyncio.get_running_loop().call_soon(other.set_result, None)
        return await second.cache("async").get("a", timeout=60), other.done()

    cluster.cache("async").put("a", 1)
    second = AsyncCluster(**ALONE, data_dir=data, request_timeout=60)
    with asyncio.Runner() as runner:
        runner.run(second.start())
        try:
            assert until_mirrored(lambda: runner.run(read()))[-1] == (1, True)
        finally:
            runner.run(second.stop())


@pytest.mark.parametrize("library", ["freezegun", "time_machine"])
def test_the_lease_ends_under_a_frozen_clock(cluster, until_mirrored, library):
    module = pytest.importorskip(library)
    cache = cluster.cache(library)
    cache.put("a", 1)
    with module.freeze_time("2001-01-01") if library == "freezegun" else module.travel(0, tick=False):
        assert until_mirrored(lambda: cache.get("a"))[-1] == 1
        eventually(lambda: innermost(cluster.ref).read_mirror(library, [b"a"]) is None)


@pytest.mark.parametrize(
    ("name", "value"), [("LAYOUT", 0), ("clock_offsets", lambda: "boottime 0 1"), ("clock", SimpleNamespace(now=lambda: 1.0))]
)
def test_a_process_with_another_layout_or_clock_gets_no_mirror(cluster, data, monkeypatch, name, value):
    assert mirror_access.fetch_mirror(data, READERS - 1) is not None
    monkeypatch.setattr(mirror_access, name, value)
    assert mirror_access.fetch_mirror(data, READERS - 1) is None


FORKING = """
import os, pathlib
from coterie import Cluster
from coterie.sdk.link import innermost

def await_hit(value):
    while innermost(cluster.ref).read_mirror("c", [b"a"]) is None:
        assert cache.get("a", timeout=60) == value

with Cluster(SETTINGS, data_dir="data") as cluster:
    cache = cluster.cache("c")
    cache.put("a", 1)
    await_hit(1)
    if not (child := os.fork()):
        print("inherited:", "coterie-cache" in pathlib.Path("/proc/self/maps").read_text(), flush=True)
        cache.put("a", 2)
        await_hit(2)
        os._exit(0)
    print(os.waitpid(child, 0)[1], cache.get("a", timeout=60))
"""


@pytest.mark.parametrize("is_green", [False, True])
def test_a_forked_child_asks_for_its_own_mirror(tmp_path, is_green):
    patch = "from gevent import monkey; monkey.patch_all()" if is_green else ""
    assert output_of(tmp_path, patch + FORKING).endswith("inherited: False\n0 2\n")


GREEN = """
import threading
from coterie import Cluster
from coterie.mesh.cache.mirror import MirrorReader

answers = []
get = MirrorReader.get
MirrorReader.get = lambda *arguments: answers.append(get(*arguments)) or answers[-1]

with Cluster(SETTINGS, data_dir="data") as cluster:
    cache = cluster.cache("c")
    cache.put("a", 1)
    while not any(answers):
        spawn((other := threading.Event()).set)
        value = cache.get("a", timeout=60)
    print(value, other.is_set())
"""


@pytest.mark.parametrize(
    "patch",
    ["from gevent import monkey, spawn; monkey.patch_all()", "from eventlet import monkey_patch, spawn; monkey_patch()"],
    ids=["gevent", "eventlet"],
)
def test_a_greenlet_gets_hits_and_lets_others_run(tmp_path, patch):
    pytest.importorskip(patch.split()[1])
    assert output_of(tmp_path, patch + GREEN).endswith("1 True\n")


CHANGING_USER = """
import os
from coterie.node.ipc.mirror_access import clock_offsets

before = clock_offsets()
os.setuid(54321)
print(clock_offsets() == before)
"""


@pytest.mark.skipif(os.getuid() != 0, reason="only root can change its user")
def test_a_worker_that_has_changed_its_user_still_knows_its_clock(tmp_path):
    assert output_of(tmp_path, CHANGING_USER) == "True\n"


IGNORES_SEALS = """
import fcntl, sys
from coterie import cli
control = fcntl.fcntl
fcntl.fcntl = lambda descriptor, command, *more: 0 if command == 1033 else control(descriptor, command, *more)
cli.main(sys.argv[1:])
"""


def test_the_status_says_why_the_mirror_is_off(cluster, tmp_path):
    assert cluster.status().cache.mirror_off == ""
    node = Program(sys.executable, "-c", IGNORES_SEALS, "run", "--hosts", free_entry(), "--data", str(tmp_path))
    try:
        node.wait_line("is running", TIMEOUT)
        subprocess.run([CLUSTERCTL, "probe", "ready", "--wait", "60s", "--data", tmp_path], check=True)
        for command in "status", "cache":
            shown = subprocess.check_output([CLUSTERCTL, command, "--data", tmp_path, "--output", "table"], text=True)
            assert "doesn't enforce the seal" in " ".join(shown.split())
    finally:
        node.kill()
