"""Maintenance keeps format 10, and the tasks that actors have enqueued."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.actors.errors import InvalidRequest
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.delete_actor import delete_actor
from coterie.node.maintenance.pending import pending_work
from coterie.node.maintenance.salvage.build import build
from coterie.node.maintenance.stopped import stopped_node
from coterie.state.commands import Acquire
from coterie.state.durable.commands import Checkpoint, DeleteActor, RegisterActor, SendMail
from coterie.state.durable.messages import Mail, Output
from coterie.state.tasks.commands import Enqueue
from tests.support.cores.salvaging import NOW, History, contents, damage, state_in
from tests.support.cores.stored import rows
from tools.earlier_formats import encode_in_earliest_format

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]


def task(name: str) -> Output:
    return Output("enqueue", "pack", encode_in_earliest_format(Enqueue(name, "pack", name.encode(), time=NOW))[1])


def history_with_tasks() -> History:
    """One task waits in the stored outbox. A later checkpoint has another."""
    history = History(last=[task("stored-task")])
    history.checkpoint(b'{"total":111}', 3, task("replayed-task"))
    history.send_outbox()
    return history


@pytest.mark.parametrize("row", [(b"A",), (b"X",), (b"O", b"stored-task")])
def test_a_salvage_keeps_the_format_and_names_a_lost_task(tmp_path: Path, row: tuple[bytes, ...]) -> None:
    history = history_with_tasks()
    path = history.store(tmp_path / "n1")
    assert not inspect(path).damage
    damage(path, *row)
    assert inspect(path).damage
    (new := tmp_path / "new").mkdir()
    losses = build(path, path / "buffer", new)
    assert not inspect(new).damage
    assert b"A" in dict(rows(new, "buffer", "rows 0"))
    with state_in(new) as state:
        assert state.format == 10
        missing = contents(history.state).keys() - contents(state).keys()
        assert missing == ({("tasks", "pack", "stored-task")} if row[0] == b"O" else set())
    assert [(loss[0], "task" in loss[3]) for loss in losses] == ([("outbox", True)] if row[0] == b"O" else [])


def test_a_restore_lists_the_tasks_of_replayed_checkpoints(tmp_path: Path) -> None:
    with stopped_node(history_with_tasks().store(tmp_path / "n1"), None) as node:
        assert pending_work(node.buffer, (), NOW).tasks["pack"] == {"running": 0, "waiting": 2, "delayed": 0}


def test_no_replica_deletes_an_actor_by_itself(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="not a cluster by itself"):
        delete_actor(history_with_tasks().store(tmp_path / "n1", voters=3), None, "billing")


def test_a_salvage_numbers_messages_as_before_although_an_actor_was_deleted(tmp_path: Path) -> None:
    class WithDeletion(History):
        def before_commit(self) -> None:
            self.do(RegisterActor("reused"), DeleteActor("reused"))

    history = WithDeletion(last=[task("stored-task")])
    history.do(RegisterActor("reused"), SendMail("reused", [Mail(b"1", None, b"", 0)]), Acquire("coterie.on/reused", "n1", "p", 2, 10))
    actors = history.state.actors
    history.do(Checkpoint("reused", actors.holder("reused").token, actors["reused"].revision, b"1", 1, {}, {}, [], "letters"))
    assert not actors.mail("reused", 0).messages
    path = history.store(tmp_path / "n1")
    damage(path, b"X")
    (new := tmp_path / "new").mkdir()
    assert not build(path, path / "buffer", new)
    with state_in(new) as state:
        assert state.actors.state_of("reused") == b"1"
        assert not state.actors.mail("reused", 0).messages
