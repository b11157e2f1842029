"""The rows that stand for cancelled messages, from format 13 on. Pure code.

Commits count the messages of a mailbox, so a removed one leaves a *tombstone* without data. A process may have fetched the message
before that. Its turn goes on, since an earlier message may be in a step. Only a commit that has work of the removed message is refused.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from coterie.proto.record_batch import REMOVED_HEADER
from coterie.state.durable.commands import Checkpoint, KeyCommit
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.messages import Identity, Message, Output, Waiting

# A process gives this reply for a cancelled message (a tombstone) to confirm that its commit has no effect of that message.
PASSED: Final = Output("error", "passed", b"")
RAN_REMOVED: Final = "it has run a message that was cancelled meanwhile; the next turn continues without that message"


def tombstone_for(message: Message, revision: int) -> Waiting:
    # The tombstone keeps the message's headers, so that a timer goes on after its tick was cancelled.
    headers = (message.headers or {}) | {REMOVED_HEADER: str(revision)}
    return Waiting(message._replace(data=None, headers=headers, asks=False), b"", 0)


def removed_at(message: Message) -> int:
    """Return the revision that has made a message a tombstone, or 0."""
    text = message.headers.get(REMOVED_HEADER, "") if message.data is None and message.headers else ""
    return int(text[:19]) if text.isdecimal() else 0


def has_run_removed(effects: Checkpoint | KeyCommit, handled: int, mailbox: Iterator[Message], seen: int) -> bool:
    """Return whether a commit may have effects, asks or steps of a removed message.

    Args:
        handled: How many messages the commit ends.
        seen: The process has fetched its messages after this revision. One of 0.9.0 skips a tombstone without replying `PASSED`.
    """
    if any(removed_at(each) > seen and effects.replies.get(each.seq) != PASSED for each in islice(mailbox, max(0, handled))):
        return True
    following = next(mailbox, None)
    if following is None or not removed_at(following):
        return False
    notes = effects.notes or Notes()
    begun = [(ask.topic, ask.seq) for ask in effects.asks] + [(step.topic, step.seq) for step in notes.steps + notes.started]
    begun += [(wait.topic, wait.seq) for wait in notes.waits]
    begun += [(each.step.topic, each.step.seq) for each in notes.tasks]
    begun += [(mark.topic, mark.seq) for mark in notes.marks] + [(path.topic, path.seq) for path in notes.paths]
    return Identity.of(following)[:2] in begun
