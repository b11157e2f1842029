"""Builds the small data directories of the sweep.

Their rows are replaced many times by values of the same size. So the free pages have outdated rows with valid checksums.
"""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import coterie.state.state  # noqa: F401  # It declares all tables.
from coterie import Cluster
from coterie.actors.buffer import lmdb_buffer
from coterie.actors.buffer.contract import ID_BYTES, BufferWrite, IdBlock, KnownMessageId, NewState, StateHead, StoredBatch
from coterie.actors.buffer.copied_keys import COMPLETE, KEY_PROGRESS
from coterie.actors.buffer.format import KEY_TABLES, ROW_TABLES
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import read_node
from coterie.actors.raft import lmdb_log
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import HardState
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import COMMAND, CONFIGURATION, Configuration, LogEntry
from coterie.proto.raft_messages import Server as Voter
from coterie.proto.topic_command import Rule, encode_rules
from coterie.proto.warning_kinds import ROWS_UNPROTECTED
from coterie.state.table_kinds import KINDS, kind_at
from tests.chaos.damage import workload
from tests.chaos.filling import PATIENCE, ROOT, Server
from tests.chaos.full import addresses
from tests.support.cores.stored import rows
from tests.support.ports import free_address
from tests.support.releases import COMMITS, checkout
from tests.support.waiting import eventually

UNPROTECTED = COMMITS["0.10.0"]  # the last release that copied only some keys
COMMITS_OF_ROWS = 8
ROWS_OF_A_KIND = 16
TOPICS = 150
LARGE = 3000  # bytes of a value that gets a page of its own
FORMATS = b"A"  # the storage reads its format from this table, so only the node writes it


def with_every_table(directory: Path) -> None:
    """Run a node, and then add rows to each table. No node could start with those."""
    _run(directory, addresses(free_address()), ROOT, range(1))
    rng = random.Random(0)
    identity, _ = read_node(directory)
    with closing(LmdbBuffer.open(directory / "buffer", identity)) as buffer:
        _rewrite_buffer(buffer, rng)
    with closing(LmdbLog.open(directory / "raft", identity)) as log:
        _rewrite_log(log, rng)
    filled = {kind_at(key) for table in ROW_TABLES for key, _ in rows(directory, "buffer", table)}
    assert not (missing := [letter for letter, kind in KINDS.items() if kind not in filled]), f"the tables {missing} have no rows"
    for store, layout in (("buffer", lmdb_buffer.LAYOUT), ("raft", lmdb_log.LAYOUT)):
        empty = {table for table in layout.all_databases if not rows(directory, store, table)}
        assert any(empty <= set(spare) for spare in KEY_TABLES.items()), f"the tables {empty} have no rows"


def upgraded(directory: Path) -> None:
    """Let an earlier release fill a directory, and this version protect its rows."""
    flags = addresses(free_address())
    _run(directory, flags, checkout(UNPROTECTED, directory.with_suffix(".source")), range(6))
    _run(directory, flags, ROOT, range(6, 7))  # The work on the rows begins when a commit has stored the new format.
    _run(directory, flags, ROOT, range(7, 8))
    assert any((KEY_PROGRESS, COMPLETE) in rows(directory, "buffer", table) for table in KEY_TABLES.values()), "some rows lack copies"


def _run(directory: Path, flags: tuple[str, ...], source: Path, rounds: range) -> None:
    server = Server(directory, "--id", "n1", "--bootstrap", *flags, source=source, trailing_entries="128")
    server.start()
    try:
        eventually((directory / "node.sock").exists, "the node listens", within=PATIENCE)
        command = [sys.executable, "-P", workload.__file__, str(directory), str(rounds.start), str(rounds.stop)]
        subprocess.run(command, env=os.environ | {"PYTHONPATH": str(source)}, check=True, timeout=PATIENCE)
        if source == ROOT:
            with server.connect() as cluster:
                eventually(lambda: _is_protected(cluster), "all rows are protected", within=PATIENCE)
    finally:
        server.stop(signal.SIGTERM)


def _is_protected(cluster: Cluster) -> bool:
    return all(each.code != ROWS_UNPROTECTED.code for each in cluster.status().warning_records)


def _size(number: int) -> int:
    return LARGE if number % 16 == 5 else 40 + number % 7 * 20


def _rewrite_buffer(buffer: LmdbBuffer, rng: random.Random) -> None:
    head = buffer.state_head(STATE_TOPIC)
    kinds = [kind for letter, kind in KINDS.items() if letter != FORMATS]
    keys = [kind.letter + rng.randbytes(kind.prefix_bytes + 8) for kind in kinds for _ in range(ROWS_OF_A_KIND)]
    topics = [f"topic {number}" for number in range(TOPICS)]
    with closing(buffer.open_storage(head.index)) as storage:
        for turn in range(1, COMMITS_OF_ROWS + 1):
            share = 1 if turn == 1 else 0.3
            changes = {key: rng.randbytes(_size(number)) for number, key in enumerate(keys) if rng.random() < share}
            changes |= dict.fromkeys(rng.sample(keys, 20))
            blocks = [rng.randbytes(size) for size in (LARGE, 100, LARGE)]
            head = StateHead(head.index + 1, head.log_index + 1, len(blocks), sum(map(len, blocks)))
            change = BufferWrite(
                batches=[
                    StoredBatch(topic, 2 * turn - 1, 2, turn, rng.randbytes(_size(number))) for number, topic in enumerate(topics[:40])
                ],
                cursors={topic: turn for topic in topics if rng.random() < share},
                trim=[(topic, turn) for topic in topics[:40:2]],
                applied=(buffer.applied[0] + 1, buffer.applied[1]),
                dedupe_add=[KnownMessageId(rng.randbytes(16), topics[0], turn, turn) for _ in range(40)],
                dedupe_limit=150,
                id_blocks=[IdBlock(1 << 40, turn, turn, rng.randbytes(ID_BYTES * count)) for count in (2, 100)],
                roster=rng.randbytes(LARGE),
                retention=encode_rules([Rule(rng.randbytes(22).hex(), 1)]),
                deleting={topics[0]: turn},
                reached={topics[0]: turn},
                mark=rng.randbytes(50),
                states={COMMANDS_TOPIC: NewState(head, blocks), STATE_TOPIC: NewState(head, blocks, storage, sorted(changes.items()))},
                results={number: rng.randbytes(_size(number)) for number in range(100) if rng.random() < share},
            )
            buffer.write(change)


def _rewrite_log(log: LmdbLog, rng: random.Random) -> None:
    """Let each new leader replace the end of the log, as it does with uncommitted entries."""

    def entry(index: int, term: int) -> LogEntry:
        if index % 50:
            return LogEntry(index, term, COMMAND, rng.randbytes(_size(index)))
        return LogEntry(index, term, CONFIGURATION, encode_configuration(Configuration((Voter(f"n{term}", "127.0.0.1:1"),))))

    start = log.last_index + 1
    for first in range(start, start + 120, 20):
        term = log.hard_state().term + 1
        entries = [entry(index, term) for index in range(first, start + 300)]
        log.append(entries, HardState(term, f"n{term}"), truncate_from=first, seen={"n2": (term, first)})
    log.compact(log.first_index + 10)
