"""Delivery of replicated commands, and snapshots of the handler's state."""

from __future__ import annotations

import gc
import io
import threading

import pytest

from coterie.actors.buffer.contract import StateHead
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.buffer.memory_buffer import MemoryBuffer
from coterie.actors.buffer.messages import MakeSafe
from coterie.actors.buffer.snapshots import check, dump, restore
from coterie.actors.disk.data_dir import DataDir
from coterie.actors.errors import AlreadyApplied, DiskFull, HandlerFailed, Indeterminate, InvalidRequest
from coterie.actors.handler import HandlerActor
from coterie.actors.handler_messages import AwaitCommands
from coterie.actors.messages import Applied, Apply, ReplicationGap
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.actors.state_file import StateFile
from coterie.proto.command import COMMANDS_TOPIC
from coterie.proto.command_state import chunk_blocks, row_blocks
from coterie.proto.record_batch import encode_batch, encode_entry
from tests.support.cores.actors import actor_of
from tests.support.cores.command_handlers import InMemory, fill, register
from tests.support.cores.replication import cluster
from tests.support.waiting import eventually


class Slow(InMemory):
    """Blocks in `handle_snapshot` until `go` is set."""

    def __init__(self, begun, go):
        self.begun, self.go = begun, go
        super().__init__()

    def handle_snapshot(self):
        self.begun.set()
        assert self.go.wait(10)
        yield from self.items


class Plain(HandlerActor):
    """Keeps its state in memory, without snapshots."""

    def __init__(self):
        self.items, self.given = [], []
        super().__init__()

    def handle_apply(self, index, op, data):
        self.given.append(index)
        self.items.append(data)
        return data


class Keeps(HandlerActor):
    """Keeps its state in a dict, which the test can reset to an earlier state."""

    def __init__(self, disk):
        self.disk, self.given = disk, []
        super().__init__()

    def applied_index(self):
        return self.disk.get("index", 0)

    def handle_apply(self, index, op, data):
        self.given.append(index)
        self.disk["items"] = [*self.disk.get("items", []), data]
        self.disk["index"] = index
        return b"%d:%s" % (index, data)


def ask(node, op="add", data=b"x", **more):
    return node.replication.commands.ask(Apply(op, data, **more), timeout=10)


def handled(node):
    assert node.replication.commands.ask(AwaitCommands(known(node)), timeout=10) is True


def known(node):
    """Return the number of commands that this node has applied or stored."""
    return max((topic.seq for topic in node.view().topics if topic.topic == COMMANDS_TOPIC), default=0)


def numbers(count, start=0):
    return [b"%d" % n for n in range(start, start + count)]


# -- snapshots of the handler's state ---------------------------------------------------------------------------------------------


def test_log_is_trimmed_only_below_the_snapshot():
    with cluster("n1", every=20, retain_records=10, gap=0.0) as (n1, _):
        handler = register(n1, InMemory)
        fill(n1, 15)
        eventually(lambda: n1.buffer.state(COMMANDS_TOPIC).cursor == 16)
        assert n1.buffer.state_head() is None and n1.buffer.state(COMMANDS_TOPIC).first_seq == 1
        fill(n1, 100, 15)
        head = eventually(n1.buffer.state_head)
        assert head.index >= 20
        for n in range(10):
            fill(n1, 10, 115 + 10 * n)
            state, head = n1.buffer.state(COMMANDS_TOPIC), n1.buffer.state_head()
            assert state.first_seq <= head.index + 1
        eventually(lambda: n1.buffer.state(COMMANDS_TOPIC).first_seq > 100)
        assert handler.items == numbers(215)


def test_stop_waits_for_a_running_snapshot_and_closes_its_file(caplog):
    begun, go = threading.Event(), threading.Event()
    with cluster("n1", every=20, gap=0.0) as (n1, _):
        register(n1, Slow, begun, go)
        fill(n1, 25)
        assert begun.wait(10)
        threading.Timer(0.1, go.set).start()
        n1.replication.stop()
    gc.collect()  # an open file would raise a ResourceWarning, which fails the test
    assert "did not finish" not in caplog.text


def test_size_of_the_commands_triggers_a_snapshot():
    with cluster("n1", every=1000, every_bytes=5000, gap=0.0) as (n1, _):
        register(n1, InMemory)
        ask(n1, data=bytes(6000))
        ask(n1)
        assert eventually(n1.buffer.state_head).index <= 2


def test_new_handler_in_memory_starts_from_the_snapshot():
    with cluster("n1", every=20, gap=0.0) as (n1, _):
        first = register(n1, InMemory)
        fill(n1, 25)
        head = eventually(n1.buffer.state_head)
        second = register(n1, InMemory)
        handled(n1)
        assert second.items == first.items == numbers(25)
        assert second.restored == 1 and second.given == list(range(head.index + 1, 26))
        assert ask(n1, data=b"y") == Applied(26, b"26:y")


class Gated(MemoryBuffer):
    """Blocks the second and later snapshots before and after it stores them."""

    def __init__(self):
        super().__init__()
        self.given, self.may_store, self.stored, self.may_answer = (threading.Event() for _ in range(4))

    def write(self, change):
        gated = change.states and self.state_head() is not None
        if gated:
            self.given.set()
            assert self.may_store.wait(10)
        super().write(change)
        if gated:
            self.stored.set()
            assert self.may_answer.wait(10)


def test_new_handler_starts_correctly_while_the_snapshot_is_replaced():
    buffer = Gated()
    with cluster("n1", buffers={"n1": buffer}, every=20, gap=0.0) as (n1, _):
        register(n1, InMemory)
        fill(n1, 25)
        eventually(buffer.state_head)
        buffer.may_store.set()
        fill(n1, 25, 25)
        assert buffer.stored.wait(10)  # the command actor doesn't know it yet
        second = register(n1, InMemory)
        eventually(lambda: second.restored)
        buffer.may_answer.set()
        handled(n1)
        assert second.items == numbers(50)


def test_handler_restored_while_its_snapshot_is_replaced_gets_each_command_once():
    begun, go = threading.Event(), threading.Event()

    class Late(InMemory):
        def handle_restore(self, chunks):
            begun.set()
            assert go.wait(10)
            super().handle_restore(chunks)

    buffer = Gated()
    buffer.may_answer.set()
    with cluster("n1", buffers={"n1": buffer}, every=1000, every_bytes=30, gap=0.0) as (n1, _):
        register(n1, InMemory)
        fill(n1, 25)
        eventually(buffer.state_head)
        fill(n1, 25, 25)
        assert buffer.given.wait(10)
        second = register(n1, Late)
        assert begun.wait(10)
        buffer.may_store.set()
        assert buffer.stored.wait(10)
        n1.replication.writer.ask(MakeSafe(), timeout=10)
        n1.replication.commands.ask(Topology(), timeout=10)  # it knows the new snapshot now
        go.set()
        handled(n1)
        assert second.items == numbers(50)


def test_new_handler_without_snapshots_starts_with_the_first_command():
    with cluster("n1", gap=0.0) as (n1, _):
        register(n1, Plain)
        fill(n1, 25)
        second = register(n1, Plain)
        handled(n1)
        assert second.items == numbers(25)


def test_handler_registered_again_continues_where_it_was():
    with cluster("n1") as (n1, _):
        handler = register(n1, Plain)
        fill(n1, 5)
        n1.replication.set_handler(handler.ref)
        fill(n1, 5, 5)
        handled(n1)
        assert handler.items == numbers(10) and handler.given == list(range(1, 11))


def test_failing_snapshot_loses_nothing_and_shows_a_warning():
    with cluster("n1", every=5, retain_records=3, gap=0.0) as (n1, _):
        handler = register(n1, InMemory)
        handler.broken = "disk of the handler"
        fill(n1, 30)
        warnings = eventually(lambda: [w for w in n1.view().warnings if "handle_snapshot fails" in w])
        assert "disk of the handler" in warnings[0]
        assert n1.buffer.state(COMMANDS_TOPIC).first_seq == 1
        handler.broken = ""
        fill(n1, 10, 30)
        eventually(n1.buffer.state_head)
        eventually(lambda: not [w for w in n1.view().warnings if "handle_snapshot" in w])


def test_snapshot_refused_by_a_full_disk_shows_a_warning_until_one_succeeds():
    class Full(MemoryBuffer):
        full = True

        def write(self, change):
            if self.full and change.states:
                raise DiskFull("the disk is full")
            return super().write(change)

    buffer = Full()
    with cluster("n1", buffers={"n1": buffer}, every=5) as (n1, _):
        register(n1, InMemory)
        fill(n1, 8)
        eventually(lambda: [text for text in n1.view().warnings if "no space for the handler's snapshot" in text])
        buffer.full = False
        fill(n1, 8)
        eventually(lambda: buffer.state_head() is not None and not n1.view().warnings)


def test_snapshot_contains_the_sessions():
    with cluster("n1", every=5, gap=0.0) as (n1, _):
        register(n1, InMemory)
        first = ask(n1, data=b"once", session="s", number=1)
        fill(n1, 10)
        eventually(lambda: (n1.buffer.state_head() or StateHead(0, 0, 0, 0)).index >= 5)
        second = register(n1, InMemory)
        handled(n1)
        assert second.restored == 1 and 1 not in second.given
        assert ask(n1, data=b"once", session="s", number=1) == first


# -- a handler that keeps its state itself ----------------------------------------------------------------------------------------


def test_handler_with_its_own_storage_gets_only_the_commands_that_it_lacks():
    disk = {}
    with cluster("n1") as (n1, _):
        register(n1, Keeps, disk)
        fill(n1, 10)
        before = dict(disk)
        fill(n1, 10, 10)
        ahead = register(n1, Keeps, dict(disk))
        handled(n1)
        assert ahead.given == []
        behind = register(n1, Keeps, before)
        handled(n1)
        assert behind.given == list(range(11, 21)) and before["items"] == numbers(20)


def test_commands_delivered_again_keep_their_session_results():
    """The retry stays a duplicate when the handler gets the first attempt again."""
    disk = {}
    with cluster("n1") as (n1, _):
        register(n1, Keeps, disk)
        fill(n1, 3)
        before = dict(disk)
        first = ask(n1, data=b"once", session="s", number=1)
        assert ask(n1, data=b"once", session="s", number=1) == first
        behind = register(n1, Keeps, before)
        handled(n1)
        assert behind.given == [4]
        assert ask(n1, data=b"once", session="s", number=1) == first


@pytest.fixture
def buffers(tmp_path):
    """Return a function that reopens the same buffer on disk."""
    directory = DataDir.open(str(tmp_path / "n1"), "n1")
    opened = []

    def again():
        while opened:
            opened.pop().close()
        opened.append(LmdbBuffer.open(tmp_path / "n1" / "buffer", directory.identity))
        return opened[-1]

    yield again
    while opened:
        opened.pop().close()
    directory.close()


def test_sessions_survive_a_restart_of_a_handler_with_its_own_storage(buffers):
    disk = {}
    with cluster("n1", buffers={"n1": buffers()}, gap=0.0) as (n1, _):
        register(n1, Keeps, disk)
        first = ask(n1, data=b"once", session="s", number=1)
        fill(n1, 5)
    with cluster("n1", buffers={"n1": buffers()}, gap=0.0) as (n1, raft):
        raft.log = [None] * n1.replication.applied[0]
        handler = register(n1, Keeps, disk)
        assert ask(n1, data=b"once", session="s", number=1) == first
        assert handler.given == [] and ask(n1, data=b"z").index == 8


def test_crash_before_the_cursor_is_stored_delivers_nothing_twice(buffers):
    disk = {}
    with cluster("n1", buffers={"n1": buffers()}, gap=0.0) as (n1, _):
        register(n1, Keeps, disk)
        fill(n1, 5)
        ask(n1, data=b"once", session="s", number=1)
    disk["index"], disk["items"] = 7, [*disk["items"], b"seven"]  # the handler stored this one, and the node died before it noted that
    with cluster("n1", buffers={"n1": buffers()}, gap=0.0) as (n1, raft):
        raft.log = [None] * n1.replication.applied[0]
        n1.replication.commands.ask(AwaitCommands(known(n1)), timeout=5)
        handler = actor_of(Keeps.start(disk))
        n1.handlers.append(handler.ref)
        n1.replication.set_handler(handler.ref)
        with pytest.raises(AlreadyApplied):  # number 7 is in the log
            ask(n1, data=b"seven", session="t", number=1)
        assert handler.given == []
        assert ask(n1, data=b"eight").index == 8 and handler.given == [8]


def test_handler_in_memory_is_restored_from_disk_after_a_restart(buffers):
    with cluster("n1", buffers={"n1": buffers()}, every=10, gap=0.0) as (n1, _):
        register(n1, InMemory)
        first = ask(n1, data=b"0", session="s", number=1)
        fill(n1, 24, 1)
        eventually(n1.buffer.state_head)
    with cluster("n1", buffers={"n1": buffers()}, every=10, gap=0.0) as (n1, raft):
        raft.log = [None] * n1.replication.applied[0]
        handler = register(n1, InMemory)
        handled(n1)
        assert handler.items == numbers(25) and handler.restored == 1
        assert ask(n1, data=b"0", session="s", number=1) == first


def test_commands_are_kept_until_a_handler_is_registered(buffers):
    """A starting node trims none of them, however late the handler is registered."""
    with cluster("n1", buffers={"n1": buffers()}, retain_records=5, every=1000, gap=0.0) as (n1, _):
        register(n1, InMemory)
        fill(n1, 30)
    with cluster("n1", buffers={"n1": buffers()}, retain_records=5, every=1000, gap=0.0) as (n1, raft):
        raft.log = [None] * n1.replication.applied[0]
        n1.replication.commands.tell(Apply("add", b"x"))  # refused: no handler
        for n in range(20):
            raft.publishers[0].send(committed(n1, b"more", n))
        eventually(lambda: n1.buffer.state(COMMANDS_TOPIC).next_seq == 51)
        handler = register(n1, InMemory)
        handled(n1)
        assert len(handler.items) == 50


def committed(node, data, n):
    """Return a command of another node as Raft delivers it."""
    from coterie.actors.raft.messages import Committed
    from coterie.proto.command import encode_command
    from coterie.proto.raft_messages import COMMAND, LogEntry

    batch = encode_batch(COMMANDS_TOPIC, 1, [encode_command("add", data, b"o" * 8, n)])
    return Committed([(LogEntry(node.replication.applied[0] + 1 + n, 1, COMMAND, encode_entry([batch.data])), None)])


# -- commands that are missing ----------------------------------------------------------------------------------------------------


def found(index):
    """Return the other nodes' response: a snapshot up to the command `index`, or None."""
    answer = LightFuture()
    if index is None:
        answer.set(None)
    else:
        file = StateFile(None)
        for block in (*row_blocks([]), *chunk_blocks(numbers(index))):
            file.append(block)
        answer.set((StateHead(index, 1, file.blocks, file.size), file))
    return answer


def lacking(n1):
    """Trim the first commands from the node's buffer."""
    register(n1, Plain)
    for n in range(40):  # one entry each, because the buffer trims whole batches
        fill(n1, 1, n)
    eventually(lambda: n1.buffer.state(COMMANDS_TOPIC).first_seq > 1)


def test_handler_that_lacks_commands_is_stopped_with_a_warning():
    with cluster("n1", retain_records=5, gap=0.0) as (n1, _):
        lacking(n1)
        handler = register(n1, Plain)
        gap = eventually(lambda: [event for event in n1.events if isinstance(event, ReplicationGap)])
        assert gap[0].topic == COMMANDS_TOPIC and gap[0].first_missing == 1
        with pytest.raises(HandlerFailed, match="were removed"):
            n1.replication.commands.ask(AwaitCommands(known(n1)), timeout=5)
        with pytest.raises(HandlerFailed, match="not applied"):
            ask(n1)
        assert eventually(lambda: [w for w in n1.view().warnings if "takes no commands" in w])
        assert handler.given == []


def test_snapshot_of_another_node_replaces_missing_commands():
    asked = []

    def fetch(at_least):
        asked.append(at_least)
        return found(40)

    with cluster("n1", retain_records=5, gap=0.0, fetch_state=fetch) as (n1, _):
        lacking(n1)
        handler = register(n1, InMemory)
        handled(n1)
        assert handler.items == numbers(40) and handler.restored == 1 and handler.given == []
        assert asked and asked[0] < 40
        assert not [event for event in n1.events if isinstance(event, ReplicationGap)]
        assert ask(n1, data=b"y") == Applied(41, b"41:y")


def test_stopped_handler_continues_when_a_snapshot_arrives_later(monkeypatch):
    monkeypatch.setattr("coterie.actors.delivery.commands.FETCH_PAUSE", 0.05)
    answers = [None, None, 40]

    def fetch(at_least):
        return found(answers.pop(0))

    with cluster("n1", retain_records=5, gap=0.0, fetch_state=fetch) as (n1, _):
        lacking(n1)
        handler = register(n1, InMemory)
        eventually(lambda: handler.restored == 1)
        assert ask(n1, data=b"y").index == 41
        eventually(lambda: not n1.view().warnings)


def test_handler_registered_while_a_fetched_snapshot_is_stored_is_restored_from_it():
    storing, go = threading.Event(), threading.Event()

    class Held(MemoryBuffer):
        def write(self, change):
            if change.states:
                storing.set()
                assert go.wait(10)
            return super().write(change)

    answers = [40]
    with cluster(
        "n1",
        buffers={"n1": Held()},
        every=10,
        retain_records=5,
        gap=0.0,
        fetch_state=lambda at_least: found(answers.pop() if answers else None),
    ) as (n1, _):
        lacking(n1)
        register(n1, InMemory)
        assert storing.wait(10)
        second = register(n1, InMemory)
        eventually(lambda: [event for event in n1.events if isinstance(event, ReplicationGap)])
        go.set()
        eventually(lambda: second.restored)
        handled(n1)
        assert second.items == numbers(40)
        fill(n1, 20, 40)
        eventually(lambda: n1.buffer.state_head().index > 40)  # this node takes snapshots again


def test_command_of_a_later_version_stops_delivery():
    from coterie.actors.raft.messages import Committed
    from coterie.proto.raft_messages import COMMAND, LogEntry

    with cluster("n1") as (n1, raft):
        handler = register(n1, Plain)
        fill(n1, 2)
        index = len(raft.log) + 1
        batch = encode_batch(COMMANDS_TOPIC, 1, [b"\x92\x02\xa1a"])
        n1.publisher.tell(Committed([(LogEntry(index, 1, COMMAND, encode_entry([batch.data])), None)]))
        assert eventually(lambda: [w for w in n1.view().warnings if "later version" in w])
        assert handler.given == [1, 2]


# -- a snapshot of the whole state machine ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [MemoryBuffer, LmdbBuffer])
def test_snapshot_of_the_state_machine_includes_the_handler_state(kind, buffers):
    with cluster("n1", every=10, gap=0.0) as (n1, _):
        register(n1, InMemory)
        fill(n1, 25)
        head = eventually(n1.buffer.state_head)
        out = io.BytesIO()
        dump(n1.buffer, out)
        out.seek(0)
        content = check(out)
        assert content.states == {COMMANDS_TOPIC: head}
        target = MemoryBuffer() if kind is MemoryBuffer else buffers()
        restore(target, out, content, b"mark")
        assert target.state_head() == head
        assert [target.block(head.index, n) for n in range(head.blocks)] == [n1.buffer.block(head.index, n) for n in range(head.blocks)]
        assert target.block(head.index, head.blocks) is None and target.block(head.index + 1, 0) is None


# -- proposers --------------------------------------------------------------------------------------------------------------------


def test_command_without_a_handler_is_refused():
    with cluster("n1") as (n1, _), pytest.raises(InvalidRequest, match="no handler"):
        ask(n1)


def test_timeout_of_a_committed_command_says_that_it_is_committed():
    class Stuck(Plain):
        def handle_apply(self, index, op, data):
            import threading

            self.gate = threading.Event()
            self.gate.wait(10)
            return b""

    with cluster("n1") as (n1, _):
        handler = register(n1, Stuck)
        with pytest.raises(Indeterminate, match="is committed"):
            ask(n1, timeout=2)
        handler.gate.set()


def test_each_node_gets_the_results_of_its_own_commands():
    with cluster("n1", "n2") as (n1, n2, _):
        register(n1, Plain)
        register(n2, Plain)
        assert ask(n2, data=b"a") == Applied(1, b"a")
        assert ask(n1, data=b"b") == Applied(2, b"b")


def test_lost_response_is_replaced_by_the_result_of_the_local_handler():
    """The link to the leader breaks after the entry is in the log."""
    with cluster("n1", "n2") as (n1, n2, raft):
        register(n1, Plain)
        register(n2, Plain)
        raft.hold = True
        future = n2.replication.commands.ask(Apply("add", b"a", timeout=10), block=False)
        eventually(lambda: raft.held)
        n2.links.open_links[-1].cut()
        raft.release()
        assert future.get(timeout=10) == Applied(1, b"a")
