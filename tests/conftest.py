"""Fixtures and settings for all tests."""

from __future__ import annotations

import gc
import math
import os
import signal
import sys

import hypothesis
import pytest

from coterie.transport import logs

# Many container images set this variable. Each of the hundreds of processes that the tests start would compile all modules again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

# Shells ignore SIGINT for background jobs, and children inherit that. Tests that send SIGINT need the default.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# no deadline for single examples: a busy machine may pause
hypothesis.settings.register_profile("coterie", deadline=None)
hypothesis.settings.load_profile("coterie")


@pytest.hookimpl(optionalhook=True)  # of pytest-xdist
def pytest_xdist_auto_num_workers() -> int:
    """Use more workers than cores, because many tests wait for elections and timeouts."""
    return math.ceil(1.5 * (os.cpu_count() or 1))


def pytest_collection_finish() -> None:
    """Exclude the collected tests from garbage collection, which pauses all nodes in this process."""
    gc.collect()
    gc.freeze()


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
