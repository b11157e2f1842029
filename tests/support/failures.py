"""Adds the seed and the logs of the nodes to the report of a failed test."""

from __future__ import annotations

import contextlib
import logging
import os
import traceback
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.support.levels import PURE, folder_of
from tests.support.processes.commands import PRINTED

LOG_SUFFIXES: Final = (".log", ".stderr")
MOST_FILES: Final = 12
MOST_BYTES: Final = 12_000  # of each file
CLOCK_STEP: Final = 0.05  # seconds by which the time of a file may lag

_began = pytest.StashKey[float]()
_directory = pytest.StashKey[Path]()
_earlier_log = pytest.StashKey[str]()  # of the tests of one file, which may share a cluster


@pytest.fixture(scope="session", autouse=True)
def _where_the_logs_are(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> None:
    request.config.stash[_directory] = tmp_path_factory.getbasetemp()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Let pytest capture what the nodes in this process log at INFO, unless the test looks at the log itself."""
    logger = logging.getLogger("coterie")
    if folder_of(item.path) in PURE or "caplog" in getattr(item, "fixturenames", ()):
        return (yield)
    before = logger.level
    logger.setLevel(logging.INFO)
    try:
        return (yield)
    finally:
        logger.setLevel(before)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    began = item.stash.setdefault(_began, call.start)
    file = item.getparent(pytest.Module) or item
    if report.failed and call.excinfo is not None:
        if seeds := "\n".join(_seeds(call.excinfo.value)):
            report.sections.append(("Seed", seeds))
        if _directory in item.config.stash:
            for path in _logs(item.config.stash[_directory], since=began - CLOCK_STEP):
                report.sections.append((f"End of {path}", _end_of(path)))
        if printed := [line for when, line in tuple(PRINTED) if when >= began]:
            report.sections.append(("Latest output of programs", "\n".join(printed)))
        if earlier := file.stash.get(_earlier_log, ""):
            report.sections.append(("End of the log of earlier tests in this file", earlier))
    if call.when == "teardown" and report.caplog:
        file.stash[_earlier_log] = f"{file.stash.get(_earlier_log, '')}{report.caplog}\n"[-MOST_BYTES:]
    return report


def _seeds(error: BaseException) -> Iterator[str]:
    """Describe the variable `seed` of each function that the error has passed."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if isinstance(seed := frame.f_locals.get("seed"), int):
            yield f"seed={seed} in {frame.f_code.co_qualname}"


def _logs(directory: Path, since: float) -> list[Path]:
    """Return the latest log files that changed during the test. Those of a shared cluster lie outside its `tmp_path`."""
    changed = {}
    for folder, _, names in os.walk(directory):
        for path in (Path(folder, name) for name in names if name.endswith(LOG_SUFFIXES)):
            with contextlib.suppress(OSError):  # a node may still run, and delete files
                status = path.stat()
                if status.st_size and status.st_mtime >= since:
                    changed[path] = status.st_mtime
    return sorted(sorted(changed, key=changed.__getitem__)[-MOST_FILES:])


def _end_of(path: Path) -> str:
    try:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - MOST_BYTES))
            return file.read(MOST_BYTES).decode(errors="replace")
    except OSError as error:
        return f"can't be read: {error}"
