"""Refuses code that gives a recorded name another number, at its first use.

Each feature wraps its types in `Numbers`, and checks them before it reads or writes. A process remembers each check that has passed.
It remembers no refusal, so an operator's acceptance needs no restart. `number_records` talks to the cluster, in a thread of its own.
"""

from __future__ import annotations

import contextlib
import sys
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import pykka

from coterie.actors.errors import CoterieError, Indeterminate, InvalidRequest, NoQuorum, Overloaded, Unreachable
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.runtime import LightFuture, run_in_thread
from coterie.actors.runtime.durations import Duration, seconds
from coterie.actors.runtime.futures import gather
from coterie.sdk.link import Link, first_call, innermost
from coterie.transport.logs import Log

if TYPE_CHECKING:
    import asyncio

    from coterie.sdk.shared.number_records import Outcome

PATIENCE: Final = 3.0  # Work that needs no quorum, or whose caller expects no wait, waits this many seconds for a first check.
RETRY_PAUSE: Final = 2.0  # A process offers the names that the cluster has not taken again at this interval, in seconds.
MAX_REMEMBERED: Final = 65_536

Connect = Callable[[], Link]

_log: Final = Log("coterie.payloads")


class Numbers(NamedTuple):
    """The numbers that some code has for an owner. Any thread may check them.

    Attributes:
        kind, name: The owner, such as the actor "order".
        numbering: From `payloads.numbering`. With "", a check passes without the cluster.
    """

    kind: str
    name: str
    numbering: str

    def pending(self, connect: Connect, timeout: Duration | None = None) -> LightFuture[None] | None:
        """Return None if the code may continue, or else the future of the check.

        The future fails with InvalidRequest for other numbers, and like a read if the cluster doesn't answer.
        """
        if not self.numbering:
            return None
        link = first_call.within(timeout, connect)
        ledger = _ledger_of(link)
        if self in ledger.passed:
            return None
        own: LightFuture[None] = LightFuture()  # A caller may drop the callbacks of its future.
        ledger.begin(link, self, _seconds(timeout)).pass_to(own)
        return own

    def check(self, connect: Connect, timeout: Duration | None = None) -> None:
        """Wait for `pending`, before work that needs a quorum anyway."""
        if (verdict := self.pending(connect, timeout)) is not None:
            verdict.get()

    async def acheck(self, connect: Connect, timeout: Duration | None = None) -> None:
        """Like `check`. Later sends to the owner wait too, so none overtakes this one."""
        verdict = self.pending(connect, timeout)
        if (line := self._line(verdict is not None)) is not None:
            async with line:
                if verdict is not None:
                    await verdict

    def _line(self, must_wait: bool) -> asyncio.Lock | None:
        """Return the lock at which this event loop's sends to the owner queue, if any."""
        if not (must_wait or _lines):
            return None
        asyncio = sys.modules["asyncio"]
        # Tasks with one key keep their order even if their functions differ.
        key = asyncio.get_running_loop(), self.kind, "" if self.kind == "task" else str(self.name)
        return _lines.setdefault(key, asyncio.Lock()) if must_wait else _lines.get(key)

    def check_briefly(self, connect: Connect, is_sender: bool = False) -> None:
        """Like `check`, but let the node's own copy decide if the cluster doesn't answer.

        Args:
            is_sender: Don't wait at all while another check is overdue, since a sender may use many owners.
        """
        if (brief := self._brief(connect, is_sender)) is not None:
            with contextlib.suppress(pykka.Timeout):
                gather([brief.verdict]).get(timeout=brief.patience)
            brief.end()

    async def acheck_briefly(self, connect: Connect, is_sender: bool = False) -> None:
        brief = self._brief(connect, is_sender)
        line = self._line(brief is not None) if is_sender else None
        if brief is None and line is None:
            return
        began = time.monotonic()
        async with line or contextlib.nullcontext():
            if brief is not None:
                await brief.wait(began)

    def _brief(self, connect: Connect, is_sender: bool) -> _BriefWait | None:
        if not self.numbering:
            return None
        try:
            link = first_call.within(PATIENCE, connect)
        except CoterieError:  # The work itself reports that there is no node.
            return None
        ledger = _ledger_of(link)
        if self in ledger.passed or (is_sender and ledger.unanswered and ledger.running and self not in ledger.doubts):
            return None
        is_overdue = self in ledger.unanswered or (is_sender and bool(ledger.unanswered))
        return _BriefWait(ledger, self, ledger.begin(link, self, None), 0.0 if is_overdue else PATIENCE)


class _BriefWait(NamedTuple):
    ledger: _Ledger
    numbers: Numbers
    verdict: LightFuture[None]
    patience: float

    async def wait(self, began: float) -> None:
        with IMPORTING:  # The import is local, so that a service without coroutines never loads asyncio.
            import asyncio
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, began + self.patience - time.monotonic())):
                await gather([self.verdict])
        self.end()

    def end(self) -> None:
        """Raise the refusal of the cluster, or else that of the node's own copy."""
        if self.numbers in self.ledger.passed:
            return
        if isinstance(self.verdict.error, InvalidRequest):
            self.verdict.get()
        self.ledger.unanswered.add(self.numbers)
        if (doubt := self.ledger.doubts.get(self.numbers)) is not None:
            raise type(doubt)(*doubt.args)


class _Ledger:
    """The checks of one link. It must not refer to the link, its weak key."""

    def __init__(self) -> None:
        self.passed: set[Numbers] = set()
        self.doubts: dict[Numbers, InvalidRequest] = {}  # The node's own copy has refused these.
        self.unanswered: set[Numbers] = set()  # A brief wait for these has ended since the cluster's last answer.
        self.running: dict[tuple[Numbers, float | None], LightFuture[None]] = {}
        # These have passed, but the cluster lacks their names. One thread runs while there are any.
        self._unrecorded: dict[Numbers, Outcome] = {}
        self._lock = forks.ProcessLock()

    def begin(self, link: Link, numbers: Numbers, timeout: float | None) -> LightFuture[None]:
        """Begin a check, or join an equal one."""
        verdict: LightFuture[None] = LightFuture()
        if (running := self.running.setdefault((numbers, timeout), verdict)) is not verdict:
            return running
        check = partial(self._check, link, numbers, timeout)
        try:
            run_in_thread("numbers", check).pass_to(verdict)
        except RuntimeError:  # No thread can start in an exit handler.
            verdict.settle(check)
        return verdict

    def _check(self, link: Link, numbers: Numbers, timeout: float | None) -> None:
        try:
            with IMPORTING:  # A service whose types have no numbers may need no commands of the shared state.
                from coterie.sdk.shared.number_records import NumberRecord, Outcome, Renumbered

            # While writes are postponed, each further one would only delay its caller.
            may_write = next(iter(self._unrecorded.copy().values()), None) is not Outcome.POSTPONED
            try:
                outcome = NumberRecord(link, *numbers, timeout).keep(partial(self._note_doubt, numbers), may_write)
            except Renumbered as error:
                self.unanswered.clear()
                self.doubts[numbers] = error
                raise
            except Indeterminate as error:  # Only a read has had no answer, so the caller's own work has not begun.
                raise NoQuorum(f"nothing was changed, because the numbers of the {numbers.kind} are unchecked: {error}") from None
            except NoQuorum, Overloaded, Unreachable:
                raise
            except CoterieError:  # This node can't read the shared state, but it may still serve topics.
                if (doubt := self.doubts.get(numbers)) is not None:
                    raise doubt from None
                outcome = Outcome.POSTPONED
            self._pass(numbers)
            if outcome is not Outcome.DONE:
                self._record_later(link, numbers, outcome)
        finally:
            del self.running[numbers, timeout]

    def _note_doubt(self, numbers: Numbers, doubt: InvalidRequest | None) -> None:
        if doubt is None:
            self.doubts.pop(numbers, None)
        else:
            self.doubts[numbers] = doubt

    def _pass(self, numbers: Numbers) -> None:
        if len(self.passed) >= MAX_REMEMBERED:
            self.passed.clear()
        self.passed.add(numbers)
        self.doubts.pop(numbers, None)
        self.unanswered.clear()

    def _record_later(self, link: Link, numbers: Numbers, outcome: Outcome) -> None:
        with self._lock(), contextlib.suppress(RuntimeError):  # No thread can start in an exit handler.
            if not self._unrecorded:
                run_in_thread("numbers", partial(self._record_all, link))
            if len(self._unrecorded) < MAX_REMEMBERED:
                self._unrecorded[numbers] = outcome

    def _record_all(self, link: Link) -> None:
        """Record the names once the cluster takes them, as at the end of an upgrade.

        Otherwise the next deploy would be the first to record its numbers, whatever they are.
        """
        while link.is_alive():
            with contextlib.suppress(pykka.Timeout):
                link.ended.get(timeout=RETRY_PAUSE)
                return
            while self._record_first(link):
                with self._lock():
                    del self._unrecorded[next(iter(self._unrecorded))]
                    if not self._unrecorded:
                        return

    def _record_first(self, link: Link) -> bool:
        """Return whether the oldest unrecorded numbers need no further attempt."""
        from coterie.sdk.shared.number_records import NumberRecord, Outcome, Renumbered

        with self._lock():
            numbers = next(iter(self._unrecorded))
        try:
            outcome = self._unrecorded[numbers] = NumberRecord(link, *numbers, None).keep(lambda doubt: None)
        except Renumbered as error:  # Other code has recorded its numbers meanwhile.
            self.passed.discard(numbers)
            _log.error("%s", str(error))
            return True
        except CoterieError, pykka.ActorDeadError:
            return False
        return outcome is Outcome.DONE


# A lock exists only while a coroutine waits for a check or behind one. It admits them in the order in which they came.
_lines: Final[weakref.WeakValueDictionary[tuple[object, str, str], asyncio.Lock]] = weakref.WeakValueDictionary()
_ledgers: Final[weakref.WeakKeyDictionary[object, _Ledger]] = weakref.WeakKeyDictionary()
forks.reset_after_fork(_ledgers.clear)  # The threads of the checks have stayed in the parent.


def _ledger_of(link: Link) -> _Ledger:
    inner = innermost(link)
    return _ledgers.get(inner) or _ledgers.setdefault(inner, _Ledger())


def _seconds(timeout: Duration | None) -> float | None:
    with contextlib.suppress(ValueError):  # The work itself reports an invalid timeout.
        return None if timeout is None else seconds(timeout) or None
    return None


UNNUMBERED: Final = Numbers("", "", "")
