"""Callers that arrive at a given rate whatever the answers do, and that retry at once. Also the check of their effects."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from enum import IntEnum

from coterie import CoterieError, DeadlineExceeded, Indeterminate, NoQuorum, Overloaded

PATIENCE = 2.0  # seconds for one attempt
ATTEMPTS = 3
BURST = 100  # callers that start before the event loop handles answers again


class Outcome(IntEnum):
    """What the caller knows of a message. The highest outcome of its attempts counts."""

    REFUSED = 0
    UNKNOWN = 1
    ACCEPTED = 2


EFFECTS = {Outcome.REFUSED: (0,), Outcome.UNKNOWN: (0, 1), Outcome.ACCEPTED: (1,)}


def outcome_of(error: CoterieError) -> Outcome:
    if isinstance(error, Overloaded | NoQuorum):
        return Outcome.REFUSED
    # Only the text tells a missing confirmation from a missing answer. If it changes, the check becomes stricter.
    is_confirmed = isinstance(error, DeadlineExceeded) and "no quorum has confirmed" not in str(error)
    return Outcome.ACCEPTED if is_confirmed or not isinstance(error, Indeterminate) else Outcome.UNKNOWN


def check_effects(outcomes: dict[int, Outcome], effects: Iterable[int]) -> None:
    """Raise unless each refused message has had no effect, and each accepted one exactly one."""
    counts = Counter(effects)
    known = dict.fromkeys(counts, Outcome.REFUSED) | outcomes
    wrong = Counter((outcome.name.lower(), counts[number]) for number, outcome in known.items() if counts[number] not in EFFECTS[outcome])
    if wrong:
        raise RuntimeError(", ".join(f"{count} {outcome} asks had {effect} effects" for (outcome, effect), count in wrong.items()))


class OpenLoop:
    """Offers load to `call`, which takes the number of a message.

    Args:
        same_number: The attempts of a caller repeat one message. Otherwise each attempt is a new message.
    """

    def __init__(self, call: Callable[[int], Awaitable[object]], same_number: bool = False) -> None:
        self.outcomes: dict[int, Outcome] = {}
        self._call = call
        self._same_number = same_number
        self._numbers = itertools.count()
        self._counts: Counter[str] = Counter()
        self._callers: set[asyncio.Task[None]] = set()

    async def offer(self, seconds: float, rate: float) -> dict[str, float]:
        """Return the rates of this time: "offered", "answered" within `PATIENCE`, and each error by its name.

        Fewer than `rate` callers are offered if this process can't keep up.
        """
        self._counts = Counter(offered=0, answered=0)
        began = time.monotonic()
        while (passed := time.monotonic() - began) < seconds:
            due = int(passed * rate) + 1 - self._counts["offered"]
            for _ in range(min(due, BURST)):
                self._counts["offered"] += 1
                caller = asyncio.create_task(self._caller())
                self._callers.add(caller)
                caller.add_done_callback(self._forget)
            await asyncio.sleep(0 if due > BURST else 0.002)
        return {name: count / passed for name, count in self._counts.items()}

    async def finish(self) -> None:
        await asyncio.gather(*self._callers)

    def _forget(self, caller: asyncio.Task[None]) -> None:
        if caller.cancelled() or caller.exception() is None:  # `finish` raises the others' errors
            self._callers.discard(caller)

    async def _caller(self) -> None:
        number = next(self._numbers)
        for _ in range(ATTEMPTS):
            began = time.monotonic()
            try:
                await self._call(number)
            except CoterieError as error:
                self._counts[type(error).__name__] += 1
                self.outcomes[number] = max(outcome_of(error), self.outcomes.get(number, Outcome.REFUSED))
            else:
                self._counts["answered" if time.monotonic() - began <= PATIENCE else "late"] += 1
                self.outcomes[number] = Outcome.ACCEPTED
                return
            if not self._same_number:
                number = next(self._numbers)


async def closed_loop(call: Callable[[int], Awaitable[object]], callers: int, numbers: Iterable[int]) -> None:
    """Call each of `numbers`, with callers that each wait for their answer."""
    remaining = iter(numbers)

    async def caller() -> None:
        for number in remaining:
            await call(number)

    await asyncio.gather(*(caller() for _ in range(callers)))


async def capacity(call: Callable[[int], Awaitable[object]], callers: int, seconds: float) -> float:
    """Return the answers per second of a closed loop. The numbers of its messages are negative."""
    numbers = itertools.count(-1, -1)
    began = time.monotonic()
    await closed_loop(call, callers, itertools.takewhile(lambda _: time.monotonic() < began + seconds, numbers))
    answers = -next(numbers) - 2  # `takewhile` has dropped one number
    return answers / (time.monotonic() - began)
