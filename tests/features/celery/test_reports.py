"""Warnings, tables, errors and logs speak to Celery's users of queues and messages."""

from __future__ import annotations

import io

import pytest
from click.testing import CliRunner
from rich.console import Console

from coterie import BatchFailed, ClusterStatus, InvalidRequest
from coterie.actors.management.requests import status_document
from coterie.actors.messages.status import with_warnings
from coterie.cli import commands, tables
from coterie.cli.output import OK, for_table, status_code
from coterie.state.commands import EndProcess
from coterie.state.limits import SetLimits
from coterie.state.tasks.base import TaskTrouble
from coterie.state.tasks.commands import AdvanceTasks, NoteAttempt, SetTaskPolicy
from coterie.state.tasks.reports import report
from coterie.testing import LocalCluster
from tests.support.cores.task_state import HOUR, NOW, State
from tests.support.waiting import TIMEOUT, eventually

MAIL = "celery:mail"


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(1) as local:
        yield local["n1"]


@pytest.fixture
def state():
    state = State()
    state.do(SetLimits())
    return state


def kill_workers(state, count, begun=True):
    for _ in range(count):
        state.work(name=MAIL, function="consumer")
        state.do(AdvanceTasks(NOW + HOUR))
        if begun:
            state.do(NoteAttempt("a", state.tasks.running["a"].run.token, "begun"))
        state.do(EndProcess("n1", "p", NOW))


def test_a_warning_names_the_queue_once_and_holds_up_no_deploy(state):
    state.enqueue("a", name=MAIL)
    (text,) = report(state, NOW + HOUR).warnings
    assert text.startswith("the task queue 'celery:mail': 1 message waiting")
    assert text.endswith("and no worker consumes from there; start a Celery worker with -Q, or check task_routes")
    assert status_code(status_document(with_warnings(ClusterStatus(True, 1, "n1", "", ()), [text])), work=False) == OK


def test_queues_share_no_warning_with_functions(state):
    for name in (*"abcd", *(f"celery:{each}" for each in "abcde")):
        state.work(name=name)
        state.enqueue(name, name=name)
        state.end(name, "rejected")
    assert [text.partition(";")[0] for text in report(state, NOW).warnings] == [
        "tasks of 4 functions ('a', 'b', 'c' and 1 more): 4 failed for good",
        "tasks of 5 queues ('celery:a', 'celery:b', 'celery:c' and 2 more): 5 messages failed for good",
    ]


def test_the_advice_for_a_message_that_kills_workers_suits_celery(state):
    state.enqueue("a", name=MAIL)
    kill_workers(state, 2)
    text = report(state, NOW).warnings[-1]
    assert "prefork pool" in text and "process=True" not in text
    kill_workers(state, 8)
    assert state.tasks.records["a"].error.startswith("10 workers in a row died while they held the message; look for a crash")


def test_format_7_stores_the_same_error_as_older_nodes():
    state = State()
    state.do(SetTaskPolicy())
    state.enqueue("a", name=MAIL)
    kill_workers(state, 10)
    assert state.tasks.records["a"].error.startswith("its process died under it 10 times in a row; give it process=True")


def test_each_death_of_a_worker_that_had_the_message_is_logged(state):
    state.enqueue("a", name=MAIL)
    kill_workers(state, 2, begun=False)  # a redelivery that has not begun never reaches Celery
    kill_workers(state, 1)
    texts = [each.text for each in state.changes if isinstance(each, TaskTrouble)]
    assert texts == ["will be redelivered: its process on n1 died during the attempt (process p)"] * 2


def test_the_node_logs_a_message_that_is_handed_back(cluster, caplog):
    caplog.set_level("INFO", "coterie")
    cluster.queue("scans").put(b"SECRET", id="scan-1", label="shop.scan")
    with cluster.consumer() as consumer:
        consumer.add("scans")
        consumer.get(TIMEOUT).release()
        consumer.get(TIMEOUT).ack()
    (text,) = eventually(lambda: [each for each in caplog.messages if "scan-1" in each])
    assert text.startswith("the message scan-1 of 'shop.scan' in the queue 'scans' will be redelivered: its worker has handed it back")


def test_a_refusal_names_the_queue(cluster):
    cluster.queue("other").put(b"", id="taken")
    text = "the message 'shop.send' for the queue 'celery:mail': id='taken'"
    with pytest.raises(InvalidRequest, match=text):
        cluster.queue(MAIL).put(b"", id="taken", label="shop.send")
    with pytest.raises(BatchFailed, match=text), cluster.batch():
        cluster.queue(MAIL).put(b"", id="taken", label="shop.send")


def test_the_commands_answer_with_queues_and_messages(cluster):
    def run(*arguments):
        return CliRunner().invoke(commands, ["tasks", *arguments, "--addr", cluster.ref.addresses()["http"], "--output", "table"]).output

    for message_id in ("held", "second", "third"):
        cluster.queue("celery:orders").put(b"", id=message_id)
    with cluster.consumer() as consumer:
        consumer.add("celery:orders")
        consumer.get(TIMEOUT)
        assert run("cancel", "--all", "--name", "celery:orders") == "2 messages cancelled\n"
        assert run("cancel", "held") == "held: a worker holds this message, and may still run it; use Celery's revoke to stop it\n"
    assert run("resume", "--all") == "all queues: resumed\n"
    assert "there is no task or queue with the name 'orders'" in run("pause", "orders")


def printed(view, document):
    console = Console(file=io.StringIO(), width=80)
    console.print(view(for_table(document)))
    return [" ".join(line.split()) for line in console.file.getvalue().splitlines()]


def test_the_table_has_each_queue_once_with_its_workers():
    counts = {
        "Waiting": 0,
        "Oldest": None,
        "Delayed": 0,
        "Running": 0,
        "Failed": 0,
        "Workers": 7,
        "Paused": False,
        "Overdue": 0,
        "Frozen": 0,
    }
    name = "celery:shop/notifications"
    queues = [{"Name": name, "Queue": name, **counts}, {"Name": "scan", "Queue": "default", **counts}]
    assert printed(tables.queues_view, {"Tasks": queues}) == [
        "task waiting oldest delayed running failed workers",
        "scan 0 0 0 0 7",
        "queue waiting oldest delayed unacked rejected workers",
        f"{name} 0 0 0 0 7",
    ]


def test_a_message_is_shown_with_its_task_and_its_queue():
    message = dict.fromkeys(("run", "ended", "key", "arguments", "result", "error", "due", "enqueued"))
    message |= {"id": "a", "name": MAIL, "queue": MAIL, "function": "shop.send", "state": "waiting", "attempts": 0}
    assert printed(tables.task_view, message)[1:3] == ["task shop.send", "queue celery:mail"]
