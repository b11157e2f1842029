"""Remembers revoked tasks in a map, which outlasts a restart of all workers.

Each worker has a copy of the map. Before it gets a revoked message, this module adds the id to the worker's own list.
"""

from __future__ import annotations

import contextlib
import json
import logging
import random
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kombu import serialization
from kombu.exceptions import KombuError
from kombu.utils.functional import maybe_list

from coterie.actors.errors import CoterieError, DiskFull, InvalidRequest, Overloaded
from coterie.cluster import Cluster
from coterie.maps import Change, Put, Snapshot, Watch
from coterie.sdk.calls.shutdown import outlast_server
from coterie.state.codec import encode
from coterie.state.commands import Delete
from coterie.state.messages import MAX_BATCH, random_id, request_encoded

LOG: Final = logging.getLogger("coterie.celery")
# Celery's workers have the same two limits.
MAX_REVOKES: Final = 50_000
LATER_MESSAGES: Final = 10_800.0  # seconds after a revoke in which a new message with that id is revoked too
PER_KEY: Final = 1000
TRIM_EVERY: Final = 1000  # revokes, on average. It lists all keys
MAX_TRIMMED: Final = 4 * TRIM_EVERY  # keys at once


class Revokes:
    """The revokes of one application.

    A key of the map is `time-count-random`, so the oldest is first. Its value lists ids of tasks, and stamps as the JSON of [header, value].
    """

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._map = cluster.map(f"{prefix}revokes", list[str])
        self._cluster = cluster
        self._watch: Watch[list[str]] | None = None
        self._marks: dict[str, list[str]] = {}  # the map, as far as the watch has reported it
        self._latest: dict[str, str] = {}  # {id or stamp: the newest key that has it}

    def remember(self, message: Mapping[str, Any]) -> None:
        """Store what a message of remote control revokes, if it does."""
        marks = list(_revoked_by(message))
        try:
            for start in range(0, len(marks), PER_KEY):
                some = marks[start : start + PER_KEY]
                self._map.put(f"{time.time_ns() // 1_000_000:014d}-{len(some)}-{random_id(4)}", some)
        except (Overloaded, DiskFull, InvalidRequest) as error:  # even without room, the running workers must still hear of it
            LOG.warning("a worker that starts later won't know of this revoke: %s", error)
        if random.random() * TRIM_EVERY < len(marks):
            with contextlib.suppress(CoterieError):  # a later revoke deletes the rest
                self._trim()

    def _trim(self) -> None:
        keys = self._map.keys()
        kept = 0
        while keys and kept < MAX_REVOKES:
            kept += int(keys.pop().split("-")[1])
        deletes = [encode(Delete(self._map.name, key)) for key in keys[:MAX_TRIMMED]]
        requests = (request_encoded(deletes[first : first + MAX_BATCH], None) for first in range(0, len(deletes), MAX_BATCH))
        answers = [self._cluster.ref.ask(request, block=False) for request in requests]
        for answer in answers:
            answer.get()

    def refresh(self) -> None:
        """Take over the changes of the map. Only the first call waits for the cluster."""
        if self._watch is None or self._watch._ended:
            self._watch = outlast_server(self._map.watch())
        for change in self._watch._drain():
            self._apply(change)

    def _apply(self, change: Change[list[str]]) -> None:
        if isinstance(change, Snapshot):
            self._marks.clear()
            self._latest.clear()
            for key, marks in change.values.items():
                self._add(key, marks)
        elif isinstance(change, Put):
            self._add(change.key, change.value)
        else:
            for mark in self._marks.pop(change.key, ()):
                if self._latest.get(mark) == change.key:  # older keys are deleted first
                    del self._latest[mark]

    def _add(self, key: str, marks: list[str]) -> None:
        self._marks[key] = marks
        for mark in marks:
            self._latest[mark] = max(key, self._latest.get(mark, ""))

    def covers(self, task_id: str, stamps: Mapping[str, Any] | None, enqueued: float) -> bool:
        """Return whether a message is revoked."""
        self.refresh()
        if not self._latest:
            return False
        keys = filter(None, map(self._latest.get, (task_id, *_stamp_marks(stamps or {}))))
        return any(enqueued < int(key.split("-")[0]) / 1000 + LATER_MESSAGES for key in keys)

    def close(self) -> None:
        """Stop following the map."""
        if self._watch is not None and not self._watch._ended:
            self._watch.close()


def _revoked_by(message: Mapping[str, Any]) -> Iterator[str]:
    kind = message["content-type"]
    try:
        command = serialization.loads(message["body"], kind, message["content-encoding"], accept=[kind])  # this process has encoded it
    except KombuError:
        return
    if not isinstance(command, dict) or command.get("destination") or command.get("pattern"):  # then it is meant for some workers only
        return
    arguments = command.get("arguments") or {}
    if command.get("method") in ("revoke", "terminate"):
        yield from map(str, maybe_list(arguments.get("task_id")) or ())
    elif command.get("method") == "revoke_by_stamped_headers":
        stamps = arguments.get("headers") or {}
        yield from _stamp_marks(stamps if isinstance(stamps, dict) else dict(each.partition("=")[::2] for each in stamps))


def _stamp_marks(stamps: Mapping[str, Any]) -> Iterator[str]:
    return (json.dumps([header, value], default=str) for header, values in stamps.items() for value in maybe_list(values) or ())
