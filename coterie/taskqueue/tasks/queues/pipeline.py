"""Sends the messages of one thread in the background, so that they share commits.

One request is under way at a time, which keeps the order. Its answer sends all that has arrived meanwhile.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from coterie.actors.errors import Indeterminate
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.sdk.accepted import Write
from coterie.sdk.link import Link
from coterie.sdk.link.batching import Batch, Encoded, Outcome
from coterie.state import work_origin
from coterie.state.codec import encode, encode_result
from coterie.state.commands import NOTHING
from coterie.state.messages import AppliedBatch, StateCommand, request
from coterie.state.tasks.commands import Enqueue
from coterie.taskqueue.tasks.deferred import refusal

MAX_AHEAD: Final = 4 << 20  # After this many bytes without a flush, the sender waits for the cluster.


def enqueuing(node: Callable[[], Link], message: StateCommand, count: int = 1) -> Write:
    """Return the write for a request with `count` messages."""
    return Write(node, message, AppliedBatch(0, [encode_result(NOTHING)] * count))


class _Entry(NamedTuple):
    command: Enqueue
    encoded: Encoded
    node: Callable[[], Link]
    continues: bool  # This is true if the message continues accepted work, which may use the disk's reserve.

    def may_join(self, other: _Entry) -> bool:
        return self.node == other.node and self.continues == other.continues

    def error(self, outcome: Outcome) -> BaseException | None:
        return refusal(self.command.label or self.command.task, self.command.id, outcome, self.command.task)


class Pipeline:
    """Lets `Queue.put` return at once. Call `flush` to learn that all are stored.

    Unlike a batch, it holds nothing back. One thread may use it. A `put` may raise the error of an earlier message, and then doesn't
    take its own. The next `put` or `flush` repeats the messages that have failed, and later ones are sent one by one.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()  # This lock guards `_unsent` and `_sending`.
        self._unsent: deque[_Entry] = deque()
        self._sending = False
        self._idle: LightFuture = succeeded()  # This future resolves when the background sending has ended.
        self._unconfirmed: dict[str, _Entry] = {}  # This maps the id of each unconfirmed message to its entry, in the order of `put`.
        self._ahead = 0  # This many bytes were added since the last flush.
        self._error: BaseException | None = None  # The caller has not received this error yet.
        self._failed = False  # Once this is true, only the caller's thread sends.
        self._in_doubt: tuple[Batch[_Entry], Write] | None = None  # The log may or may not contain this batch of accepted work.

    def _add(self, command: Enqueue, node: Callable[[], Link]) -> None:
        entry = _Entry(command, encode(command), node, work_origin.continues())
        if self._failed or self._ahead >= MAX_AHEAD or command.id in self._unconfirmed:
            self.flush()
        self._ahead += len(entry.encoded[1])
        try:
            with self._lock:
                self._unconfirmed[command.id] = entry
                if self._failed:
                    return
                self._unsent.append(entry)
                if self._sending:
                    return
                self._sending = True
                self._idle = LightFuture()
            self._send_next()
        except BaseException:  # A signal handler has raised, so an answer may never come. The ids make repeats harmless.
            self._failed = True
            self._idle = succeeded()
            raise

    def _send_next(self) -> None:
        batch: Batch[_Entry] = Batch()
        with self._lock:
            if self._failed or not self._unsent:
                self._sending = False
                if not self._idle.done:
                    self._idle.set()
                return
            first = self._unsent[0]
            while self._unsent and not batch.full and self._unsent[0].may_join(first):
                entry = self._unsent.popleft()
                batch.add(entry.encoded, entry)
        batch.send(first.node, partial(self._answered, batch, first.node), continues=first.continues)

    def _answered(self, batch: Batch[_Entry], node: Callable[[], Link], answer: LightFuture) -> None:
        if isinstance(answer.error, Indeterminate) and batch.sent is not None and batch.sent.continues:
            write = enqueuing(node, batch.sent, len(batch.commands))
            write.unanswered(answer.error)
            self._in_doubt = batch, write
        self._confirm(batch, answer)
        self._send_next()

    def _confirm(self, batch: Batch[_Entry], answer: LightFuture) -> None:
        for entry, outcome in batch.outcomes(answer):
            if (error := entry.error(outcome)) is None:
                self._unconfirmed.pop(entry.command.id, None)
            elif not self._failed:
                self._error = error
                self._failed = True

    def wait(self) -> None:
        """Wait until no message is under way. Unlike `flush`, this reports no error."""
        self._idle.get()

    def flush(self) -> None:
        """Return when a quorum has all messages. Raises the errors of `Queue.put`."""
        self.wait()
        error, self._error = self._error, None
        if error is not None:
            raise error
        if self._in_doubt is not None:
            batch, write = self._in_doubt
            self._confirm(batch, succeeded(write.answer()))
            self._in_doubt = None
        for entry in list(self._unconfirmed.values()):
            if (error := entry.error(enqueuing(entry.node, request(entry.command)).answer().result)) is not None:
                raise error
            self._unconfirmed.pop(entry.command.id, None)
        self._ahead = 0
