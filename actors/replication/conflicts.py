"""The error and the dead letter of a publish whose id stands for other data."""

from __future__ import annotations

import hashlib
import time
from typing import TYPE_CHECKING, Final

from coterie.actors.errors import IdConflict, describe
from coterie.actors.messages import Publish
from coterie.proto.dead_letter import PREFIX, letter_headers
from coterie.proto.packing import pack
from coterie.proto.record_batch import CLASS_HEADER, visible

if TYPE_CHECKING:
    from coterie.actors.replication.state_machine import Conflict

LETTER_TIMEOUT: Final = 3600.0  # The letter waits this many seconds for a leader, since it has the only copy of its record.


def conflict_error(topic: str, first_seq: int) -> IdConflict:
    # The text has no id, since ids often contain the application's data, and the failure of a tell is logged.
    return IdConflict(
        f"topic {topic!r}: seq {first_seq} has the same message_id, but other data, so this record was not published; "
        "give each record its own message_id, and repeat an id only with the same data"
    )


def letter_of(conflict: Conflict, letters: str, node: str) -> Publish:
    """Return the dead letter on the topic `letters`. Its id is the same on all nodes."""
    data, message_id, headers = conflict.record
    reason = describe(conflict_error(conflict.topic, conflict.first_seq))
    own = letter_headers(conflict.topic, 0, conflict.entry, time.time(), node, 1, reason)
    letter_id = PREFIX + hashlib.sha256(pack((conflict.topic, message_id, data))).hexdigest()
    return Publish(letters, data, "quorum", letter_id, (visible(headers) or {}) | own, LETTER_TIMEOUT, headers.get(CLASS_HEADER, ""))
