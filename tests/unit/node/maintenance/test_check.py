"""`coterie check` finds and names every kind of damage, and changes nothing."""

from __future__ import annotations

import json
import os
import random
import shutil
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.actors.buffer.contract import IdBlock, KnownMessageId, StoredBatch, TopicState
from coterie.actors.buffer.format import (
    batch_key,
    block_key,
    order_key,
    pack_applied,
    pack_document,
    pack_id_block,
    pack_remembered,
    pack_state,
    pack_topic,
    result_key,
    sealed_batches,
)
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.disk.lmdb_format import seal, unseal
from coterie.actors.errors import StorageError
from coterie.actors.raft.log import HardState, SnapshotMark
from coterie.actors.raft.log_format import index_key, pack_entries, pack_hard_state, pack_mark, pack_snapshot, pack_start
from coterie.node.maintenance import check
from coterie.node.maintenance.check import MOST_OF_A_KIND, Inspection, inspect
from coterie.node.maintenance.findings import Finding
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.packing import pack
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import COMMAND, CONFIGURATION, Configuration, LogEntry, Server
from coterie.testing import LocalCluster
from tests.support.cores.stored import BLOCKS, ROW, SERVERS, STATE, TERM, add_state, change, command, fingerprints, make, rows

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]

Change = Callable[[Path], None]

RETURNS = '{"format": 1, "cluster": "c2", "directories": {}, "founder": "", "returns_to": "c1"}'  # quorum.json after a second cluster


@pytest.fixture(scope="module")
def sound(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return add_state(make(tmp_path_factory.mktemp("sound") / "n1"))


@pytest.fixture
def directory(sound: Path, tmp_path: Path) -> Iterator[Path]:
    yield Path(shutil.copytree(sound, tmp_path / "n1"))


def checked(path: Path) -> tuple[list[Finding], Inspection]:
    seen = inspect(path)
    return seen.findings, seen


def texts(path: Path) -> list[str]:
    return [f"{finding.where}: {finding.what}" for finding in checked(path)[0] if finding.damage]


def test_sound_directory_has_no_findings_and_is_not_changed(directory: Path) -> None:
    before, names = fingerprints(directory), sorted(directory.rglob("*"))
    findings, seen = checked(directory)
    assert (findings, seen.damage, fingerprints(directory), sorted(directory.rglob("*"))) == ([], 0, before, names)
    assert seen.identity is not None and seen.identity.node_id == "n1"
    assert seen.log is not None and seen.buffer is not None
    assert (seen.log.first, seen.log.last, seen.log.entries, seen.log.last_term, seen.log.hard_state) == (
        11,
        40,
        30,
        TERM,
        HardState(TERM, "n1"),
    )
    assert (seen.log.configuration_index, seen.log.configuration) == (1, SERVERS)
    assert (seen.buffer.applied, seen.buffer.records, seen.buffer.message_ids, seen.buffer.members) == ((35, 4), 28, 6, 0)
    assert (seen.buffer.states, seen.buffer.results) == ({COMMANDS_TOPIC: STATE.head}, 2)
    assert seen.buffer.topics == {"orders": TopicState(34, 6, 32, 28, seen.buffer.data_bytes)}


def sealed(body: bytes, part: str, table: str, key: bytes) -> Change:
    return lambda path: change(path, part, table, key, seal(key, body))


def gone(part: str, table: str, key: bytes) -> Change:
    return lambda path: change(path, part, table, key, None)


def entry(index: int, term: int, kind: int = COMMAND, data: bytes = b"x") -> Change:
    ((key, value),) = pack_entries([LogEntry(index, term, kind, data)], index)
    return lambda path: change(path, "raft", "log", key, value)


def topic(**changes: int) -> Change:
    def work(path: Path) -> None:
        ((key, _),) = rows(path, "buffer", "topics")
        size = sum(len(value) - 17 for _, value in rows(path, "buffer", "batches"))
        change(path, "buffer", "topics", key, seal(key, pack_topic(1, TopicState(34, 6, 32, 28, size)._replace(**changes))))

    return work


def remembered(position: int, seq: int, index: int, message_id: bytes, number: int = 1) -> Change:
    key = order_key(position)
    return sealed(pack_remembered(number, KnownMessageId(message_id, "orders", seq, index)), "buffer", "dedupe", key)


def id_block(position: int, generation: int) -> Change:
    key = order_key(position)
    return sealed(pack_id_block(IdBlock(generation, 5, 6, bytes(32))), "buffer", "dedupe", key)


def batch(seq: int, count: int = 1, index: int = 20, data: bytes = b"", number: int = 1) -> Change:
    key = batch_key(number, seq)
    body = next(sealed_batches(0, [StoredBatch("orders", seq, count, index, data or command(seq + 2))]))[1][4:]  # without its checksum
    return sealed(body, "buffer", "batches", key)


OTHER = Configuration((Server("n1", "127.0.0.1:9521"), Server("n1", "127.0.0.1:9522")))


@pytest.mark.parametrize(
    ("damage", "expected"),
    [
        (gone("raft", "log", index_key(20)), "raft log: entries 20..20 are missing"),
        (gone("raft", "log", index_key(11)), "raft log: entries 11..11 are missing"),
        (entry(9, 1), "raft log: entry 9 is before the beginning of the log, entry 11"),
        (lambda path: change(path, "raft", "log", b"odd", b"x"), "raft log: a record has the key 6f6464, which is not an index"),
        (entry(25, 1), "raft log: entry 25 is of term 1, but an earlier entry is of term 3"),
        (entry(40, 9), "raft log: entry 40 is of term 9, but this server's latest term is 4"),
        (entry(25, 3, kind=9), "raft log: entry 25 has the unknown kind 9"),
        (entry(25, 3, CONFIGURATION, encode_configuration(SERVERS)), "the configuration of entry 25 is missing in the table of configurations"),
        (sealed(pack_hard_state(HardState(2, "n1")), "raft", "meta", b"hard_state"), "this server's latest term is 2"),
        (gone("raft", "meta", b"hard_state"), "raft log: the log has entries but no hard state"),
        (sealed(pack_start(12, 2), "raft", "meta", b"start"), "raft log: entry 11 is before the beginning of the log, entry 12"),
        (gone("raft", "meta", b"snapshot"), "raft log: the log begins at entry 11, but the record of the last compaction is missing"),
        (sealed(pack_snapshot(9, 1), "raft", "meta", b"snapshot"), "the log begins after entry 10 (term 2), but the record of the last compaction says (9, 1)"),
        (gone("raft", "configurations", index_key(1)), "raft log: the log begins at entry 11, but the configuration in force there is missing"),
        (
            lambda path: change(
                path, "raft", "configurations", *pack_entries([LogEntry(1, 1, CONFIGURATION, encode_configuration(OTHER))], 1)[0]
            ),
            "raft log: the configuration of entry 1 has the id 'n1' twice",
        ),
        (gone("buffer", "batches", batch_key(1, 20)), "topic 'orders': there is a batch at seq 21, but records 20..20 are missing"),
        (gone("buffer", "batches", batch_key(1, 33)), "topic 'orders': its batches end before seq 33, but its next seq is 34"),
        (batch(40, number=9), "the batch at seq 40 of topic number 9 belongs to no topic"),
        (batch(20, index=3), "the batch at seq 20 is from entry 3, but an earlier batch is from entry 21"),
        (batch(20, count=2), "the batch at seq 20 has 1 records of 'orders', but its header says 2"),
        (batch(20, data=b"\x93"), "the batch at seq 20 can't be decoded"),
        (topic(batches=27), "topic 'orders' has 28 batches"),
        (topic(size=1), "bytes, but its record says 28 batches of 1"),
        (topic(first_seq=40), "begins at seq 40, but its next seq is 34"),
        (remembered(1, 99, 30, b"x"), "a message id belongs to seq 99 of 'orders', but the next seq of that topic is 34"),
        (remembered(1, 28, 99, b"x"), "a message id is from entry 99, which is after 35, the last applied"),
        (remembered(9, 28, 30, b"\x06ordersid-31"), "a message id is listed twice"),
        (remembered(1, 28, 30, b"x", number=7), "a message id belongs to topic number 7, which does not exist"),
        (
            lambda path: [id_block(position, generation)(path) for position, generation in ((90, 2), (91, 1))],
            "the message ids at position 91 are of generation 1, but come after those of generation 2",
        ),
        (sealed(b"\x02" + bytes(30), "buffer", "dedupe", order_key(90)), "the message ids at position 90 is damaged"),
        (sealed(pack_document(b"{"), "buffer", "meta", b"roster"), "replication buffer: the roster is damaged"),
        (sealed(pack_applied((41, 4)), "buffer", "meta", b"applied"), "the replication buffer has applied entry 41, but the Raft log ends at 40: entries are lost"),
        (sealed(pack_applied((5, 1)), "buffer", "meta", b"applied"), "the Raft log begins at entry 11, but the replication buffer ends at 5"),
        (sealed(pack_applied((35, 3)), "buffer", "meta", b"applied"), "has applied entry 35 of term 3, but in the Raft log that entry is of term 4"),
        (sealed(pack_document(b"x"), "buffer", "meta", b"installed"), "the replication buffer is damaged: the mark of a snapshot"),
        (sealed(pack_document(pack_mark(SnapshotMark(20, 9, 1, SERVERS))), "buffer", "meta", b"installed"), "a snapshot of term 9"),
        (gone("buffer", "meta", b"state"), "replication buffer: 2 blocks of the handler's state have no head"),
        (sealed(b"x", "buffer", "meta", b"state"), "the head of the handler's state is damaged"),
        (gone("buffer", "blocks", block_key(9, 0)), "the handler's state has block 1 of command 9, but the next one must be block 0 of command 9"),
        (gone("buffer", "blocks", block_key(9, 1)), "bytes, but its head says 2 blocks of"),
        (sealed(pack_document(b"x"), "buffer", "blocks", block_key(9, 1)), "block 1 of the handler's state is damaged: handler state: "),
        (sealed(pack_document(BLOCKS[0]), "buffer", "blocks", block_key(9, 1)), "has the result of command 7 after the result of command 7"),
        (sealed(pack_document(BLOCKS[1]), "buffer", "blocks", block_key(9, 0)), "the handler's state has 2 blocks of"),
        (
            lambda path: [sealed(pack_document(BLOCKS[1 - n]), "buffer", "blocks", block_key(9, n))(path) for n in (0, 1)],
            "block 1 of the handler's state has results of commands, which must come before",
        ),
        (sealed(pack_state(STATE.head._replace(index=8)), "buffer", "meta", b"state"), "has block 0 of command 9, but the next one must be block 0 of command 8"),
        (lambda path: change(path, "buffer", "blocks", b"odd", b"x"), "a block of the handler's state has the key 6f6464"),
        (sealed(pack_document(pack(ROW)), "buffer", "results", result_key(8)), "the row of command 8 says that it belongs to command 7"),
        (sealed(pack_document(b"x"), "buffer", "results", result_key(7)), "the row of command 7 is damaged: handler state: "),
        (lambda path: change(path, "buffer", "results", b"odd", b"x"), "a row with the result of a command has the key 6f6464"),
        (sealed(b"n7", "raft", "meta", b"node_id"), "raft log: it belongs to node_id 'n7', but the directory belongs to 'n1'"),
        (lambda path: (path / "node.json").unlink(), "data directory: node.json is missing"),
        (lambda path: (path / "node.json").write_text("{"), "data directory: node.json is damaged"),
        (lambda path: (path / "quorum.json").write_text("{"), "data directory: the node cannot start: quorum.json is damaged"),
        (lambda path: (path / "quorum.json").write_text(RETURNS), "which this node formed alone, but the node is a voter in cluster c1"),
        (lambda path: (path / "buffer" / "data.mdb").unlink(), "replication buffer: "),
        (lambda path: shutil.copy(path / "raft" / "data.mdb", path / "buffer" / "data.mdb"), "is a coterie raft log, but must be a"),
        (lambda path: (path / "raft" / "data.mdb").write_bytes(b"garbage" * 4096), "raft log: coterie raft log in "),
    ],
    ids=lambda value: value.replace(" ", "-")[:60] if isinstance(value, str) else "",
)  # fmt: skip
def test_each_kind_of_damage_is_found_and_described(directory: Path, damage: Change, expected: str) -> None:
    damage(directory)
    found = texts(directory)
    assert any(expected in text for text in found), found


PARTS = [
    ("raft", "meta"),
    ("raft", "log"),
    ("raft", "configurations"),
    *(("buffer", table) for table in ("meta", "topics", "batches", "dedupe", "blocks", "results")),
]


@pytest.mark.parametrize(("part", "table"), PARTS)
def test_flipped_bit_in_any_table_is_found(directory: Path, part: str, table: str) -> None:
    chance = random.Random(part + table)
    stored = rows(directory, part, table)
    for key, value in chance.sample(stored, min(4, len(stored))):
        flipped = bytearray(value)
        flipped[chance.randrange(len(value))] ^= 1 << chance.randrange(8)
        change(directory, part, table, key, bytes(flipped))
        assert unseal(key, bytes(flipped)) is None
        assert texts(directory), (key, value)
        change(directory, part, table, key, value)
    assert texts(directory) == []


def test_truncated_file_is_read_as_far_as_possible_and_not_changed(directory: Path) -> None:
    file = directory / "raft" / "data.mdb"
    os.truncate(file, file.stat().st_size * 2 // 3)
    before = fingerprints(directory)
    assert texts(directory)
    assert fingerprints(directory) == before


def test_repeated_findings_of_one_kind_are_counted(tmp_path: Path) -> None:
    path = make(tmp_path / "n1", last=200, applied=40)
    for key, value in rows(path, "raft", "log")[:100]:
        change(path, "raft", "log", key, value[:-1] + b"?")
    findings, seen = checked(path)
    assert len([finding for finding in findings if finding.kind == "checksum"]) == MOST_OF_A_KIND
    assert seen.more["raft log", "checksum"] == 100 - MOST_OF_A_KIND


def test_harmless_findings_do_not_count_as_damage(directory: Path) -> None:
    (directory / "snapshot-abc").touch()
    sealed(pack_document(pack_mark(SnapshotMark(50, TERM, 1, SERVERS))), "buffer", "meta", b"installed")(directory)
    sealed(pack_applied((50, TERM)), "buffer", "meta", b"applied")(directory)
    topic(cursor=40)(directory)
    findings, seen = checked(directory)
    assert seen.damage == 0
    text = " ".join(finding.what for finding in findings)
    for words in (
        "snapshot-abc does not belong to a node",
        "the next start continues the log after the snapshot",
        "the handler has received records up to seq 39",
    ):
        assert words in text


def test_check_refuses_a_running_node_and_directories_without_a_node(directory: Path, tmp_path: Path) -> None:
    held = DataDir.open(directory, "n1")
    try:
        with pytest.raises(StorageError, match=f"in use by process {os.getpid()}"):
            checked(directory)
    finally:
        held.close()
    (tmp_path / "other").mkdir()
    for path, expected in ((tmp_path / "none", "is not a directory"), (tmp_path / "other", "has neither node.json nor a Raft log")):
        with pytest.raises(StorageError, match=expected):
            checked(path)


def test_second_cluster_without_records_is_no_damage(tmp_path: Path) -> None:
    """The node moves that log away when it starts."""
    LocalCluster(nodes=1, directory=tmp_path).close()
    (tmp_path / "n1" / "quorum.json").write_text(RETURNS)
    assert texts(tmp_path / "n1") == []


def test_node_does_not_start_during_a_check(directory: Path) -> None:
    refused = []

    def start(*_: object) -> None:
        with pytest.raises(StorageError, match="in use"):
            DataDir.open(directory, "n1")
        refused.append(True)

    inspect(directory, tell=start)
    assert refused
    DataDir.open(directory, "n1").close()


def test_check_reports_as_table_json_and_exit_code(directory: Path, clusterctl: Any) -> None:
    code, out, _ = clusterctl("check", str(directory))
    document = json.loads(out)
    assert (code, document["sound"], document["findings"], document["raft"]["last"], document["buffer"]["applied"]) == (0, True, [], 40, 35)
    code, out, _ = clusterctl("check", str(directory), "--output", "table")
    assert code == 0
    for words in ("sound", "entries 11..40", "30 commands", "n1, n2, n3 (entry 1)", "entry 35 of term 4", "28 records"):
        assert words in out, out
    gone("raft", "log", index_key(20))(directory)
    code, out, _ = clusterctl("check", str(directory), "--output", "table")
    assert code == 1
    assert "damage  raft log: entries 20..20 are missing" in out and "remedy  If the others have a quorum, remove this server" in out
    code, _, err = clusterctl("check", str(directory / "none"))
    assert code == 2 and "is not a directory" in err


def test_crash_of_the_reading_process_is_reported_as_damage(directory: Path, clusterctl: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    program = """import os, signal; print('{"progress": ["raft log", 1, 2]}', flush=True); os.kill(os.getpid(), signal.SIGBUS)"""
    monkeypatch.setattr(check, "READER", [sys.executable, "-c", program])
    code, out, _ = clusterctl("check", str(directory))
    document = json.loads(out)
    assert (code, document["sound"], document["raft"]) == (1, False, None)
    assert (
        document["findings"][0]["where"] == "raft log" and "LMDB crashed while reading the file (SIGBUS)" in document["findings"][0]["what"]
    )
    code, _, err = clusterctl("backup", str(directory), str(directory.parent / "b"))
    assert code == 1 and "LMDB crashed" in err
    monkeypatch.setattr(check, "READER", [sys.executable, "-c", "raise SystemExit(3)"])
    code, _, err = clusterctl("check", str(directory))
    assert code == 2 and "ended with code 3" in err


@pytest.mark.parametrize("name", ["SIGKILL", "SIGTERM"])
def test_killed_reading_process_is_not_reported_as_damage(
    directory: Path, clusterctl: Any, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    """The kernel kills a process if its container runs out of memory."""
    monkeypatch.setattr(check, "READER", [sys.executable, "-c", f"import os, signal; os.kill(os.getpid(), signal.{name})"])
    code, out, err = clusterctl("check", str(directory))
    assert (code, out, name in err) == (2, "", True)


@pytest.mark.parametrize("seed", range(12))
def test_random_garbage_is_reported_and_never_crashes_the_check(sound: Path, tmp_path: Path, clusterctl: Any, seed: int) -> None:
    """The garbage also hits LMDB's own pages, where it may crash LMDB."""
    path, chance = Path(shutil.copytree(sound, tmp_path / "n1")), random.Random(seed)
    file = path / chance.choice(["raft", "buffer"]) / "data.mdb"
    content = bytearray(file.read_bytes())
    for _ in range(chance.choice([1, 30])):
        at = chance.randrange(8192, len(content) - 64)
        content[at : at + 64] = chance.randbytes(64)
    file.write_bytes(content)
    code, out, _ = clusterctl("check", str(path))
    assert code in (0, 1)
    document = json.loads(out)
    assert document["sound"] == (code == 0)
    if code == 0:  # it hit pages that LMDB doesn't use
        assert document["raft"]["entries"] == 30 and document["buffer"]["records"] == 28
