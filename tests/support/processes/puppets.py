"""A worker that exists only as commands, so that a test can give it any fate at once."""

from __future__ import annotations

import secrets
import time
from typing import Any

from coterie import Cluster
from coterie.proto.packing import pack
from coterie.state.commands import EndProcess
from coterie.state.messages import StateRead, request
from coterie.state.tasks.commands import ChangeTasks, EndAttempt, Enqueue, NoteAttempt, TaskRecord, Work, decode_task


class Puppet:
    """A process on a host of its own, whose lease outlasts the test."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster, self._process = cluster, f"1-{secrets.token_hex(6)}"
        self._node = f"host-{self._process}"

    def _send(self, command: Any) -> None:
        self._cluster.ref.ask(request(command._replace(time=int(time.time() * 1000))))

    def work(self, name: str, slots: int = 1, **options: Any) -> None:
        self._send(Work(name, self._node, self._process, slots, 600.0, function="puppet.run", **options))

    def start(self, name: str) -> TaskRecord:
        """Begin an attempt of the one task of a name, whose id is that name."""
        self.work(name)
        self._send(Enqueue(name, name, b"\x80"))
        self._send(ChangeTasks("hasten", name))
        task = decode_task(self._cluster.ref.ask(StateRead("task", pack((name,)))))
        assert task is not None and task.run is not None
        self._send(NoteAttempt(name, task.run.token, "begun"))
        return task

    def end(self, task: TaskRecord, ending: str, cause: str) -> None:
        assert task.run is not None
        self._send(EndAttempt(task.id, task.run.token, ending, cause=cause))

    def die(self) -> None:
        self._send(EndProcess(self._node, self._process))
