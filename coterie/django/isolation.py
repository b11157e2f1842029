"""Hooks into pytest and unittest, to give each test an empty cluster.

Neither runner has a way to do that for a package in `INSTALLED_APPS`, and an entry point would affect projects without Django.
Only processes that run tests import this module.
"""

from __future__ import annotations

import functools
import unittest
from collections.abc import Callable, Generator
from typing import Any

from django.test import runner

from coterie.actors.runtime.frames import pytest_config
from coterie.actors.runtime.patches import patching


def around_each_test(reset: Callable[[], None]) -> None:
    """Call `reset` before and after each test from now on."""
    if (config := pytest_config()) is not None:  # it also runs the tests of unittest, after their fixtures
        config.pluginmanager.register(_pytest_plugin(reset), "coterie.django")
    else:
        with patching("unittest.TestCase.run", "tests share the data of one cluster"):
            _surround(unittest.TestCase, reset)
        with patching("ParallelTestSuite.run", "parallel tests may inherit a node that doesn't run"):
            _surround(runner.ParallelTestSuite, reset)  # it forks, and a node in a thread doesn't survive that


def _surround(owner: Any, reset: Callable[[], None]) -> None:
    run = owner.run

    @functools.wraps(run)
    def isolated(*args: Any, **kwargs: Any) -> Any:
        reset()
        try:
            return run(*args, **kwargs)
        finally:
            reset()

    owner.run = isolated


def _pytest_plugin(reset: Callable[[], None]) -> object:
    import pytest

    class Plugin:
        @pytest.hookimpl(wrapper=True)
        def pytest_runtest_protocol(self) -> Generator[None, object, object]:
            reset()
            try:
                return (yield)
            finally:
                reset()

    return Plugin()
