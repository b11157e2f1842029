"""Takes and releases the locks of one process. Pure code: `keeper` runs it.

A free lock arrives with the answer to its `Acquire`. A lock for which the process has waited arrives in its stream of changes.
Whenever the two leave the outcome open, the process asks again: both a repeated `Acquire` and a question about the lease are harmless.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from coterie.actors.errors import (
    UNFIT,
    CoterieError,
    DiskFull,
    Indeterminate,
    LockLost,
    LockTimeout,
    NoQuorum,
    NotLeader,
    Overloaded,
    SessionExpired,
)
from coterie.actors.pending_publishes import may_use_reserve
from coterie.actors.runtime import LightFuture
from coterie.proto.packing import pack
from coterie.sdk.holder import Holder, HolderLease, HolderPorts, Item
from coterie.sdk.link.batching import Outbox, Outcome, Then
from coterie.state.codec import decode_result
from coterie.state.commands import NOTHING, Acquire, AcquireTimed, Granted, Queued, Release, Taken
from coterie.state.durable.messages import KEYS
from coterie.state.messages import OwnedChanges, StateRead
from coterie.state.ownership import Owned, node_of
from coterie.state.positions import PREFIX
from coterie.state.work_origin import is_of_record

FIRST_ANSWER: Final = 2.0  # A request waits at least this many seconds for its first answer, so that `wait=0` gets an answer.
RETRY_PAUSE: Final = 0.2  # The next attempt follows this many seconds after the cluster could not answer.
RELEASE_TIMEOUT: Final = 5.0  # The end of a block waits this many seconds for the cluster. The release then continues in the background.
PROBE_PAUSE: Final = 1.0  # This many seconds pass between two probes, which are reads that show whether the node still applies the log.
PROBE_TIMEOUT: Final = 5.0  # A probe may take this many seconds.
TICK: Final = 0.01  # At least this many seconds pass between two checks of all waiting requests.
RETRYABLE: Final = (NoQuorum, NotLeader, Indeterminate, Overloaded, DiskFull, SessionExpired)


class LockItem(Item):
    """One request for a lock, from the wait for it to its release.

    Attributes:
        wait: Seconds that the caller waits. None: without a limit.
        timeout: Seconds from the grant until the leader ends the lock. 0: never.
        patience: Least seconds that the caller waits for the first answer.
        awaits_repair: Whether the caller keeps waiting while its node can't serve.
        probes: Whether the caller must learn of that also while it is queued.
        unreleased: Whether the first attempt to release it has failed.
    """

    def __init__(self, name: str, process: str, number: int, wait: float | None, ttl: float, now: Callable[[], float]) -> None:
        super().__init__(Owned("lock", name, process, number), ttl, now)
        self.name, self.number, self.wait, self.began = name, number, wait, now()
        self.timeout = 0.0
        self.patience = FIRST_ANSWER
        self.awaits_repair = True
        self.probes = False
        self.unreleased = False
        self.of_record = is_of_record()
        # Only `LockRequests` uses the fields below.
        self.uses_reserve = False  # This is true once the disks have refused the request of a topic function.
        self.entered: LightFuture | None = None  # This is the caller's future, until the caller has the lock.
        self.asking = False  # This is true while an `Acquire` is under way.
        self.again = False  # This is true if the request may have lost its place in the queue while an `Acquire` was under way.
        self.sent = False  # This is true if the log may contain an `Acquire` of this request.
        self.answered = False  # This is true once the cluster has answered an `Acquire` of this request.
        self.retry_at = math.inf

    @property
    def gives_up_at(self) -> float:
        return math.inf if self.wait is None else self.began + max(self.wait, 0.0 if self.answered else self.patience)

    def error(self) -> LockLost:
        return LockLost(
            f"the lock {self.name!r} was lost: {self.why or 'its lease has ended'}; "
            "another process may have worked at the same time, so check the result"
        )


class LockRequests:
    """The lock requests of one process.

    Call `flush` after each batch of calls, and `wake` at `wake_at`.

    Args:
        wall: Returns the seconds since the epoch.
    """

    def __init__(self, node: str, process: str, ports: HolderPorts, wall: Callable[[], float]) -> None:
        self._node, self._process, self._ports, self._wall = node_of(process, node), process, ports, wall
        self.holder = Holder(ports)
        self._items: dict[int, LockItem] = {}  # The key is the number of the request.
        self._releasing: set[int] = set()
        self._retries: list[tuple[int, str]] = []  # Each entry holds the request number and the lock name of a release that has failed.
        self._acquires, self._releases = Outbox(ports), Outbox(ports, RELEASE_TIMEOUT)
        self._timed_acquires = Outbox(ports)  # Timed requests have their own outbox, because a cluster before format 8 refuses them.
        # The locks of turns have their own outbox, because their holders can free space on a full disk.
        self._turns = Outbox(ports, frees=True)
        self._in_reserve = Outbox(ports, continues=True)
        self._check_at = math.inf
        self._probing = False  # This is true while a probe is planned or under way.
        self._probe_at = math.inf

    @property
    def wake_at(self) -> float:
        return min(self._check_at, self._probe_at, self.holder.wake_at)

    def wake(self) -> None:
        self.holder.wake()
        now = self._ports.now()
        if now >= self._probe_at:
            self._probe()
        if now < self._check_at:
            return
        retries, self._retries = self._retries, []
        for number, name in retries:
            self._release(number, name)
        soonest = min((self._keep_waiting(item, now) for item in tuple(self._items.values()) if item.entered), default=math.inf)
        self._check_at = max(now + TICK, soonest)

    def flush(self) -> None:
        """Send the commands in batches.

        A full node refuses only `Acquire`, so the two kinds stay apart.
        """
        self._releases.flush()
        self._acquires.flush()
        self._timed_acquires.flush()
        self._turns.flush()
        self._in_reserve.flush()

    def stop(self) -> None:
        """Tell all holders. The node releases the locks itself."""
        for item in tuple(self._items.values()):
            item.starting = None
            self.holder.lose(item, "the cluster was stopped")
            self._enter(item, CoterieError(f"lock {item.name!r}: the cluster was stopped"))

    # -- taking a lock ----------------------------------------------------------------------------------------------------------

    def take(self, item: LockItem, reply: LightFuture) -> None:
        """Get a lock. `reply` gets None, or LockTimeout."""
        item.entered, self._items[item.number] = reply, item
        self._check_at = min(self._check_at, item.gives_up_at)
        if item.probes and not self._probing:
            self._probing = True
            self._probe_at = self._ports.now() + PROBE_PAUSE
        self._ask(item)

    def _ask(self, item: LockItem) -> None:
        """Request the lock, or a place in its queue.

        A retry has the same number, so it keeps either.
        """
        item.again = item.asking
        if item.asking:
            return
        if not item.sent:  # Only the command that creates the request counts as a renewal.
            item.lease = HolderLease(item.ttl, self._ports.now())
        item.asking, item.retry_at = True, math.inf
        command = Acquire(item.name, self._node, self._process, item.number, item.ttl, item.wait != 0, int(self._wall() * 1000))
        if item.uses_reserve:
            self._in_reserve.add(AcquireTimed(*command, item.timeout) if item.timeout else command, partial(self._asked, item))
        elif item.timeout:
            self._timed_acquires.add(AcquireTimed(*command, item.timeout), partial(self._asked, item))
        elif item.name.startswith((PREFIX, KEYS)):
            self._turns.add(command, partial(self._asked, item))
        else:
            self._acquires.add(command, partial(self._asked, item))

    def _asked(self, item: LockItem, outcome: Outcome) -> None:
        result = decode_result(outcome) if isinstance(outcome, bytes) else None
        item.asking = False
        item.sent |= isinstance(result, Granted | Queued) or isinstance(outcome, Indeterminate)
        item.answered |= result is not None
        if item.over:
            if item.sent:
                self._release(item.number, item.name)
        elif item.token:  # The stream of changes has already delivered the lock.
            return
        elif isinstance(outcome, DiskFull) and item.of_record and not item.uses_reserve and may_use_reserve(outcome):
            item.uses_reserve = True
            self._ask(item)
        elif isinstance(outcome, RETRYABLE) and (item.awaits_repair or outcome.reason != UNFIT):
            item.why, item.retry_at = str(outcome), self._ports.now() + RETRY_PAUSE
        elif isinstance(outcome, BaseException):
            self._give_up(item, outcome)
        elif item.again and isinstance(result, Queued):
            self._ask(item)
        elif isinstance(result, Granted):
            self._granted(item, result.token)
        elif isinstance(result, Taken):
            self._give_up(item, LockTimeout(f"lock {item.name!r}: a process on {result.node!r} holds it; `coterie locks` shows which"))
        elif not isinstance(result, Queued):
            self._give_up(item, Overloaded(f"lock {item.name!r}: {getattr(result, 'text', result)}"))
        if item.entered is not None:
            self._check_at = min(self._check_at, item.gives_up_at, item.retry_at)

    def _granted(self, item: LockItem, token: int) -> None:
        item.why, item.retry_at, item.sent = "", math.inf, True
        self.holder.hold(item, token, lambda held: self._enter(item) if held else self._ask_anew(item))

    def _ask_anew(self, item: LockItem) -> None:
        """Ask again for a request that was lost while its caller still waits."""
        self.holder.drop(item)
        item.token, item.lease = 0, HolderLease(item.ttl, -math.inf)  # With an expired lease, the node must confirm the next grant.
        item.sent = True
        self._ask(item)

    def _enter(self, item: LockItem, error: BaseException | None = None) -> None:
        entered, item.entered = item.entered, None
        if entered is not None and error is None:
            entered.set(None)
        elif entered is not None and error is not None:
            entered.fail(error)

    def _give_up(self, item: LockItem, error: BaseException) -> None:
        self._enter(item, error)
        self.leave(item, LightFuture())

    def _keep_waiting(self, item: LockItem, now: float) -> float:
        """Retry or time out a waiting request. Returns when to check it again."""
        if now >= item.gives_up_at:
            why = item.why or ("" if item.answered else "the cluster has not answered; see `coterie status`")
            self._give_up(item, LockTimeout(f"lock {item.name!r}: not free within {item.wait:g} s{why and f': {why}'}"))
            return math.inf
        if item.retry_at <= now:
            self._ask(item)
        return min(item.gives_up_at, item.retry_at)

    def _probe(self) -> None:
        """Check the node for all waiters, with a read, which costs no log entry."""
        self._probe_at = math.inf
        self._probing = any(item.probes and item.entered for item in self._items.values())
        if self._probing:
            self._ports.when_done(self._ports.ask(StateRead("progress", pack(()), PROBE_TIMEOUT)), self._probed)

    def _probed(self, read: LightFuture) -> None:
        self._probe_at = self._ports.now() + PROBE_PAUSE
        if isinstance(read.error, CoterieError) and read.error.reason == UNFIT:
            for item in tuple(self._items.values()):
                if item.probes and item.entered and not item.asking:
                    self._ask_anew(item)  # The new request is refused too, or keeps its place if the node has recovered.

    # -- the stream of changes --------------------------------------------------------------------------------------------------

    def changed(self, message: OwnedChanges) -> None:
        """Process the locks that this process has acquired or lost."""
        owned = {number: (name, token) for kind, name, number, token in message.owned if kind == "lock"}
        for kind, _, number in message.lost:
            if kind == "lock" and (item := self._items.get(number)) is not None:
                if item.entered is None:
                    self.holder.lose(item, "its lease has ended, or an operator broke the lock")
                else:
                    self._ask_anew(item)
        if message.snapshot:
            self._end_earlier_turns(message.skipped)
        # A snapshot may be older than an answer, so each difference is checked with the node.
        for item in tuple(self._items.values()) if message.snapshot else ():
            if item.token and owned.get(item.number, ("", 0))[1] != item.token:
                self.holder.verify(item)
            elif not item.token and item.number not in owned and item.retry_at == math.inf:
                self._ask(item)
        for number, (name, token) in owned.items():
            if (item := self._items.get(number)) is None:
                if number not in self._releasing:  # A request took effect after its caller had given up.
                    self._release(number, name)
            elif token and not item.token:
                self._granted(item, token)

    def _end_earlier_turns(self, skipped: int) -> None:
        """Give up the turns that began before the latest restore or recovery.

        The backup may list this process as their holder, but its instances and grants are ahead of the backup.
        """
        for item in tuple(self._items.values()):
            # A restore raises `skipped` beyond the tokens from before it, and each later token is higher still.
            if item.name.startswith((PREFIX, KEYS)) and 0 < item.token <= skipped and item.entered is None:
                self.holder.lose(item, "the cluster was restored or recovered")

    # -- releasing a lock -------------------------------------------------------------------------------------------------------

    def leave(self, item: LockItem, reply: LightFuture) -> None:
        """Release a lock, or leave its queue.

        `reply` gets whether the process held the lock until now.
        """
        item.over = True
        if self._items.pop(item.number, None) is None:
            reply.set(False)
            return
        self.holder.drop(item)
        if item.entered is not None:
            self._enter(item, LockTimeout(f"lock {item.name!r}: the caller no longer waits"))
        if item.token or (item.sent and not item.asking):
            self._release(item.number, item.name, partial(_left, item, reply))
        else:  # `_asked` releases the lock, if there is anything to release.
            reply.set(False)

    def _release(self, number: int, name: str, then: Then | None = None) -> None:
        """Release a lock, and retry until the cluster has answered.

        Without retries, the lock could stay taken for as long as this process lives.
        """
        self._releasing.add(number)
        command = Release(name, self._node, self._process, number, int(self._wall() * 1000))
        self._releases.add(command, partial(self._released, number, name, then))

    def _released(self, number: int, name: str, then: Then | None, outcome: Outcome) -> None:
        if isinstance(outcome, RETRYABLE):
            self._retries.append((number, name))
            self._check_at = min(self._check_at, self._ports.now() + RETRY_PAUSE)
        else:
            self._releasing.discard(number)
        if then is not None:
            then(outcome)


def _left(item: LockItem, reply: LightFuture, outcome: Outcome) -> None:
    item.unreleased = not isinstance(outcome, bytes)
    reply.set(not isinstance(outcome, bytes) or decode_result(outcome) != NOTHING)
