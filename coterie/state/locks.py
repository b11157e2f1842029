"""The locks of the shared state. Waiters get a lock in the order of asking."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

from coterie.actors.runtime.durations import LONGEST
from coterie.state.commands import (
    NOTHING,
    Acquire,
    AcquireTimed,
    Done,
    ExpireLock,
    ExtendLock,
    Granted,
    Owner,
    Queued,
    Refused,
    Release,
    Result,
    Taken,
)
from coterie.state.limits import BEFORE_FORMAT_8
from coterie.state.ownership import CLAIM_WITHIN, UNTIMED_TTL, Owned, Ownership


class LockRequest(NamedTuple):
    """A process that holds a lock, or waits for it.

    Attributes:
        revision: The revision of the `Acquire`.
        token: The fencing token, or 0 while the process waits.
        since: When the process got the lock, in milliseconds since the epoch.
        timeout: Seconds after which the lock ends, or 0. They count from the revision `restarted`, or else from the grant.
    """

    node: str
    process: str
    number: int
    ttl: float
    revision: int
    token: int = 0
    since: int = 0
    timeout: float = 0.0
    restarted: int = 0

    def row(self) -> tuple[object, ...]:
        """Return the values for a snapshot. Formats before 8 have no timeout."""
        return self if self.timeout else self.without_timeout()

    def without_timeout(self) -> tuple[object, ...]:
        return self[:-2]

    @property
    def unclaimed(self) -> bool:
        """Whether this is a waiter's short grant, on which nobody relies yet."""
        must_claim = self.ttl >= UNTIMED_TTL and self.timeout == CLAIM_WITHIN  # a process of version 0.5.0 has a short lease
        return must_claim and self.token > self.revision and not self.restarted

    @property
    def owner(self) -> Owner:
        return Owner(self.node, self.process, self.number)


class LockGranted(NamedTuple):
    """A process has acquired a lock.

    If the process no longer waits for the lock, it must release it.
    """

    lock: str
    owner: Owner
    token: int


class LockTable(dict[str, OrderedDict[Owner, LockRequest]]):
    """{lock: {owner: request}}. The first request is the holder's.

    A plain dict would find its first key more slowly after each handover.
    """

    def __init__(self, ownership: Ownership, changed: Callable[[LockGranted], object]) -> None:
        super().__init__()
        self._ownership, self._changed = ownership, changed
        self.left: Callable[[str, bool], object] = lambda lock, died: None  # called when a holder leaves
        self.limits = BEFORE_FORMAT_8
        self._places = 0
        self.expiries: dict[str, ExpireLock] = {}  # {lock: the command that ends it}, for each holder with a timeout

    def request(self, lock: str, owner: Owner) -> LockRequest | None:
        return self[lock].get(owner) if lock in self else None

    def holder(self, lock: str) -> LockRequest | None:
        return next(iter(self[lock].values())) if self.get(lock) else None

    def acquire(self, command: Acquire | AcquireTimed, index: int) -> Result:
        name, node, process, number, ttl, wait, time = command[:7]
        timeout = command.seconds if isinstance(command, AcquireTimed) else 0.0
        owner = Owner(node, process, number)
        places = self.get(name) or OrderedDict()
        if owner in places:
            return Granted(token) if (token := places[owner].token) else Queued()
        if places and not wait:
            return Taken(next(iter(places)).node)
        if self._places >= self.limits.places:
            return Refused(f"{self.limits.places} requests already hold locks or wait for them; try again later")
        if not places and len(self) >= self.limits.locks:
            return Refused(f"{self.limits.locks} locks have a holder; release some, or use fewer names")
        self._places += 1
        self.setdefault(name, places)[owner] = LockRequest(node, process, number, ttl, index, timeout=timeout)
        self._ownership.add(node, Owned("lock", name, process, number), ttl, index)
        if len(places) > 1:
            return Queued()
        return Granted(self.grant(name, index, time))

    def grant(self, name: str, index: int, time: int) -> int:
        """Give a lock without a holder to the first waiter, if any. Returns the token."""
        place = self.holder(name)
        if place is None:
            self.pop(name, None)
        elif not place.token:
            self[name][place.owner] = place._replace(token=index, since=time)
            self._changed(LockGranted(name, place.owner, index))
        self._note_expiry(name)
        return index

    def _note_expiry(self, name: str) -> None:
        place = self.holder(name)
        if place is not None and place.timeout:
            self.expiries[name] = ExpireLock(name, place.restarted or place.token, place.timeout)
        else:
            self.expiries.pop(name, None)

    def extend(self, command: ExtendLock, index: int) -> Result:
        place = self.holder(command.lock)
        if place is None or place.token != command.token or not place.timeout:
            return NOTHING
        if command.replace:
            place = place._replace(timeout=command.seconds, restarted=index)
        else:
            place = place._replace(timeout=min(place.timeout + command.seconds, LONGEST))
        self[command.lock][place.owner] = place
        self._note_expiry(command.lock)
        return Done(index)

    def leave(self, name: str, place: LockRequest, died: bool = False) -> None:
        """Remove a process from a lock or its queue. Call `grant` afterwards."""
        del self[name][place.owner]
        self._places -= 1
        self._ownership.remove(place.node, Owned("lock", name, place.process, place.number), place.ttl)
        if place.token:
            self.left(name, died)

    def release(self, command: Release, index: int) -> Result:
        place = self.request(command.lock, Owner(command.node, command.process, command.number))
        if place is None:
            return NOTHING
        self.leave(command.lock, place)
        self.grant(command.lock, index, command.time)
        return Done(index)

    def load(self, name: str, requests: list[LockRequest]) -> None:
        """Add a lock of a snapshot."""
        self[name] = OrderedDict((each.owner, each) for each in requests)
        self._places += len(requests)
        self._note_expiry(name)
        for each in requests:
            self._ownership.add(each.node, Owned("lock", name, each.process, each.number), each.ttl, each.revision)
