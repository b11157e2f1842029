"""The headers that make a record a dead letter."""

from __future__ import annotations

from typing import Final

from coterie.proto.record_batch import Record

PREFIX: Final = "dead-letter-"
MAILBOX: Final = "coterie.actor/"  # before an actor's name, where a record or a dead letter needs a topic
FIELDS: Final = ("topic", "seq", "index", "time", "node", "attempts", "reason")
PARTIAL: Final = PREFIX + "partial"  # present if the letter lacks some of its data
LETTER_ID: Final = PREFIX + "id"  # of a letter that stays open: its id or 0, a space, and the name of its actor or topic function
LETTER_TIMER: Final = PREFIX + "timer"  # likewise: the timer that has sent its message
LETTER_TICKET: Final = PREFIX + "ticket"  # likewise: the ticket in hex of a tell with a `message_id` that has not arrived
ANSWERED: Final = PREFIX + "answered"  # From format 15 on, the letter of an ask has this header. Its caller has got the error.
REQUEUED: Final = "dead-letter-requeued"  # header of a record that was published again: the number of its dead letter
# Header of a requeued record: the name of the handler that had failed, unless it was the main one.
FOR_HANDLER: Final = "dead-letter-handler"
# Header of a requeued record, and of its letter: the seq that the record had at first. Its calls with ids name that one as their sender.
FIRST_SEQ: Final = "dead-letter-first-seq"
# From format 15 on, the letter of a message with a `message_id` has its ticket here in hex, and so does the requeued message.
FIRST_TICKET: Final = "dead-letter-first-ticket"
# Takes the place of an erased letter, or of a record lost to a damaged disk. Its handler doesn't exist, so all others skip it.
LOST_RECORD: Final[Record] = [b"", None, {REQUEUED: "0", FOR_HANDLER: "coterie.lost"}]


def letter_headers(topic: str, seq: int, index: int, published: float, node: str, attempts: int, reason: str) -> dict[str, str]:
    """Return the headers that describe a failure. See `DeadLetter` for the values."""
    values = (topic, str(seq), str(index), repr(published), node, str(attempts), reason)
    return {PREFIX + name: value for name, value in zip(FIELDS, values, strict=True)}
