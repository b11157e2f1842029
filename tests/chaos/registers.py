"""Registers that replicated commands change.

The handler that stores them, and their clients.

The key of a register contains the time (`SPAN`). All clients use the same few registers for some seconds and then new ones, so that each history stays short.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from coterie import AlreadyApplied, Apply, Read, RevisionConflict
from tests.chaos.clients import TIMEOUT, Client
from tests.histories.checker import check
from tests.histories.history import READ, History, load
from tests.histories.models import Register
from tests.support.processes.worker import Recorder

SPAN: Final = 4  # how long a register is used, in seconds
CONSISTENCIES: Final = ("linearizable", "lease", "logged")  # for reads; "logged" sends the read through the log as a command


class Registers(Recorder):
    """A dictionary with the commands write, cas and read."""

    def __init__(self, path: str, node_id: str) -> None:
        super().__init__(path, node_id)
        self.values: dict[str, Any] = {}
        self.applied = 0

    def handle_apply(self, index: int, op: str, data: bytes) -> bytes:
        key, argument = json.loads(data)
        # Retries are deduplicated before the handler, but have an index
        assert index > self.applied, f"command {index} came after command {self.applied}"
        self.applied = index
        old = self.values.get(key)
        if op == "write":
            self.values[key] = argument
        elif op == "cas" and old == argument[0]:
            self.values[key] = argument[1]
        return json.dumps({"write": None, "cas": op == "cas" and old == argument[0], READ: old}[op]).encode()

    def handle_read(self, op: str, request: bytes) -> bytes:
        return json.dumps(self.values.get(json.loads(request))).encode()

    def handle_snapshot(self) -> Iterator[bytes]:
        yield json.dumps([self.applied, self.values]).encode()

    def handle_restore(self, chunks: Iterator[bytes]) -> None:
        self.applied, self.values = json.loads(b"".join(chunks))

    def digest(self) -> list[Any]:
        """Return the last command's index and a hash of the state.

        During a change, the hash matches no other node.
        """
        return [self.applied, hashlib.sha256(json.dumps(sorted(self.values.copy().items())).encode()).hexdigest()]


class RegisterClient(Client):
    """Randomly writes, swaps and reads the current registers.

    With a session, it retries under the same number until it has a result.
    """

    kind = "k"

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float, session: bool) -> None:
        super().__init__(cluster, history, node, number, pause)
        self.session = self.name if session else None
        self.commands = 0
        self.last: dict[str, Any] = {}  # the last value that this client saw in each register

    def once(self, operation: str) -> None:
        key = f"{int(time.monotonic()) // SPAN}/{self.random.choice('ab')}"
        action = self.random.choice(("write", "cas", READ, READ))
        argument = {"write": operation, "cas": (self.last.get(key), operation), READ: None}[action]
        how = self.random.choice(CONSISTENCIES) if action == READ else "logged"
        number = self.history.call(self.name, key, action, argument)
        if how == "logged":
            outcome, result = self.apply(action, key, argument)
        else:
            outcome, result = self.ask(Read(READ, json.dumps(key).encode(), timeout=TIMEOUT, consistency=how))
        if outcome == "ok":
            found = json.loads(result if how != "logged" else result.result)
            if action != "cas" or found:
                self.last[key] = found if action == READ else operation
            self.history.ok(number, found)
        elif outcome == "no":
            self.history.failed(number)

    def apply(self, action: str, key: str, argument: Any) -> tuple[str, Any]:
        data = json.dumps([key, argument]).encode()
        if self.session is None:
            return self.ask(Apply(action, data, timeout=TIMEOUT))
        first = True
        while True:
            outcome, result = self.attempt(lambda: self._try(Apply(action, data, self.session, self.commands + 1, TIMEOUT)))
            if isinstance(result, AlreadyApplied):  # the result was lost in a crash, so the checker must find one that fits
                self.commands += 1
                return "unknown", result
            if outcome == "no" and first:
                return outcome, result  # the command's number was not used
            if outcome == "ok" or self.stopping.wait(0.05):
                self.commands += 1
                return outcome if outcome == "ok" else "unknown", result
            first = False

    def _try(self, command: Apply) -> Any:
        try:
            return self.cluster.ask(command)
        except AlreadyApplied as error:
            return error


class MapClient(Client):
    """Randomly writes, swaps and reads the current keys of a map.

    A swap depends on the revision, which stands for the value that this client saw last.
    """

    kind = "m"

    def __init__(self, cluster: Any, history: History, node: str, number: int, pause: float) -> None:
        super().__init__(cluster, history, node, number, pause)
        self.map = cluster.map("registers", str)
        self.last: dict[str, tuple[str | None, int]] = {}  # {key: (value, revision)}

    def once(self, operation: str) -> None:
        key = f"map/{int(time.monotonic()) // SPAN}/{self.random.choice('ab')}"
        action = self.random.choice(("write", "cas", READ, READ))
        value, revision = self.last.get(key, (None, 0))
        number = self.history.call(self.name, key, action, {"write": operation, "cas": (value, operation), READ: None}[action])
        if action == READ:
            outcome, entry = self.attempt(lambda: self.map.entry(key, timeout=TIMEOUT))
            found = None
            if outcome == "ok" and entry is not None:
                found, self.last[key] = entry.value, (entry.value, entry.revision)
        else:
            outcome, found = self.attempt(lambda: self._put(key, operation, revision if action == "cas" else None))
            found = None if action == "write" else found
        if outcome == "ok":
            self.history.ok(number, found)
        elif outcome == "no":
            self.history.failed(number)

    def _put(self, key: str, value: str, if_revision: int | None) -> bool:
        """Return whether the key had the revision. The view must have the value at once."""
        try:
            revision = self.map.put(key, value, if_revision, timeout=TIMEOUT)
        except RevisionConflict:
            return False
        self.last[key] = value, revision
        assert self.map.view.revision >= revision, f"the view has revision {self.map.view.revision} after a put with {revision}"
        return True


def check_registers(paths: list[Path], since: int) -> tuple[int, int]:
    """Check the histories of all registers used since then.

    Return the number of operations and how many of them are undecided.
    """
    operations = load(paths)
    recent = {operation.key for operation in operations if operation.called >= since}
    verdicts = check([operation for operation in operations if operation.key in recent], Register)
    for key, verdict in verdicts.items():
        assert verdict.linearizable is not False, f"register {key} is not linearizable:\n{verdict.explanation}"
    undecided = sum(verdict.operations for verdict in verdicts.values() if verdict.linearizable is None)
    return sum(verdict.operations for verdict in verdicts.values()), undecided
