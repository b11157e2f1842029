"""Replays the path of a message, event by event. Pure code.

The cursor never guesses, and no time limit moves it. It says which event must happen next, and what an attempt has missed.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import Final

from coterie.actors.errors import PathChanged
from coterie.durable.turns.wait_errors import listed
from coterie.state.durable.journal_values import (
    MAX_SHOWN_EVENTS,
    Departure,
    EventKind,
    JournalPage,
    MarkKind,
    PathEvent,
    StoredPath,
    mark_of,
)
from coterie.state.durable.paths import ADOPTED, BEGINNINGS, FIRST_ID, LATE, PACED, UNANSWERED, describe_event, failure_id
from coterie.transport.escaping import as_argument

# A replay may stall for so many seconds longer than the first attempt did. The margin doubles with each departure of the message.
MARGIN: Final = 2.0
# So many uncaught timeouts count as departures. Later ones only change the pace, or the margin of a stuck message would grow for ever.
MOST_PACES: Final = 8
_ADOPTED: Final = (
    ". This message has begun under the rules of an earlier version, which didn't store how steps fail. If its method has caught a step's "
    "error or has stopped a step, check its effects and skip it, because accepting the path could go on with that step after its undo"
)


class Cursor:
    """The stored path of one message, as one attempt follows it.

    Args:
        page: The journal. A message that has begun nothing has an empty one.

    Attributes:
        entries: The asks, steps and marks of the journal, by their ids.
        is_adopted: Whether the message has begun under the rules of an earlier version, so that the node has derived its path.
        began: When each wait without an end has first begun, on the clock of `now`.
        left: The waits during which an earlier attempt has left its process, each with the end of its timeout on that clock.
            A step that has raised `Retry` is there with the time of its next try.
        unanswered: The adopted asks that the method must cancel again, or whose timeouts must expire again.
        has_branches: Whether an earlier attempt had two waits at once.
        is_paced: Whether this attempt lets the stored waits last as long as they did. A quick replay shifts the method's timers against its
            sleeps, so even unchanged code can leave its path. After a departure, paced and quick attempts therefore take turns.
        has_starved: Whether the delay of an adopted step may have used up the timeout of another wait.
        owes_cancel: Whether an earlier attempt has stored a cancel that the method has yet to get again.
        departure: How this attempt has left the path, once it has.
    """

    def __init__(self, actor: str, page: JournalPage, now: float) -> None:
        self._actor = actor
        self.path = page.path or StoredPath([], {}, {}, Departure(0), False, False)
        self.entries = {each.id: each for each in page.entries or ()}
        self.is_adopted = FIRST_ID in self.entries and self.entries[FIRST_ID].label == ADOPTED
        self.began = {wait: now - age for wait, age in self.path.ages.items()}
        self.left = {wait: math.inf if seconds is None else now + seconds for wait, seconds in self.path.left.items()}
        self.has_branches = False
        self.unanswered: set[bytes] = set()
        self._longest_timeout = 0.0  # The method may stall until the timeout of an ask in `unanswered` expires.
        self.is_paced = self.path.departure.number % 2 == 1
        self._paced_from = 0  # The attempt that stored the latest event has got the outcomes before this place at once.
        self.departure: Departure | None = None
        # These map the id of a wait to the place of its beginning, and of its end, in `path.events`.
        self._beginnings: dict[bytes, int] = {}
        self._ends: dict[bytes, int] = {}
        self._waived: set[bytes] = set()
        self._first_places: dict[bytes, int] = {}  # A waived wait may begin again later. This has the place of its first beginning.
        self._waived_at = 0  # The place of the latest waiver.
        self._passed = -1  # The furthest place before that waiver for whose wait the method has asked.
        self._open: set[bytes] = set()  # These waits were open after the events that have been read so far.
        for place, event in enumerate(self.path.events):
            self._read(place, event)
        self._unasked = set(self._beginnings)
        self.owes_cancel = self.path.is_requested and MarkKind.CANCELLED in map(self.failure_of, self._beginnings)
        # The places of the events that must still happen. An end joins them once the method has asked for its wait.
        self._pending = {place for wait, place in self._beginnings.items() if wait not in self._waived}
        self._owed = len(self._pending)
        self._owed_old = {place for place in self._pending if place < self.path.derived}  # These are the places of adopted beginnings.
        self._delayed_for: list[PathEvent] = []  # The method owed these beginnings when the attempt first delayed an adopted step.
        self.has_starved = False
        # This heap has the pending places, and some that have passed.
        self._heap = sorted(self._pending)

    def _read(self, place: int, event: PathEvent) -> None:
        if event.follows_quick_replay:
            self._paced_from = place
        if event.kind in BEGINNINGS:
            self.has_branches |= bool(self._open)
            self._beginnings[event.wait] = place
            self._first_places.setdefault(event.wait, place)
            self._waived.discard(event.wait)
        elif event.kind is EventKind.ENDED:
            self._ends[event.wait] = place
        elif event.kind is EventKind.WAIVED:
            self._waived.add(event.wait)
            self._waived_at = place
        else:
            self._ends.pop(event.wait, None)
        if event.kind is EventKind.PATCH:  # A patch ends where it begins.
            self._ends[event.wait] = place
        if event.kind in BEGINNINGS and event.kind is not EventKind.PATCH:
            self._open.add(event.wait)
        else:
            self._open.discard(event.wait)

    # -- the earlier attempts ---------------------------------------------------------------------------------------------------

    @property
    def count(self) -> int:
        """The number of waits that the earlier attempts began."""
        return len(self._beginnings)

    def knows(self, wait: bytes) -> bool:
        """Return whether an earlier attempt began a wait."""
        return wait in self._beginnings

    def is_new(self, wait: bytes) -> bool:
        """Return whether the path must gain a wait before that wait may run."""
        return wait not in self._beginnings or wait in self._waived

    def has_end(self, wait: bytes) -> bool:
        return wait in self._ends

    def has_used(self, wait: bytes) -> bool:
        """Return whether an earlier attempt has gone on with the value of a `wait_for`."""
        return wait in self._ends and bool(self.path.events[self._ends[wait]].label)

    def is_unanswered(self, wait: bytes) -> bool:
        """Return whether an adopted message has gone on without the answer of an ask."""
        return self.is_adopted and wait in self._ends and self.path.events[self._ends[wait]].label == UNANSWERED

    def failure_of(self, wait: bytes) -> MarkKind | None:
        """Return the kind of the stored failure of a wait, if it has one."""
        mark = self.entries.get(failure_id(wait)) if self.entries else None
        return None if mark is None else mark_of(mark)

    # -- this attempt -----------------------------------------------------------------------------------------------------------

    @property
    def is_done(self) -> bool:
        """Whether all stored events have happened again, so that new work may begin."""
        return not self._pending

    @property
    def is_at_end(self) -> bool:
        """Whether no earlier attempt has got further, not even in a waived part.

        The method has passed a waived wait for good once it has asked for a later wait of the same, earlier path.
        """
        return not self._pending and all(self._first_places[wait] < self._passed for wait in self._unasked)

    @property
    def owes_waits(self) -> bool:
        """Whether the method has yet to ask for some wait. Any thread may read this."""
        return self._owed > 0

    @property
    def owes_old_waits(self) -> bool:
        """Whether the method has yet to ask for a wait of an adopted journal."""
        return bool(self._owed_old)

    @property
    def next(self) -> PathEvent | None:
        """The event that must happen next."""
        while self._heap and self._heap[0] not in self._pending:
            heapq.heappop(self._heap)
        return self.path.events[self._heap[0]] if self._heap else None

    @property
    def patience(self) -> float:
        """The seconds for which the method may stall before the next event."""
        event = self.next
        return (event.seconds if event else 0.0) + self._longest_timeout + self._margin

    @property
    def _margin(self) -> float:
        return MARGIN * 2.0 ** min(self.path.departure.number, 32)

    def doubts(self, wait: bytes) -> bool:
        """Return whether begun work may rely on a timer that had stopped an adopted step."""
        return self.owes_old_waits and wait in self._ends and self.path.events[self._ends[wait]].label == PACED

    def duration_of(self, wait: bytes) -> float:
        """Return the seconds after which the method may get the stored outcome of a wait."""
        place = self._ends.get(wait, -1)
        if self.doubts(wait):
            return self.path.events[place].lasted
        # The limit keeps a wait of hours from delaying a message whose earlier code has just come back.
        return min(self.path.events[place].lasted, self._margin) if self.is_paced and place >= self._paced_from else 0.0

    def timeouts_before(self, wait: bytes) -> int:
        """Return how many of asyncio's timeouts must fire before a stored outcome."""
        label = self.path.events[self._ends[wait]].label if wait in self._ends else ""
        count = label.removeprefix(LATE) if label.startswith(LATE) else ""
        return int(count) if count.isdecimal() else 0

    def time_to_end(self, wait: bytes) -> float:
        """Return the seconds after which a timer may stop a wait again."""
        return self.path.events[self._ends[wait]].seconds

    def note_asked(self, wait: bytes) -> None:
        """Note that the method has asked for a wait. Branches may do so in any order."""
        if wait not in self._unasked:
            return
        self._unasked.remove(wait)
        if self._first_places[wait] < self._waived_at:
            self._passed = max(self._passed, self._first_places[wait])
        self._owed -= wait not in self._waived
        self._pending.discard(self._beginnings[wait])
        self._owed_old.discard(self._beginnings[wait])
        if (end := self._ends.get(wait)) is not None and end != self._beginnings[wait]:
            self._pending.add(end)
            heapq.heappush(self._heap, end)

    def note_ended(self, wait: bytes) -> None:
        """Note that a wait has ended as it did before."""
        self._pending.discard(self._ends[wait])

    @property
    def is_delaying(self) -> bool:
        """Whether the next event is the end of a step that the cursor `doubts`."""
        return (event := self.next) is not None and event.kind is EventKind.ENDED and self.doubts(event.wait)

    def note_doubt(self) -> None:
        """Note that the attempt delays the outcome of a step that it `doubts`."""
        self._delayed_for = self._delayed_for or [self.path.events[place] for place in sorted(self._owed_old)]

    def note_starved(self, wait: bytes) -> None:
        """Note that the method has stopped a wait which the replay had held back."""
        self.has_starved |= bool(self._delayed_for) and wait not in self._ends and wait not in self.unanswered

    def forget_end(self, wait: bytes, timeout: float | None) -> None:
        """Let an unanswered ask count as open, so that it may end at any time."""
        self._pending.discard(self._ends.pop(wait))
        self.unanswered.add(wait)
        self._longest_timeout = max(self._longest_timeout, timeout or 0.0)

    # -- leaving the path -------------------------------------------------------------------------------------------------------

    def depart(self, instead: Sequence[PathEvent] = ()) -> PathChanged:
        """Return the error for an attempt that waits for `instead`, or has ended."""
        events = self.path.events
        places = [place for place in sorted(self._pending) if events[place].kind in BEGINNINGS]
        # An operator who waives the work for which a starved attempt was delayed ends that delay.
        expected = [events[place] for place in places] or (self._delayed_for.copy() if self.has_starved else [])
        if (instead or not expected) and (event := self.next) is not None and event.kind is EventKind.ENDED:
            beginning = events[self._beginnings[event.wait]]
            expected.insert(0, PathEvent(event.kind, event.wait, event.seconds, beginning.label, beginning.callee))
        self.departure = Departure(self.path.departure.number + 1, _shown(expected), _shown(instead))
        came = f"waits for {listed(map(describe_event, instead))}" if instead else "has ended"
        if {event.label for event in instead if event.callee} & {event.label for event in expected if event.callee}:
            came += ", with another key or other arguments"
        return PathChanged(
            f"this attempt has left the path of the earlier ones, so it has begun nothing: it {came}, but they had "
            f"{listed(map(self._describe, expected))}. Go back to the earlier code, put the change behind self.node.patched, or, if no "
            f"renamed or moved step can repeat an effect such as a payment, see `coterie actors paths {as_argument(self._actor)}` and "
            "accept the new path. If the code is unchanged, make it take the same "
            "path each time: take changing values from steps, and create the tasks for asyncio.as_completed first"
            + (_ADOPTED if self.is_adopted and self._may_undo_step(instead) else "")
        )

    def depart_at_steps(self, steps: Sequence[bytes], problem: str) -> PathChanged:
        """Return the error for an attempt that has given some steps other inputs."""
        events = _shown(self.path.events[place] for place in sorted(self._beginnings[each] for each in steps))
        self.departure = Departure(self.path.departure.number + 1, events, events)
        return PathChanged(
            f"this attempt has begun no further step, because {problem}. If the new inputs are right, and can't repeat an effect "
            f"such as a payment, see `coterie actors paths {as_argument(self._actor)}` and accept them"
        )

    def _may_undo_step(self, instead: Sequence[PathEvent]) -> bool:
        """Return whether the missed work may be the undo of a failed or stopped step."""
        has_stopped = (event := self.next) is not None and event.label == PACED and event.kind is EventKind.ENDED
        steps = [self.entries.get(each.wait) for each in instead if each.kind is EventKind.STEP]
        return has_stopped or self.has_starved or any(each is not None and not each.size for each in steps)

    def change_pace(self) -> None:
        """Count an uncaught timeout, since this replay may have used up the timer's time."""
        if self.departure is None:
            number = self.path.departure.number
            self.departure = Departure(number + 1 if number < MOST_PACES else number ^ 1)

    def _describe(self, event: PathEvent) -> str:
        if event.kind is not EventKind.ENDED:
            return describe_event(event)
        was_stopped = self.failure_of(event.wait) is MarkKind.INTERRUPTED
        beginning = self.path.events[self._beginnings[event.wait]]
        return f"{'stopped' if was_stopped else 'got the outcome of'} {describe_event(beginning)}"


def _shown(events: Iterable[PathEvent]) -> list[PathEvent]:
    return list(islice(events, MAX_SHOWN_EVENTS))
