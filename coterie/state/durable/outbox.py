"""Moves the records of actors from the outbox into the log, on the leader.

One log entry has both the records and the command that removes them, so they are published exactly once without message ids.
The leader only must not send a row while an earlier entry with that row can still be committed.
"""

from __future__ import annotations

import math
from itertools import islice
from typing import Final

from coterie.actors.replication.messages import ProposeEntry, Topology
from coterie.proto.command import ORIGIN_BYTES, STATE_TOPIC, encode_command
from coterie.proto.formats import OLDEST_PEER
from coterie.proto.record_batch import ORDER_HEADER, Record
from coterie.state.codec import encode
from coterie.state.commands import RETRY
from coterie.state.durable.commands import SentOutbox, SentTell
from coterie.state.durable.mailbox import PAGE_BYTES, PAGE_MESSAGES
from coterie.state.durable.messages import Output, size_of
from coterie.state.durable.table import ActorTable
from coterie.state.ports import Ports

NO_ORIGIN: Final = bytes(ORIGIN_BYTES)


class OutboxSender:
    """Call `applied` for each `SentOutbox`, and `send` at `due_at`.

    Raft takes the entries in order, and only in their term. So once an entry is applied, every earlier one is applied too, or never will
    be. In a new term, and if an entry seems lost, an empty one settles that.
    """

    def __init__(self, ports: Ports) -> None:
        self._ports = ports
        self._topology = Topology()
        self._number = 0  # The number of the latest log entry that this sender has proposed.
        # No further rows are sent until the entry with this number, or a later entry, is applied in this term. None means that rows may be
        # sent.
        self._awaited: int | None = 1
        self._retry_at = -math.inf

    def set_topology(self, topology: Topology) -> None:
        if topology.term != self._topology.term:
            self._awaited = self._number + 1
            self._retry_at = -math.inf
        self._topology = topology

    def applied(self, command: SentOutbox) -> None:
        if self._awaited is not None and command.term == self._topology.term and self._awaited <= command.number <= self._number:
            self._awaited = None
            self._retry_at = -math.inf

    def due_at(self, table: ActorTable) -> float:
        return self._retry_at if self._topology.leads and table.outbox and table.format >= OLDEST_PEER else math.inf

    def send(self, table: ActorTable, now: float) -> None:
        self._number += 1
        self._retry_at = now + RETRY
        outputs = []
        # An entry that seems lost may only be slow, and a new leader may have its predecessor's entry in the log, not yet applied. The
        # rows of such an entry are still in the outbox. If we sent them again and both entries were committed, their records would be
        # published twice. So we send an entry without rows instead. Once it is applied, every earlier entry has removed its rows or
        # will never be applied.
        if self._awaited is None:
            self._awaited = self._number
            outputs = _first_outputs(table)
        rows = enumerate(outputs, table.sent + 1)
        tells = tuple(SentTell(row, output.target, output.ticket, output.keep) for row, output in rows if output.kind in ("tell", "ask"))
        command = SentOutbox(table.sent + len(outputs), self._topology.term, self._number, tells)
        records = {STATE_TOPIC: [encode_command(*encode(command), NO_ORIGIN, 0)], **_by_topic(outputs)}
        self._ports.propose_entry(ProposeEntry(command.term, records))


def _first_outputs(table: ActorTable) -> list[Output]:
    outputs: list[Output] = []
    size = 0
    for outgoing in islice(table.outbox, PAGE_MESSAGES):
        size += size_of(outgoing.output)
        if size > PAGE_BYTES and outputs:
            break
        outputs.append(outgoing.output)
    return outputs


def _by_topic(outputs: list[Output]) -> dict[str, list[Record]]:
    # A log entry groups its records by topic. So a header records each record's order among the outputs for other topics and mailboxes.
    mixed = len({(output.kind, output.target) for output in outputs if output.target}) > 1
    records: dict[str, list[Record]] = {}
    for order, output in enumerate(outputs):
        if output.kind == "publish":
            headers = (output.headers or {}) | ({ORDER_HEADER: str(order)} if mixed else {})
            record = [output.data, output.message_id, headers or None] if headers or output.message_id else output.data
            records.setdefault(output.target, []).append(record)
    return records
