"""The node's side of the shared state: commands, reads, watches, leases and expiries."""

from __future__ import annotations

import contextlib
import io
import threading
from contextlib import closing

import msgpack
import pytest

from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import MakeSafe, Restore
from coterie.actors.buffer.snapshots import check, dump, restore, restore_arriving
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.errors import DiskFull, HandlerFailed, Overloaded
from coterie.actors.messages import Publish
from coterie.actors.replication.messages import ProposeCommands, Restored, Topology
from coterie.actors.runtime import Actor, LightFuture
from coterie.proto.command import CHANNELS, ORIGIN_BYTES, STATE_TOPIC, encode_command
from coterie.proto.formats import NEWEST_FORMAT
from coterie.state.codec import decode_result, encode
from coterie.state.commands import Acquire, BeginTerm, Delete, Done, Granted, PutKey, Queued
from coterie.state.commits import Commit, stored_state
from coterie.state.maps import MapTable
from coterie.state.messages import (
    ProcessEnded,
    ProcessStarted,
    StateCommand,
    StateRead,
    StoreState,
    WatchMap,
    WatchOwned,
    request_encoded,
)
from coterie.state.stores.commands import DeleteStored, PutStored
from coterie.state.tasks.commands import Enqueue, SetTaskPolicy
from tests.support.cores.actors import actor_of
from tests.support.cores.command_handlers import InMemory, fill, register
from tests.support.cores.replication import cluster
from tests.support.waiting import eventually


def apply(node, command, **more):
    applied = node.replication.state.ask(StateCommand(*encode(command), **more), timeout=10)
    return decode_result(applied.result)


def read(node, op, *values, consistency="local"):
    return msgpack.unpackb(node.replication.state.ask(StateRead(op, msgpack.packb(values), consistency=consistency), timeout=10))


def begin_formats(leader):
    """Take a new cluster to the newest format. Returns the revision after that."""
    apply(leader, BeginTerm(0))  # This command has no effect.
    eventually(lambda: read(leader, "format") == NEWEST_FORMAT)
    return read(leader, "progress")[0]


def log_in_format_7(node, *commands):
    """Write the log of an earlier release. A member that can't read format 8 keeps the leader from beginning it."""
    node.replication.set_topology(Topology(term=1, leader_id="n1", leads=True, in_quorum=True, reads={"n2": 7}))
    records = [encode_command(*encode(command), bytes(ORIGIN_BYTES), 0) for command in (SetTaskPolicy(), *commands)]
    node.publisher.send(ProposeCommands(STATE_TOPIC, [(records, 10.0, False, LightFuture())]))
    eventually(lambda: read(node, "progress")[0] == len(records))


def led_by_n1(*nodes, term=1):
    live = frozenset(node.name for node in nodes)
    for node in nodes:
        node.replication.set_topology(Topology(term=term, leader_id="n1", leads=node.name == "n1", in_quorum=True, live=live))


class Watcher(Actor):
    """Keeps the messages that it gets."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def on_receive(self, message):
        self.seen.append(message)


@pytest.fixture
def watcher():
    ref = Watcher.start()
    yield actor_of(ref)
    ref.stop()


@pytest.fixture(params=["memory", "disk"])
def reopen(request, tmp_path):
    """Return a function that returns the buffer of n1, as after a restart."""
    if request.param == "memory":
        buffer = MemoryBuffer()
        yield lambda: buffer
        return
    directory, opened = DataDir.open(str(tmp_path / "n1"), "n1"), []

    def again():
        while opened:
            opened.pop().close()
        opened.append(LmdbBuffer.open(tmp_path / "n1" / "buffer", directory.identity))
        return opened[-1]

    yield again
    while opened:
        opened.pop().close()
    directory.close()


def test_value_written_on_one_node_is_read_on_another():
    with cluster("n1", "n2") as (n1, n2, _):
        start = begin_formats(n1)
        assert apply(n2, PutKey("flags", "a", b"1")) == Done(start + 1)
        assert apply(n1, PutKey("flags", "b", b"2")) == Done(start + 2)
        for node in (n1, n2):
            assert eventually(lambda node=node: read(node, "items", "flags")) and read(node, "get", "flags", "a") == [b"1", start + 1, None]


def test_unused_state_writes_nothing():
    with cluster("n1", gap=0.0) as (n1, _):
        n1.handle()
        assert read(n1, "maps") == {}
        assert STATE_TOPIC not in n1.buffer.load().topics


def test_state_survives_a_restart(reopen):
    with cluster("n1", buffers={"n1": reopen()}, every=10, gap=0.0, retain_records=1) as (n1, _):
        start = begin_formats(n1)
        for n in range(35):
            apply(n1, PutKey("flags", f"{n % 7}", b"%d" % n))
        eventually(lambda: n1.buffer.state_head(STATE_TOPIC) is not None)
    with cluster("n1", buffers={"n1": reopen()}, every=10, gap=0.0) as (n1, raft):
        raft.log = [None] * n1.replication.applied[0]
        assert apply(n1, Delete("flags", "0")).revision > start + 35
        assert [key for key, _ in read(n1, "items", "flags")] == ["1", "2", "3", "4", "5", "6"]
        assert read(n1, "get", "flags", "6") == [b"34", start + 35, None]


def test_each_task_of_a_packed_record_counts_towards_the_next_commit():
    with cluster("n1", every=100, gap=0.0) as (n1, _):
        begin_formats(n1)
        n1.replication.state.ask(StoreState(), timeout=10)
        tasks = [encode(Enqueue(f"t{number}", "mail", b"")) for number in range(100)]
        index = n1.replication.state.ask(request_encoded(tasks, None), timeout=10).index
        assert index < 10
        eventually(lambda: n1.buffer.state_head(STATE_TOPIC).index >= index)


@pytest.mark.parametrize("at_once", [True, False])
def test_snapshot_between_nodes_contains_both_states(reopen, at_once):
    with cluster("n1", every=10, gap=0.0) as (n1, _):
        register(n1, InMemory)
        for n in range(15):
            apply(n1, PutKey("flags", f"{n}", b"%d" % n))
        fill(n1, 15)
        heads = {channel: eventually(lambda channel=channel: n1.buffer.state_head(channel)) for channel in CHANNELS}
        n1.replication.writer.ask(MakeSafe(), timeout=10)
        content = io.BytesIO()
        applied = dump(n1.buffer, content)
        content.seek(0)
        target = reopen()
        if at_once:
            restore(target, content, check(content), b"mark")
        else:
            restore_arriving(target, content, applied, b"mark", lambda: True)
        for channel, head in heads.items():
            assert target.state_head(channel) == head
            for number in range(head.blocks):
                assert target.block(head.index, number, channel) == n1.buffer.block(head.index, number, channel)


def test_watch_begins_with_the_whole_map_and_continues_with_each_change(watcher):
    with cluster("n1") as (n1, _):
        start = begin_formats(n1)
        apply(n1, PutKey("flags", "a", b"1"))
        n1.replication.state.ask(WatchMap("flags", watcher.ref), timeout=5)
        first = eventually(lambda: watcher.seen)[0]
        assert (first.snapshot, first.changes, first.revision) == (True, (("a", b"1", start + 1, False),), start + 1)
        apply(n1, PutKey("other", "a", b"1"))
        apply(n1, PutKey("flags", "b", b"2"))
        apply(n1, Delete("flags", "a"))
        changes = eventually(lambda: [c for m in watcher.seen[1:] for c in m.changes] if watcher.seen[-1].revision == start + 4 else None)
        assert changes == [("b", b"2", start + 3, False), ("a", None, start + 4, False)]


def test_key_expires_on_every_node(watcher):
    with cluster("n1", "n2") as (n1, n2, _):
        led_by_n1(n1, n2)
        start = begin_formats(n1)
        n2.replication.state.ask(WatchMap("flags", watcher.ref), timeout=5)
        eventually(lambda: watcher.seen)
        apply(n1, PutKey("flags", "a", b"1", ttl=0.2))
        change = eventually(lambda: [c for m in watcher.seen for c in m.changes if c[1] is None])
        assert change == [("a", None, start + 3, True)]  # after the `BeginTerm` of the leader
        eventually(lambda: read(n1, "items", "flags") == [])  # n2 may apply the end before n1 does


class Slow(Watcher):
    """Handles its first message when `go` is set."""

    def __init__(self):
        super().__init__()
        self.begun, self.go = threading.Event(), threading.Event()

    def on_receive(self, message):
        self.begun.set()
        assert self.go.wait(10)
        super().on_receive(message)


def test_slow_receiver_gets_the_whole_map_instead_of_a_gap(monkeypatch):
    monkeypatch.setattr("coterie.state.watches.MAX_WAITING", 5)
    slow = actor_of(Slow.start())
    with cluster("n1") as (n1, _):
        start = begin_formats(n1)
        n1.replication.state.ask(WatchMap("flags", slow.ref), timeout=5)
        assert slow.begun.wait(10)
        for n in range(10):
            apply(n1, PutKey("flags", f"{n % 3}", b"%d" % n))
        slow.go.set()
        last = eventually(lambda: slow.seen[1:] and slow.seen[-1])
        assert (last.snapshot, last.revision) == (True, start + 10)
        assert last.changes == (("0", b"9", start + 10, False), ("1", b"7", start + 8, False), ("2", b"8", start + 9, False))
    slow.ref.stop()


def test_receiver_that_fails_gets_everything_again(monkeypatch):
    monkeypatch.setattr("coterie.state.watches.RETRY", 0.05)

    class Failing(Watcher):
        def on_receive(self, message):
            super().on_receive(message)
            if len(self.seen) == 2:
                raise ValueError("no")

    failing = actor_of(Failing.start())
    with cluster("n1") as (n1, _):
        n1.replication.state.ask(WatchMap("flags", failing.ref), timeout=5)
        eventually(lambda: failing.seen)
        apply(n1, PutKey("flags", "a", b"1"))
        assert [message.snapshot for message in eventually(lambda: failing.seen if len(failing.seen) == 3 else None)] == [True, False, True]
    failing.ref.stop()


def test_command_of_a_later_version_stops_only_the_shared_state():
    with cluster("n1") as (n1, _):
        n1.handle()
        apply(n1, PutKey("flags", "a", b"1"))
        commands = n1.replication.state
        commands.tell(StateCommand("tomorrow", b"\x91\x01"))
        warning = eventually(lambda: [text for text in n1.view().warnings if "later version" in text])
        assert "maps, locks and jobs" in warning[0] and "upgrade this node" in warning[0]
        with pytest.raises(HandlerFailed, match="not applied"):
            apply(n1, PutKey("flags", "a", b"2"))
        assert n1.publisher.ask(Publish("t", b"x"), timeout=10).seq == 1


def test_mistake_in_one_command_does_not_stop_the_others(monkeypatch):
    def broken(self, name, key):
        raise KeyError(key)

    with cluster("n1") as (n1, _):
        start = begin_formats(n1)
        with monkeypatch.context() as patched:
            patched.setattr(MapTable, "entry", broken)
            with pytest.raises(HandlerFailed, match="put failed: KeyError"):
                apply(n1, PutKey("flags", "a", b"1"))
        assert apply(n1, PutKey("flags", "a", b"1")) == Done(start + 2)


def test_what_an_ended_process_asked_for_last_is_released_too():
    with cluster("n1") as (n1, _):
        start = begin_formats(n1)
        for process in ("p1", "p2"):
            n1.replication.state.ask(ProcessStarted(process), timeout=5)
        assert apply(n1, Acquire("l", "n1", "p1", 1, 600.0)) == Granted(start + 1)
        n1.replication.state.ask(ProcessEnded("p1"), timeout=5)
        eventually(lambda: read(n1, "locks") == {})
        apply(n1, Acquire("l", "n1", "p1", 2, 600.0))
        eventually(lambda: read(n1, "locks") == {})


def test_lock_is_released_when_its_process_ends(watcher):
    with cluster("n1") as (n1, _):
        start = begin_formats(n1)
        for process in ("p1", "p2"):
            n1.replication.state.ask(ProcessStarted(process), timeout=5)
        n1.replication.state.ask(WatchOwned("p2", watcher.ref), timeout=5)
        assert apply(n1, Acquire("l", "n1", "p1", 1, 10.0)) == Granted(start + 1)
        eventually(lambda: actor_of(n1.replication.state).core.state.revision == start + 2)  # the leader's `BeginTerm`
        assert apply(n1, Acquire("l", "n1", "p2", 1, 10.0)) == Queued()
        n1.replication.state.ask(ProcessEnded("p1"), timeout=5)
        assert eventually(lambda: [owned for m in watcher.seen for owned in m.owned if owned[3]]) == [("lock", "l", 1, start + 4)]


# -- commits of the tables ----------------------------------------------------------------------------------------------------------


def put(node, key):
    return apply(node, PutStored("s", key, b"value", 1 << 20))


def keys(state):
    return "".join(value.key for value in state.stores["s"].values)


def stored_keys(buffer):
    _, state, _ = stored_state(buffer)
    with closing(state.tables):
        return min(state.format, 8), keys(state)  # The leader begins format 14 at some time after format 8.


def store(node):
    return node.replication.state.ask(StoreState(), timeout=10)


def fail_commits(monkeypatch, buffer):
    """Let the transaction of each commit fail, until the returned event is set."""
    mended = threading.Event()
    write = buffer.write

    def failing(change):
        if change.states and not mended.is_set():
            raise DiskFull("no space")
        return write(change)

    monkeypatch.setattr(buffer, "write", failing)
    return mended


@pytest.mark.parametrize(
    "write_key", [lambda key: PutStored("s", key, b"v", 1 << 30), lambda key: PutKey("m", key, b"v")], ids=["store", "map"]
)
def test_no_commit_occupies_a_slow_disk_for_as_long_as_a_leader_waits(monkeypatch, write_key):
    bursts = []
    with cluster("n1") as (n1, _):
        led_by_n1(n1)
        put(n1, "a")
        assert store(n1)
        write = n1.buffer.write

        def slow(change):
            for new in change.states.values():
                new.storage.burst = len(new.changes) / 6000  # rows in a second
                bursts.append(new.storage.burst)
            return write(change)

        monkeypatch.setattr(n1.buffer, "write", slow)
        for batch in range(60):
            commands = [encode(write_key(f"{batch}.{number}")) for number in range(100)]
            n1.replication.state.ask(request_encoded(commands, 30.0), timeout=30)
        assert store(n1)
    assert sum(bursts) >= 0.99
    assert max(bursts) < 0.5


def test_a_failed_commit_is_a_warning_until_the_node_has_repeated_it(reopen, monkeypatch):
    with cluster("n1", buffers={"n1": reopen()}) as (n1, _):
        led_by_n1(n1)
        put(n1, "a")
        assert store(n1)
        mended = fail_commits(monkeypatch, n1.buffer)
        put(n1, "b")
        assert not store(n1)
        assert "storing tasks and stores fails" in eventually(lambda: n1.view().warnings)[0]
        put(n1, "c")
        assert stored_keys(n1.buffer) == (8, "a")
        mended.set()
        eventually(lambda: not n1.view().warnings)
        assert stored_keys(n1.buffer) == (8, "abc")


def test_a_first_commit_that_meets_an_arriving_snapshot_is_no_error(tmp_path, caplog):
    with (
        contextlib.closing(DataDir.open(tmp_path, "n1")) as directory,
        contextlib.closing(LmdbBuffer.open(tmp_path / "buffer", directory.identity)) as buffer,
        caplog.at_level("INFO", "coterie"),
        cluster("n1", buffers={"n1": buffer}) as (n1, _),
    ):
        with contextlib.closing(buffer.new_storage()):
            led_by_n1(n1)
            put(n1, "a")
            assert not store(n1)
        eventually(lambda: store(n1))
        assert stored_keys(buffer) == (8, "a")
    assert {record.levelname for record in caplog.records if "still in use" in record.getMessage()} == {"INFO"}


def test_a_full_overlay_refuses_new_work_but_no_leases(monkeypatch):
    monkeypatch.setattr("coterie.state.commits.PAUSE_SHARE", 0)
    monkeypatch.setattr("coterie.state.actor.REFUSE_WEIGHT", 1)
    with cluster("n1") as (n1, _):
        led_by_n1(n1)
        n1.replication.state.ask(ProcessStarted("p"), timeout=10)
        put(n1, "a")
        assert store(n1)
        mended = fail_commits(monkeypatch, n1.buffer)
        put(n1, "b")
        assert not store(n1)
        with pytest.raises(Overloaded, match="takes no new work, and nothing was changed"):
            put(n1, "c")
        token = apply(n1, Acquire("l", "n1", "p", 1, 10.0)).token
        assert eventually(lambda: read(n1, "held", "lock", "l", "p", 1, token, 10.0)) > 0
        assert apply(n1, DeleteStored("s", "a")).revision
        mended.set()
        assert store(n1)
        put(n1, "d")
        assert store(n1) and stored_keys(n1.buffer) == (8, "bd")


@pytest.mark.parametrize("written", [False, True], ids=["before its transaction", "after it"])
def test_a_snapshot_that_arrives_during_a_commit_replaces_the_tables(reopen, monkeypatch, written):
    begun = threading.Event()
    installed = threading.Event()
    write = Commit.write

    def slow(*given):
        storage = write(*given) if written else None
        begun.set()
        assert installed.wait(10)
        return storage if written else write(*given)

    with cluster("n2", "n1", buffers={"n1": reopen()}) as (leader, n1, raft):
        start = begin_formats(leader)
        put(n1, "a")
        assert store(n1)
        put(n1, "b")
        raft.publishers = [leader.publisher]
        put(leader, "c")
        put(leader, "d")
        assert store(leader)
        leader.replication.writer.ask(MakeSafe(), timeout=10)
        content = io.BytesIO()
        applied = dump(leader.buffer, content)
        content.seek(0)
        monkeypatch.setattr(Commit, "write", slow)
        stored = n1.replication.state.ask(StoreState(), block=False)
        assert begun.wait(10)
        n1.replication.writer.ask(Restore(content=content, applied=applied, mark=b"mark"), timeout=10)
        n1.replication.state.ask(Restored({STATE_TOPIC: start + 5}), timeout=10)
        assert len(read(n1, "stored", "s", {"a": 0, "b": 0}, 0.0, False)[0]) == 2
        installed.set()
        assert stored.get(timeout=10)
        eventually(lambda: actor_of(n1.replication.state).core.state.tables.storage.current)
        assert len(read(n1, "stored", "s", dict.fromkeys("abcd", 0), 0.0, False)[0]) == 4
        assert stored_keys(n1.buffer) == (8, "abcd")


def test_a_migration_that_ends_before_its_last_transaction_starts_again(reopen, monkeypatch):
    with monkeypatch.context() as patched, cluster("n1", buffers={"n1": reopen()}, retain_records=1) as (n1, _):
        log_in_format_7(n1, PutStored("s", "a", b"value", 1 << 20))
        assert store(n1)
        fail_commits(patched, n1.buffer)
        patched.setattr(type(n1.buffer.new_storage()), "close", lambda self: None)  # a killed node leaves its rows behind
        led_by_n1(n1)
        eventually(lambda: read(n1, "format") == NEWEST_FORMAT)
        put(n1, "b")
        assert not store(n1)
    buffer = reopen()
    assert stored_keys(buffer) == (7, "a")
    with cluster("n1", buffers={"n1": buffer}) as (n1, _):
        eventually(lambda: actor_of(n1.replication.state).core.state.tables.storage is not None)
        assert store(n1) and stored_keys(buffer) == (8, "ab")


def test_a_migration_without_room_refuses_new_work_only_once_the_state_has_grown(monkeypatch):
    monkeypatch.setattr("coterie.state.actor.REFUSE_WEIGHT", 10_000)
    with cluster("n1") as (n1, _):
        log_in_format_7(n1, PutStored("s", "a", bytes(20_000), 1 << 20))
        mended = fail_commits(monkeypatch, n1.buffer)
        led_by_n1(n1)
        eventually(lambda: read(n1, "format") == NEWEST_FORMAT)
        assert not store(n1)
        apply(n1, PutStored("s", "b", bytes(20_000), 1 << 20))
        assert not store(n1)
        with pytest.raises(Overloaded, match="takes no new work"):
            put(n1, "c")
        apply(n1, PutStored("s", "d", b"the result of accepted work", 1 << 20), continues=True)
        mended.set()
        assert store(n1) and stored_keys(n1.buffer) == (8, "abd")
