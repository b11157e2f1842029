"""Deliberate bugs in the rules of `finish` and `strict`. The programs must find each."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from coterie.durable.turns import finishing_waits, stored_failures, turn
from coterie.durable.turns.finishing_waits import FinishingWaits
from coterie.durable.turns.stored_failures import StoredFailures, causes_of
from coterie.durable.turns.strict.cursor import Cursor
from coterie.durable.turns.strict.waits import StrictWaits
from coterie.state.durable.commands import MarkKind


class Bug(NamedTuple):
    """Replaces an attribute. Only programs with all the `words` are searched, to save time."""

    owner: object
    name: str
    value: object
    violation: str
    words: tuple[str, ...]


def _wrapped(owner: object, name: str, wrapper: Callable[..., object]) -> tuple[object, str, object]:
    real = getattr(owner, name)
    return owner, name, lambda *args: wrapper(real, *args)


def _following(*links: str) -> tuple[object, str, object]:
    def causes(error: Any) -> Iterator[BaseException]:
        if error is not None:
            yield error
            for found in (getattr(error, link, None) for link in links):
                for each in found if isinstance(found, tuple) else [found]:
                    yield from causes(each)

    return stored_failures, "causes_of", causes


def _forget_at_stop(real: Any, self: Any) -> object:
    if (waits := self._finishing) is not None:
        waits._try_again(list(waits._failures._met.values()))
    return real(self)


def _forget_by_class(real: Any, self: Any, error: BaseException) -> object:
    alike = [each for each in self._met.values() if type(each.error) in map(type, causes_of(error))]
    return (alike, False) if alike else real(self, error)


def _guessing(is_guessed: bool) -> tuple[object, str, object]:
    def forget(real: Any, self: StoredFailures, error: BaseException) -> object:
        self.has_only_replayed = is_guessed
        return real(self, error)

    return _wrapped(StoredFailures, "forget", forget)


def _guess_silently(real: Any, *args: object) -> object:
    return real(*args)[0], False


def _rerun_callees(real: Any, self: Any, error: BaseException) -> object:
    self._replay.late.clear()
    if report := real(self, error):
        self._try_again(list(self._failures._met.values()))
    return report


def _cancel_late(real: Any, self: Any, *args: object) -> object:
    failure = real(self, *args)
    self._has_failed = False
    return failure


LEFT: Final = "left a branch"
ENDLESS: Final = "no end"
_REFUSES: Final = 'await step("a", "refuses")\nexcept'
_TIMES_OUT: Final = 'await ask("a", "hangs", timeout=LIMIT)\nexcept'
_FAILS_LATE: Final = 'await ask("a", "hangs and breaks", timeout=LIMIT)\nexcept'
_CANCELS: Final = '("body"):\n            await step("a", "hangs")\nexcept'
_GIVES_UP: Final = 'await ask("a", "hangs", give_up_after=LIMIT)\nexcept'
_UNDOES: Final = 'step("undo", "works")\n'
_UNDO_BREAKS: Final = 'step("undo", "breaks")\n'
_OWN_ERROR: Final = _UNDOES + "    raise RuntimeError\n"

BUGS: Final = {
    "a crash loses a cancellation": Bug(StoredFailures, "store_later", lambda *_: None, LEFT, (_CANCELS, _UNDOES)),
    "a stop forgets failures": Bug(*_wrapped(turn.Turn, "_abandon", _forget_at_stop), LEFT, (_TIMES_OUT, _UNDOES + '    await step("c"')),
    "the same object stays": Bug(stored_failures, "causes_of", lambda _: (), "kept a failure", (_REFUSES, _UNDOES + "    raise\n")),
    "a cause stays": Bug(*_following("exceptions"), "kept a failure", (_REFUSES, "from error")),
    "a member of a group stays": Bug(*_following("__cause__"), "kept a failure", (_REFUSES, "ExceptionGroup")),
    "a context is forgotten": Bug(*_following("__cause__", "exceptions", "__context__"), LEFT, (_TIMES_OUT, _UNDO_BREAKS)),
    "the class decides": Bug(*_wrapped(StoredFailures, "forget", _forget_by_class), LEFT, (_REFUSES, "raise Refused")),
    "a replay that fails forgets nothing": Bug(*_guessing(False), ENDLESS, (_TIMES_OUT, _OWN_ERROR)),
    "that is not reported": Bug(*_wrapped(StoredFailures, "forget", _guess_silently), LEFT, (_REFUSES, _OWN_ERROR)),
    "that runs failed callees again": Bug(*_wrapped(FinishingWaits, "forget_failures", _rerun_callees), LEFT, (_FAILS_LATE, _OWN_ERROR)),
    "that forgets a group's cancellation too early": Bug(
        StoredFailures, "note_lasting", lambda *_: None, ENDLESS, ('group(step("a", "hangs"), ask("b", "hangs", timeout', _OWN_ERROR)
    ),
    "any other error forgets failures": Bug(*_guessing(True), LEFT, (_REFUSES, _UNDO_BREAKS)),
    "a cancelled wait runs too soon": Bug(finishing_waits, "CANCEL_MARGIN", -1.0, LEFT, (_CANCELS, _UNDO_BREAKS)),
    "a requeue forgets GaveUp": Bug(stored_failures, "_OLDER", tuple(MarkKind), LEFT, (_GIVES_UP, _UNDOES + "    raise\n")),
    "a cancel interrupts the undo": Bug(*_wrapped(FinishingWaits, "_add", _cancel_late), "wrong cancel", (_TIMES_OUT, _UNDOES)),
    "a cancel never lands": Bug(FinishingWaits, "cancel", lambda _: None, "wrong cancel", ('step("a", "works")', "finally")),
    "an upgrade forgets a timeout": Bug(FinishingWaits, "_was_left", lambda *_: False, LEFT, (_TIMES_OUT, _UNDO_BREAKS)),
}


STRICT_BUGS: Final = {
    "new work is never held": Bug(Cursor, "is_done", True, "paid twice", ("if coin():", "pay old")),
    "a message ends before its path": Bug(Cursor, "owes_waits", False, "left the path", ("if not coin():", "return")),
    "a retry forgets failed tries": Bug(StrictWaits, "_store", lambda *_, **__: None, "wrong attempts", ('"is down", attempts=2',)),
    "no replay is paced": Bug(Cursor, "duration_of", lambda *_: 0.0, ENDLESS, ('step("a", "takes")\n', "sleep(2.5)")),
}
