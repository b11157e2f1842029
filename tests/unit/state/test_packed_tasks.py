"""The tasks of one request share a record, and each still has its own outcome."""

import attrs
import pytest

from coterie.actors.commands import proposals
from coterie.actors.commands.sessions import StateSessions
from coterie.actors.errors import Indeterminate
from coterie.proto.command import count_commands
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state.codec import decode_result, encode
from coterie.state.commands import NOTHING, Done, Refused, Taken
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.limits import SetLimits
from coterie.state.messages import MAX_BATCH, request_encoded
from coterie.state.state import SharedState
from coterie.state.tasks.commands import ChangeTasks, EndAttempt, Enqueue, Work
from coterie.state.tasks.scheduler import SHARE_PATIENCE
from coterie.state.tasks.steps import STEP_PREFIX
from tests.support.cores.state_cores import Driven

NOW = 1_800_000_000_000


def tasks(count, prefix="t", time=NOW, **more):
    return [Enqueue(f"{prefix}{number}", "mail", b"", time=time, **more) for number in range(count)]


def batch(commands):
    return request_encoded([encode(each) for each in commands], None)


def results(reply):
    return [decode_result(each) for each in reply.get(timeout=0).outcomes]


def send(node, commands):
    return results(node.ask(batch(commands)))


def work(node, *processes, slots=2, **more):
    node.apply(*[Work("mail", "n3", process, slots, 10.0, time=NOW, **more) for process in processes])


def ending(node, task_id, kind="succeeded", **more):
    return EndAttempt(task_id, node.state.tasks.running[task_id].run.token, kind, time=NOW, **more)


def states(node):
    return {task_id: task.state for task_id, task in node.state.tasks.records.items()}


def busy(node):
    return {process: count for (_, process), count in node.state.tasks.queues["mail"].busy.items()}


@pytest.mark.parametrize(("form", "records"), [(FORMAT_14, MAX_BATCH), (FORMAT_15, 1)])
def test_a_batch_is_one_record_from_format_15_on(form, records):
    node = Driven(form=form)
    node.commits = False
    reply = node.ask(batch(tasks(MAX_BATCH)))
    ((proposed, _),) = node.held
    assert (len(proposed), count_commands(proposed)) == (records, MAX_BATCH)
    assert node.core.apply(proposed) == MAX_BATCH
    assert results(reply)[-1] == Done(records)
    assert list(states(node).items()) == [(each.id, "waiting") for each in tasks(MAX_BATCH)]


def test_a_refused_task_fails_no_other_of_its_batch():
    node = Driven(limits=SetLimits(backlog_bytes=10_000))
    first, last = tasks(2)
    large = Enqueue("large", "mail", bytes(20_000), time=NOW)
    found = send(node, [first, large, first, first._replace(task="other"), last])
    assert [type(each) for each in found] == [Done, Refused, Done, Taken, Done]
    assert (found[0], found[2], found[4]) == (Done(1), NOTHING, Done(1))
    assert states(node) == {"t0": "waiting", "t1": "waiting"}


def test_an_invalid_command_fails_no_other_of_its_record():
    node = Driven()
    first, last = (encode(each)[1] for each in tasks(2))
    found = node.state.apply_all(1, "enqueue", [b"\xc0", first, b"\xc0", last])
    assert [type(decode_result(each)) for each in found] == [Refused, Done, Refused, Done]
    assert states(node) == {"t0": "waiting", "t1": "waiting"}


def test_a_retry_gets_each_first_result_although_most_tasks_were_refused():
    node = Driven(limits=SetLimits(backlog_bytes=2000))
    message = batch(tasks(MAX_BATCH))
    first = results(node.ask(message))
    assert [type(each) for each in first] == [Done] * 4 + [Refused] * (MAX_BATCH - 4)
    assert results(node.ask(attrs.evolve(message, again=True))) == first


@pytest.mark.parametrize("is_packed_first", [False, True])
def test_a_request_takes_effect_once_although_only_one_node_packs_it(is_packed_first):
    behind, current = Driven(form=FORMAT_14), Driven()
    behind.commits = current.commits = False
    message = batch(tasks(3))
    replies = [node.ask(message) for node in (behind, current)]
    log = [node.held[0][0] for node in (behind, current)]
    behind.state.apply(0, *encode(BEGIN_FORMAT[FORMAT_15]()))
    first, second = reversed(log) if is_packed_first else log
    for node in behind, current:
        node.core.apply(first)
        node.apply(*[ChangeTasks("delete", each.id) for each in tasks(3)])
        node.core.apply(second)
        assert states(node) == {}
    expected = [Done(1)] * 3 if is_packed_first else [Done(1), Done(2), Done(3)]
    assert [results(reply) for reply in replies] == [expected, expected]


def test_the_limit_of_the_sessions_counts_tasks(monkeypatch):
    monkeypatch.setattr(StateSessions, "max_rows", 25)
    node = Driven()
    for prefix in "abc":
        send(node, tasks(10, prefix))
    assert len(node.core.sessions) == len(list(node.core.sessions.rows())) == 20


def test_a_late_retry_of_accepted_work_gets_each_result_after_its_session_is_forgotten(monkeypatch):
    monkeypatch.setattr(StateSessions, "max_rows", 5)
    node = Driven()
    node.commits = False
    message = attrs.evolve(batch(tasks(3)), continues=True)
    first = node.ask(message)
    node.run(11)
    assert isinstance(first.error, Indeterminate)
    node.core.apply(node.held.pop()[0])
    node.commits = True
    send(node, tasks(5, "other"))
    assert node.core.sessions.find(message.session, 1) is None
    assert results(node.ask(attrs.evolve(message, again=True))) == [Done(1)] * 3


def test_the_window_and_a_pass_count_tasks(monkeypatch):
    monkeypatch.setattr(proposals, "WINDOW", 20)
    node = Driven()
    node.commits = False
    for prefix in "abc":
        node.ask(batch(tasks(10, prefix)))
    records = [record for held, _ in node.held for record in held]
    assert len(records) == 2
    assert node.core.apply(records, most=10) == 10
    assert len(states(node)) == 10


def test_tasks_that_start_at_once_write_no_row():
    node = Driven()
    work(node, "p", slots=4)
    node.state.apply_all(2, "enqueue", [encode(each)[1] for each in tasks(4)])
    assert (busy(node), node.state.take_written()) == ({"p": 4}, 0)


def test_in_format_14_a_task_that_starts_at_once_writes_the_rows_that_older_nodes_compare():
    worker = Work("mail", "n3", "p", 1, 10.0, time=NOW)
    written = []
    for commands in [worker, *tasks(1)], [*tasks(1), worker]:
        state = Driven(form=FORMAT_14).state
        for index, command in enumerate(commands, 1):
            state.apply(index, *encode(command))
        written.append(state.take_written())
    assert written[0] == written[1] != 0


def test_the_tasks_of_a_batch_start_by_priority_key_and_age():
    node = Driven()
    work(node, "p", slots=3)
    send(node, [*tasks(2, "key", order_key="k"), *tasks(3), *tasks(1, "urgent", priority=1)])
    assert list(node.state.tasks.running) == ["urgent0", "key0", "t0"]
    assert SharedState.restored(node.state.snapshot()).digest() == node.state.digest()
    send(node, [ending(node, each) for each in ("urgent0", "key0", "t0")])
    assert list(node.state.tasks.running) == ["key1", "t1", "t2"]


def test_each_ending_of_a_batch_has_its_own_effect():
    node = Driven()
    work(node, "p", "q", slots=3)
    send(node, tasks(6))
    success = ending(node, "t0", data=b"first")
    stale = ending(node, "t4")._replace(token=1)
    others = [ending(node, "t2", data=b"third"), ending(node, "t1"), ending(node, "t3", "rejected"), stale, ending(node, "t5", "stopped")]
    found = send(node, [success, success._replace(data=b"second"), *others])
    done = Done(node.state.revision)
    assert found == [done, NOTHING, done, done, done, NOTHING, done]
    assert states(node) == {"t0": "succeeded", "t1": "succeeded", "t2": "succeeded", "t3": "failed", "t4": "running", "t5": "running"}
    records = node.state.tasks.records
    assert (records["t0"].result, records["t2"].result, records["t5"].attempt) == (b"first", b"third", 2)
    assert node.state.tasks.open_bytes == records["t4"].size + records["t5"].size


def test_each_step_whose_task_succeeds_in_a_batch_gets_its_outcome():
    node = Driven()
    ended = []
    node.state.tasks.on_step_end = ended.append
    work(node, "p", slots=4)
    enqueued = [*tasks(1, "before"), *tasks(2, STEP_PREFIX), *tasks(1, "after")]
    send(node, enqueued)
    send(node, [ending(node, each.id) for each in enqueued])
    assert [task.id for task in ended] == [f"{STEP_PREFIX}0", f"{STEP_PREFIX}1"]
    assert states(node) == {"before0": "succeeded", "after0": "succeeded"}


def test_a_node_that_has_loaded_a_snapshot_gives_the_same_shares():
    node = Driven()
    work(node, "p", "q", ahead=128, share=20)
    loaded = SharedState.restored(node.state.snapshot())
    for state in node.state, loaded:
        state.apply_all(3, "enqueue", [encode(each)[1] for each in tasks(8)])
        assert state.tasks.queues["mail"].busy == {("n3", "q"): 8}


def test_a_quick_process_gets_tasks_until_it_has_its_share():
    node = Driven()
    work(node, "p", "q", ahead=128, share=20)
    send(node, tasks(8, "a"))
    send(node, tasks(8, "b"))
    assert busy(node) == {"q": 16}
    assert [task.run.reserved for task in node.state.tasks.running.values()] == [False] * 2 + [True] * 14
    send(node, tasks(8, "c"))
    assert busy(node) == {"q": 20, "p": 4}


def test_tasks_that_a_process_hands_back_go_to_all_free_slots_at_once():
    node = Driven()
    work(node, "p", "q", "r", "s", ahead=128, share=20)
    send(node, tasks(8))
    assert busy(node) == {"s": 8}
    work(node, "s")
    send(node, [ending(node, each.id, "stopped", cause="unstarted") for each in tasks(8)[2:]])
    assert busy(node) == {"p": 2, "q": 2, "r": 2, "s": 2}
    send(node, tasks(8, "later"))
    assert sorted(busy(node).values()) == [2, 2, 2, 10]


def test_a_process_that_is_late_gets_no_share():
    node = Driven()
    work(node, "p", "q", ahead=128, share=20)
    send(node, tasks(4, "a"))
    send(node, tasks(8, "b", time=NOW + SHARE_PATIENCE + 1))
    assert busy(node) == {"q": 4, "p": 8}


@pytest.mark.parametrize(
    ("form", "of_worker", "of_tasks", "expected"),
    [
        (FORMAT_14, {"ahead": 0}, {}, 4),
        (FORMAT_15, {"limit": 3}, {}, 3),
        (FORMAT_15, {"pool": "threads", "pool_slots": 1}, {}, 2),
        (FORMAT_15, {"timeout": 1.0}, {}, 4),
        (FORMAT_15, {}, {"expires": 2 * NOW}, 4),
        (FORMAT_15, {}, {"priority": 1}, 4),
    ],
)
def test_a_share_reserves_nothing_that_a_backlog_would_not(form, of_worker, of_tasks, expected):
    node = Driven(form=form)
    work(node, "p", "q", **{"ahead": 128, "share": 20, **of_worker})
    send(node, tasks(10, **of_tasks))
    assert [task.run.reserved for task in node.state.tasks.running.values()] == [False] * expected


@pytest.mark.parametrize("field", [{"module": "shop"}, {"call": bytes(8)}, {"id_lifetime": 1000}])
def test_a_snapshot_keeps_each_field_of_a_task_that_has_started_at_once(field):
    node = Driven()
    work(node, "p")
    send(node, tasks(2, **field))
    assert SharedState.restored(node.state.snapshot()).tasks.running == node.state.tasks.running
