"""Lets the stand-ins for outside services fail now and then, and records their runs.

The hosts import a copy of this file, so it needs only `books` and the standard library.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import json
import os
import shutil
import time
import uuid
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

from .books import FAILURE

STAND_INS: Final = {
    "chat": {"model.py": ("plan", "search", "generate", "pay")},
    "saga": {"bank.py": ("charge", "refund"), "courier.py": ("ship", "revoke")},
}
FAILS_EVERY: Final = 6  # runs of a function in one process, beginning with the first


class Run(NamedTuple):
    """One call of a stand-in."""

    function: str
    subject: str  # its first argument, which is a question, a payee or an order
    host: str
    began: float
    ending: Literal["none", "failed", "returned"] = "none"
    ended: float = 0.0
    idempotency_key: str = ""


def make_flaky(directory: Path) -> None:
    """Wrap the stand-ins in the copy of the examples that this directory has."""
    for name in ("flaky.py", "books.py"):
        shutil.copy(Path(__file__).with_name(name), directory / "examples")
    for program, modules in STAND_INS.items():
        owner = f"books.Books(pathlib.Path({str(directory / 'books')!r}))." if program == "saga" else ""
        for module, functions in modules.items():
            with (directory / "examples" / program / module).open("a") as source:
                source.write("import pathlib\nfrom examples import books, flaky\n")
                source.writelines(f"{name} = flaky.wrap({owner}{name})\n" for name in functions)


def read_runs(directory: Path, program: str) -> list[Run]:
    # A kill may have cut the last line of a file.
    lines = (line for path in directory.glob("examples/*.runs") for line in path.read_text().split("\n")[:-1])
    runs = (Run(*fields) for fields in dict(map(json.loads, lines)).values())  # an ending replaces its beginning
    return [run for run in runs if any(run.function in functions for functions in STAND_INS[program].values())]


def _write(run_id: str, run: Run) -> None:
    with Path(__file__).with_name(f"{run.host}.{os.getpid()}.runs").open("a") as file:
        file.write(json.dumps([run_id, run]) + "\n")


def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
    numbers = itertools.count()

    @contextlib.contextmanager
    def recorded(subject: str, idempotency_key: str = "") -> Iterator[None]:
        run_id = uuid.uuid4().hex
        run = Run(function.__name__, subject, os.environ["COTERIE_ID"], time.time(), idempotency_key=idempotency_key)
        _write(run_id, run)
        try:
            yield
            if next(numbers) % FAILS_EVERY == 0:  # after its work, as when a reply is lost
                raise ConnectionError(FAILURE)
        except ConnectionError:
            _write(run_id, run._replace(ending="failed", ended=time.time()))
            raise
        _write(run_id, run._replace(ending="returned", ended=time.time()))

    def plain(*args: Any, **kwargs: Any) -> object:
        with recorded(args[0], **kwargs):
            return function(*args, **kwargs)

    async def coroutine(*args: Any) -> object:
        with recorded(args[0]):
            return await function(*args)

    async def stream(*args: Any) -> AsyncIterator[object]:
        with recorded(args[0]):
            async for item in function(*args):
                yield item

    if inspect.isasyncgenfunction(function):
        return functools.wraps(function)(stream)
    return functools.wraps(function)(coroutine if inspect.iscoroutinefunction(function) else plain)
