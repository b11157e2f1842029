"""What a node does about tasks: it begins new formats, and watches their processes."""

from __future__ import annotations

import msgpack
import pytest

from coterie.actors.errors import DiskFull, InvalidRequest, NoQuorum, Overloaded
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import presence
from coterie.state import commands
from coterie.state.commands import Granted, decode_result
from coterie.state.formats import PAUSE
from coterie.state.limits import SetLimits
from coterie.state.messages import BatchOfFormat7, NewTaskBatch, ProcessStarted, ReleaseEnded, TaskBatch, request
from coterie.state.tasks.commands import (
    HOOK_PREFIX,
    LEAVING,
    ChangeTasks,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    SetTaskPolicy,
    UpgradeTasks,
    Work,
)
from tests.support.cores.state_cores import Driven
from tests.support.cores.task_process import Upgraded

SERVERS = frozenset({"n1", "n2", "n3"})
NEW = [
    Enqueue("a", "mail", b"", priority=1),
    Enqueue("a", "mail", b"", headers={"tenant": "a"}),
    ChangeTasks("cancel", "a", force=True),
    Work(HOOK_PREFIX + "alert", "n1", "p", 1, 10.0),
]


def leader(known=SERVERS, behind=(), outdated=()):
    node = Driven("n1")
    set_members(node, known, behind, outdated)
    return node


def set_members(node, known=SERVERS, behind=(), outdated=()):
    reads = dict.fromkeys(outdated, 6) | dict.fromkeys(behind, 5)
    node.ask(Topology(term=1, leader_id="n1", leads=True, servers=SERVERS, makes=dict.fromkeys(known, True), reads=reads))


def send(node, command):
    return node.ask(request(command))


def test_a_new_cluster_begins_the_format_with_its_first_task_and_not_before():
    node = leader()
    node.run(60)
    assert not node.proposed
    send(node, Enqueue("a", "mail", b"", label="shop.mail")).get(timeout=0)
    assert node.state.tasks.records["a"].label == "shop.mail"


def test_a_first_task_is_overloaded_only_if_it_has_not_waited_through_an_election():
    node = Driven(leader="")
    node.commits = False
    before = node.ask(request(NEW[0], 3.0))
    node.run(2.9)
    node.ask(Topology(term=2, leader_id="n3"))
    after = node.ask(request(NEW[0], 0.5))
    node.run(1)
    assert (type(before.error), type(after.error)) == (NoQuorum, Overloaded)


@pytest.mark.parametrize("command", NEW)
def test_a_new_option_names_the_old_nodes_until_the_last_is_upgraded(command):
    node = leader(behind=("n2", "n3"))
    assert type(request(command)) is NewTaskBatch, "a node of version 0.2.0 must refuse it too"
    with pytest.raises(InvalidRequest, match=r"\(n2, n3\); nothing was changed"):
        send(node, command).get(timeout=0)
    assert not node.proposed
    set_members(node)
    send(node, command).get(timeout=0)
    assert command in node.proposed


def test_tasks_go_on_in_format_5_while_a_server_may_be_old():
    node, command = leader(behind=("n3",)), Enqueue("a", "mail", b"", label="shop.mail", headers={"sentry-trace": "1"})
    assert type(request(command)) is TaskBatch
    send(node, command).get(timeout=0)
    set_members(node, known=("n1", "n2"))
    waiting = send(node, NEW[0]._replace(id="b"))
    node.run(60)
    with pytest.raises(NoQuorum, match="the version of n3 is unknown"):
        waiting.get(timeout=0)
    assert {UpgradeTasks, SetTaskPolicy, SetLimits}.isdisjoint(map(type, node.proposed)) and list(node.state.tasks.records) == ["a"]
    set_members(node)
    assert node.state.format == 8


def test_format_6_lasts_while_a_node_runs_its_version():
    node, large = leader(outdated=("n3",)), Enqueue("b", "mail", bytes((1 << 20) + 1))
    send(node, NEW[0]).get(timeout=0)
    assert type(request(large)) is BatchOfFormat7, "a node of version 0.3.0 must refuse it too"
    with pytest.raises(InvalidRequest, match=r"more than 1 MiB \(n3\); nothing was changed"):
        send(node, large).get(timeout=0)
    assert node.state.format == 6
    set_members(node)
    node.run(PAUSE)
    send(node, large).get(timeout=0)
    assert (node.state.format, [task.id for task in sorted(node.state.tasks.records.values())]) == (8, ["a", "b"])


def test_a_leader_sets_the_policy_of_its_version():
    node = leader()
    node.apply(SetTaskPolicy(deaths=3))
    node.run(1)
    assert node.state.tasks.policy == SetTaskPolicy()


def test_a_node_records_no_start_of_an_attempt_in_format_5(tmp_path):
    presence.announce(tmp_path, "p")
    node = Driven(directory=tmp_path)
    node.apply(Work("mail", "n1", "p", 1, 10.0), Enqueue("a", "mail", b""))
    presence.note_begun("p", "a", node.state.tasks.running["a"].run.token)
    presence.withdraw("p")
    node.ask(ReleaseEnded("p"))
    assert NoteAttempt not in map(type, node.proposed) and not node.state.tasks.running


def test_a_process_can_leave_although_the_disk_is_full():
    node = leader()
    send(node, Work("mail", "n1", "p", 1, 10.0)).get(timeout=0)
    node.can_store = False
    with pytest.raises(DiskFull):
        send(node, Work("mail", "n1", "p", 2, 10.0))
    assert isinstance(decode_result(send(node, Work("mail", "n1", "p", LEAVING, 10.0)).get(timeout=0).outcomes[0]), Granted)


def test_a_process_whose_report_waits_for_a_quorum_is_not_taken_for_frozen():
    node = leader()
    node.ask(ProcessStarted("p"))
    send(node, Work("mail", "n1", "p", 1, 3600.0, timeout=1.0))
    send(node, Enqueue("a", "mail", b""))
    node.run(0.5)
    node.commits = False
    send(node, EndAttempt("a", node.state.tasks.running["a"].run.token, "succeeded"))
    node.run(5)
    assert {each.ending for each in node.proposed if isinstance(each, EndAttempt)} == {"succeeded"}


@pytest.mark.parametrize(("stops", "deaths"), [(True, 0), (False, 1)], ids=["it stops", "it dies"])
def test_a_stop_that_finds_no_quorum_is_no_death(tmp_path, caplog, stops, deaths):
    """When all replicas stop, the last one can't report anything."""
    presence.announce(tmp_path, "p")
    process = Upgraded()
    process.give("a")
    if stops:
        process.runner.leave()
    presence.withdraw("p")

    node = Driven(directory=tmp_path)
    node.apply(SetTaskPolicy(), Work("task", "n1", "p", 1, 10.0, retries=0, function="shop.task"), Enqueue("a", "task", b""))
    node.apply(NoteAttempt("a", node.state.tasks.running["a"].run.token, "begun"))
    node.ask(ReleaseEnded("p"))
    assert (node.state.tasks.records["a"].state, node.state.tasks.records["a"].deaths) == ("waiting", deaths)
    assert caplog.text.count("the task task (a) runs again, and may have been cut off") == stops


@pytest.mark.parametrize("label", ["shop.send", "é" * 255])
def test_a_labelled_task_has_the_same_bytes_and_value_on_the_fast_path(label: str) -> None:
    command = Enqueue("id", "celery:mail", b"data", due=5, time=5, label=label)
    assert commands.encode(command) == ("enqueue", msgpack.packb([1, *command[:13]]))
    assert commands.decode(*commands.encode(command)) == command
    assert commands.decode(*commands.encode(command), form=5) == command._replace(label="")
    with pytest.raises(InvalidRequest, match="label must have up to 255 characters"):
        commands.encode(command._replace(label="x" * 256))
