"""Fixtures and settings for all tests."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Final

import hypothesis
import pytest

from coterie.service import unstarted
from coterie.transport import logs
from tests.support import borrowed, patience
from tests.support.campaigns import share

pytest_plugins = ["tests.support.levels", "tests.support.failures", "tests.support.deadlocks"]
pytest.register_assert_rewrite(
    "tests.chaos.upgrades",
    "tests.interop.raft_steps",
    "tests.support.cores.cache_outage",
    "tests.support.django_project",
    "tests.support.processes.json_answers",
    "tests.support.releases",
    "tests.support.tutorial_ports",
)

MEMORY: Final = Path("/dev/shm")
MEMORY_NEEDED: Final = 4 << 30  # bytes
IMPATIENT: Final = frozenset({"chaos", "deploy", "interop", "upgrades"})  # these folders mix in nodes that `patience` can't reach

# Many container images set this variable. Each of the hundreds of processes that the tests start would compile all modules again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# The tests may run on a platform, where the programs that they start would refuse a node for development.
os.environ.pop("KUBERNETES_SERVICE_HOST", None)
os.environ.pop("DYNO", None)

# Shells ignore SIGINT for background jobs, and children inherit that. Tests that send SIGINT need the default.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

borrowed.watch()
patience.install()

# no deadline for single examples: a busy machine may pause
hypothesis.settings.register_profile("coterie", deadline=None, derandomize=True, max_examples=share(100))
hypothesis.settings.load_profile("coterie")


@pytest.hookimpl(optionalhook=True)  # of pytest-xdist
def pytest_xdist_auto_num_workers() -> int:
    """Use more workers than cores, because many tests wait for elections and timeouts."""
    return (os.cpu_count() or 1) + 3


def pytest_configure(config: pytest.Config) -> None:
    """Give each worker a session of its own.

    Linux shares the processor between sessions, and each node's process has one. In one session, all workers together would get only as
    much time as a single node, and their nodes in threads would miss heartbeats.
    """
    if hasattr(config, "workerinput"):
        os.setsid()
    elif _memory_has_room() and "TMPDIR" not in os.environ:
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(MEMORY))


def _memory_has_room() -> bool:
    """Return whether `tmp_path` can be in memory, where a busy disk delays no node."""
    return os.access(MEMORY, os.W_OK) and shutil.disk_usage(MEMORY).free >= MEMORY_NEEDED and not os.statvfs(MEMORY).f_flag & os.ST_NOEXEC


@pytest.hookimpl(tryfirst=True)  # before the fixtures start their nodes
def pytest_runtest_setup(item: pytest.Item) -> None:
    impatient = item.path.parent.name in IMPATIENT or any(map(item.get_closest_marker, ("impatient", "long")))
    os.environ[patience.VARIABLE] = "0" if impatient else "1"


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Exclude the collected tests from garbage collection, which pauses all nodes in this process."""
    gc.disable()  # it would take a quarter of the time, and find little
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(20_000, 20, 20)
        gc.enable()


class _Drained:
    """The `caplog` fixture, after waiting for the library's log thread."""

    def __init__(self, caplog):
        self._caplog = caplog

    def __getattr__(self, name):
        assert logs.backlog.drain(10), "the log thread is blocked"
        return getattr(self._caplog, name)


@pytest.fixture
def caplog(caplog):
    assert logs.backlog.drain(10), "the log thread is blocked"  # keep messages of the previous test out
    return _Drained(caplog)


@pytest.fixture(autouse=True)
def _no_late_reminders():
    """Keep the warning about a cluster that a test never starts out of the log of a later test."""
    yield
    for node in tuple(unstarted._unstarted):
        unstarted.cancel(node)


@pytest.fixture(autouse=True)
def _no_disk_in_borrowed_threads():
    yield
    found, borrowed.violations[:] = borrowed.violations[:1], []
    assert not found, f"a borrowed thread has used a disk:\n{found[0]}"
