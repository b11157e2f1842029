"""Deliberate bugs in the engine. The programs must find each."""

from __future__ import annotations

from typing import Final, NamedTuple

from coterie.durable.call.branches import CallBranches
from coterie.durable.turns.cursor import Cursor
from coterie.durable.turns.path_recorder import Recorder
from coterie.durable.turns.waits import Waits
from coterie.state.durable import requeues


class Bug(NamedTuple):
    """Replaces an attribute. Only programs with all the `words` are searched, to save time."""

    owner: object
    name: str
    value: object
    violation: str
    words: tuple[str, ...]


_CANCELS: Final = '("body"):\n            await step("a", "hangs")\nexcept'
_TIMES_OUT: Final = 'await ask("a", "hangs", timeout=LIMIT)\nexcept'
_UNDOES: Final = 'step("undo", "works")\n'
_RACES: Final = "asyncio.wait("
# The call stays for the short sleep. One that returns for an outcome has reacted to it before it is at rest and could leave again.
_WINS_IN_PROCESS: Final = 'nap("a", 100))\nb = asyncio.create_task(nap("b", 0.5))'
_FAILS_AFTER_WORK: Final = 'step("first", "works")\nawait ask("a", "refuses")\n'

BUGS: Final = {
    "new work is never held": Bug(Cursor, "is_done", True, "paid twice", ("if coin():", "pay old")),
    "a message ends before its path": Bug(Cursor, "owes_waits", False, "left the path", ("if not coin():", "return")),
    "a retry forgets failed tries": Bug(Waits, "_store", lambda *_, **__: None, "wrong attempts", ('"is down", attempts=2',)),
    "no replay is paced": Bug(Cursor, "duration_of", lambda *_: 0.0, "no end", ('step("a", "takes")\n', "sleep(2.5)")),
    "a crash loses a cancellation": Bug(Recorder, "store_mark", lambda *_: None, "false alarm", (_CANCELS, _UNDOES)),
    "a cancel interrupts the undo": Bug(Waits, "_must_cancel", property(lambda self: self._is_cancelled), "wrong cancel", (_TIMES_OUT,)),
    "a cancel never lands": Bug(Waits, "cancel", lambda _: None, "wrong cancel", ('step("a", "works")', "finally")),
    "a call leaves for good after an outcome": Bug(Waits, "_unused_outcomes", lambda _: [], "overslept", (_RACES, _WINS_IN_PROCESS)),
    "an ended task looks idle": Bug(CallBranches, "_is_handing_over", lambda *_: False, "overslept", (_RACES, "sleep(45)")),
    "an ask leaves no letter": Bug(Waits, "_was_surprised_by", lambda *_: False, "wrong letter", (_FAILS_AFTER_WORK,)),
    "a bulk requeue runs an ask": Bug(requeues, "_why_alone", lambda *_: "", "wrong requeue", (_FAILS_AFTER_WORK,)),
}
