"""Fixtures of the unit tests."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from coterie import cli
from coterie.node.maintenance import check
from tests.support.processes.commands import MODULE
from tests.support.processes.scripts import start_script


class Ran(NamedTuple):
    """The result of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)


@pytest.fixture
def clusterctl(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Callable[..., Ran]:
    """Return a function that runs `coterie` in this process."""

    def run(*arguments: object, columns: int = 200) -> Ran:
        monkeypatch.setenv("COLUMNS", str(columns))
        with pytest.raises(SystemExit) as ended:
            cli.main([str(argument) for argument in arguments])
        captured = capsys.readouterr()
        return Ran(int(ended.value.code or 0), captured.out, captured.err)

    return run


@pytest.fixture
def forked_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save the imports of the process that reads a stopped node's files. The tests in `tests/features` start it as usual."""

    @contextlib.contextmanager
    def forked(module: str, *arguments: str) -> Iterator[Any]:
        reader = start_script(MODULE, module, *arguments, stderr=sys.__stderr__, cwd=Path.cwd(), node=True)
        try:
            with reader.stdin, reader.stdout:
                yield reader
        finally:
            reader.wait()

    def start(command: list[str], **options: Any) -> Any:
        return forked(*command[3:]) if command[1:3] == ["-P", "-m"] else subprocess.Popen(command, **options)

    monkeypatch.setattr(check, "subprocess", SimpleNamespace(**vars(subprocess) | {"Popen": start}))
