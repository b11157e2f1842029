"""What a node does about tasks: it sets their policy, and watches their processes."""

from __future__ import annotations

import msgpack
import pytest

from coterie.actors.errors import DiskFull, InvalidRequest
from coterie.actors.runtime import presence
from coterie.state import codec
from coterie.state.codec import decode_result
from coterie.state.commands import Granted
from coterie.state.messages import ProcessStarted, ReleaseEnded, request
from coterie.state.tasks.commands import (
    LEAVING,
    EndAttempt,
    Enqueue,
    NoteAttempt,
    SetTaskPolicy,
    Work,
)
from tests.support.cores.state_cores import Driven
from tests.support.cores.task_process import Upgraded


def send(node, command):
    return node.ask(request(command))


def test_a_leader_sets_the_policy_of_its_version():
    node = Driven("n1")
    node.apply(SetTaskPolicy(deaths=3))
    node.run(1)
    assert node.state.tasks.policy == SetTaskPolicy()


def test_a_process_can_leave_although_the_disk_is_full():
    node = Driven("n1")
    send(node, Work("mail", "n1", "p", 1, 10.0)).get(timeout=0)
    node.can_store = False
    with pytest.raises(DiskFull):
        send(node, Work("mail", "n1", "p", 2, 10.0))
    assert isinstance(decode_result(send(node, Work("mail", "n1", "p", LEAVING, 10.0)).get(timeout=0).outcomes[0]), Granted)


def test_a_process_whose_report_waits_for_a_quorum_is_not_taken_for_frozen():
    node = Driven("n1")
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
    assert codec.encode(command) == ("enqueue", msgpack.packb([1, *command[:13]]))
    assert codec.decode(*codec.encode(command)) == command
    assert codec.decode(*codec.encode(command), form=5) == command._replace(label="")
    with pytest.raises(InvalidRequest, match="label must have up to 255 characters"):
        codec.encode(command._replace(label="x" * 256))
