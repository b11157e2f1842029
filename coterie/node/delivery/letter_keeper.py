"""Opens the dead letter of a record that doesn't fit its topic function.

The function continues only once that is done, so retention can't remove the letter first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

import msgpack

from coterie.actors.errors import CoterieError, VersionMismatch
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.procedures import Procedure
from coterie.proto.dead_letter import FOR_HANDLER, LETTER_ID
from coterie.proto.formats import FORMAT_15
from coterie.proto.packing import pack
from coterie.proto.record_batch import Record, content_of
from coterie.state.codec import decode_result
from coterie.state.durable.letters import KEPT_ON
from coterie.state.durable.repairs import KeepLetter
from coterie.state.messages import StateCommand, StateRead, request

RETRY_PAUSE: Final = 1.0  # A failed attempt is retried after this many seconds.


class LetterKeeper:
    """Runs in the thread of the `DeadLetterService`.

    Args:
        topic: The dead-letter topic.
        start: Starts a procedure.
        stored: Returns the record with this number on that topic, or None if this node doesn't have it.
    """

    def __init__(
        self,
        topic: str,
        state: Callable[[StateCommand | StateRead], LightFuture],
        start: Callable[[Procedure[None]], None],
        stored: Callable[[int], Record | None],
    ) -> None:
        self._topic = topic
        self._state = state
        self._start = start
        self._stored = stored
        self._postponed: deque[int] = deque()  # These letters wait for format 15. `_catch_up` runs while there are any.

    def keep(self, number: int, data: bytes, headers: dict[str, str]) -> Procedure[None]:
        """Open a letter, or postpone that, so that no topic waits for an upgrade."""
        if not (yield from self._store(number, data, headers)):
            self._postponed.append(number)
            if len(self._postponed) == 1:
                self._start(self._catch_up())

    def _catch_up(self) -> Procedure[None]:
        yield RETRY_PAUSE  # The buffer may not have the first letter yet.
        while self._postponed:
            number = self._postponed[0]
            data, headers = content_of(self._stored(number) or b"")
            # A node of 0.11.0 may have written the copy first. Nothing records whether such a copy has been requeued, so it is not opened.
            if not headers or LETTER_ID not in headers or (yield from self._store(number, data, headers)):
                self._postponed.popleft()
            else:
                yield RETRY_PAUSE

    def _store(self, number: int, data: bytes, headers: dict[str, str]) -> Procedure[bool]:
        """Retry until a letter is stored. Returns False if format 15 has not begun."""
        while True:
            command = request(KeepLetter(headers[FOR_HANDLER], number, data, headers | {KEPT_ON: self._topic}))
            command.continues = True
            try:
                decode_result((yield self._state(command)).result)  # Decoding raises the error if the batch has failed.
            except VersionMismatch:
                return False
            except CoterieError:
                # A server that is away, and whose version is unknown, also keeps that format from beginning.
                if (yield from self._lacks_format()):
                    return False
                yield RETRY_PAUSE
            else:
                return True

    def _lacks_format(self) -> Procedure[bool]:
        try:
            return bool(msgpack.unpackb((yield self._state(StateRead("format", pack(()), consistency="local")))) < FORMAT_15)
        except CoterieError:
            return False
