"""Functions that tests run in child processes. A child imports this module, so it imports little."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import logging
import os
import re
import resource
import signal
import subprocess
import sys
from pathlib import Path

from coterie import RejectRecord, Run, RunLost, current_run

leaked: list[bytes] = []


def note(file: str, *values: object) -> None:
    """Write a line that the test can wait for."""
    with Path(file).open("a") as lines:
        print(*values, file=lines)


def noted(file: Path) -> list[str]:
    return file.read_text().split() if file.exists() else []


def runs(pid: int | str) -> bool:
    """Return whether a process exists, and is no zombie."""
    found = subprocess.run(["ps", "-o", "stat=", "-p", str(pid)], capture_output=True, text=True, check=False)
    return found.stdout.strip()[:1] not in ("", "Z")


def pid() -> int:
    return os.getpid()


def echo(data: bytes) -> bytes:
    return data


async def apid() -> int:
    await asyncio.sleep(0)
    return os.getpid()


def describe_run() -> list[str]:
    run = current_run()
    run.check()
    return [run.id, str(run.attempt), str(bool(run.stopping)), str(bool(run.lost))]


def reject() -> None:
    logging.getLogger("shop.orders").warning("order %d is odd", 7, extra={"order": 7})
    raise RejectRecord("no such order")


def crash(how: str) -> None:
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if how == "segfault":
        ctypes.string_at(0)
    elif how == "exit":
        os._exit(3)
    sys.exit(4)


def leak(megabytes: int) -> int:
    leaked.append(b"x" * (megabytes * 10**6))
    return os.getpid()


def spin(file: str) -> None:
    """Start two subprocesses, one of them in a session of its own, and hold the interpreter for ever."""
    others = [subprocess.Popen(["sleep", "600"], start_new_session=apart and sys.platform == "linux") for apart in (False, True)]
    note(file, os.getpid(), *(each.pid for each in others))
    re.match(r"(a+)+$", "a" * 100 + "b")


def obey(file: str) -> None:
    run = current_run()
    note(file, os.getpid())
    run.stopping.wait()
    try:
        run.check()
    except RunLost:
        note(file, "lost")
    else:
        note(file, "stopping")


async def await_cancellation(file: str) -> None:
    note(file, os.getpid())
    try:
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        note(file, "cancelled")
        raise


def report(times: int) -> None:
    run = current_run()
    for done in range(times + 1):
        run.report(done=done, total=times, text="pages")
    run.stopping.wait()


def nightly(run: Run) -> None:
    note(os.environ["NOTES"], os.getpid(), run.due.tzinfo)
    run.stopping.wait()
    note(os.environ["NOTES"], "stopping")


def log_until_alarms(count: int) -> int:
    """Let alarms interrupt a loop that logs, as the usual decorators for timeouts do."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    signal.signal(signal.SIGALRM, interrupt)
    handler = logging.lastResort
    assert handler is not None
    for number in range(count):
        with contextlib.suppress(KeyboardInterrupt):
            signal.setitimer(signal.ITIMER_REAL, 0.002)
            while True:  # `emit`, because an interrupted `handle` may keep the lock of its handler
                handler.emit(logging.makeLogRecord({"name": "shop", "levelno": 0, "msg": "x" * (300_000 if number % 2 else 1)}))
    return count
