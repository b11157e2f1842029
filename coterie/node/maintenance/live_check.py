"""Checks the log and the buffer of a node that runs in this process.

A child process reads them (`live_steps`), since damage can crash LMDB. It takes none of LMDB's locks, so it leaves no stale reader.
That is safe because the node writes nothing while the child begins a transaction, and keeps the same one open until the step ends.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Final

import msgspec

from coterie.actors.disk.lmdb_env import LmdbEnvironment
from coterie.actors.errors import StorageError
from coterie.actors.host_process import green
from coterie.node.maintenance.findings import Finding
from coterie.node.maintenance.live_steps import BUFFER, LOG, Answer, Position, Request
from coterie.node.maintenance.tree_check import finding_of_exit

STEP_SECONDS: Final = 0.1
OPEN_PATIENCE: Final = 1.0  # Writes may wait this many seconds for the child to begin a step.
PATIENCE: Final = 60.0  # The child has this many seconds for its imports, or for a step.
POLL: Final = 0.02  # A read from the child times out after this many seconds, so that a stop is noticed.
ATTEMPTS: Final = 5  # An interrupted step gets this many attempts.
LONGEST_PAUSE: Final = 300.0  # The pause between two steps lasts at most this many seconds.

_MAIN: Final = "import sys; sys.path[:] = {path!r}; from coterie.node.maintenance.live_steps import serve; serve()"

Progress = dict[str, Position | None]  # This dict maps a store to the position of its check, or to None if that check is done.


class _Interrupted(Exception):
    """The node can't wait for this step."""


class _Ended(Exception):
    """The child has ended."""


def check_running(
    directory: Path,
    buffer_path: Path | None,
    *,
    share: float = 1.0,
    stop: threading.Event | None = None,
    progress: Progress | None = None,
    stepped: Callable[[], object] = lambda: None,
) -> list[Finding]:
    """Return the first damage in each store. Blocks until both are read.

    One finding that `may_be_bug` can follow.

    Args:
        share: The part of a core to use. After a finding, the rest is read at full speed.
        stop: Ends the check.
        progress: Where to continue. It is updated before each call of `stepped`, and never passes damage.

    Raises:
        StorageError: There is no verdict, because the check was stopped, the child was killed, or a store is not open in this process.
    """
    stop = stop or threading.Event()
    progress = {} if progress is None else progress
    findings: list[Finding] = []
    disagreement = None
    try:
        with closing(_Reader(stop)) as reader:
            for where, path in ((BUFFER, buffer_path or directory / "buffer"), (LOG, directory / "raft")):
                while (position := progress.get(where, Position())) is not None:
                    if not findings:
                        stop.wait(min(reader.spent * (1 / share - 1), LONGEST_PAUSE))
                    answer = reader.step(LmdbEnvironment.opened_at(path), Request(where, os.fsencode(path), position, STEP_SECONDS))
                    disagreement = disagreement or answer.disagreement
                    if answer.findings:
                        findings += answer.findings
                        break
                    if answer.failure:
                        raise StorageError(answer.failure)
                    progress[where] = answer.position
                    stepped()
    except (StorageError, OSError) as error:
        if not findings:
            raise StorageError(f"{directory}: the check did not finish: {error}") from error
    return [*findings, disagreement] if disagreement else findings


class _Reader:
    """Runs steps in a child process, which it starts when there is none."""

    _child: subprocess.Popen[bytes]

    def __init__(self, stop: threading.Event) -> None:
        self.spent = 0.0  # The last step took this many seconds.
        self._stop = stop
        self._cleanup = ExitStack()
        self._socket: socket.socket | None = None
        self._received = b""

    def step(self, environment: LmdbEnvironment, request: Request) -> Answer:
        began = time.monotonic()
        for _ in range(ATTEMPTS):
            if self._stop.is_set():
                raise StorageError("it was stopped")
            try:
                answer = self._attempt(self._socket or self._start(), environment, request)
            except _Interrupted:
                self.close()  # The child's pages may be reused now, so neither its answer nor its crash would mean anything.
            except _Ended:
                code = self._child.wait()
                self.close()
                if (finding := finding_of_exit(request.where, code)) is None:
                    raise StorageError(f"its process was killed or has failed (code {code}); check that it has enough memory") from None
                return Answer(findings=[finding])
            else:
                self.spent = time.monotonic() - began
                return answer
        raise StorageError("its process answers too slowly; check the load of the machine and its disk")

    def _attempt(self, child: socket.socket, environment: LmdbEnvironment, request: Request) -> Answer:
        must_end = threading.Event()
        with ExitStack() as pinned:
            with environment.paused():
                pinned.enter_context(environment.read(must_end.set))
                child.sendall(msgspec.json.encode(request) + b"\n")
                begun = self._receive(child, OPEN_PATIENCE, must_end)
            return self._receive(child, PATIENCE, must_end) if begun == Answer() else begun

    def _start(self) -> socket.socket:
        is_python = Path(sys.executable or "").name.lower().startswith("python") and not getattr(sys, "frozen", False)
        if not is_python or green.only_in_main_thread("subprocess"):
            raise StorageError("this program can't start Python; run the node in a process of its own")
        ours, theirs = map(self._cleanup.enter_context, socket.socketpair())
        command = [sys.executable, "-c", _MAIN.format(path=list(map(str, sys.path)))]
        end = theirs.fileno()
        self._child = subprocess.Popen(command, stdin=end, stdout=end, stderr=subprocess.DEVNULL, start_new_session=True)
        self._cleanup.callback(self._child.wait)
        self._cleanup.callback(self._child.kill)
        theirs.close()
        ours.settimeout(POLL)
        try:
            self._receive(ours, PATIENCE, self._stop)
        except _Ended:
            raise StorageError(f"its process did not start (code {self._child.wait()}); check that it has enough memory") from None
        self._socket = ours
        return ours

    def _receive(self, child: socket.socket, seconds: float, must_end: threading.Event) -> Answer:
        deadline = time.monotonic() + seconds
        while True:
            while b"\n" in self._received:
                line, _, self._received = self._received.partition(b"\n")
                if line.startswith(b'{"position"'):  # A `sitecustomize` module may print other lines.
                    return msgspec.json.decode(line, type=Answer)
            if must_end.is_set() or self._stop.is_set() or time.monotonic() > deadline:
                raise _Interrupted
            with suppress(TimeoutError):
                if not (data := child.recv(1 << 16)):
                    raise _Ended
                self._received += data

    def close(self) -> None:
        self._cleanup.close()
        self._socket = None
        self._received = b""
