"""Hooks into pytest and unittest, to give each test an empty cluster.

Neither runner has a way to do that for a package in `INSTALLED_APPS`, and an entry point would affect projects without Django.
Only processes that run tests import this module.
"""

from __future__ import annotations

import contextlib
import functools
import unittest
from collections.abc import Callable, Generator, Iterator
from typing import Any, Final

from django.test import runner

from coterie.actors.host_process.frames import pytest_config
from coterie.actors.host_process.patches import patching

BETWEEN_TESTS: Final[list[Callable[[], None]]] = []  # the resets of other adapters

_scopes: Final = ["session"]  # of the tests and fixtures that are running, in pytest's words. The innermost is last


def within_one_test() -> bool:
    """Return whether the caller is a test, or a fixture that ends with its test."""
    return _scopes[-1] == "function"


@contextlib.contextmanager
def _scope(name: str) -> Iterator[None]:
    _scopes.append(name)
    try:
        yield
    finally:
        _scopes.pop()


@contextlib.contextmanager
def _isolated(reset: Callable[[], None], scope: str) -> Iterator[None]:
    def reset_all() -> None:
        for each in (*BETWEEN_TESTS, reset):
            each()

    reset_all()
    try:
        with _scope(scope):
            yield
    finally:
        reset_all()


def around_each_test(reset: Callable[[], None]) -> None:
    """Call `reset` before and after each test from now on."""
    if (config := pytest_config()) is not None:  # it also runs the tests of unittest, after their fixtures
        config.pluginmanager.register(_pytest_plugin(reset), "coterie.django")
    else:
        with patching("unittest.TestCase.run", "tests share the data of one cluster"):
            _surround(unittest.TestCase, reset, "function")
        with patching("ParallelTestSuite.run", "parallel tests may inherit a node that doesn't run"):
            _surround(runner.ParallelTestSuite, reset, "session")  # it forks, and a node in a thread doesn't survive that


def _surround(owner: Any, reset: Callable[[], None], scope: str) -> None:
    run = owner.run

    @functools.wraps(run)
    def isolated(*args: Any, **kwargs: Any) -> Any:
        with _isolated(reset, scope):
            return run(*args, **kwargs)

    owner.run = isolated


def _pytest_plugin(reset: Callable[[], None]) -> object:
    import pytest

    class Plugin:
        @pytest.hookimpl(wrapper=True)
        def pytest_runtest_protocol(self) -> Generator[None, object, object]:
            with _isolated(reset, "function"):
                return (yield)

        @pytest.hookimpl(wrapper=True)
        def pytest_fixture_setup(self, fixturedef: Any) -> Generator[None, object, object]:
            with _scope(fixturedef.scope):
                return (yield)

    return Plugin()
