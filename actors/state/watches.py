"""Decides which message a watch sends next. Pure code: `handler` does the I/O."""

from __future__ import annotations

import abc
from collections.abc import Iterable
from typing import Any, Final

from coterie.actors.runtime import LightFuture
from coterie.actors.state.commands import Owner
from coterie.actors.state.leases import Owned
from coterie.actors.state.messages import MapChanges, OwnedChanges, WatchMap, WatchOwned
from coterie.actors.state.state import Change, JobChanged, KeyChanged, LockGranted, Lost, SharedState

MAX_WAITING: Final = 10_000  # changes that may wait for a receiver, before it gets the whole content again
MAX_WAITING_BYTES: Final = 16 << 20


class Watch(abc.ABC):
    """The changes that wait for one receiver.

    Attributes:
        sent: The answer to the message that the receiver is handling. None if it is ready for the next one.
        retry_at: When to send the next message after the receiver has failed, in monotonic seconds.
        live: Whether this node follows a leader.
    """

    live = True

    def __init__(self, ref: Any) -> None:
        self.ref = ref
        self.sent: LightFuture | None = None
        self.retry_at = 0.0
        self.begin()

    @property
    def alive(self) -> bool:
        return bool(self.ref.is_alive())

    def begin(self) -> None:
        """Send the whole content next."""
        self._whole = True
        self._waiting: list[Any] = []
        self._size = 0

    def take(self, changes: Iterable[Change]) -> None:
        """Add the changes that concern this watch."""
        if self._whole:
            return
        for change in changes:
            if self._concerns(change):
                self._waiting.append(change)
                self._size += len(change.value or b"") if isinstance(change, KeyChanged) else 0
        if len(self._waiting) > MAX_WAITING or self._size > MAX_WAITING_BYTES:
            self.begin()

    def message(self, state: SharedState) -> MapChanges | OwnedChanges | None:
        """Return the next message, or None if nothing has changed.

        `state` must include all changes so far.
        """
        whole, waiting = self._whole, self._waiting
        if not whole and not waiting and not self._other_news():
            return None
        self._whole, self._waiting, self._size = False, [], 0
        return self._all(state) if whole else self._some(waiting, state)

    def _other_news(self) -> bool:
        """Return whether there is something to send besides changes."""
        return False

    @abc.abstractmethod
    def _concerns(self, change: Change) -> bool: ...

    @abc.abstractmethod
    def _all(self, state: SharedState) -> MapChanges | OwnedChanges: ...

    @abc.abstractmethod
    def _some(self, changes: list[Any], state: SharedState) -> MapChanges | OwnedChanges: ...


class MapWatch(Watch):
    def __init__(self, request: WatchMap) -> None:
        super().__init__(request.ref)
        self._map = request.map
        self._told = True  # the last `live` that was sent

    def _other_news(self) -> bool:
        return self.live != self._told

    def _concerns(self, change: Change) -> bool:
        return change.__class__ is KeyChanged and change.map == self._map

    def _all(self, state: SharedState) -> MapChanges:
        keys = tuple((key, entry.value, entry.revision, False) for key, entry in state.items(self._map))
        self._told = self.live
        return MapChanges(self._map, keys, state.revision, snapshot=True, live=self.live)

    def _some(self, changes: list[KeyChanged], state: SharedState) -> MapChanges:
        self._told = self.live
        return MapChanges(
            self._map, tuple((each.key, each.value, each.revision, each.expired) for each in changes), state.revision, live=self.live
        )


class OwnedWatch(Watch):
    def __init__(self, request: WatchOwned, node: str) -> None:
        super().__init__(request.ref)
        self._node, self._process = node, request.process

    def _concerns(self, change: Change) -> bool:
        if isinstance(change, LockGranted):
            return change.owner[:2] == (self._node, self._process)
        if isinstance(change, Lost):
            return (change.node, change.owned.process) == (self._node, self._process)
        return isinstance(change, JobChanged)

    def _all(self, state: SharedState) -> OwnedChanges:
        owned = []
        for kind, name, process, number in state.ownership.of_process(self._node, self._process):
            token = 0
            if kind == "lock":
                token = state.locks[name][Owner(self._node, process, number)].token
            elif kind == "run":
                token = state.jobs[name].runs[number].token
            owned.append((kind, name, number, token))
        return OwnedChanges(tuple(owned), (), tuple(state.jobs), state.index, snapshot=True, skipped=state.skipped)

    def _some(self, changes: list[Change], state: SharedState) -> OwnedChanges:
        granted: dict[Owned, int] = {}
        for change in changes:
            if isinstance(change, LockGranted):
                granted[Owned("lock", change.lock, self._process, change.owner.number)] = change.token
            elif isinstance(change, Lost):
                granted.pop(change.owned, None)  # it was lost again before the process could hear of the grant
        owned = tuple((kind, name, number, token) for (kind, name, _, number), token in granted.items())
        lost = tuple((each.owned.kind, each.owned.name, each.owned.number) for each in changes if isinstance(each, Lost))
        jobs = dict.fromkeys(each.job for each in changes if isinstance(each, JobChanged))
        return OwnedChanges(owned, lost, tuple(jobs), state.index)
