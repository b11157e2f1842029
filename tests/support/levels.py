"""Decides which tests `make test` runs, and which ones only `.ci/run` runs.

A test in one of the folders `PURE` is in `make test`, unless it has the marker `ci`.
A test in any other folder starts real nodes. It is only in CI, unless it has the marker `smoke`.
A test with the marker `long` has no level. `make release` runs it, or CI if it also has the marker `integration`.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import pytest

TESTS: Final = Path(__file__).parents[1]
PURE: Final = frozenset({"histories", "scenarios", "sim", "unit"})
LEVELS: Final = ("quick", "ci", "alone")
ALL_LONG: Final = re.compile(r"^pytestmark = .*\bmark\.long\b", re.MULTILINE)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--level", choices=LEVELS, help="run only the tests of `make test` (quick), `make rest` (ci) or `make alone` (alone)")


def folder_of(path: Path) -> str:
    """Return the name of the folder directly in `tests` that contains a file."""
    return path.relative_to(TESTS).parts[0] if path.is_relative_to(TESTS) else ""


def level_of(path: Path, markers: set[str]) -> str:
    if "alone" in markers:
        return "alone"
    if folder_of(path) in PURE:
        return "ci" if "ci" in markers else "quick"
    return "quick" if "smoke" in markers else "ci"


def possible_levels(path: Path) -> set[str]:
    """Return the levels that the tests of a file can have, judging by its text."""
    text = path.read_text()
    markers = [name for name in ("alone", "ci", "smoke") if f"mark.{name}" in text]
    return {level_of(path, set()), *(level_of(path, {name}) for name in markers)}


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the files of which no test would run, because every worker would import them."""
    level = config.getoption("level")
    if not level or not collection_path.match("test_*.py"):
        return None
    is_too_long = config.getoption("markexpr") == "not long" and ALL_LONG.search(collection_path.read_text())
    return True if is_too_long or level not in possible_levels(collection_path) else None


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    wanted = config.getoption("level")
    if not wanted:
        return
    selected, others = [], []
    for item in items:
        level = level_of(item.path, {marker.name for marker in item.iter_markers()})
        if level != wanted and level not in possible_levels(item.path):
            raise pytest.UsageError(f"no level would run {item.nodeid}; write its marker as `pytest.mark.NAME` in its own file")
        (selected if level == wanted else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = selected
