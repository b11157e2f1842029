"""Finds out what became of a write of accepted work, instead of writing it anew.

After an unknown outcome, the same request goes to the node with `again`. The node catches up, and proposes it only if the log lacks it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

import attrs
import pykka

from coterie.actors.commands.tracking import COMMITTED, FORGOTTEN, RESULT_LOST
from coterie.actors.errors import CoterieError, Indeterminate, describe
from coterie.actors.host_process.contexts import BlockVariable
from coterie.actors.messages import Applied
from coterie.sdk.link import Link, reserve
from coterie.state.messages import AppliedBatch, StateCommand, random_id
from coterie.transport.logs import Log

INQUIRY: Final = 5.0  # A question about an earlier attempt waits this many seconds for its answer.

Answer = Applied | AppliedBatch
Ending = Answer | Exception
Retry = Callable[[Callable[[], Ending]], Ending]

_LOG: Final = Log("coterie.queues")
_retry: Final = BlockVariable[Retry]("coterie_retry")


def awaiting_outcomes(retry: Retry) -> contextlib.AbstractContextManager[None]:
    """Let the block's writes to queues and stores wait until their outcome is known.

    Args:
        retry: Calls a function until that returns. It decides on pauses, and on giving up.
    """
    return _retry.holding(retry)


class Write:
    """One request, through all its attempts.

    Args:
        if_committed: The answer if the log has the request, but its result is lost. None: the caller needs the real one.
        what: Names the write in a warning.

    Attributes:
        repeated: Whether it was written anew, so that the answer may be that to a duplicate.
    """

    def __init__(
        self, node: Callable[[], Link], message: StateCommand, if_committed: Answer | None = None, what: str = "a task's state or next step"
    ) -> None:
        self.repeated = False
        self._what = what
        self._node = node
        self._message = message
        self._if_committed = if_committed
        self._in_doubt = False  # This is true while the log may or may not contain the request.
        self._committed = False  # This is true once the log is known to contain the request. The node forgets that if it restarts.

    @property
    def in_doubt(self) -> bool:
        """Whether the log may have it, as long as there is no answer."""
        return self._in_doubt or self.repeated

    def unanswered(self, error: Indeterminate) -> None:
        """Note an attempt with an unknown outcome."""
        self._in_doubt = True
        self._committed |= error.reason in (COMMITTED, RESULT_LOST)

    def answer(self) -> Answer:
        """Return the answer. Outside `awaiting_outcomes`, make only one attempt."""
        retry = _retry.get()
        ending = self._attempt() if retry is None else retry(self._attempt)
        if isinstance(ending, Exception):
            try:
                raise ending
            finally:
                del ending  # Without `del`, a cycle through the traceback would keep the message in memory.
        return ending

    def _attempt(self) -> Ending:
        """Return the answer or the final error. Raises while the outcome is open."""
        return self._inquire() if self._in_doubt else self._send()

    def _send(self) -> Ending:
        try:
            node = self._node()
            self._in_doubt = True  # The flag is set before the request is sent, because a signal handler may raise during `ask`.
            answer: Answer = reserve.ask(node, self._message)
            return answer
        except Indeterminate as error:
            self.unanswered(error)
            raise
        except (CoterieError, pykka.ActorDeadError) as refusal:
            self._in_doubt = False
            return refusal

    def _inquire(self) -> Ending:
        try:
            return self._node().ask(attrs.evolve(self._message, again=True, timeout=INQUIRY))
        except pykka.ActorDeadError as error:  # The node has stopped, but the caller may continue with another cluster object.
            return self._unknowable(error) or error
        except Indeterminate as error:
            self.unanswered(error)
            if error.reason not in (FORGOTTEN, RESULT_LOST):
                raise
            return self._unknowable(error) or self._send()

    def _unknowable(self, cause: Exception) -> Answer | None:
        """Return the answer if the commit is enough. Otherwise prepare a new request."""
        if self._committed and self._if_committed is not None:
            return self._if_committed
        self.repeated = True
        _LOG.warning("%s is written again, so that step may run twice: %s", self._what, describe(cause))
        self._message = attrs.evolve(self._message, session=random_id(8), again=False)
        self._in_doubt = self._committed = False
        return None
