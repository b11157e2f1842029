"""Ends a process of pytest whose interpreter is stuck, so that the other tests continue.

pytest-timeout needs the interpreter to end a test. The watchdog of `faulthandler` doesn't, and prints the stack of each thread.
"""

from __future__ import annotations

import faulthandler
import os
from typing import Final

import pytest
from pytest_timeout import Settings

GRACE: Final = 1.5  # times a test's timeout, so that pytest-timeout comes first and fixtures can end

_stderr = pytest.StashKey[int]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_stderr] = os.dup(2)  # pytest captures the original during a test


def pytest_timeout_set_timer(item: pytest.Item, settings: Settings) -> None:
    faulthandler.dump_traceback_later(settings.timeout * GRACE, exit=True, file=item.config.stash[_stderr])


def pytest_timeout_cancel_timer() -> None:
    faulthandler.cancel_dump_traceback_later()
