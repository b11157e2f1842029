"""Decides the limits for the asks of one process to one actor. Pure code.

Asks wait in the mailbox of a named actor or a key, and in the line of keys. Once an ask has used half of its time, the sender measures
these queues. If an ask times out in one that moves and still grows, each further ask may only join it if it would pass in half of its time.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

from coterie.state.durable.ask_queues import MAX_KEYS, Queue, Queues
from coterie.state.durable.commands import AskLimit

# An ask may spend this fraction of its timeout in a queue. The rest is for its own call, and for errors in the measured rate.
SHARE: Final = 0.5
BURST_TIME: Final = 1.0  # A queue may grow for this many seconds at the start of a measurement, since that growth may be a single burst.
# A queue must shrink by this fraction of the asks that pass through it. A queue that shrinks by less would not recover soon, so it counts
# as growing.
MIN_DRAIN: Final = 0.1
# A limit ends this many seconds after the latest slow or refused ask, or after that ask's timeout if the timeout is longer.
HOLD: Final = 10.0
SAMPLE_TIME: Final = 0.25  # This many seconds pass between two reads of the queues.
# A queue must have passed on asks in this many readings before its measured rate counts.
MIN_STEPS: Final = 3
MAX_STEPS: Final = 8
STALL: Final = 1.0  # A queue that has not moved for this many seconds stands still, unless its calls are usually that slow.
STALL_FACTOR: Final = 3  # A queue only stands still once its pause also exceeds this multiple of its longest recent pause.
# If keys have backlogs of their own, this many keys must have timeouts before asks to all keys are limited. So one hot or stuck key can't
# cause that limit.
MIN_KEYS: Final = 4


class _Step(NamedTuple):
    seconds: float
    passed: int


class Gauge:
    """Measures one queue.

    Attributes:
        is_limited: An ask has timed out while it moved and grew, and it has not stood still since.
        ends_at: When its owner should forget it.
    """

    def __init__(self) -> None:
        self.is_limited = False
        self.ends_at = -math.inf
        self.waiting = 0
        # This many asks pass per second. Only times with a backlog count, so the rate is the queue's capacity, and not its load.
        self._rate = 0.0
        self._passed = 0
        self._moved_at = math.inf
        self._steps: deque[_Step] = deque(maxlen=MAX_STEPS)
        # This is the longest recent time between two moves, in seconds. A standstill counts too: if it repeats, the calls are just slow.
        self._longest = 0.0
        self._began_at = math.inf  # Since this time, the queue has neither been empty nor stood still.
        # A queue counts as growing once it is longer than this. The bound starts just above the longest backlog of the first `BURST_TIME`
        # seconds, so that a single burst is not taken for overload.
        self._bound = 0.0
        self._has_grown = False  # This flag says whether the queue has grown beyond `_bound`.

    def limit(self, seconds: float) -> int:
        """Return the most that may be ahead of an ask with so much time, or 0."""
        return max(1, math.ceil(min(self._rate * seconds * SHARE, 1 << 32))) if self.is_limited else 0

    def hold(self, seconds: float, now: float) -> None:
        # The limit lasts for at least the ask's timeout, since a process with one thread has only one slow ask in each timeout.
        self.ends_at = max(self.ends_at, now + max(HOLD, seconds))

    def timed_out(self, began_at: float, now: float) -> None:
        is_lasting = self._has_grown and len(self._steps) >= MIN_STEPS
        # The limit begins only if this queue is long enough to be the cause of the timeout.
        if is_lasting and self.waiting > self._rate * (now - began_at) * SHARE:
            self.is_limited = True

    def sample(self, queue: Queue, now: float, most: int) -> None:
        """Take a new reading. At `most` so many asks have passed since the previous one."""
        passed = min(queue.passed - self._passed, most)
        had_backlog = self.waiting > 0 and queue.waiting > 0 and passed >= 0
        self.waiting = queue.waiting
        self._passed = queue.passed
        if not queue.works:
            self._stand_still(now)
            self._moved_at = now
        elif had_backlog:
            self._measure(_Step(now - self._moved_at, passed), now)
        else:
            self._moved_at = now
        if not queue.waiting and not self.is_limited:
            self._longest = 0.0
            self._begin(now)
        self._began_at = min(self._began_at, now)
        if now < self._began_at + BURST_TIME:
            self._bound = max(self._bound, queue.waiting + 1)  # The bound allows one more ask, since an arrival may just precede an answer.
        else:
            self._bound -= MIN_DRAIN * max(0, passed)
            self._has_grown |= queue.waiting > self._bound

    def _measure(self, step: _Step, now: float) -> None:
        is_stalled = step.seconds > max(STALL, STALL_FACTOR * self._longest)
        if is_stalled:
            self._stand_still(now)
        if not step.passed:
            return
        self._moved_at = now
        # The longest pause fades only slowly, because slow calls end in waves.
        self._longest = max(step.seconds, self._longest - step.seconds / STALL_FACTOR)
        if not is_stalled and step.seconds > 0:
            self._steps.append(step)
            self._rate = sum(each.passed for each in self._steps) / sum(each.seconds for each in self._steps)

    def _stand_still(self, now: float) -> None:
        self.is_limited = False
        self._begin(now)

    def _begin(self, now: float) -> None:
        self._steps.clear()
        self._began_at = now
        self._bound = 0.0
        self._has_grown = False


class Overload:
    """The queues of one actor. It exists from a slow ask until `is_over`.

    Attributes:
        sample_at: When the owner should read the queues of `keys`. Infinity while it does.
        report_at: When it may next report timeouts.
        unreported: The timeouts that the cluster has not counted.
    """

    def __init__(self) -> None:
        self.sample_at = -math.inf
        self.report_at = -math.inf
        self.unreported = 0
        self._whole = Gauge()
        self._keys: dict[str, Gauge] = {}
        self._answered = 0  # The whole actor had answered this many asks at the latest reading.
        self._line = 0  # This many keys waited in line for a worker at the latest reading.
        self._late_keys: set[str] = set()  # This set holds up to `MIN_KEYS` keys whose asks have timed out.

    @property
    def keys(self) -> list[str]:
        return list(self._keys)

    def is_over(self, now: float) -> bool:
        return now >= self._whole.ends_at and not self._keys

    def limit_for(self, key: str, seconds: float) -> AskLimit | None:
        """Return the limits of an ask that has so much time left."""
        whole = self._whole.limit(seconds)
        if not key:
            return AskLimit(mailbox=whole) if whole else None
        own = gauge.limit(seconds) if (gauge := self._keys.get(key)) is not None else 0
        # `whole` limits the number of keys in line for a worker, but such a key may have any number of asks. So one key's asks need a limit
        # too. The keys in line are served in rotation, so each key gets an equal part of `whole`.
        share = max(1, round(whole / self._line)) if whole and self._line else 0
        mailbox = min(own, share) or own or share
        return AskLimit(mailbox, line=whole) if mailbox or whole else None

    def watch(self, key: str, seconds: float, now: float) -> None:
        """Measure the queues of a slow ask, whose timeout is `seconds`."""
        self._whole.hold(seconds, now)
        if key and key not in self._keys and len(self._keys) < MAX_KEYS:
            self._keys[key] = Gauge()
        if key in self._keys:
            self._keys[key].hold(seconds, now)

    def timed_out(self, key: str, began_at: float, now: float) -> None:
        self.unreported += 1
        if len(self._late_keys) < MIN_KEYS:
            self._late_keys.add(key)
        if (own := self._keys.get(key)) is not None:
            own.timed_out(began_at, now)
        if own is None or len(self._late_keys) == MIN_KEYS:
            self._whole.timed_out(began_at, now)
        self.watch(key, now - began_at, now)

    def refused(self, key: str, seconds: float, now: float) -> None:
        """Keep the limit that has refused an ask. A hot key keeps only its own."""
        own = self._keys.get(key)
        gauge = own if own is not None and own.is_limited else self._whole
        gauge.hold(seconds, now)

    def sample(self, queues: Queues | None, now: float) -> None:
        """Take the answer to a read. None: there is none, which ends all limits."""
        self.sample_at = now + SAMPLE_TIME
        queues = queues or Queues(Queue(), dict.fromkeys(self._keys, Queue()))
        if now >= self._whole.ends_at:
            self._whole = Gauge()
        # The actor's answers cap each key's measured rate. Tells also move a key's queue, but they must not count toward its rate of asks.
        answered = queues.whole.passed - self._answered
        self._answered = queues.whole.passed
        self._whole.sample(queues.whole, now, answered)
        self._line = queues.line
        if not queues.whole.waiting:
            self._late_keys.clear()
        for key, queue in queues.keys.items():
            gauge = self._keys[key]
            gauge.sample(queue, now, answered)
            # A key whose measurement has expired, or that has no backlog and no limit, is forgotten to make room for a hot key.
            if now >= gauge.ends_at or (queue.waiting < 2 and not gauge.is_limited):
                del self._keys[key]
