"""Gets the grants of one class, and stores their effects. Pure code.

One read for further grants is always under way, and at most one command. So under load, each has many keys.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.errors import DiskFull, describe
from coterie.actors.runtime import LightFuture
from coterie.actors.service.actors.turns.asks import Answers
from coterie.actors.service.actors.turns.key_turn import KeyTurn
from coterie.actors.service.actors.turns.suspects import Admission, at_once
from coterie.actors.service.actors.turns.turn import BATCH_BYTES, OVERDRAFT, RETRY_PAUSE, TIMEOUT
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.commands import MAX_STEPS, Delivery, KeyStep, KeySteps, decode_deliveries, size_of
from coterie.actors.state.actors.key_queries import decode_key
from coterie.actors.state.commands import Declined, Done, Refused, decode_result
from coterie.actors.state.messages import DeliveryRules, StateRead, outcomes_of, request
from coterie.proto.packing import pack

GRANT_WAIT: Final = 2.0  # seconds that a read waits in the node
AHEAD_TIME: Final = 0.1  # seconds. Beyond its concurrency, a worker takes as many keys as it has finished in this time
MAX_AHEAD: Final = 512
PATIENCE: Final = 0.25  # seconds after which a key that waits for a free call goes back to the cluster
MAX_RETURNS: Final = 3  # times that keys go back while no call ends, after which the worker takes none
MAX_WAITING: Final = 1024  # keys that wait for something else, and for which the worker offers further slots
MIN_ASKING: Final = 256  # calls that may wait for other actors before the worker takes only awaited keys
ASKING_PER_CALL: Final = 8  # the same for each call of its concurrency, if that is more
RESUME_PATIENCE: Final = 5.0  # seconds after which an answered call exceeds the concurrency. The others may need a lock that it holds
TAKEN: Final = "the cluster has ended its grant"


class Terms(NamedTuple):
    """The offer of a worker, and its lock."""

    actor: str
    lock: str
    token: int
    concurrency: int


class _Unsent(NamedTuple):
    turn: KeyTurn
    step: KeyStep
    growth: int


class KeyWorker:
    """Call `flush` after other calls, after each callback, and at `wake_at`.

    Args:
        has_instance(key, version): Returns whether this process still has that state.

    Attributes:
        turns: By key, from the arrival of a grant until both its calls and its last step have ended, or it is `TAKEN`.
        interrupted: The turns that were lost while they ran. The caller must empty the list.
        lost, obstacle: As in a `NamedTurn`.
    """

    def __init__(
        self,
        terms: Terms,
        node: str,
        rules: DeliveryRules,
        ports: HolderPorts,
        has_instance: Callable[[str, int], bool],
        admit: Callable[[int], Admission] = at_once,
    ) -> None:
        self._terms = terms
        self._ports = ports
        self._letters = rules.letters
        self._has_instance = has_instance
        self._answers = Answers(terms.actor, ports)
        self._new_turn: Callable[[Delivery], KeyTurn] = lambda delivery: KeyTurn(
            terms.actor, delivery, node, rules, ports, admit, self._answers, self._opened, self._waits_changed
        )
        self.turns: dict[str, KeyTurn] = {}
        self.interrupted: list[KeyTurn] = []
        self.lost = ""
        self.obstacle = ""
        self._closing = False

        self._polling = False
        self._poll_at = -math.inf
        self._after = 0  # the number of the latest grant
        self._later: dict[str, Delivery] = {}  # grants that wait for the end of their key's earlier turn
        self._loading: set[KeyTurn] = set()  # they wait for their state
        self._suspects: dict[KeyTurn, None] = {}  # they wait for their admission
        self._ready: deque[tuple[float, KeyTurn]] = deque()  # each with the time at which it goes back
        self._running: set[KeyTurn] = set()
        self._asking: dict[KeyTurn, None] = {}  # those of them that wait for other actors, longest first
        self._answered: dict[KeyTurn, float] = {}  # those of these that need a free call to continue, with the end of their patience
        self._holding: dict[KeyTurn, float] = {}  # the suspects that pause or have only some outcomes, with their `announce_at`

        self._open: dict[KeyTurn, None] = {}  # they have effects that are in no step yet
        self._unsent: list[_Unsent] = []
        self._sending = False
        self._send_at = -math.inf
        self._is_full = False  # the disks have refused the latest command
        self._overdraft = 0  # bytes that steps have added since they began to do that

        self._offered: int | None = 0  # slots. None: unknown
        self._offered_to_all = True  # False: only to awaited keys
        self._rests = False
        self._returns = 0  # since a call has ended
        self._ahead = 0
        self._finished: deque[float] = deque(maxlen=MAX_AHEAD)  # when the latest turns did

    # -- calls ------------------------------------------------------------------------------------------------------------------

    @property
    def has_work(self) -> bool:
        return bool(self._ready) and self._free_calls > len(self._answered)

    @property
    def _free_calls(self) -> int:
        return self._terms.concurrency - len(self._running) + len(self._asking)

    def take(self) -> KeyTurn:
        """Return a turn to run and to pass to `done`. It needs `has_work`."""
        turn = self._ready.popleft()[1]
        self._running.add(turn)
        return turn

    def done(self, turn: KeyTurn) -> None:
        self._running.remove(turn)
        self._returns = 0
        self._finished.append(self._ports.now())
        if not turn.outcome:
            turn.end("done")
        self._retire(turn)

    def close(self) -> None:
        """Begin no further call, and give all keys back."""
        self._closing = True
        self._ready.clear()
        self._loading.clear()
        self._suspects.clear()
        for turn in self.turns.values():
            turn.close() if turn in self._running or turn.outcome else turn.end("done")

    def lose(self, why: str) -> None:
        """Store nothing further."""
        self.lost = self.lost or why
        self._later.clear()
        self._ready.clear()
        for turn in tuple(self.turns.values()):
            self._lose_turn(turn, why)

    @property
    def settled(self) -> bool:
        """Whether the cluster knows that this worker has left."""
        return self._closing and not self.turns and not self._sending and self._offered == 0

    @property
    def is_known(self) -> bool:
        """Whether the cluster has stored an offer of slots."""
        return bool(self._offered)

    def _opened(self, turn: KeyTurn) -> None:
        self._open[turn] = None

    def _waits_changed(self, turn: KeyTurn) -> None:
        if not turn.waits:
            self._asking.pop(turn, None)
        elif turn not in self._asking:
            self._asking[turn] = None
            self._returns = 0
        self._follow_suspect(turn)
        if not turn.may_resume:
            self._answered.pop(turn, None)
        elif turn.has_given_up:
            turn.resume()
        else:
            self._answered.setdefault(turn, self._ports.now() + RESUME_PATIENCE)

    def _follow_suspect(self, turn: KeyTurn) -> None:
        if turn.announce_at < math.inf:
            self._holding[turn] = turn.announce_at
        else:
            self._holding.pop(turn, None)

    def _continue_calls(self, now: float) -> None:
        for turn in [turn for turn, when in self._holding.items() if now >= when]:
            turn.flush()
            self._follow_suspect(turn)
        while self._answered and (self._free_calls > 0 or now >= next(iter(self._answered.values()))):
            next(iter(self._answered)).resume()
        while self._asking and now >= (longest := next(iter(self._asking))).abandon_at:
            longest.abandon_waits()

    def _lose_turn(self, turn: KeyTurn, why: str) -> None:
        turn.lose(why)
        self._loading.discard(turn)
        self._suspects.pop(turn, None)
        if turn in self._running:
            self.interrupted.append(turn)
        elif any(each is turn for _, each in self._ready):
            self._ready = deque(each for each in self._ready if each[1] is not turn)
        self._retire(turn)

    def _retire(self, turn: KeyTurn) -> None:
        is_over = turn.lost == TAKEN or ((turn.confirmed or turn.lost) and turn not in self._running)
        if is_over and self.turns.get(turn.key) is turn:
            del self.turns[turn.key]
            if (delivery := self._later.pop(turn.key, None)) is not None:
                self._begin(delivery)

    # -- time -------------------------------------------------------------------------------------------------------------------

    @property
    def wake_at(self) -> float:
        if self.lost:
            return math.inf
        store_at = math.inf
        if not self._sending and (self._unsent or self._open or self._must_offer):
            store_at = max(self._send_at, -math.inf if self._unsent or self._must_offer else min(turn.store_at for turn in self._open))
        return min(
            store_at,
            math.inf if self._polling else self._poll_at,
            self._ready[0][0] if self._ready else math.inf,
            self._answers.wake_at,
            next(iter(self._answered.values()), math.inf),
            min(self._holding.values(), default=math.inf),
            next(iter(self._asking)).abandon_at if self._asking else math.inf,
        )

    def flush(self) -> None:
        if self.lost:
            return
        now = self._ports.now()
        if not self._polling and now >= self._poll_at:
            self._polling = True
            read = StateRead("grants", pack((self._terms.actor, self._terms.lock, self._after, GRANT_WAIT)), TIMEOUT, "local")
            self._ports.when_done(self._ports.ask(read), self._polled)
        self._answers.flush()
        self._continue_calls(now)
        for turn in [turn for turn in self._suspects if turn.has_message]:
            del self._suspects[turn]
            self._ready.appendleft((math.inf, turn))  # going back would withdraw its attempt
        if self._ready and now >= self._ready[0][0]:
            self._give_back()
        if not self._sending and now >= self._send_at:
            self._send(now)

    def _give_back(self) -> None:
        """Let other workers have the keys that wait here, because calls have become slow."""
        ready, self._ready = self._ready, deque(each for each in self._ready if each[1].is_suspect)
        for _, turn in ready:
            if not turn.is_suspect:
                turn.end("done")
        self._finished.clear()
        self._returns += self._free_calls <= 0

    # -- grants -----------------------------------------------------------------------------------------------------------------

    def _polled(self, answer: LightFuture) -> None:
        self._polling = False
        if answer.error is not None or self.lost:
            self._poll_at = self._ports.now() + RETRY_PAUSE
            return
        deliveries = decode_deliveries(answer.get())
        self._rests = deliveries.rests
        if not deliveries.slots and not self._sending:  # its node may have recalled them
            self._offered = 0
        for delivery in deliveries.grants:
            self._after = delivery.grant
            if (before := self.turns.get(delivery.key)) is None:
                self._begin(delivery)
                continue
            self._later[delivery.key] = delivery
            if not before.outcome:
                self._lose_turn(before, TAKEN)

    def _begin(self, delivery: Delivery) -> None:
        turn = self.turns[delivery.key] = self._new_turn(delivery)
        if turn.outcome or self._closing:
            turn.end("done")
        elif delivery.version and delivery.state is None and not self._has_instance(delivery.key, delivery.version):
            self._loading.add(turn)
            read = StateRead("key", pack((self._terms.actor, delivery.key, False)), TIMEOUT, "local")
            self._ports.when_done(self._ports.ask(read), partial(self._loaded, turn))
        else:
            self._queue(turn)

    def _loaded(self, turn: KeyTurn, answer: LightFuture) -> None:
        if turn not in self._loading:
            return
        self._loading.remove(turn)
        report = decode_key(answer.get()) if answer.error is None else None
        if report is None or report.head is None or report.head.version != turn.version:
            turn.end("done")
        else:
            turn.state = report.state
            self._queue(turn)

    def _queue(self, turn: KeyTurn) -> None:
        if turn.is_suspect:
            self._suspects[turn] = None
            turn.flush()
            self._follow_suspect(turn)
        else:
            self._ready.append((self._ports.now() + PATIENCE, turn))

    # -- steps ------------------------------------------------------------------------------------------------------------------

    @property
    def _slots(self) -> int:
        # The cluster sees a free slot where a call hangs whose grant an operator has ended.
        if self._closing or self._rests or self._returns >= MAX_RETURNS:
            return 0
        waiting = len(self._suspects) + len(self._later) + (len(self._unsent) if self._overdraft or self._is_full else 0)
        return self._terms.concurrency + self._ahead + len(self._asking) - len(self._answered) + min(waiting, MAX_WAITING)

    @property
    def _takes_all(self) -> bool:
        """Whether it has room for further calls that wait. Awaited keys end such waits."""
        return len(self._asking) < max(MIN_ASKING, ASKING_PER_CALL * self._terms.concurrency)

    @property
    def _must_offer(self) -> bool:
        """Whether the slots need a command, even without steps."""
        if (offered := self._offered) is None:
            return True
        slots = self._slots
        if slots and self._takes_all != self._offered_to_all:
            return True
        return bool(slots) != bool(offered) or offered < min(slots, len(self.turns) + len(self._later) + 1)

    def _send(self, now: float) -> None:
        for turn in [turn for turn in self._open if turn.lost or turn.store_at <= now]:
            del self._open[turn]
            if not turn.lost:
                self._unsent.append(_Unsent(turn, *turn.next_step()))
        if not (self._unsent or self._must_offer):
            return
        sent = self._choose()
        while self._finished and self._finished[0] < now - AHEAD_TIME:
            self._finished.popleft()
        self._ahead = len(self._finished)
        actor, lock, token, _ = self._terms
        command = KeySteps(actor, lock, token, self._slots, [each.step for each in sent], self._letters, only_awaited=not self._takes_all)
        self._offered_to_all = self._takes_all
        message = request(command, TIMEOUT)
        message.continues = True
        message.frees = self._is_full
        self._sending = True
        self._ports.when_done(self._ports.ask(message), partial(self._sent, sent, command.slots))

    def _choose(self) -> list[_Unsent]:
        """Take the steps for one command. On a full disk, those that free space go first."""
        unsent = [each for each in self._unsent if not each.turn.lost]
        if self._is_full:
            unsent.sort(key=lambda each: each.growth)
        count = size = 0
        overdraft = self._overdraft
        for each in unsent[:MAX_STEPS]:
            overdraft += each.growth
            if size > BATCH_BYTES or (self._is_full and overdraft > OVERDRAFT):
                break
            count += 1
            size += _size_of(each.step)
        self._unsent = unsent[count:]
        return unsent[:count]

    def _sent(self, sent: list[_Unsent], slots: int, answer: LightFuture) -> None:
        self._sending = False
        was_full, self._is_full = self._is_full, False
        (outcome,) = outcomes_of(answer, 1)
        if not isinstance(outcome, bytes):
            self._unsent[:0] = sent
            self._offered = None  # the command may have taken effect
            self._is_full = isinstance(outcome, DiskFull) and not was_full
            self.obstacle = describe(outcome)
            self._send_at = self._ports.now() + (0.0 if self._is_full else RETRY_PAUSE)
            return
        if not isinstance(result := decode_result(outcome), Done | Declined):
            self.lose(result.text if isinstance(result, Refused) else "its lease has ended, or the actor was deleted")
            return
        self._offered = slots
        self._overdraft = self._overdraft + sum(each.growth for each in sent) if was_full else 0
        if was_full and not sent:
            self._send_at = self._ports.now() + RETRY_PAUSE
        else:
            self.obstacle = ""
        refused = set(result.places) if isinstance(result, Declined) else ()
        for place, (turn, step, _) in enumerate(sent):
            if place in refused:  # or it is a repeat of the last step, which no longer matters
                self._lose_turn(turn, TAKEN)
            else:
                turn.stored(step)
                self._retire(turn)


def _size_of(step: KeyStep) -> int:
    size = (
        len(step.key)
        + len(step.error)
        + len(step.state or b"")
        + sum(map(size_of, step.outputs))
        + sum(map(size_of, step.replies.values()))
    )
    return size + sum(map(size_of, step.timers)) + sum(size_of(ask.mail) for ask in step.asks)
