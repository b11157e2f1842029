"""Publishing in the simulator, and planted bugs that it must find."""

from __future__ import annotations

from collections import Counter
from unittest import mock

import pytest

from coterie.actors.buffer.contract import BufferWrite
from coterie.actors.replication import ack_window
from coterie.actors.replication.ack_window import AllAcks, Window
from coterie.actors.replication.message_ids import LogClock
from coterie.actors.replication.state_machine import StateMachine
from tests.sim.acks_world import AllAcked
from tests.sim.handler_writes import HandlerWrite
from tests.sim.kernel import InvariantViolated
from tests.sim.publish_world import Publishing, PublishState
from tests.sim.raft_world import run
from tests.support.campaigns import share_of


@pytest.mark.campaign
@pytest.mark.parametrize("tens", range(3))
def test_every_record_keeps_its_seq_under_faults(tens):
    for seed in share_of(range(1000 + 10 * tens, 1010 + 10 * tens)):
        world = run(seed, application=Publishing)
        assert world.application.acknowledged, f"seed {seed} tested nothing"


def window_not_persisted(self):
    changes = self.machine.take_changes()
    self.buffer.write(BufferWrite(changes.batches, {}, dict(self.cursors), self.machine.applied))


def applied_ahead_of_the_batches(self):
    changes = self.machine.take_changes()
    self.buffer.write(BufferWrite(changes.batches[:-1], {}, {}, self.machine.applied, [r for _, r in changes.ids if r]))


def applied_not_written(self):
    changes = self.machine.take_changes()
    self.buffer.write(BufferWrite((), {}, dict(self.cursors), None, ()))
    del changes


def ids_not_checked(self, topic, records, first, index):
    return records, {}


def entries_applied_twice(self, index, term, batches, command=None, log_time=None):
    self.applied = (index, term)
    return [self._place(index, batch) for batch in batches if index % 7 or self._place(index, batch)]


def ids_lost_with_a_snapshot(self, next_seqs, applied, window, roster, id_blocks):
    become(self, next_seqs, applied, (), roster)


def log_time_of_a_fast_clock(self, now, term, reached):
    return max(reached, int(now * 100_000))


def leadership_not_checked_again(self):
    return True


become = StateMachine.become


@pytest.mark.parametrize(
    ("target", "name", "bug"),
    [
        (PublishState, "write", window_not_persisted),
        (PublishState, "write", applied_ahead_of_the_batches),
        (PublishState, "write", applied_not_written),
        (StateMachine, "_unique", ids_not_checked),
        (StateMachine, "apply", entries_applied_twice),
        (StateMachine, "become", ids_lost_with_a_snapshot),
        (LogClock, "read", log_time_of_a_fast_clock),
        (HandlerWrite, "still_leads", leadership_not_checked_again),
    ],
)
def test_the_simulator_finds_planted_bugs_of_publishing(target, name, bug):
    with mock.patch.object(target, name, bug):
        for seed in range(1000, 1060):
            try:
                run(seed, 3, Publishing)
            except InvariantViolated, AssertionError, ValueError, KeyError:  # KeyError: the bug requests compacted entries
                return
    pytest.fail(f"{bug.__name__} was not found")


# -- acks="all" ---------------------------------------------------------------------------------------------------------------------


def test_delivered_by_all_is_reported_only_when_all_nodes_delivered_the_record():
    seen = Counter()
    for seed in range(2000, 2012):
        seen += run(seed, application=AllAcked).kernel.seen
    for what in ("delivered by all", "not delivered by all in time", "queries of acknowledgements"):
        assert seen[what] > 50, f"{what}: the seeds tested nothing"


def silent_members_count_as_delivered(self, acked):
    for member in self.members:
        self.acked[member] = acked.get(member, 1 << 60)


def a_quorum_is_enough(self, groups):
    for group in groups:
        least = sorted(group.acked.get(member, 0) for member in group.members)[(len(group.members) - 1) // 2]
        group.acked = dict.fromkeys(group.members, least)
    settle(self, groups)


def acks_of_other_topics_count(self, topic):
    return {name: max(member.acked.values(), default=0) for name, member in self._members.items()}


def query_counts_as_acknowledgement(self, number, payload, error, leader, now):
    group, members = self._questions.get(number, (None, ()))
    answered = answer(self, number, payload, error, leader, now)
    if group is not None and group.held and error is None:
        group.heard(dict.fromkeys(members, group.asked_seq))
    return answered


settle, answer = AllAcks._settle, AllAcks.answered


@pytest.mark.parametrize(
    ("target", "name", "bug"),
    [
        (ack_window._Group, "heard", silent_members_count_as_delivered),
        (AllAcks, "_settle", a_quorum_is_enough),
        (Window, "acked", acks_of_other_topics_count),
        pytest.param(AllAcks, "answered", query_counts_as_acknowledgement, marks=pytest.mark.long),  # needs many seeds
    ],
)
def test_the_simulator_finds_planted_bugs_of_acks_all(target, name, bug):
    with mock.patch.object(target, name, bug):
        for seed in range(2000, 2060):
            try:
                run(seed, 3, AllAcked)
            except InvariantViolated, AssertionError:
                return
    pytest.fail(f"{bug.__name__} was not found")
