"""Hooks into pytest and unittest, to give each test an empty cluster.

Neither runner has a way to do that for a package in `INSTALLED_APPS`. Only processes that run tests import this module.
"""

from __future__ import annotations

import functools
import sys
import unittest
from collections.abc import Callable, Generator
from typing import Any

from django.test.runner import ParallelTestSuite

from coterie.django.surroundings import frames_of


def around_each_test(reset: Callable[[], None]) -> None:
    """Call `reset` before and after each test from now on."""
    if (config := _pytest_config()) is not None:  # it also runs the tests of unittest, after their fixtures
        config.pluginmanager.register(_pytest_plugin(reset), "coterie.django")
    else:
        _surround(unittest.TestCase, reset)
        _surround(ParallelTestSuite, reset)  # it forks, and a node in a thread doesn't survive that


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


def _pytest_config() -> Any:
    """Return the configuration of the pytest that is running, or None.

    An entry point would load this plugin in projects without Django too.
    """
    values = (value for frame in frames_of("_pytest") for value in tuple(frame.f_locals.values()))
    return next((value for value in values if type(value) is sys.modules["_pytest.config"].Config), None)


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
