"""The actor that takes, watches and releases the locks of this process."""

from __future__ import annotations

import itertools
import math
import threading
import time
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

import attrs
import msgpack

from coterie.actors.errors import (
    CoterieError,
    DiskFull,
    Indeterminate,
    LockLost,
    LockTimeout,
    NoQuorum,
    NotLeader,
    Overloaded,
)
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref
from coterie.actors.runtime.imports import reset_after_fork
from coterie.actors.state.commands import Acquire, Command, Done, Granted, Queued, Release, Taken, decode_result
from coterie.actors.state.leases import ASK, LOST, HolderLease
from coterie.actors.state.messages import OwnedChanges, StateRead, WatchOwned, request
from coterie.proto.packing import pack

FIRST_ANSWER: Final = 2.0  # minimum seconds to wait for the first answer, so that `wait=0` gets one
RETRY_PAUSE: Final = 0.2  # seconds before the next attempt after the cluster could not answer
RELEASE_TIMEOUT: Final = 5.0  # seconds that the end of a block waits for the cluster; then the release continues in the background
RETRYABLE: Final = (NoQuorum, NotLeader, Indeterminate, Overloaded, DiskFull)


class Claim:
    """One request for a lock, from the wait for it to its release.

    Attributes:
        task: The thread or asyncio task that asked.
        token: 0 until the lock is granted.
        lost: Set when the lock is lost.
        gone: Resolved at the same moment, for callbacks.
        over: The block has ended, or was never entered.
    """

    def __init__(self, keeper: Ref[Any], name: str, wait: float | None, ttl: float, task: object) -> None:
        self.keeper, self.name, self.wait, self.ttl, self.task = keeper, name, wait, ttl, task
        self.number = next(_numbers)
        self.token = 0
        self.lost = threading.Event()
        self.gone = LightFuture()
        self.why = ""
        self.over = False
        # The keeper's own state:
        self.began = time.monotonic()
        self.lease = HolderLease(ttl, self.began)
        self.entered: LightFuture | None = None  # resolved when the lock is granted
        self.sent = self.began  # when the latest `Acquire` was sent
        self.asking = False  # whether it is under way
        self.retry_at = math.inf
        self.revision = 0  # index of a command since which the cluster knows the claim
        self.lost_at = 0  # index of a command after which the claim was no longer known
        self.checking: LightFuture | None = None  # the answer to the latest question about the lease
        self.confirming: list[LightFuture] = []
        _claims.add(self)

    @property
    def valid(self) -> bool:
        """Whether the lock is certainly held now. Costs no I/O."""
        return not self.lost.is_set() and time.monotonic() < self.lease.until

    def lose(self, why: str) -> None:
        if not self.lost.is_set():
            self.why = why
            self.lost.set()
            self.gone.set(None)

    def error(self) -> LockLost:
        return LockLost(
            f"the lock {self.name!r} was lost: {self.why or 'its lease has ended'}; "
            "another process may have worked at the same time, so check the result"
        )


@attrs.frozen(eq=False)
class Take:
    """Get a lock. Returns None. Raises LockTimeout."""

    claim: Claim


@attrs.frozen(eq=False)
class Leave:
    """Release a lock, or leave its queue.

    Returns whether the process held the lock until now.
    """

    claim: Claim


@attrs.frozen(eq=False)
class Confirm:
    """Ask the node whether a lock is still held. Returns a bool."""

    claim: Claim


class Keeper(Actor[Take | Leave | Confirm | OwnedChanges]):
    """Takes, watches and releases the locks of this process."""

    concern = "locks"

    def __init__(self, node: Any, node_id: str) -> None:
        super().__init__()
        self._node, self._node_id = node, node_id
        self._process: str = node.process  # raises an ActorDeadError if the node has stopped
        self._claims: dict[int, Claim] = {}
        self._releasing: dict[int, str] = {}  # {number: lock}
        self._release_at: dict[int, float] = {}  # when to try again
        self._doubtful: set[int] = set()  # claims that a late `Acquire` may revive
        self._skipped: int | None = None  # see `OwnedChanges`

    def on_start(self) -> None:
        self._node.ask(WatchOwned(self._process, self.ref), block=False)

    def on_restart(self) -> None:
        """Continue with the same claims."""

    def on_stop(self) -> None:
        """Tell all holders. The node releases the locks itself."""
        for claim in self._claims.values():
            claim.lose("the cluster was stopped")
            self._enter(claim, CoterieError(f"lock {claim.name!r}: the cluster was stopped"))
            self._answer(claim, False)

    def on_receive(self, message: Any) -> Any:
        if isinstance(message, OwnedChanges):
            return self._changed(message)
        claim: Claim = message.claim
        if isinstance(message, Take):
            claim.entered = self.reply_to
            self._claims[claim.number] = claim
            self._ask(claim)
        elif isinstance(message, Leave):
            return self._leave(claim)
        elif claim.lost.is_set() or claim.number not in self._claims:
            return False
        elif claim.valid:
            return True
        else:
            assert self.reply_to is not None
            claim.confirming.append(self.reply_to)
            claim.lease.ask_now(time.monotonic())
        return LATER

    def flush(self) -> None:
        now, times = time.monotonic(), [math.inf]
        for claim in tuple(self._claims.values()):
            if claim.entered is not None:
                times.append(self._keep_waiting(claim, now))
            if claim.token and not claim.over:
                times.append(self._watch_lease(claim, now))
        for number, when in tuple(self._release_at.items()):
            if when <= now:
                self._release(number, self._releasing[number])
            else:
                times.append(when)
        self.wake_at(min(times) if min(times) < math.inf else None)

    def _send(self, command: Command, timeout: float | None = None) -> LightFuture:
        future: LightFuture = self._node.ask(request(command, timeout), block=False)
        return future

    # -- taking a lock --------------------------------------------------------------------------------------------------------

    def _ask(self, claim: Claim) -> None:
        """Request the lock, or a place in its queue.

        A retry has the same number, so it keeps the lock or the place.
        """
        claim.asking, claim.retry_at, claim.sent = True, math.inf, time.monotonic()
        command = Acquire(claim.name, self._node_id, self._process, claim.number, claim.ttl, claim.wait != 0, _now())
        self.when_done(self._send(command), lambda asked: self._asked(claim, asked))

    def _asked(self, claim: Claim, asked: LightFuture) -> None:
        claim.asking = False
        if isinstance(asked.error, Indeterminate):
            self._doubtful.add(claim.number)
        if claim.number not in self._claims:  # the caller has given up, or the watch was faster and the block has ended
            self._release(claim.number, claim.name)
            return
        if claim.entered is None:  # the watch was faster, so the block runs already, and may even have lost the lock since
            return
        if isinstance(asked.error, RETRYABLE):
            claim.why, claim.retry_at = str(asked.error), time.monotonic() + RETRY_PAUSE
            return
        if asked.error is not None:
            self._give_up(claim, asked.error)
            return
        applied = asked.get()
        result = decode_result(applied.result)
        claim.revision = max(claim.revision, applied.index)
        if isinstance(result, Granted | Queued) and applied.index <= claim.lost_at:  # it was lost again before this answer arrived
            self._ask(claim)
        elif isinstance(result, Granted):
            if result.token == applied.index:  # otherwise an earlier command has acquired the lock
                claim.lease = HolderLease(claim.ttl, claim.sent)
            self._granted(claim, result.token)
        elif isinstance(result, Taken):
            self._give_up(claim, LockTimeout(f"lock {claim.name!r}: a process on {result.node!r} holds it; `clusterctl locks` shows which"))
        elif not isinstance(result, Queued):
            self._give_up(claim, Overloaded(f"lock {claim.name!r}: {getattr(result, 'text', result)}"))

    def _granted(self, claim: Claim, token: int) -> None:
        """Give the lock to the caller, unless its lease must be checked first."""
        if not claim.token:
            claim.token, claim.why = token, ""
        if claim.lease.fresh(time.monotonic()):
            self._enter(claim)
        else:
            claim.lease.ask_now(time.monotonic())

    def _enter(self, claim: Claim, error: BaseException | None = None) -> None:
        entered, claim.entered = claim.entered, None
        if entered is not None and error is None:
            entered.set(None)
        elif entered is not None and error is not None:
            entered.fail(error)

    def _give_up(self, claim: Claim, error: BaseException) -> None:
        claim.over = True
        del self._claims[claim.number]
        self._enter(claim, error)

    def _keep_waiting(self, claim: Claim, now: float) -> float:
        """Retry or time out a waiting claim. Returns when to check it again."""
        until = math.inf if claim.wait is None else claim.began + max(claim.wait, 0.0 if claim.revision else FIRST_ANSWER)
        if now >= until:
            why = claim.why or ("" if claim.revision else "the cluster has not answered; see `clusterctl status`")
            self._give_up(claim, LockTimeout(f"lock {claim.name!r}: not free within {claim.wait:g} s{why and f': {why}'}"))
            if not claim.asking:
                self._release(claim.number, claim.name)
            return math.inf
        if claim.retry_at <= now:
            self._ask(claim)
        return min(until, claim.retry_at)

    # -- holding a lock -------------------------------------------------------------------------------------------------------

    def _watch_lease(self, claim: Claim, now: float) -> float:
        """Ask the node in time how long the lease lasts. Returns when to check again."""
        if claim.lost.is_set():
            return math.inf
        step = claim.lease.step(now)
        if step == ASK:
            left = claim.checking = self._node.ask(StateRead("lease", pack((claim.ttl,)), claim.ttl, "local"), block=False)
            self.when_done(left, lambda left: self._told(claim, left))
        elif step == LOST:
            if claim.entered is not None:  # the caller still waits, so there is nothing to do until the answer or its error arrives
                return math.inf
            self._lose(claim, "the node does not answer")
        return claim.lease.wake_at

    def _told(self, claim: Claim, left: LightFuture) -> None:
        if left is not claim.checking:  # it is from before a pause of this process, and the lease would count it from the later question
            return
        now = time.monotonic()
        held = claim.lease.answered(None if left.error is not None else msgpack.unpackb(left.get()), now)
        if claim.entered is None and not held:
            self._lose(claim, "the node has no contact with the leader")
        elif claim.token and claim.lease.fresh(now):
            self._enter(claim)
        self._answer(claim, claim.valid)

    def _lose(self, claim: Claim, why: str) -> None:
        if claim.entered is not None:  # the caller still waits, so ask again
            claim.token = 0
            self._ask(claim)
        else:
            claim.lose(why)
            self._answer(claim, False)

    @staticmethod
    def _answer(claim: Claim, held: bool) -> None:
        waiting, claim.confirming = claim.confirming, []
        for answer in waiting:
            answer.set(held)

    def _changed(self, message: OwnedChanges) -> None:
        """Process the locks that this process has acquired or lost."""
        owned = {number: (name, token) for kind, name, number, token in message.owned if kind == "lock"}
        gone = [number for kind, _, number in message.lost if kind == "lock"]
        if message.snapshot:  # a node that has just started may not know the latest claims yet
            if self._skipped is not None and message.skipped != self._skipped:
                for each in self._claims.values():  # they predate the restore, so their command indexes are no longer comparable
                    each.revision, each.lost_at = min(each.revision, 1), 0
            self._skipped = message.skipped
            known = {number: claim for number, claim in self._claims.items() if 0 < claim.revision <= message.revision}
            gone += [
                number
                for number, claim in known.items()
                # With another token, it was lost in between, and a late request has taken it again.
                if number not in owned or (claim.entered is None and owned[number][1] != claim.token)
            ]
        for number in gone:
            if (claim := self._claims.get(number)) is not None:
                claim.lost_at = message.revision
                if claim.entered is None or not claim.asking:  # while the caller still waits, the answer decides
                    self._lose(claim, "its lease has ended, or an operator broke the lock")
        for number, (name, token) in owned.items():
            claim = self._claims.get(number)
            if claim is None:
                if message.snapshot or number in self._doubtful:  # a request took effect after its caller had given up
                    self._release(number, name)
            elif token:
                claim.revision = max(claim.revision, message.revision)
                self._granted(claim, token)

    # -- releasing a lock -----------------------------------------------------------------------------------------------------

    def _leave(self, claim: Claim) -> Any:
        claim.over = True
        if self._claims.pop(claim.number, None) is None:
            return False
        self._enter(claim, LockTimeout(f"lock {claim.name!r}: the caller no longer waits"))
        self._answer(claim, False)
        if claim.asking and not claim.token:  # `_asked` releases it
            return False
        self._release(claim.number, claim.name, self.reply_to)
        return LATER

    def _release(self, number: int, name: str, answer: LightFuture | None = None) -> None:
        """Release a lock, and retry until the cluster has answered.

        Without retries, the lock could stay taken for as long as this process lives.
        """
        if number in self._releasing and number not in self._release_at and answer is None:
            return
        self._releasing[number] = name
        self._release_at.pop(number, None)
        released = self._send(Release(name, self._node_id, self._process, number, _now()), RELEASE_TIMEOUT)
        self.when_done(released, lambda released: self._released(number, released, answer))

    def _released(self, number: int, released: LightFuture, answer: LightFuture | None) -> None:
        kept = True
        if isinstance(released.error, RETRYABLE):
            self._release_at[number] = time.monotonic() + RETRY_PAUSE
        else:
            self._releasing.pop(number, None)
            if released.error is None:
                kept = decode_result(released.get().result) != Done(0)
        if answer is not None:
            answer.set(kept)


def _now() -> int:
    return int(time.time() * 1000)


class Locks:
    """The locks of a `Cluster`."""

    def __init__(self, node: Callable[[], Any], node_id: str) -> None:
        self._node, self._node_id = node, node_id
        self._keeper: Ref[Any] | None = None
        self._starting = threading.Lock()
        _all_locks.add(self)

    def claim(self, name: str, wait: float | None, ttl: float, task: object) -> Claim:
        """Create a claim.

        Raises:
            RuntimeError: The task already holds the lock, and would wait for itself.
        """
        with self._starting:
            keeper = self._keeper
            if keeper is None or keeper.started_before_fork or not keeper.is_alive():
                keeper = self._keeper = Keeper.start(self._node(), self._node_id)
        taken = tuple(claim for claim in taken_here.get() if not claim.over and not claim.lost.is_set())
        if any((claim.keeper, claim.name, claim.task) == (keeper, name, task) for claim in taken):
            raise RuntimeError(f"this task holds the lock {name!r} already, and would wait for itself; pass `held` on instead")
        claim = Claim(keeper, name, wait, ttl, task)
        taken_here.set((*taken, claim))
        return claim

    def close(self) -> None:
        keeper, self._keeper = self._keeper, None
        if keeper is not None and not keeper.started_before_fork:
            keeper.stop()


# -- forks ------------------------------------------------------------------------------------------------------------------------

_numbers: Final = itertools.count(1)
taken_here: Final[ContextVar[tuple[Claim, ...]]] = ContextVar(
    "coterie_locks", default=()
)  # only to notice a task that would wait for itself
_claims: Final[weakref.WeakSet[Claim]] = weakref.WeakSet()
_all_locks: Final[weakref.WeakSet[Locks]] = weakref.WeakSet()


def _after_fork() -> None:
    """Mark all locks as lost in the child, because they belong to its parent."""
    for locks in _all_locks:
        locks._starting = threading.Lock()  # another thread of the parent may have held it
    for claim in _claims:
        claim.why, claim.lost = "this process was forked, and its parent holds the lock", threading.Event()
        claim.lost.set()


reset_after_fork(_after_fork)
