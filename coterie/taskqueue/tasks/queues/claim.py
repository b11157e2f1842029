"""Acknowledges a message from any process, and tells if that was in time."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, cast

from coterie.actors.errors import UNFIT, CoterieError, Indeterminate, SessionExpired
from coterie.sdk.accepted import Write
from coterie.sdk.link import Link
from coterie.state.codec import decode_result, encode
from coterie.state.commands import NOTHING
from coterie.state.messages import AppliedBatch, request_encoded
from coterie.state.tasks.commands import EndAttempt

TIMEOUT: Final = 3.0  # The first attempt may take this many seconds. After that, a caller that must stop regains control.


class Claim:
    """One acknowledgement, through all its attempts."""

    def __init__(self, node: Callable[[], Link], message_id: str, token: int) -> None:
        now = int(time.time() * 1000)
        self._node = node
        self._command = EndAttempt(message_id, token, "succeeded", due=now, time=now)
        self._write = self._new_write()
        self._in_doubt = False  # This is true if an earlier write may have removed the message.

    @property
    def in_doubt(self) -> bool:
        """Whether the attempts that have failed may have removed the message."""
        return self._in_doubt or self._write.in_doubt

    def _new_write(self) -> Write:
        request = request_encoded([encode(self._command)], TIMEOUT)
        request.continues = True
        return Write(self._node, request, what="a task's acknowledgement")

    def attempt(self) -> bool:
        """Return False if the message is certainly left to another consumer.

        Call it inside `awaiting_outcomes`, and again after an error.
        """
        try:
            (outcome,) = cast(AppliedBatch, self._write.answer()).outcomes
        except CoterieError as error:
            self._begin_anew(self._write.in_doubt or isinstance(error, SessionExpired))
            if getattr(error, "reason", "") == UNFIT and not self._in_doubt:
                return False
            raise
        if isinstance(outcome, BaseException):
            self._begin_anew(self._write.repeated or isinstance(outcome, (Indeterminate, SessionExpired)))
            raise outcome
        return decode_result(outcome) != NOTHING or self._in_doubt or self._write.repeated

    def _begin_anew(self, in_doubt: bool) -> None:
        self._in_doubt |= in_doubt
        self._write = self._new_write()
