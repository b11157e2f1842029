"""Stores the positions of handlers on other nodes.

So a node that lost its disk continues delivery where its handler was. The Raft log does not contain these positions, because it would then
grow with every handled record.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

from coterie.actors.disk.data_dir import refuse_lost, write_durably
from coterie.actors.errors import StorageError
from coterie.actors.management.client import NodeClient
from coterie.actors.management.node_api import StoredPosition
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture, gather

OTHER_KEEPERS: Final = 4  # If this node doesn't know the quorum, this many nodes besides the leader store its positions.
TIMEOUT: Final = 2.0  # One call may take this many seconds.
RETRY: Final = 5.0  # A node that did not store a report gets the next one after this many seconds.
CHUNK: Final = 10_000  # One call carries at most this many topics.
COMPACT_FROM: Final = 1 << 20  # A file of more than this many bytes is rewritten whenever its size has doubled.


class RemotePositions:
    """Stores the positions of this node's handler on other nodes.

    These are the other servers of the quorum. If this node knows none, they are the leader and up to `OTHER_KEEPERS` further nodes.

    Args:
        topology: Returns the latest topology.
    """

    def __init__(self, node: str, client: NodeClient, topology: Callable[[], Topology]) -> None:
        self._node, self._client, self._topology = node, client, topology
        self._lock = threading.RLock()  # The lock is reentrant, because a call may fail immediately, in the thread that made it.
        # This maps each node that stores our positions to the positions that it lacks, or to None if it lacks all.
        self._missing: dict[str, dict[str, int] | None] = {}
        self._not_before: dict[str, float] = {}  # This maps each such node to the monotonic time when it may get the next report.

    def report(self, moved: Mapping[str, int], everything: Callable[[], Mapping[str, int]]) -> None:
        """See `HandlerPositions.report`. Delivery calls this once a second."""
        keepers, now = self._keepers(), time.monotonic()
        with self._lock:
            self._missing = {keeper: self._missing.get(keeper) for keeper in keepers}
            for keeper, address in keepers.items():
                missing = self._missing[keeper]
                if missing is not None:
                    missing.update(moved)
                if self._not_before.get(keeper, 0.0) > now:
                    continue
                cursors = everything() if missing is None else missing
                if cursors:
                    self._missing[keeper] = {}
                    self._send(keeper, address, cursors, missing is None, now)

    def _keepers(self) -> dict[str, str]:
        """Return {node id: address} of the nodes that store the positions."""
        topology = self._topology()
        ours = {node: address for node, address in topology.grpc_addr.items() if node != self._node}
        if topology.servers - {self._node}:
            return {node: address for node, address in ours.items() if node in topology.servers}
        others = sorted(node for node in ours if node != topology.leader_id)[:OTHER_KEEPERS]
        return {node: ours[node] for node in (topology.leader_id, *others) if node in ours}

    def _send(self, keeper: str, address: str, cursors: Mapping[str, int], whole: bool, now: float) -> None:
        self._not_before[keeper] = now + 2 * TIMEOUT
        rows = list(cursors.items())
        calls = [self._client.keep_positions(address, dict(rows[at : at + CHUNK]), TIMEOUT) for at in range(0, len(rows), CHUNK)]
        gather(calls).on_done(partial(self._sent, keeper, calls, whole))

    def _sent(self, keeper: str, calls: list[LightFuture], whole: bool) -> None:
        errors = [call.error for call in calls if call.error is not None]
        pause = RETRY if errors else 0.0
        with self._lock:
            self._not_before[keeper] = time.monotonic() + pause
            # The call failed, or the other node has lost its disk and had none of our positions.
            if errors or (not whole and calls[0].get(timeout=0)):
                self._missing[keeper] = None

    def recall(self, ends: bool, done: Callable[[dict[str, int] | None], object]) -> None:
        """See `HandlerPositions.recall`."""
        topology = self._topology()
        calls = [self._client.positions(address, ends, TIMEOUT) for node, address in topology.grpc_addr.items() if node != self._node]
        if calls:
            gather(calls).on_done(lambda: done(_latest(calls)))
        else:
            done({} if topology.leader_id == self._node or topology.foreign_leader else None)


def _latest(calls: list[LightFuture]) -> dict[str, int] | None:
    """Return the highest position of each topic in the answers.

    Returns None if no answer contains positions of this node, and some nodes did not answer.
    """
    answers: list[StoredPosition] = [call.get(timeout=0) for call in calls if call.error is None]
    known = [answer for answer in answers if answer.known]
    if not known and any(call.error is not None for call in calls):
        return None
    found: dict[str, int] = {}
    for answer in known or answers:
        for topic, cursor in answer.cursors.items():
            found[topic] = max(cursor, found.get(topic, 1))
    return found


class KeptPositions:
    """Stores the positions of handlers in a file on this node.

    The positions belong to the handlers of other nodes, or to this node's additional handlers by name. Any thread may call any method.

    The file has lines of the form {"node": …, "cursors": {topic: next record}}. Later lines override earlier ones, so a change adds only
    one line. Added lines are not synced, so a handler may get some records again after a power failure.

    Args:
        path: The file. None: keep the positions in memory.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._lock = threading.Lock()
        self._memory: dict[str, dict[str, int]] = {}
        self._known: set[str] | None = None
        self._compact_at = 0

    def keep(self, node: str, cursors: Mapping[str, int]) -> bool:
        """Store positions, and return whether they are the first ones of `node`.

        Raises StorageError.
        """
        try:
            with self._lock:
                if self._known is None:
                    self._known = set(self._read())
                first = node not in self._known
                self._append(node, dict(cursors))
                self._known.add(node)
                return first
        except OSError as error:
            raise StorageError(f"{self._path}: {error.strerror}") from None

    def of(self, node: str) -> dict[str, int] | None:
        """Return the positions of a node, or None if there are none."""
        with self._lock:
            return self._read().get(node)

    def everything(self) -> dict[str, dict[str, int]]:
        """Return all positions. Raises StorageError."""
        try:
            with self._lock:
                return {node: dict(cursors) for node, cursors in self._read().items()}
        except OSError as error:
            raise StorageError(f"{self._path}: {error.strerror}") from None

    def answer(self, node: str, here: Mapping[str, int], ends: bool) -> StoredPosition:
        """Answer a node that asks for its positions.

        Args:
            here: {topic: sequence number of the next record} in this node's buffer. Higher positions refer to records that were lost.
            ends: If the other node is unknown, return `here`.
        """
        found = self.of(node)
        if found is None:
            return StoredPosition(dict(here) if ends else {}, known=False)
        return StoredPosition(_cut(found, here), known=True)

    def cut(self, ends: Mapping[str, int]) -> None:
        """Lower all positions that are above `ends`. Raises OSError.

        The later records are lost, and new records will get their sequence numbers.
        """
        found = self._read()
        if found:
            self._replace({node: _cut(cursors, ends) for node, cursors in found.items()})

    def _read(self) -> dict[str, dict[str, int]]:
        if self._path is None:
            return self._memory
        found: dict[str, dict[str, int]] = {}
        if self._path.exists():
            with self._path.open("rb") as file:
                for line in file:
                    _apply(found, line)
        return found

    def _append(self, node: str, cursors: dict[str, int]) -> None:
        line = _line(node, cursors)
        if self._path is None:
            _apply(self._memory, line)
            return
        refuse_lost(self._path.parent)
        with self._path.open("ab") as file:
            file.write(b"\n" + line)  # The newline comes first, in case a crash has cut off the previous line.
            size = file.tell()
        if size > max(COMPACT_FROM, self._compact_at):
            self._replace(self._read())
            self._compact_at = 2 * self._path.stat().st_size

    def _replace(self, kept: Mapping[str, Mapping[str, int]]) -> None:
        assert self._path is not None
        before = self._path.stat()
        write_durably(self._path, b"\n".join(_line(node, cursors) for node, cursors in kept.items()))
        # When root runs `coterie recover`, the node's user must still be able to write the file.
        if os.geteuid() == 0 and before.st_uid != 0:
            os.chown(self._path, before.st_uid, before.st_gid, follow_symlinks=False)


def _cut(cursors: Mapping[str, int], ends: Mapping[str, int]) -> dict[str, int]:
    return {topic: min(cursor, ends.get(topic, 1)) for topic, cursor in cursors.items()}


def _line(node: str, cursors: Mapping[str, int]) -> bytes:
    return json.dumps({"node": node, "cursors": cursors}, ensure_ascii=False, separators=(",", ":")).encode()


def _apply(found: dict[str, dict[str, int]], line: bytes) -> None:
    """Apply a line of the file. Skip a line that a crash has cut off."""
    try:
        change = json.loads(line)
        found.setdefault(change["node"], {}).update(change["cursors"])
    except ValueError, KeyError, TypeError, AttributeError:
        return
