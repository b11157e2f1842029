"""Reads and checks notice damaged keys, trees and references, and nothing else."""

from __future__ import annotations

import contextlib
import itertools
import mmap
import queue
import shutil
import sys
import threading
from random import Random

import pytest

from coterie.actors.buffer.contract import BufferWrite, NewState, StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.disk.lmdb_format import Damaged
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.errors import StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.node.ipc.launch import OUTPUT, SOCKET
from coterie.node.maintenance import live_check
from coterie.node.maintenance.buffer_check import BufferCheck
from coterie.node.maintenance.check import check_directory, inspect
from coterie.node.maintenance.findings import Reporter
from coterie.node.maintenance.live_check import check_running
from coterie.node.maintenance.routine_check import RoutineCheck
from coterie.node.maintenance.tree_check import check_trees
from coterie.node.replica import PLACE_FILE
from coterie.proto.command import STATE_TOPIC
from coterie.proto.command_state import chunk_blocks
from coterie.state.commands import BeginTerm
from coterie.state.limits import SetLimits
from coterie.state.tables import pack
from coterie.transport.logs import Log
from tools.make_format_7_digests import StreamWithStores, effects

ROWS = [(b"z-key-%04d" % number, b"." * 200) for number in range(0, 200, 2)]


class Node:
    """The open stores of a node."""

    def __init__(self, path, stack):
        self.path = path
        with contextlib.closing(DataDir.open(path, "n1")) as directory:
            self.log = stack.enter_context(contextlib.closing(LmdbLog.open(path / "raft", directory.identity)))
            self.buffer = stack.enter_context(contextlib.closing(LmdbBuffer.open(path / "buffer", directory.identity, 1 << 16)))
        self.file = path / "buffer" / "data.mdb"
        self.storage = self.buffer.new_storage()
        self.indexes = itertools.count(1)
        self.chunks = [pack(("tables", []))]

    def commit(self, changes):
        blocks = list(chunk_blocks(self.chunks))
        head = StateHead(next(self.indexes), 0, len(blocks), sum(map(len, blocks)))
        self.storage.release()
        self.buffer.write(BufferWrite(states={STATE_TOPIC: NewState(head, blocks, self.storage, list(changes))}))

    def work(self, seed):
        """Apply and commit some random commands for each item."""
        stream = StreamWithStores(seed)
        for command in (BeginTerm(1), SetLimits()):
            effects(stream.state, command)
        while True:
            for _ in range(20):
                effects(stream.state, stream.draw())
            self.chunks, changes = map(list, stream.state.begin_commit())
            self.commit(changes)
            stream.state.end_commit(self.storage)
            yield

    def rows(self):
        with self.buffer.frozen() as frozen:
            return list(frozen.rows.rows)

    def write_at(self, offset, data):
        with self.file.open("r+b") as file:
            file.seek(offset)
            file.write(data)

    def replace(self, old, new):
        assert old in self.file.read_bytes()
        self.write_at(0, self.file.read_bytes().replace(old, new))

    def kinds(self):
        """Return the kinds of damage that the check of a stopped node finds."""
        found = []
        report = Reporter("buffer", found.append, lambda *_: None)
        copy = shutil.copytree(self.buffer.path, self.path.with_name("copy"), dirs_exist_ok=True)  # a process opens a file only once
        with contextlib.closing(LmdbView.open(copy, LmdbBuffer.layout)) as view:
            BufferCheck(view, report).run()
            check_trees(view, report)
        return {finding.kind for finding in found}


@pytest.fixture
def node(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Node(tmp_path / "data", stack)


def test_no_damaged_key_in_a_leaf_or_a_branch_gives_a_wrong_answer(node):
    node.commit(ROWS)
    content = node.file.read_bytes()
    refused = 0
    for number, (key, _) in enumerate(ROWS):
        for offset, wrong in itertools.product({content.find(key), content.rfind(key)}, (b"a", b"~")):
            node.write_at(offset, wrong)
            for at in range(max(0, number - 2), min(number + 2, len(ROWS) - 3)):
                low, high = ROWS[at][0], ROWS[at + 3][0]
                for read, arguments, right in (
                    (node.storage.get, [low], ROWS[at][1]),
                    (node.storage.range, [low, high, 9], ROWS[at : at + 3]),
                    (node.storage.range, [low, high, 9, True], ROWS[at : at + 3][::-1]),
                ):
                    try:
                        assert read(*arguments) == right
                    except Damaged:
                        refused += 1
            node.write_at(offset, b"z")
    assert refused > len(ROWS)


@pytest.mark.parametrize("text", [b"z-key-0102", b"large value"])
@pytest.mark.parametrize("field", [0, 3, 10, 14])  # the page's number twice, its flags, and its free space or length
def test_the_check_finds_a_page_header_that_would_mislead_a_write(node, text, field):
    node.commit([*ROWS, (b"z-large", b"large value" + bytes(9000))])
    assert node.kinds() == set()
    content = node.file.read_bytes()
    offset = content.index(text) // mmap.PAGESIZE * mmap.PAGESIZE + field
    node.write_at(offset, bytes([content[offset] ^ 0x80]))
    with pytest.raises(StorageError, match=r"page \d+ (has a wrong header|is listed twice)"):
        node.kinds()


def test_a_commit_may_delete_an_absent_key_but_not_miss_a_damaged_one(node):
    node.commit(ROWS)
    node.commit([(b"z-key-0005", None)])
    node.replace(b"z-key-0004", b"z-key-0005")
    with pytest.raises(Damaged):
        node.commit([(b"z-key-0004", None)])


def test_a_record_or_topic_with_a_damaged_key_is_not_absent(node):
    node.buffer.write(BufferWrite(mark=b"mark", topics={"orders": 5}))
    node.replace(b"installed", b"instalned")
    assert node.kinds() == {"meta"}
    with pytest.raises(Damaged):
        node.buffer.mark()
    node.replace(b"orders", b"ordevs")
    with pytest.raises(Damaged):
        node.buffer.read("orders", 5, 1, 1)


def damage_a_branch(node):
    content = node.file.read_bytes()
    places = ((at, key) for key, _ in ROWS for at in (content.find(key), content.rfind(key)))
    node.write_at(next(at for at, key in places if not content.startswith(b"....", at + len(key) + 4)), b"~")


def damage_a_value(node):
    node.replace(b"." * 200, b"," * 200)


def damage_a_name(node):
    node.replace(b"results", b"resultr")


def undo_the_last_transaction(node):
    content = node.file.read_bytes()
    second_page = content.index(content[16:20], 20) - 16  # both meta pages have the same magic number
    node.write_at(max((144, second_page + 144), key=lambda at: content[at]), b"\0")


@pytest.mark.ci
@pytest.mark.parametrize("damage", [damage_a_branch, damage_a_value, damage_a_name, undo_the_last_transaction])
def test_both_checks_find(node, damage):
    node.commit(ROWS)
    assert not node.kinds()
    damage(node)
    assert node.kinds()
    assert {finding.where for finding in check_running(node.path, None)} == {"replication buffer"}


@pytest.mark.parametrize("seed", [1, 2])
def test_a_state_is_sound_until_any_row_is_missing(node, seed):
    for _ in itertools.islice(node.work(seed), 15):
        assert not node.kinds()
    by_letter = {key[:1]: (key, value) for key, value in node.rows()}
    assert {b"t", b"i"} <= by_letter.keys()
    for letter, (key, value) in by_letter.items():
        node.commit([(key, None)])
        assert node.kinds() >= ({"count", "reference"} if letter in b"tisxl" else {"count"})
        node.commit([(key, value)])


@pytest.mark.ci
def test_writes_new_tables_and_a_growing_map_raise_no_alarm(node, monkeypatch):
    monkeypatch.setattr(live_check, "STEP_SECONDS", 0.0)
    list(itertools.islice(node.work(3), 10))
    done = threading.Event()
    rng = Random(1)

    def write():
        while not done.is_set():
            node.commit([(b"z%d" % rng.randrange(50), rng.choice((None, bytes(rng.randrange(200_000)))))])
            if rng.random() < 0.1:
                old, node.storage = node.storage, node.buffer.new_storage()
                node.storage.fill(node.rows())
                node.commit([])
                old.close()

    growths = node.buffer.usage().growths
    writer = threading.Thread(target=write)
    writer.start()
    try:
        assert check_running(node.path, None) == []
    finally:
        done.set()
        writer.join()
    assert node.buffer.usage().growths > growths


@pytest.mark.ci
def test_a_stopped_check_gives_no_verdict_and_can_continue(node):
    node.commit(ROWS)
    stop = threading.Event()
    progress = {}
    with pytest.raises(StorageError, match="stopped"):
        check_running(node.path, None, stop=stop, progress=progress, stepped=lambda: None in progress.values() and stop.set())
    damage_a_value(node)  # in the part that is done
    assert check_running(node.path, None, progress=progress) == []


@pytest.mark.ci
def test_the_regular_check_reports_damage(node):
    node.commit(ROWS)
    damage_a_value(node)
    found = queue.SimpleQueue()
    with contextlib.closing(RoutineCheck(node.path, node.buffer.path, 0.01, found.put, Log("coterie.n1", "n1", "check"))) as check:
        check.start("n1")
        assert (found.get(timeout=60).kind, check.finished) == ("checksum", 0.0)


def test_only_foreign_files_are_called_foreign(node):
    for name in (PLACE_FILE, OUTPUT, SOCKET, "node-id", "running", "failed", "reserved", "ports.json", "members.json.tmp", "notes.txt"):
        (node.path / name).touch()
    assert [each.what for each in inspect(node.path).findings if each.kind == "other files"] == ["notes.txt does not belong to a node"]


@pytest.mark.ci
def test_a_reader_that_loops_is_ended_and_proves_damage(tmp_path, monkeypatch):
    program = "from coterie.node.maintenance import tree_check as t; t.LOOP_SECONDS = 0.01; t.limit_processor_time(); sum(iter(int, 1))"
    monkeypatch.setattr("coterie.node.maintenance.check.READER", [sys.executable, "-c", program])
    (finding,) = check_directory(tmp_path, None, print)["findings"]
    assert "endless loop" in finding["what"]
