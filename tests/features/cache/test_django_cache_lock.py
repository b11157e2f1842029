"""`cache.lock` behaves as on Redis, and also ends with its process."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from tests.support.processes.programs import output_of

PROJECT = """
import django, pytest
from django.conf import settings

BACKEND = {"BACKEND": "coterie.django.Cache"}
CACHES = {"default": BACKEND, "other": BACKEND | {"LOCATION": "other"}}
settings.configure(INSTALLED_APPS=["coterie.django"], COTERIE=dict(SETTINGS, data_dir="data"), CACHES=CACHES)
django.setup()
from django.core.cache import cache, caches
"""

COMPARISON = """
import random, subprocess, redis
from concurrent.futures import ThreadPoolExecutor

CALLS = [("acquire",), ("release",), ("locked",), ("owned",), ("extend", 500), ("extend", 500, True), ("reacquire",), ("__enter__",)]

def outcome(lock, method, *arguments):
    if isinstance(lock, redis.lock.Lock):  # it raises AttributeError in a thread that has never acquired it
        vars(lock.local).setdefault("token", None)
    try:
        result = getattr(lock, method)(*arguments)
    except redis.exceptions.LockError as error:
        return type(error)
    return "itself" if result is lock else result

def answers(create):
    rng = random.Random(1)
    locks = [create("a", timeout=timeout, blocking=False, thread_local=local) for timeout in (None, 600) for local in (True, False)]
    locks += [create("é" * 300 + end, timeout=600, blocking_timeout=0.01) for end in "aab"]
    with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
        for _ in range(300):
            call = rng.choice(CALLS)
            yield call, rng.choice([one, two]).submit(outcome, rng.choice(locks), *call).result()
    expired, successor = create("b", timeout=0.1), create("b", timeout=600)
    yield expired.acquire(), successor.acquire()
    yield [outcome(expired, *call) for call in [*CALLS[2:7], ("release",), ("release",)]], successor.owned()
    yield successor.extend(0.1, replace_ttl=True), create("b").acquire(), successor.owned()

server = subprocess.Popen(["redis-server", "--port", "0", "--unixsocket", "redis.sock", "--save", ""], stdout=subprocess.PIPE)
next(line for line in server.stdout if b"ready to accept" in line.lower())
for ours, theirs in zip(answers(cache.lock), answers(redis.Redis(unix_socket_path="redis.sock").lock), strict=True):
    assert ours == theirs, (ours, theirs)

cache.clear()
assert (cache.lock("b").locked(), cache.lock("b", version=2).locked(), caches["other"].lock("b").locked()) == (True, False, False)
for timeout in -1, "soon", float("nan"):
    pytest.raises(ValueError, cache.lock("c", timeout=timeout).acquire).match("timeout")
"""

HOLDERS = """
import os, signal, sys
sys.modules["redis"] = sys.modules["redis.exceptions"] = None
from coterie.django.cache_lock import LockNotOwnedError

inherited = cache.lock("inherited")
inherited.acquire()
if not (child := os.fork()):
    pytest.raises(LockNotOwnedError, inherited.release)
    cache.lock("endless").acquire()
    cache.lock("timed", timeout=0.5).acquire()
    os.kill(os.getpid(), signal.SIGSTOP)
assert os.WIFSTOPPED(os.waitpid(child, os.WUNTRACED)[1])
assert cache.lock("timed").acquire(blocking_timeout=30)
assert cache.lock("endless").locked()
os.kill(child, signal.SIGKILL)
assert cache.lock("endless").acquire(blocking_timeout=30)
inherited.release()
"""

ELECTION = """
from coterie import NoQuorum
from coterie.django import cluster
from coterie.testing import LocalCluster

with LocalCluster() as nodes:
    survivor, other = nodes.followers
    cluster.ref = survivor.ref
    kept = cache.lock("kept", timeout=600)
    assert kept.acquire() and cache.lock("short", timeout=2).acquire()
    nodes.kill(nodes.leader)
    assert not cache.lock("kept").acquire(blocking=False)
    assert cache.lock("short").acquire(blocking_timeout=30)
    assert kept.owned() and kept.extend(5)
    nodes.kill(other)
    cluster.config = cluster.config.replace(request_timeout=2)
    pytest.raises(NoQuorum, cache.lock("free").acquire, blocking=False)
"""

OUTAGE = """
import os, signal
from pathlib import Path
from coterie import NoQuorum
from coterie.django import cluster
from tests.support.processes.nodes import node_of, pause_process
from tests.support.waiting import eventually

held, free = cache.lock("held", timeout=600), cache.lock("free")
assert held.acquire()
cache.set("node", "answers")
usual = cluster.config
cluster.config = usual.replace(request_timeout=0.3)
pause_process(node := node_of(Path("data")))
try:
    for call in lambda: free.acquire(blocking=False), free.acquire, free.locked, held.owned, held.reacquire:
        pytest.raises(NoQuorum, call).match("at once until it is back")
finally:
    os.kill(node, signal.SIGCONT)
cluster.config = usual
eventually(lambda: cache.get("node"))
assert free.acquire(blocking=False)  # the refused calls have left no request
"""

SILENCE = """
import os, signal
from contextlib import suppress
from pathlib import Path
from coterie import LockLost
from coterie.django import cluster
from tests.support.processes.nodes import node_of, pause_process

timed, endless, extended, released = (cache.lock(str(timeout), timeout=timeout) for timeout in (600, None, 8, 500))
queued = [cache.lock(f"queued {timeout}", timeout=timeout) for timeout in (600, None)]
assert all(cache.lock(f"queued {timeout}", timeout=0.3).acquire() and lock.acquire() for timeout, lock in zip((600, None), queued))
assert all(lock.acquire() for lock in (timed, endless, released, extended)) and extended.extend(600)
with suppress(LockLost), cluster.lock("leased", ttl=13) as leased:
    pause_process(node := node_of(Path("data")))
    try:
        released.release()
        assert leased.lost.wait(30)
    finally:
        os.kill(node, signal.SIGKILL)
with cluster.lock("leased"):
    assert released.acquire(blocking_timeout=30)
for lock in timed, endless, extended, *queued:
    assert lock.owned(), lock.name
    lock.release()
"""

VANISHED = """
import os, signal
from coterie.node.operations.state_api import READ_LOCKS, locks_document
from coterie.django import cluster
from tests.support.waiting import eventually

def waiters():
    return locks_document(cluster.ref.ask(READ_LOCKS))["locks"][0]["queue"]

first = cache.lock("l", timeout=600)
assert first.acquire()
if not (child := os.fork()):
    with cache.lock("l", timeout=600):
        code = 0 if cache.get("second") == "has left" else 1
    os._exit(code)
eventually(waiters)
os.kill(child, signal.SIGSTOP)
os.waitpid(child, os.WUNTRACED)
first.release()
with cache.lock("l", timeout=600, blocking_timeout=30):
    os.kill(child, signal.SIGCONT)
    eventually(waiters)
    cache.set("second", "has left")
assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_random_calls_get_the_answers_of_redis(tmp_path):
    output_of(tmp_path, PROJECT + COMPARISON)


def test_a_stopped_holder_loses_a_lock_at_its_timeout_and_the_others_at_its_death(tmp_path):
    output_of(tmp_path, PROJECT + HOLDERS)


@pytest.mark.long
def test_locks_share_the_wait_of_the_cache_in_an_outage(tmp_path):
    output_of(tmp_path, PROJECT + OUTAGE, PYTHONPATH=str(Path(__file__).parents[3]))


@pytest.mark.long
def test_a_lock_and_its_timeout_survive_the_leader(tmp_path):
    output_of(tmp_path, PROJECT + ELECTION)


@pytest.mark.long
def test_locks_outlast_an_outage_that_ends_a_lease(tmp_path):
    output_of(tmp_path, PROJECT + SILENCE, PYTHONPATH=str(Path(__file__).parents[3]))


@pytest.mark.long
def test_a_silent_waiter_loses_its_turn_and_queues_again(tmp_path):
    output_of(tmp_path, PROJECT + VANISHED, PYTHONPATH=str(Path(__file__).parents[3]))


FULL_HOST = """
from unittest import mock
from coterie import DiskFull
from coterie.node.start import Components

held = cache.lock("held")
assert held.acquire()
with mock.patch.object(Components, "can_store", return_value=False):
    with pytest.raises(DiskFull, match="is full"):
        while True:  # until the node has noticed
            with cache.lock("cart"):
                pass
    held.release()
assert not held.locked()
"""


def test_a_full_host_refuses_a_lock_with_the_cause_and_still_releases(tmp_path: Path) -> None:
    project = PROJECT.replace('data_dir="data"', 'data_dir="data", isolation="thread"')
    output_of(tmp_path, project + FULL_HOST)
