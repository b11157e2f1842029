"""Tells that are checked and encoded, but wait for the caller's transaction.

`coterie.django` knows the transactions, and treats these tells like its deferred tasks.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Callable, Sequence
from typing import Final

from coterie.actors.errors import InvalidRequest, Overloaded
from coterie.actors.host_process import forks
from coterie.actors.orm.transactions import TRANSACTIONS
from coterie.actors.runtime import LightFuture, gather
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.calls.run import CURRENT
from coterie.transport.interruptions import is_interruption

WINDOW: Final = 1024  # At most this many tells are in flight at a time.


class HeldTell:
    """A tell that leaves when its last hold is released. It begins with one.

    Attributes:
        label: Its method or the class of its message, for the log.
        wanted: Returns whether a transaction has it, and has not rolled back.
        error: Why it was not stored, or may not be.
    """

    def __init__(self, name: str, key: str, label: str, message_id: object, send: Callable[[], LightFuture]) -> None:
        self.name = name
        self.key = key
        self.label = label
        self.message_id = message_id
        self.wanted: Callable[[], bool] = lambda: False
        self.error: BaseException | None = None
        self.stored = False
        self._unsent = [send]  # The function is kept in a list because `pop` is atomic, so only one thread sends the tell.
        self._holds = 1
        # Tells of tasks and actors are not listed for the test helpers, since a task or an actor ends its own transaction.
        if CURRENT.get(None) is None and CURRENT_CALL.get() is None:
            _pending[next(_numbers)] = self

    @property
    def held(self) -> bool:
        """Whether it is neither sent nor dropped."""
        return bool(self._unsent)

    def hold(self) -> None:
        self._holds += 1

    def _take(self) -> Callable[[], LightFuture] | None:
        try:
            return self._unsent.pop()
        except IndexError:
            return None


_numbers: Final = itertools.count()
# This dict lists the held tells for `send_all` and `drop_all`, with the oldest first.
_pending: Final[weakref.WeakValueDictionary[int, HeldTell]] = weakref.WeakValueDictionary()
forks.reset_after_fork(_pending.clear)  # A forked child forgets the held tells, since the parent sends them.


def hold(tell: HeldTell) -> bool:
    """Leave a tell to the caller's transaction. Returns False if there is none."""
    if TRANSACTIONS.hold is None:
        raise InvalidRequest('on_commit=True needs the transactions of Django; add "coterie.django" to INSTALLED_APPS')
    return TRANSACTIONS.hold(tell)


def release(tells: Sequence[HeldTell]) -> None:
    """Release one hold of each tell, and send those that have no other."""
    for tell in tells:
        tell._holds -= 1
    _send([tell for tell in tells if not tell._holds])


def send_all() -> None:
    """Send a test's uncommitted messages now. Raises the first error."""
    tells = [tell for tell in _all_pending() if tell.held and tell.wanted()]
    _send(tells)
    for tell in tells:
        if tell.error is not None:
            raise tell.error


def drop_all() -> None:
    """Discard a test's uncommitted messages."""
    for tell in _all_pending():
        tell._take()


def _all_pending() -> list[HeldTell]:
    forks.notice()
    return [tell for reference in _pending.valuerefs() if (tell := reference()) is not None]


def _send(tells: Sequence[HeldTell]) -> None:
    """Send tells in order, and wait until each is stored or has its error."""
    taken = [(tell, send) for tell in tells if tell.wanted() and (send := tell._take()) is not None]
    # After an outage, the remaining tells get the same error unsent, or each would wait for its own timeout.
    outage: BaseException | None = None
    for first in range(0, len(taken), WINDOW):
        replies: dict[HeldTell, LightFuture] = {}
        for tell, send in taken[first : first + WINDOW]:
            try:
                if outage is None:
                    replies[tell] = send()
            except Exception as error:
                if is_interruption(error):
                    raise
                outage = error
            tell.error = outage
        gather(list(replies.values())).get()
        for tell, reply in replies.items():
            tell.error = reply.error
            tell.stored = reply.error is None
            is_full = isinstance(reply.error, Overloaded) and reply.error.reason in ("mailbox_full", "rows_full")
            # A full actor or an invalid request concerns only one actor. Any other error counts as an outage.
            if not (is_full or isinstance(reply.error, InvalidRequest)):
                outage = outage or reply.error
