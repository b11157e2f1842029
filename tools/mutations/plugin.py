"""A pytest plugin that records which lines each test runs, or runs only chosen tests."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import coverage
import pytest

# These folders have the engine of actors, its replicated rules, and the archive.
TARGETS: Final = ("coterie/durable/turns", "coterie/durable/call", "coterie/state/durable", "coterie/node/archive")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--record-lines", type=Path, help="write the seconds of each passed test, and the tests of each line, to this file")
    parser.addoption("--only-listed", type=Path, help="run only the tests that this file lists, in its order")


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("record_lines")) is not None:
        config.pluginmanager.register(Recorder(path))


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (path := config.getoption("only_listed")) is not None:
        collected = {item.nodeid: item for item in items}
        items[:] = [collected[test] for test in json.loads(path.read_text()) if test in collected]


class Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._seconds: dict[str, float] = {}
        self._coverage = coverage.Coverage(data_file=None, config_file=False, include=[f"{folder}/*" for folder in TARGETS])
        self._coverage.set_option("run:core", "ctrace")  # The default one can't tell the tests apart.
        self._coverage.start()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        self._coverage.switch_context(item.nodeid)
        return (yield)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "call" and report.passed:
            self._seconds[report.nodeid] = report.duration

    def pytest_sessionfinish(self) -> None:
        self._coverage.stop()
        data = self._coverage.get_data()
        numbers = {test: number for number, test in enumerate(self._seconds)}
        lines: defaultdict[str, dict[int, list[int]]] = defaultdict(dict)
        for file in data.measured_files():
            for line, tests in data.contexts_by_lineno(file).items():
                lines[str(Path(file).relative_to(Path.cwd()))][line] = [numbers[test] for test in tests if test in numbers]
        self._path.write_text(json.dumps({"tests": list(self._seconds.items()), "lines": lines}))
