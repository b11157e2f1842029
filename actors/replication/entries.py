"""Decodes log entries and streamed batches for the state machine."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from coterie.actors.buffer.contract import StoredBatch
from coterie.actors.buffer.messages import NewBatch
from coterie.actors.errors import StorageError
from coterie.proto.errors import WireError
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import Batch, UnknownFormat, decode_batch, decode_timed, keeps_digests, kind_of
from coterie.proto.roster import RosterCommand, UnknownOp, decode_command
from coterie.proto.topic_command import TopicCommand, decode_topics
from coterie.transport.logs import Log


class EntryContent(NamedTuple):
    """A decoded log entry: batches, a roster command, a topic command, or nothing."""

    batches: list[Batch]
    command: RosterCommand | None = None
    log_time: int | None = None
    topics: TopicCommand | None = None
    keeps_digests: bool = False


NOTHING: Final = EntryContent([])


class EntryReader:
    """Decodes log entries that other nodes proposed, and batches from a stream.

    Skips invalid entries, and counts them with `count(reason, n)`. All nodes skip the same entries, since only the bytes of the entry
    decide.
    """

    def __init__(self, count: Callable[[str, int], None], log: Log) -> None:
        self._count, self._log = count, log

    def read(self, entry: LogEntry) -> EntryContent:
        """Return the content of an entry.

        Raises:
            StorageError: The entry has a later format. Newer nodes give its records sequence numbers, so this node must not skip it.
        """
        if entry.kind != COMMAND or not entry.data:
            return NOTHING
        kind = kind_of(entry.data)
        try:
            if kind == "batch":
                log_time, batches = decode_timed(entry.data)
                return EntryContent(batches, None, log_time, None, log_time is not None and keeps_digests(entry.data))
            if kind == "roster":
                return EntryContent([], decode_command(entry.data))
            if kind == "topics":
                return EntryContent([], topics=decode_topics(entry.data))
            self._count("entries_unknown", 1)
        except UnknownFormat as error:
            raise StorageError(f"entry {entry.index} of the log was written by a later version ({error}): upgrade this node") from None
        except UnknownOp:
            self._count("entries_unknown", 1)
        except WireError as error:
            self._count("entries_malformed", 1)
            self._log.error("skipped entry %d of the log, as every node does, because it is not valid: %s", entry.index, error)
        return NOTHING

    def streamed(self, batches: list[StoredBatch], known: dict[str, int]) -> tuple[list[StoredBatch], list[NewBatch]]:
        """Return the batches that this node lacks. Delivery reports gaps between them.

        Args:
            known: The next sequence number of each topic. This method updates the dict.

        Returns:
            The batches encoded for the buffer, and decoded for delivery.
        """
        stored, fresh = [], []
        for batch in batches:
            next_seq = known.get(batch.topic, 1)
            if batch.first_seq + batch.count <= next_seq:
                continue
            opened = self._streamed(batch, next_seq)
            if opened is None:
                self._count("stream_malformed", 1)
                continue
            known[batch.topic] = batch.first_seq + batch.count
            stored.append(batch)
            fresh.append(NewBatch(batch.topic, batch.first_seq, batch.index, opened.time / 1000, opened.records, len(batch.data)))
        return stored, fresh

    def _streamed(self, batch: StoredBatch, next_seq: int) -> Batch | None:
        try:
            opened = decode_batch(batch.data)
        except WireError as error:
            self._log.warning(
                "dropped an invalid batch from the leader's stream (topic %r, seq %d): %s", batch.topic, batch.first_seq, error
            )
            return None
        if opened.topic != batch.topic or len(opened.records) != batch.count or batch.first_seq < next_seq:
            self._log.warning(
                "dropped a batch from the leader's stream, because it contradicts its header (topic %r, seq %d)",
                batch.topic,
                batch.first_seq,
            )
            return None
        return opened
