"""Format 8: replicated limits, work in steps, and reads that don't grow with the data."""

from __future__ import annotations

import time
from contextlib import suppress
from random import Random

import pytest

from coterie.actors.buffer.storage import AFTER_ALL, MemoryStorage, rows_between
from coterie.actors.errors import CoterieError
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.command import encode_command
from coterie.proto.packing import pack
from coterie.state.codec import encode
from coterie.state.commands import BeginTerm, Counted, Done, PutKey, Refused
from coterie.state.limits import BEFORE_FORMAT_8, SetLimits
from coterie.state.messages import GetTasks, ProcessStarted, StateRead, WatchOwned, request
from coterie.state.state import SharedState
from coterie.state.stores.commands import AddPart, DeleteStored, ExpectParts, ExpireStored, PutStored
from coterie.state.tasks import arguments, records, reports
from coterie.state.tasks.commands import ChangeTasks, EndAttempt, Enqueue, SetTaskPolicy, Work, decode_tasks
from coterie.state.work_origin import CONTINUES, FROM_TASK, NEW
from tests.support.cores.state_cores import Driven, Receiver
from tests.support.cores.stores import KILO, parts, present
from tests.support.cores.task_state import HOUR, NOW, State
from tools.make_format_7_digests import StreamWithStores

BUDGET = 1 << 30
READS = [
    StateRead(op, pack(data), consistency="local")
    for op, *data in (
        ("task", "t1"),
        ("shown_task", "t1"),
        ("await_task", "t1", 0.0),
        ("task_counts",),
        ("offered", "a", "p1", NOW),
        ("held", "task", "t1", "p1", 0, 1, 10.0),
        ("stored", "s", {"a": 0}, 0.0, False),
        ("parts", "s", "b", 0),
        *(
            ("tasks", "", state, 0, 5, "", newest)
            for state in ("", "waiting", "delayed", "failed", "succeeded")
            for newest in (False, True)
        ),
    )
]


class CountingStorage(MemoryStorage):
    """Counts the calls that read, and their rows."""

    reads = 0
    largest = 0  # of the values that were read

    def get(self, key):
        self.reads += 1
        value = super().get(key)
        self.largest = max(self.largest, len(value or b""))
        return value

    def range(self, *given):
        rows = super().range(*given)
        self.largest = max([self.largest, *(len(value) for _, value in rows)])
        self.reads += 1 + len(rows)
        return rows


def restart(node):
    """Commit the state, and continue with none of its rows in memory. Returns the storage."""
    storage = node.state.tables.storage or CountingStorage()
    chunks, changes = node.state.begin_commit()
    storage.change(changes)
    node.core.restore(node.core.progress.applied, SharedState.restored(chunks, storage), node.core.sessions)
    return storage


def lead(node, term=1, **more):
    node.ask(Topology(term=term, leader_id="n1", leads=True, **more))


def limited(**limits):
    state = State()
    state.do(SetLimits(**limits))
    return state


# -- limits -------------------------------------------------------------------------------------------------------------------------


def test_lower_limits_delete_nothing_and_refuse_only_new_work():
    state = limited()
    state.work()
    state.enqueue(*"abc")
    state.end("a")
    state.do(PutStored("s", "a", b"1", BUDGET))
    state.do(PutKey("m", "a", b"1"))
    before = dict(state.tasks.records)
    assert isinstance(state.do(SetLimits(backlog_bytes=500, ended_bytes=1, stored_bytes=1, map_bytes=1)), Done)
    assert dict(state.tasks.records) == before
    assert state.stores.value("s", "a").value == state.maps.entry("m", "a").value == b"1"
    assert "raise backlog_size" in state.enqueue("d").text
    state.end("b")
    state.end("c")
    assert isinstance(state.enqueue("d"), Done)


@pytest.mark.parametrize(("standing", "fit"), [(NEW, 10), (FROM_TASK, 11), (CONTINUES, 20)])
def test_the_standing_of_a_task_decides_its_backlog_from_format_8_on(standing, fit):
    tasks = [Enqueue(f"{number:02}", "mail", bytes(598), standing=standing) for number in range(20)]
    state = limited(backlog_bytes=10_000)
    assert sum(isinstance(state.do(each), Done) for each in tasks) == fit
    earlier = State()
    earlier.do(SetTaskPolicy())
    earlier.tasks.open_bytes = BEFORE_FORMAT_8.backlog_bytes - 10_000
    assert sum(isinstance(earlier.do(each), Done) for each in tasks) == 10


def test_the_limits_of_the_leader_win_and_a_node_with_others_warns():
    ours = SetLimits(backlog_bytes=5_000_000)
    node = Driven(limits=ours)
    node.apply(SetLimits(backlog_bytes=7_000_000))
    node.run(5)
    assert (node.proposed, node.ask(GetTasks()).get().limit_bytes) == ([], 7_000_000)
    (warning,) = node.core.warnings()
    assert "the leader's backlog_size of 7,000,000 bytes, but n1 has 5,000,000" in warning
    lead(node, 2)
    node.run(5)
    assert (node.proposed, node.state.limits, node.core.warnings()) == ([ours], ours, ())


def test_the_limits_of_format_7_last_until_the_log_sets_others():
    state = State()
    state.do(SetTaskPolicy())
    large = PutStored("s", "a", b"", 3 << 30)
    assert isinstance(state.do(large), Refused)
    assert (state.format, state.limits) == (7, BEFORE_FORMAT_8)
    state.do(SetLimits())
    assert isinstance(state.do(large), Done)


def test_a_full_queue_of_format_7_names_no_setting_since_none_has_an_effect():
    state = State()
    state.do(SetTaskPolicy())
    state.tasks.open_bytes = 320 << 20
    assert state.enqueue("a").text.endswith("the limit is 335544320; add workers, or cancel tasks")


# -- steps --------------------------------------------------------------------------------------------------------------------------


def test_a_large_group_goes_in_steps_and_its_key_is_free_at_once():
    limits = SetLimits(step_bytes=5000)
    node = Driven(limits=limits)
    node.apply(limits, *(AddPart("s", "g", f"p{number}", KILO, BUDGET) for number in range(40)), DeleteStored("s", "g"))
    storage = restart(node)
    assert len(storage.copy()) > 70
    assert node.do(ExpectParts("s", "g", "", 1, BUDGET)) == Counted(1)
    assert node.do(AddPart("s", "g", "p39", b"new", BUDGET)) == Counted(0)
    assert parts(node) == {"p39": b"new"}
    lead(node)
    node.run(30)
    assert node.proposed.count(ExpireStored([])) > 10
    assert parts(node) == {"p39": b"new"}
    node.do(DeleteStored("s", "g"))
    assert {key[:1] for key, _ in restart(node).copy()} == {b"A", b"j"}  # Only the marks and the budget remain.


def test_a_store_shrinks_to_a_lower_budget_in_steps():
    state = limited(step_bytes=10_000)
    for number in range(40):
        state.do(PutStored("s", f"{number:02}", KILO, BUDGET))
    sizes = []
    for number in range(40, 44):
        state.do(PutStored("s", f"{number:02}", KILO, 3500))
        sizes.append(state.stores.size)
    assert sizes == [30_000, 20_000, 10_000, 3000]
    assert [value.key for value in state.stores["s"].values] == ["41", "42", "43"]


def test_large_arguments_are_read_only_at_the_start_of_their_task_and_written_once():
    node = Driven()
    large = {str(number): bytes([number]) * 500_000 for number in range(4)}
    node.apply(SetLimits(), *(Enqueue(key, "mail", data, due=NOW + HOUR, time=NOW) for key, data in large.items()))
    restart(node)
    storage = node.state.tables.storage
    node.apply(ChangeTasks("hasten", time=NOW), ChangeTasks("cancel", "3"))
    assert node.ask(GetTasks()).get().queues[0].waiting == 3
    assert len(decode_tasks(node.ask(StateRead("tasks", pack(("", "", 0, 9)))).get(timeout=0))) == 4
    assert storage.largest < 1000

    node.apply(Work("mail", "n2", "p1", 2, 10.0, time=NOW))
    chunks, changes = map(list, node.state.begin_commit())
    assert sum(map(len, chunks)) + sum(len(value or b"") for _, value in changes) < 5000
    storage.change(changes)
    tasks = SharedState.restored(chunks, storage).tasks
    assert {task.id: task.arguments for task in tasks.running.values()} == {"0": large["0"], "1": large["1"]}
    assert tasks.records["2"].arguments == large["2"]
    assert sum(len(value) == 500_000 for _, value in rows_between(storage, b"", AFTER_ALL)) == 3


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.ci
def test_the_rules_are_the_same_when_all_arguments_have_rows_of_their_own(seed, monkeypatch):
    expected = StreamWithStores(seed).digests()
    for module in (arguments, records):
        monkeypatch.setattr(module, "MAX_INLINE", 0)
    stream = StreamWithStores(seed)
    assert stream.digests() == expected
    assert len(stream.state.tables.open(arguments.ARGUMENTS)) == sum(bool(task.arguments) for task in stream.state.tasks.records.values())


@pytest.mark.parametrize("newest", [False, True])
def test_a_list_takes_steps_and_has_a_task_once_that_changes_meanwhile(monkeypatch, newest):
    monkeypatch.setattr(reports, "STEP_BYTES", 2000)
    node = Driven()
    node.apply(SetLimits(), *(Enqueue(str(number), "mail", b"", label="" if number % 10 else "rare") for number in range(31)))
    answer = node.ask(StateRead("tasks", pack(("rare", "", 0, 9, "", newest))))
    assert not answer.done
    node.apply(ChangeTasks("cancel", "30" if newest else "0"))
    restart(node)
    node.run(5)
    assert [task.id for task in decode_tasks(answer.get(timeout=0))] == (["30", "20", "10", "0"] if newest else ["10", "20", "30", "0"])


# -- expiry -------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("elections", [False, True])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.ci
def test_values_with_any_times_to_live_expire_soon_and_never_early(seed, elections):
    rng = Random(seed)
    node = Driven("n1")
    ends = {}
    for step in range(600):
        if step < 300:
            key = str(rng.randrange(100))
            ttl = rng.choice((rng.uniform(0.01, 40), rng.uniform(30, 31), 10.0))
            node.do(PutStored("s", key, b"", BUDGET, ttl))
            ends[key] = node.time + ttl
        if elections and step % 40 == 39:
            restart(node)
            lead(node, step)
        node.run(rng.uniform(0.0, 0.4))
        for key, end in list(ends.items()):
            if node.state.stores.value("s", key) is None:
                assert node.time >= ends.pop(key)
            else:  # each new leader loses the time since the last record, which is at most two seconds
                assert node.time < end + (10 if elections else 1)
    assert not ends and {key[:1] for key, _ in restart(node).copy()} == {b"A", b"j"}  # Only the marks and the budget remain.


# -- reads of the storage -----------------------------------------------------------------------------------------------------------


def reads_of_a_node_with(count):
    """Return the reads so far after a start, the status, each query, an election and an expiry."""
    now = int(time.time() * 1000)
    node = Driven()
    node.apply(SetLimits(), Work("ended", "n2", "p", 1, 3600.0), PutStored("s", "a", b"", BUDGET, 5.0))
    for number in range(count):
        token = node.state.revision + 1
        node.apply(
            Enqueue(f"e{number}", "ended", b"", time=now),
            EndAttempt(f"e{number}", token, "succeeded" if number % 2 else "rejected", time=now),
            Enqueue(f"t{number}", "a", b"", time=now, priority=number % 2, expires=now + HOUR),
            Enqueue(f"k{number}", "a", b"", "key", time=now),
            Enqueue(f"d{number}", "a", b"", due=now + HOUR, time=now),
            PutStored("s", str(number), b"", BUDGET, 86_400.0 + number),
            AddPart("s", f"g{number}", "p", b"", BUDGET, 3600.0),
        )
    storage = restart(node)
    reads = [storage.reads]
    for message in (GetTasks(), *READS, Topology(term=2, leader_id="n1", leads=True)):
        assert node.ask(message).error is None
        reads.append(storage.reads)
    node.run(6)
    assert present(node, "a", "0") == ["0"]
    return [*reads, storage.reads]


def test_a_start_the_status_lists_an_election_and_an_expiry_read_no_more_rows_of_more_data():
    assert reads_of_a_node_with(300) == reads_of_a_node_with(100)


@pytest.mark.parametrize("seed", range(1, 5))
def test_a_thread_that_may_not_block_reads_no_rows(seed):
    node = Driven("n1")
    node.apply(SetLimits(), BeginTerm(1))
    node.commits = False
    node.ask(ProcessStarted("p1"))
    node.ask(WatchOwned("p1", Receiver()))
    stream = StreamWithStores(seed)
    for number in range(150):
        storage = restart(node)
        stream.state = node.state
        command = stream.draw() if number % 5 else PutKey("m", "a", b"")
        applied = node.core.progress.applied
        answer = LightFuture()
        storage.reads = 0
        node.may_block = False
        with suppress(CoterieError):
            node.core.receive(request(command), LightFuture())
        node.core.receive(READS[number % len(READS)], answer)
        node.core.apply([encode_command(*encode(command), b"origin-2", 0)])
        node.core.flush(own_thread=False)
        assert node.core.wake_at is not None and storage.reads == 0, command
        node.may_block = True
        if node.core.progress.applied == applied:
            assert not isinstance(command, PutKey)
            node.apply(command)
        node.run(0.3)
        answer.get(timeout=0)
