"""Gets the tasks of a process's consumers, and reports their endings.

The process registers each consumer's prefetch limit as slots, and the shared state sends a task for each free one. The node renews the
leases. One request is under way at a time, so the cluster sees changes of the slots and endings in their order, and they share commits.
"""

from __future__ import annotations

import math
import time
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.errors import InvalidRequest, Unreachable, describe
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock
from coterie.sdk.holder import Holder, HolderLease, HolderPorts, Item
from coterie.sdk.link import Link
from coterie.sdk.link.batching import Outbox
from coterie.state.codec import decode_result
from coterie.state.commands import NOTHING, Granted, Refused
from coterie.state.messages import StopWatch, TaskChanges, WatchOwned
from coterie.state.ownership import Owned, node_of
from coterie.state.tasks.commands import LEAVING, EndAttempt, NoteAttempt, Outcome, TaskRecord, Work, decode_tasks
from coterie.taskqueue.tasks.queues.inbox import Demand, Held, Inbox

KEEP: Final = 60_000  # The id of an acknowledged task stays for this many milliseconds, so that a repeated `put` has no effect.
RETRIES: Final = 1_000_000  # Only format 6 uses up a retry, when a consumer's process dies.
WINDOW: Final = 1000  # A consumer gets at most this many tasks in one step, because one command must not assign a whole backlog.
# An ending waits this many seconds per slot for other endings to share its commit. A consumer with few slots needs each slot back sooner.
GATHER_PER_SLOT: Final = 0.0005
LONGEST_GATHER: Final = 0.01
RETRY_PAUSE: Final = 0.2  # A command is sent again after this many seconds.
LINK_CHECK: Final = 1.0  # This many seconds pass between checks whether the link has failed permanently.
ENDED: Final = "the connection to the cluster has ended; create a new consumer"


class Want(NamedTuple):
    """A consumer begins, or changes its demand."""

    inbox: Inbox
    demand: Demand


class Settle(NamedTuple):
    """End an attempt. See `EndAttempt`. `delay` is in milliseconds."""

    held: Held
    outcome: Outcome
    error: str = ""
    delay: int = 0


class Detach(NamedTuple):
    """Take a task from its consumer, because a `Claim` ends it.

    `Settle` or `Forget` must follow.
    """

    held: Held


class Forget(NamedTuple):
    """Drop a detached task, whose `Claim` the cluster has answered."""

    held: Held


class Confirm(NamedTuple):
    """Returns whether this process still holds a task, as soon as its node can tell."""

    held: Held


class Holdings(NamedTuple):
    """Returns {(id, token): inbox} of the tasks that consumers hold.

    Any other task of this process is on its way from or to the cluster.
    """


class Flush(NamedTuple):
    """Returns when the cluster knows all endings."""


class Close(NamedTuple):
    """Close a consumer, or all. Returns when the cluster knows all endings."""

    inbox: Inbox | None


ReceiverMessage = Want | Settle | Detach | Forget | Confirm | Holdings | Flush | Close | TaskChanges


class _Watcher(Ref[ReceiverMessage]):
    """Handles the node's messages in the sender's thread, which saves a switch."""

    def ask_for(self, message: ReceiverMessage, reply: LightFuture) -> None:
        actor = self.actor
        if not (isinstance(message, TaskChanges) and actor is not None and actor.run_if_idle(message, reply)):
            super().ask_for(message, reply)


class Receiver(Actor[ReceiverMessage]):
    """Serves all consumers of one link, which has one registration for each name."""

    concern = "queues"

    def __init__(self, link: Link) -> None:
        super().__init__(link.node)
        self._link = link
        self._process = link.process
        self._watcher = _Watcher(self)
        ports = HolderPorts(clock.now, lambda message: link.ask(message, block=False), partial(self.when_done, at_once=True))
        self._holder = Holder(ports)
        self._outbox = Outbox(ports)
        self._inboxes: list[Inbox] = []
        self._stirred: set[Inbox] = set()  # These inboxes have new or lost tasks that are not announced yet.
        self._held: dict[tuple[str, int], Held] = {}  # The key is the task's id and its token.
        # The line holds the tasks that are `checking`, and all later tasks, which must not overtake them.
        self._line: deque[Held] = deque()
        self._newest = 0  # This is the highest token that has arrived so far.
        # This maps each name to its registration, until the cluster knows that no consumer wants the name.
        self._wanted: dict[str, Work] = {}
        self._names: set[str] = set()  # A name is never removed, because a task with that name may still arrive.
        self._known: dict[str, Work] = {}  # The cluster has these registrations, or they are on their way to it.
        self._steps: dict[Inbox, int] = {}  # This holds the number of slots that each consumer has in `_wanted`.
        # This maps each consumer with more tasks than slots to the number of tasks that it held at the latest `_update_wanted`.
        self._surplus: dict[Inbox, int] = {}
        self._unregistered = False  # This is true if `_known` may differ from `_wanted`.
        self._reports: deque[EndAttempt | NoteAttempt] = deque()  # These reports wait to be sent.
        self._unanswered = 0
        self._send_at = math.inf
        self._retry_at = -math.inf
        self._check_at = clock.now() + LINK_CHECK
        self._waiting: list[LightFuture] = []  # These replies are resolved once nothing is left to send.
        self._warned = ""

    @property
    def has_endings(self) -> bool:
        """Whether the cluster has yet to confirm an ending. Any thread may ask."""
        return any(held.settled for held in tuple(self._held.values()))

    def on_start(self) -> None:
        self._link.ask(WatchOwned(self._process, self._watcher, "task"), block=False)

    def on_restart(self) -> None:
        """Continue with the same tasks."""

    def on_stop(self) -> None:
        self._link.ask(StopWatch(self._watcher), block=False)
        for inbox in self._inboxes:
            inbox.end(Unreachable(ENDED))
        self._reply()

    def on_receive(self, message: ReceiverMessage) -> object:
        if isinstance(message, Settle):
            self._settle(*message)
            return None
        if isinstance(message, TaskChanges):
            self._changed(message)
            return None
        if isinstance(message, Detach):
            if (owner := message.held.inbox) is not None:
                del owner.held[message.held]
                message.held.inbox = None
            return None
        if isinstance(message, Forget):
            if not message.held.settled:
                message.held.settled = True
                del self._held[message.held.task.id, message.held.token]
            return None
        if isinstance(message, Confirm):
            self._verify(message.held, (self.reply_to or LightFuture()).set)
            return LATER
        if isinstance(message, Holdings):
            return {place: held.inbox for place, held in self._held.items() if held.inbox is not None}
        if isinstance(message, Want):
            self._want(*message)
        elif isinstance(message, Close):
            for inbox in [each for each in self._inboxes if message.inbox in (None, each)]:
                self._close(inbox)
        self._send_at = -math.inf
        if self.reply_to is not None:
            self._waiting.append(self.reply_to)
        return LATER

    def on_wake(self, now: float) -> None:
        self._holder.wake()
        if clock.now() >= self._check_at:
            self._check_at = clock.now() + LINK_CHECK
            if not self._link.is_alive():
                self.ref.stop(block=False)

    def flush(self) -> None:
        while self._line and (self._line[0].settled or not self._line[0].checking):
            self._offer(self._line.popleft())
        while self._stirred:
            self._stirred.pop().announce()
        has_surplus_changed = any(len(inbox.held) != count for inbox, count in self._surplus.items())
        if has_surplus_changed or any(_slots(inbox) != slots for inbox, slots in self._steps.items()):
            self._plan()
        send_at = math.inf if self._unanswered else max(self._send_at, self._retry_at)
        if clock.now() >= send_at:
            send_at = math.inf
            self._send()
        if not (self._unanswered or self._reports or self._unregistered):
            self._reply()
        self.wake_at(clock.for_timer(min(send_at, self._holder.wake_at, self._check_at)))

    def _reply(self) -> None:
        while self._waiting:
            self._waiting.pop().set()

    # -- consumers --------------------------------------------------------------------------------------------------------------

    def _want(self, inbox: Inbox, demand: Demand) -> None:
        if inbox.error is not None:
            return
        if inbox not in self._inboxes:
            self._inboxes.append(inbox)
        has_fewer = bool(inbox.demand.names.keys() - demand.names.keys())
        inbox.demand = demand
        self._names.update(demand.names)
        self._plan()
        if has_fewer:
            unwanted = [held for held in self._line if not self._takers(held)]
            for held in inbox.recall() + unwanted:
                self._settle(held, Outcome.UNSTARTED)

    def _close(self, inbox: Inbox) -> None:
        self._want(inbox, inbox.demand._replace(names={}))
        inbox.end(InvalidRequest("the consumer is closed; create a new one"))
        self._inboxes.remove(inbox)
        del self._steps[inbox]
        for held in tuple(inbox.held):
            self._settle(held, Outcome.STOPPED)

    def _plan(self) -> None:
        """Let the next request follow the demands."""
        self._steps = {inbox: _slots(inbox) for inbox in self._inboxes}
        self._register()

    def _update_wanted(self) -> None:
        """Compute the registrations. It visits all names, so call it once per request."""
        node = node_of(self._process, self.node)
        wanted = {name: work._replace(slots=LEAVING, pool="", pool_slots=0) for name, work in self._wanted.items()}
        # The cluster counts the tasks of the whole process.
        # Tasks that one consumer holds beyond its slots must not take another consumer's slots.
        holding = {inbox: Counter(held.task.name for held in inbox.held) for inbox in self._inboxes} if len(self._inboxes) > 1 else {}
        self._surplus = {}
        for name in {name for inbox in self._inboxes for name in inbox.demand.names}:
            takers = [inbox for inbox in self._inboxes if name in inbox.demand.names]
            first = takers[0]
            slots = total = sum(self._steps[inbox] for inbox in takers)
            for inbox, counts in holding.items():
                if (surplus := counts[name] - (self._steps[inbox] if inbox in takers else 0)) > 0:
                    self._surplus[inbox] = len(inbox.held)
                    total += surplus
            work = Work(name, node, self._process, total, first.demand.ttl, retries=RETRIES, keep=KEEP, function="consumer")
            work = work._replace(hooks=first.demand.names[name])
            wanted[name] = work._replace(pool=first.pool, pool_slots=slots) if len(takers) == 1 else work
        self._wanted = wanted

    def _register(self) -> None:
        self._unregistered = True
        self._send_at = -math.inf

    # -- getting tasks ----------------------------------------------------------------------------------------------------------

    def _changed(self, message: TaskChanges) -> None:
        """Process the tasks that this process has got or lost."""
        tasks = {(task.id, task.run.token): task for task in decode_tasks(message.tasks) if task.run and task.name in self._names}
        if message.snapshot:  # The node is new, or this process has missed changes.
            self._known = {name: work for name, work in self._known.items() if work.slots == LEAVING}
            self._register()
        for kind, name in message.lost:
            if kind == "worker" and name in self._known and self._known[name].slots != LEAVING:
                del self._known[name]
                self._register()
        lost = {name for kind, name in message.lost if kind == "task"}
        for place, held in tuple(self._held.items()) if lost or message.snapshot else ():
            if place in tasks or held.settled:
                continue
            if held.task.id in lost:
                self._lose(held)
            elif message.snapshot:  # A snapshot may be stale or incomplete.
                self._verify(held, lambda _: None)
        for (task_id, token), task in tasks.items():
            if (task_id, token) not in self._held:
                # A snapshot may be older than an answer, and a restarted node repeats its latest commands.
                self._take(task, token, may_have_ended=message.snapshot or token <= self._newest)
        self._newest = max([self._newest, *(token for _, token in tasks)])

    def _take(self, task: TaskRecord, token: int, may_have_ended: bool) -> None:
        assert task.run is not None
        held = self._held[task.id, token] = Held(task, token)
        if task.run.cancelled:
            self._settle(held, Outcome.UNSTARTED)
        elif task.run.confirm or may_have_ended:
            self._check(held, must_note=task.run.confirm)
        elif self._line:
            self._line.append(held)
        else:
            self._offer(held)

    def _check(self, held: Held, must_note: bool) -> None:
        """Keep a task in line until the cluster confirms it. Answers come in any order."""

        def verified(_: bool) -> None:
            held.checking = False

        held.checking = True
        self._line.append(held)
        if must_note:  # The task may kill this process, and only a death after this note counts.
            self._report(NoteAttempt(held.task.id, held.token, "begun"), -math.inf)
        else:
            self._verify(held, verified)

    def _verify(self, held: Held, then: Callable[[bool], object]) -> None:
        """Ask the node whether this process has a task, and give `then` the answer."""
        assert held.task.run is not None
        item = Item(Owned("task", held.task.id, self._process), held.task.run.ttl, clock.now)
        item.lease = HolderLease(item.ttl, -math.inf)

        def answered(still_held: bool) -> None:
            self._holder.drop(item)
            if not still_held:
                self._lose(held)
            elif held.inbox is not None:
                held.inbox.lease = held.token, item.lease.until  # The leader ends the leases of a process in order, oldest first.
            then(not held.settled)

        self._holder.hold(item, held.token, answered)

    def _offer(self, held: Held) -> None:
        """Give a task to the consumer of its pool, or else to the one with most room."""
        takers = self._takers(held)
        if not takers:
            self._settle(held, Outcome.UNSTARTED)
        elif not held.settled:
            inbox = max(takers, key=lambda inbox: self._steps[inbox] - len(inbox.held))
            inbox.add(held)
            self._stirred.add(inbox)

    def _takers(self, held: Held) -> list[Inbox]:
        assert held.task.run is not None
        return [inbox for inbox in self._inboxes if held.task.name in inbox.demand.names and held.task.run.pool in ("", inbox.pool)]

    def _lose(self, held: Held) -> None:
        """Forget a task whose lease has ended, and ignore its consumer's ending."""
        if held.inbox is not None:
            held.inbox.lost += 1
            self._stirred.add(held.inbox)
        self._settle(held, Outcome.STOPPED)  # The report has no effect, unless this process is wrong about the loss.

    # -- reporting --------------------------------------------------------------------------------------------------------------

    def _settle(self, held: Held, outcome: Outcome, error: str = "", delay: int = 0) -> None:
        if held.settled:
            return
        held.settled = True
        send_at = -math.inf
        if (inbox := held.inbox) is not None:
            del inbox.held[held]
            held.inbox = None
            slots = self._steps.get(inbox, 0)
            if len(self._reports) + 1 < slots / 2:  # The other half of the slots keeps the consumer busy while the next tasks arrive.
                send_at = clock.now() + min(slots * GATHER_PER_SLOT, LONGEST_GATHER)
        now = int(time.time() * 1000)
        ending, cause = outcome.value
        self._report(EndAttempt(held.task.id, held.token, ending, b"", error, now + delay, now, cause), send_at)

    def _report(self, command: EndAttempt | NoteAttempt, send_at: float) -> None:
        self._reports.append(command)
        self._send_at = min(self._send_at, send_at)

    def _send(self) -> None:
        """Send the registrations first, so that no task goes to a withdrawn slot."""
        self._send_at = math.inf
        if self._unregistered:
            self._unregistered = False
            self._update_wanted()
            for name, work in tuple(self._wanted.items()):
                if self._known.get(name) != work:
                    self._known[name] = work
                    self._add(work._replace(time=int(time.time() * 1000)))
        while self._reports:
            self._add(self._reports.popleft())
        self._outbox.flush()

    def _add(self, command: Work | EndAttempt | NoteAttempt) -> None:
        self._unanswered += 1
        self._outbox.add(command, partial(self._answered, command))

    def _answered(self, command: Work | EndAttempt | NoteAttempt, answer: bytes | BaseException) -> None:
        self._unanswered -= 1
        if isinstance(command, Work):
            self._registered(command, answer)
        elif not isinstance(answer, bytes):
            self._retry_at = clock.now() + RETRY_PAUSE
            self._report(command, -math.inf)
        elif isinstance(command, EndAttempt):
            del self._held[command.id, command.token]
        elif (held := self._held.get((command.id, command.token))) is not None:
            if decode_result(answer) == NOTHING:
                self._lose(held)
            else:
                held.checking = False

    def _registered(self, work: Work, answer: bytes | BaseException) -> None:
        result = decode_result(answer) if isinstance(answer, bytes) else answer
        # A refusal to leave means that the name was never registered.
        if isinstance(result, Granted) or (isinstance(result, Refused) and work.slots == LEAVING):
            self._warned = ""
            if work.slots == LEAVING and self._wanted.get(work.task) == work._replace(time=0):
                del self._wanted[work.task]
                self._known.pop(work.task, None)
            return
        self._known.pop(work.task, None)
        self._retry_at = clock.now() + RETRY_PAUSE
        self._register()
        if not self._warned and work.slots != LEAVING:
            self._warned = describe(result) if isinstance(result, BaseException) else str(getattr(result, "text", result))
            self.log.warning("this process can't consume %r yet: %s; trying again", work.task, self._warned)


def _slots(inbox: Inbox) -> int:
    """Return how many tasks a consumer may hold now."""
    step = (len(inbox.held) + WINDOW * 3 // 2) // WINDOW * WINDOW
    return step if inbox.demand.prefetch is None else min(step, inbox.demand.prefetch)
