"""Accepted work is stored once, however late its node learns the outcome."""

import contextlib

import pytest

from coterie import Indeterminate, NoQuorum
from coterie.actors.commands.sessions import StateSessions
from coterie.actors.messages import Published
from coterie.proto.command import encode_command
from coterie.queues import Pipeline, Queue, continuing
from coterie.sdk.accepted import awaiting_outcomes
from coterie.state.commands import PutKey
from coterie.state.limits import SetLimits
from coterie.state.tasks.commands import Enqueue
from tests.support.cores.state_cores import Driven
from tools.earlier_formats import encode_in_earliest_format

ROWS = 256
WARNING = "may run twice"


@pytest.fixture(autouse=True)
def few_sessions(monkeypatch):
    monkeypatch.setattr(StateSessions, "max_rows", ROWS)


def started(limits):
    node = Driven()
    node.apply(limits)
    return node


class Outage:
    """A link to a node that applies nothing for an hour, from its first proposal on.

    Args:
        fate: That proposal is "lost", "committed", or also "confirmed" by the leader.
        recovery: By "replay", "snapshot" or "restart".
        others: The changes of other hosts during the outage.
    """

    def __init__(self, fate, recovery, others, **limits):
        self.fate = fate
        self.recovery = recovery
        self.others = others
        self.limits = SetLimits(**limits)
        self.node = started(self.limits)
        self.node.commits = False
        self.log = []

    def ask(self, message, block=True):
        answer = self.node.ask(message)
        while self.node.held:
            records, request = self.node.held.pop()
            self.node.ahead = 1
            if self.fate != "lost":
                self.log += records
            if self.fate == "confirmed":
                request.set(Published("state", 2, 2))
        if not answer.done:
            self.node.run(1200)
        return answer.get(timeout=0) if block else answer

    def recover(self):
        others = [
            encode_command(*encode_in_earliest_format(PutKey("m", "k", b"1")), b"origin-2", 0, f"s{number}", 1)
            for number in range(self.others)
        ]
        current = self.node if self.recovery == "replay" else started(self.limits)
        current.core.apply(self.log + others)
        if self.recovery == "snapshot":
            self.node.core.restore(current.core.progress.applied, current.state, current.core.sessions)
        else:
            self.node = current
        self.node.ahead = 0
        self.node.commits = True
        self.node.proposed.clear()

    def retry(self, attempt):
        for _ in range(3):
            with contextlib.suppress(Indeterminate):
                return attempt()
        self.recover()
        return attempt()

    def put(self, pipelined=False):
        """Send a next step, and return how often the log has it."""
        pipeline = Pipeline() if pipelined else None
        with continuing(), awaiting_outcomes(self.retry):
            Queue("steps", lambda: self, None).put(b"charge", pipeline=pipeline)
            if pipelined:
                self.retry(pipeline.flush)
        return len(self.log) + sum(isinstance(command, Enqueue) for command in self.node.proposed)


@pytest.mark.parametrize("pipelined", [False, True])
@pytest.mark.parametrize("fate", ["lost", "committed", "confirmed"])
@pytest.mark.parametrize(("recovery", "others"), [("replay", 2 * ROWS), ("snapshot", 10), ("restart", 10)])
def test_the_node_learns_the_outcome(fate, recovery, others, pipelined, caplog):
    assert Outage(fate, recovery, others).put(pipelined) == 1
    assert WARNING not in caplog.text


@pytest.mark.parametrize("pipelined", [False, True])
@pytest.mark.parametrize("recovery", ["snapshot", "restart"])
@pytest.mark.parametrize(("fate", "times", "warnings"), [("confirmed", 1, 0), ("lost", 1, 1), ("committed", 2, 1)])
def test_only_an_unknowable_write_is_repeated_with_a_warning(fate, times, warnings, recovery, pipelined, caplog):
    assert Outage(fate, recovery, 2 * ROWS).put(pipelined) == times
    assert caplog.text.count(WARNING) == warnings


def test_a_commit_proves_nothing_if_a_limit_may_have_refused_the_message(caplog):
    outage = Outage("confirmed", "snapshot", 2 * ROWS, task_names=1)
    outage.node.apply(Enqueue("id", "other", b""))
    assert outage.put() == 2
    assert WARNING in caplog.text


def test_a_refused_question_says_nothing_about_the_first_attempt():
    class Absent(Outage):
        def ask(self, message, block=True):
            if self.node.ahead:
                raise NoQuorum("the node is absent")
            return super().ask(message, block)

        def retry(self, attempt):
            for error in (Indeterminate, NoQuorum):
                with pytest.raises(error):
                    attempt()
            self.recover()
            return attempt()

    assert Absent("committed", "restart", 10).put() == 1
