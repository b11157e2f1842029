"""Watches the leases of this process's items: locks, runs and tasks alike.

Pure code: it reaches the node and the time only through `HolderPorts`. docs/reference/guarantees.md, "Leases", has the rules.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgpack

from coterie.actors.messages import Request
from coterie.actors.runtime import LightFuture, WhenDone
from coterie.proto.client_names import is_client
from coterie.proto.packing import pack
from coterie.sdk.first_use import on_first_use
from coterie.state.messages import StateRead
from coterie.state.ownership import ASK_BEFORE, CLIENTS_ASK_BEFORE, MARGIN, Owned

ASK, LOST = "ask", "lost"  # `HolderLease.step` returns these values to say what a holder must do.
START_PAUSE: Final = 0.1  # While an item's work waits for its lease, the holder asks the node at this interval, in seconds.
TICK: Final = 0.005  # At least this many seconds pass between two checks of all items.
# The pause between checks is this many seconds per item, so that checking a thousand items takes a small share of the time.
TICK_PER_ITEM: Final = 0.0001
# Up to this many open questions are requests of their own. A request for each of 1,000 tasks would keep a slow node busy.
FEW_QUESTIONS: Final = 4
MAX_QUESTIONS: Final = 512  # One request carries at most this many questions.


class HolderPorts(NamedTuple):
    """The surroundings of a holder.

    Attributes:
        now: See `runtime.clock`.
        ask: Sends a request to the node. Returns the future of its answer.
        when_done: Calls a function as part of the holder's actor, once a future is resolved.
        wall: Returns the seconds since the epoch.
    """

    now: Callable[[], float]
    ask: Callable[[Request[object]], LightFuture]
    when_done: WhenDone
    wall: Callable[[], float] = time.time


class Flag(threading.Event):
    """An event that is true once it is set: `while not run.stopping: …`."""

    def __bool__(self) -> bool:
        return self.is_set()


class HolderLease:
    """Tells the holder of a lock or a run until when it can rely on it.

    The holder asks its node how long the lease lasts, and counts from before it asked.
    It asks again in time to notice a loss before the leader can release anything.

    Args:
        sent: The time just before sending the command that acquired the lock, or a place in its queue. The command counts as a renewal.

    Attributes:
        until: The holder can rely on the lock until then.
        wake_at: When to call `step` next.
    """

    def __init__(self, ttl: float, sent: float) -> None:
        self._ttl = ttl
        self._patience = min(1.0, ttl * MARGIN / 2)  # The holder waits this many seconds for an answer.
        self._asked: float | None = None  # The open question was sent at this time. None means that no question is open.
        self.until = sent + ttl * (1 - MARGIN)
        self.wake_at = self.until - ttl * ASK_BEFORE

    def fresh(self, now: float, moves: bool = False) -> bool:
        """Return whether the lease lasts long enough to begin to work.

        Args:
            moves: The holder is a client, whose node may fail at once.
        """
        return now < self.until - self._ttl * (CLIENTS_ASK_BEFORE if moves else ASK_BEFORE)

    def extend(self, until: float) -> None:
        """Use the deadline of another item, which this one is known to outlast."""
        self.until, self.wake_at = until, until - self._ttl * ASK_BEFORE

    def ask_now(self, now: float) -> None:
        """Ask the node in the next step."""
        if self._asked is None:
            self.wake_at = now

    def ask_early(self, now: float) -> None:
        """Ask while enough of the lease is left for a move to another node."""
        self.wake_at = min(self.wake_at, max(now + self._patience, self.until - self._ttl * CLIENTS_ASK_BEFORE))

    def step(self, now: float) -> str:
        """Return what the holder must do now.

        Returns:
            ASK: Ask the node how many seconds are left.
            LOST: Consider the lock lost.
            "": Nothing.
        """
        if self._asked is not None:
            late = now - max(self.until, self._asked) - self._patience
            if late < 0:
                return ""
            if late <= self._patience or self._asked >= self.until:
                return LOST
            # This process was paused, and the answer may have arrived meanwhile. Ask only once more, since a busy machine is always late.
        elif now < self.wake_at:
            return ""
        self._asked = now
        self.wake_at = max(self.until, now) + self._patience
        return ASK

    def answered(self, left: float | None, now: float) -> bool:
        """Process the node's answer. Returns whether the holder still has the lock.

        Args:
            left: Seconds that are left. None if the node did not answer, or has not renewed its lease yet.
        """
        asked, self._asked = self._asked, None
        if asked is not None and left is not None:
            self.until = max(self.until, asked + left)
        soon, due = now + self._patience, self.until - self._ttl * ASK_BEFORE
        self.wake_at = due if due > now else min(soon, self.until) if self.until > now else soon
        return now < self.until


def disturbance[T](create: Callable[[], T]) -> T:
    """Declare a flag or a future of an item, whose first use ends `Item.is_calm`."""

    def disturb(item: Item) -> T:
        item.is_calm = False
        return create()

    return on_first_use(disturb)


class Item:
    """A lock, a run or an attempt, from the request for it to its end.

    Attributes:
        token: 0 until it is granted.
        limit: When it ends at the latest, whatever the lease says.
        lost: Set when the application may have lost it, for the reason `why`.
        gone: Resolved at the same moment, for callbacks.
        over: The application has finished with it, so it can no longer be lost.
        starting: While the grant waits for a lease that lasts long enough: gets True to begin the work, or False if the item is lost.
        is_calm: No `disturbance` exists yet, so none is set. Most attempts end like that, and never pay for one.
    """

    lost: threading.Event = disturbance(lambda: threading.Event())  # noqa: PLW0108 - gevent may replace the class later.
    gone: LightFuture = on_first_use(lambda _: LightFuture())

    def __init__(self, owned: Owned, ttl: float, now: Callable[[], float], lost: threading.Event | None = None) -> None:
        self.owned, self.ttl, self._now = owned, ttl, now
        self.lease = HolderLease(ttl, now())
        self.token, self.limit = 0, math.inf
        self.is_calm = lost is None
        if lost is not None:
            self.lost = lost
        self.why = ""
        self.over = False
        self.starting: Callable[[bool], object] | None = None
        self.question: LightFuture | None = None  # This is the latest question to the node, until its answer arrives.
        self.confirming: list[LightFuture] = []

    @property
    def valid(self) -> bool:
        """Whether this process certainly holds the item now. Costs no I/O."""
        return (self.is_calm or not self.lost.is_set()) and self._now() < min(self.lease.until, self.limit)


class LostFlag(Flag):
    """`Item.lost` as the application sees it.

    After a pause of the process, the application may look before the holder's thread has run. So past the lease, it asks like `check()`.

    Args:
        confirm: Waits for the holder, and returns whether this process still holds the item.

    Attributes:
        seen: Whether somebody has found it set.
    """

    # The base class is not initialized, because the item's event holds the state.
    def __init__(self, item: Item, confirm: Callable[[Item], bool]) -> None:
        self._item, self._confirm, self.seen = item, confirm, False

    def is_set(self) -> bool:
        return (self.seen or self._item.lost.is_set()) if self._item.over else self.verify()

    def verify(self) -> bool:
        """Return whether the application must not rely on the item."""
        item = self._item
        self.seen = self.seen or (not item.valid and (item.lost.is_set() or not self._confirm(item)))
        return self.seen

    def wait(self, timeout: float | None = None) -> bool:
        if not self.is_set():
            self._item.lost.wait(timeout)
        return self.is_set()

    def set(self) -> None:
        self._item.lost.set()

    def clear(self) -> None:
        """Do nothing, because a lost item never returns."""


class _Question(NamedTuple):
    """The values of the query `held`, and the future of its encoded answer."""

    item: Item
    values: tuple[object, ...]
    answer: LightFuture


class Holder:
    """The granted items of one process. Call `wake` at `wake_at`."""

    def __init__(self, ports: HolderPorts) -> None:
        self._ports = ports
        self._items: dict[Item, None] = {}
        self._check_at = math.inf
        self._open = 0  # This many questions have no answer yet.
        # These questions will share one request. Each lease counts from a time before its question was added here.
        self._unsent: list[_Question] = []

    @property
    def wake_at(self) -> float:
        return -math.inf if self._unsent else self._check_at

    def hold(self, item: Item, token: int, starting: Callable[[bool], object]) -> None:
        """Process a grant. See `Item.starting`."""
        item.token, item.starting, self._items[item] = token, starting, None
        if item.lease.fresh(self._ports.now(), is_client(item.owned.process)):
            self._start(item, True)
            self._plan(item)
        else:
            self.verify(item)

    def watch(self, item: Item) -> None:
        """Like `hold`, for an item that has its token, and whose work may have begun."""
        self._items[item] = None
        self._plan(item)

    def _plan(self, item: Item) -> None:
        if is_client(item.owned.process):
            item.lease.ask_early(self._ports.now())
        self._check_at = min(self._check_at, item.lease.wake_at)

    def drop(self, item: Item) -> None:
        """Stop watching an item that this process gives up."""
        self._items.pop(item, None)
        item.starting = item.question = None
        self._answer(item, False)

    def lose(self, item: Item, why: str) -> None:
        """Tell the application that an item is lost, unless it has not begun to use it."""
        starting = item.starting
        if starting is None and not item.lost.is_set():
            item.why = why
            item.lost.set()
            item.gone.set(None)
        self.drop(item)
        if starting is not None:
            starting(False)

    def verify(self, item: Item) -> None:
        """Ask the node now whether this process still holds an item."""
        if item in self._items:
            item.lease.ask_now(self._ports.now())
            self._check_at = min(self._check_at, self._step(item, self._ports.now()))

    def confirm(self, item: Item, reply: LightFuture) -> None:
        """Resolve `reply` with whether this process still holds an item."""
        if item not in self._items or item.valid:
            reply.set(item in self._items)
        else:
            item.confirming.append(reply)
            self.verify(item)

    def wake(self) -> None:
        now = self._ports.now()
        if now >= self._check_at:
            self._check_at = math.inf  # `_step` may lower this time.
            soonest = min((self._step(item, now) for item in tuple(self._items)), default=math.inf)
            self._check_at = max(now + max(TICK, min(0.1, TICK_PER_ITEM * len(self._items))), min(soonest, self._check_at))
        while self._unsent:
            questions = self._unsent[:MAX_QUESTIONS]
            del self._unsent[:MAX_QUESTIONS]
            read = StateRead("held_many", pack([each.values for each in questions]), max(each.item.ttl for each in questions), "local")
            self._ports.when_done(self._ports.ask(read), partial(self._answered_many, questions))

    def _step(self, item: Item, now: float) -> float:
        """Ask the node in time how long the lease lasts. Returns when to check again."""
        # Nobody relies on the item before its work starts, so a slow answer does no harm.
        if item.starting is not None and item.question is not None:
            return math.inf
        step = item.lease.step(now)
        if step == LOST:
            self.lose(item, "the node does not answer")
            return math.inf
        if step == ASK:
            self._ask(item, (*item.owned, item.token, item.ttl))
        return item.lease.wake_at

    def _ask(self, item: Item, values: tuple[object, ...]) -> None:
        self._open += 1
        if self._open > FEW_QUESTIONS:
            item.question = LightFuture()
            self._unsent.append(_Question(item, values, item.question))
        else:
            item.question = self._ports.ask(StateRead("held", pack(values), item.ttl, "local"))
            self._ports.when_done(item.question, partial(self._answered, item))

    def _answered_many(self, questions: list[_Question], answer: LightFuture) -> None:
        answers = msgpack.unpackb(answer.get()) if answer.error is None else [None] * len(questions)
        for question, left in zip(questions, answers, strict=True):
            question.answer.set(pack(left))
            self._answered(question.item, question.answer)

    def _answered(self, item: Item, question: LightFuture) -> None:
        self._open -= 1
        # This question predates a pause of the process. The lease would wrongly count its answer from the time of a later question.
        if question is not item.question:
            return
        item.question, now = None, self._ports.now()
        left = msgpack.unpackb(question.get()) if question.error is None else None
        if left is False:
            self.lose(item, "its lease has ended, or an operator broke it")
        elif not item.lease.answered(left, now) and item.starting is None:
            self.lose(item, "the node has no contact with the leader")
        else:
            if item.lease.fresh(now, is_client(item.owned.process)):
                self._start(item, True)
            elif item.starting is not None:  # The node renews the lease at once, so the holder soon asks again.
                item.lease.wake_at = min(item.lease.wake_at, now + START_PAUSE)
            self._answer(item, item.valid)
            self._plan(item)

    @staticmethod
    def _start(item: Item, held: bool) -> None:
        starting, item.starting = item.starting, None
        if starting is not None:
            starting(held)

    @staticmethod
    def _answer(item: Item, held: bool) -> None:
        waiting, item.confirming = item.confirming, []
        for reply in waiting:
            reply.set(held)
