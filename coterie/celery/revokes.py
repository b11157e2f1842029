"""Remembers revoked tasks in a map, which outlasts a restart of all workers.

Each worker has a copy of the map. Before it gets a revoked message, this module adds the id to the worker's own list.
"""

from __future__ import annotations

import json
import logging
import random
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kombu import serialization
from kombu.exceptions import KombuError
from kombu.utils.functional import maybe_list

from coterie.actors.errors import Overloaded
from coterie.actors.state.messages import random_id
from coterie.cluster import Cluster

LOG: Final = logging.getLogger("coterie.celery")
# Celery's workers have the same two limits.
MAX_REVOKES: Final = 50_000
LATER_MESSAGES: Final = 10_800.0  # seconds after a revoke in which a new message with that id is revoked too
PER_KEY: Final = 1000
TRIM_EVERY: Final = 100  # revokes, on average


class Revokes:
    """The revokes of one application.

    A key of the map is `time-count-random`, so the oldest is first. Its value lists ids of tasks, and stamps as the JSON of [header, value].
    """

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._map = cluster.map(f"{prefix}revokes", list[str])
        self._times: dict[str, float] = {}  # {id or stamp: when it was revoked last}
        self._keys: set[str] = set()  # those in `_times`
        self._revision = -1

    def remember(self, message: Mapping[str, Any]) -> None:
        """Store what a message of remote control revokes, if it does."""
        marks = list(_revoked_by(message))
        try:
            for start in range(0, len(marks), PER_KEY):
                some = marks[start : start + PER_KEY]
                self._map.put(f"{time.time_ns() // 1_000_000:014d}-{len(some)}-{random_id(4)}", some)
        except Overloaded as error:  # the running workers must still hear of it
            LOG.warning("a worker that starts later won't know of this revoke: %s", error)
        if random.random() * TRIM_EVERY < len(marks):
            self._trim()

    def _trim(self) -> None:
        kept = 0
        for key in reversed(self._map.keys()):
            if kept >= MAX_REVOKES:
                self._map.delete(key)
            kept += int(key.split("-")[1])

    def refresh(self) -> None:
        """Take over the changes of the map. Only the first call waits for the cluster."""
        view = self._map.view
        if (revision := view.revision) == self._revision:
            return
        self._revision = revision
        keys = set(view)
        if not self._keys <= keys:
            self._times.clear()
            self._keys.clear()
        for key in sorted(keys - self._keys):
            self._times |= dict.fromkeys(view.get(key, ()), int(key.split("-")[0]) / 1000)
        self._keys = keys

    def covers(self, task_id: str, stamps: Mapping[str, Any] | None, enqueued: float) -> bool:
        """Return whether a message is revoked."""
        self.refresh()
        if not self._times:
            return False
        marks = (task_id, *_stamp_marks(stamps or {}))
        return any(mark in self._times and enqueued < self._times[mark] + LATER_MESSAGES for mark in marks)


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
