"""A call that only waits leaves its process, unless it is likely to go on soon."""

import math
from itertools import pairwise
from types import SimpleNamespace

import pytest

from coterie.durable.turns.asks import BranchWork
from coterie.durable.turns.idling import ASK_PATIENCE, LONGEST_CHECK, LONGEST_LINGER, MANY_WAITS, PATIENCE, SHORT, STAY, Idling
from coterie.durable.turns.lingering import MAX_LINGERING, MAX_LINGERING_BYTES, Lingering
from coterie.durable.turns.tracked_wait import TrackedPhase
from coterie.state.durable.key_queries import HUNG
from coterie.state.durable.resting_callees import Rest

START = 64.0


def wait(due_in=math.inf, is_paused=False, has_left=False, is_aside=False, is_sleep=False):
    phase = TrackedPhase.PAUSED if is_paused else None
    start = SimpleNamespace(is_aside=is_aside)
    end = START + due_in
    return SimpleNamespace(next_time=end, earliest_end=end if is_sleep else -math.inf, phase=phase, has_left=has_left, start=start)


class Call:
    """Plays the waits, the turn and, for a coroutine, the branches of one call."""

    def __init__(self, only_wait=None, blocks=False, callees=None, work=BranchWork.NONE, is_crowded=False, may_leave=True):
        self.now = self.failing_since = START
        self.unfinished = [only_wait or wait()]
        self.paused = [each for each in self.unfinished if each.phase]
        self.blocks = blocks
        self.branches = None if blocks else self
        self.callees = callees
        self.work = work
        self.is_crowded = is_crowded
        self.may_leave = may_leave
        self.is_at_rest = True
        self.is_suspended = False
        self.left_after = self.healthy_after = None
        self.checks = []
        self.count = self.size = 1
        self.first_began_at = self.last_asked_at = START
        self.notices = []
        self.returns = 0
        self.idling = Idling(self, self, lambda: self.now)
        self.idling.begin(has_asks=callees is not None)

    def suspend_timeout(self, is_suspended):
        self.is_suspended = is_suspended

    def inspect(self, period):
        self.idling.take_work(period, self.work)

    def read_callees(self, then):
        then(self.callees)

    def follow_waits(self):
        pass

    def note_waiting(self):
        self.healthy_after = self.healthy_after or round(self.now - START, 3)

    def may_linger(self, size):
        return not self.is_crowded

    def note_lingering(self):
        self.notices.append(self.now - START)

    def note_return(self):
        self.returns += 1

    def leave_to_wait(self):
        self.left_after = round(self.now - START, 3)

    def run(self, until=60):
        while self.idling.check_at <= START + until:
            self.now = self.idling.check_at
            self.checks.append(self.now - START)
            self.idling.check()
        return self


@pytest.mark.parametrize(
    ("facts", "stay"),
    [
        ({}, PATIENCE),
        ({"blocks": True}, PATIENCE),
        ({"only_wait": wait(due_in=SHORT)}, PATIENCE),
        ({"only_wait": wait(due_in=SHORT / 2)}, 2 * SHORT),
        ({"only_wait": wait(due_in=SHORT / 2), "is_crowded": True}, PATIENCE),
        ({"only_wait": wait(is_aside=True), "blocks": True}, STAY),
        ({"only_wait": wait(is_aside=True), "blocks": True, "is_crowded": True}, SHORT),
        ({"only_wait": wait(is_paused=True)}, STAY),
        ({"only_wait": wait(is_paused=True, has_left=True)}, PATIENCE),
        ({"only_wait": wait(is_paused=True), "blocks": True}, PATIENCE),
        ({"callees": Rest.WAITING}, ASK_PATIENCE),
        ({"callees": Rest.FAILING}, STAY),
        ({"callees": Rest.FAILING, "blocks": True}, ASK_PATIENCE),
    ],
)
def test_a_call_leaves_at_the_first_check_after_its_stay(facts, stay):
    call = Call(**facts).run()
    assert call.left_after == round(call.checks[-1], 3) >= stay > max(call.checks[:-1], default=0)


@pytest.mark.parametrize(
    ("facts", "healthy_after", "is_suspended"),
    [
        ({"may_leave": False}, PATIENCE, True),
        ({"may_leave": False, "callees": Rest.WAITING}, ASK_PATIENCE, True),
        ({"may_leave": False, "callees": Rest.FAILING}, None, False),
        ({"may_leave": False, "only_wait": wait(is_paused=True)}, None, False),
        ({"callees": Rest.WORKING}, None, False),
        ({"work": BranchWork.SOME}, 33.64, True),  # This is the first check after `STAY`.
    ],
)
def test_a_call_that_stays_counts_as_healthy_only_if_nothing_works_or_fails(facts, healthy_after, is_suspended):
    call = Call(**facts).run()
    assert (call.left_after, call.healthy_after, call.is_suspended) == (None, healthy_after, is_suspended)
    assert (call.idling.check_at == math.inf) == (healthy_after is not None and not call.may_leave)
    assert call.idling.do_callees_wait == (call.callees in (None, Rest.WAITING))
    call.idling.end()
    assert (call.is_suspended, call.idling.check_at, call.idling.do_callees_wait) == (False, math.inf, False)


def test_the_checks_of_a_working_callee_become_rarer():
    assert Call(callees=Rest.WORKING).run(20).checks == [0.25, 0.5, 1, 2, 4, 8, 8 + LONGEST_CHECK, 8 + 2 * LONGEST_CHECK]


def test_a_call_leaves_only_once_the_cluster_has_all_its_work():
    call = Call()
    call.is_at_rest = False
    assert call.run(2.5 * PATIENCE).left_after is None
    call.is_at_rest = True
    assert call.run().left_after == round(3 * PATIENCE, 3)


@pytest.mark.parametrize("late", ["read_callees", "inspect"])
def test_an_answer_about_an_earlier_period_is_ignored(late):
    call = Call(callees=Rest.WAITING)
    asked = []
    setattr(call, late, asked.append)
    call.run()
    call.idling.end()
    call.idling.begin(has_asks=True)
    asked[0](Rest.WAITING) if late == "read_callees" else call.idling.take_work(asked[0], BranchWork.NONE)
    assert (call.left_after, call.healthy_after, call.is_suspended) == (None, None, False)


def with_many_waits(count=400, age=86_400, **facts):
    call = Call(**facts)
    call.count = count
    call.first_began_at = call.last_asked_at = START - age
    return call


@pytest.mark.parametrize(
    ("facts", "stay"),
    [
        ({"count": MANY_WAITS - 1}, PATIENCE),
        ({}, 100),
        ({"blocks": True}, 100),
        ({"callees": Rest.WAITING}, 100),
        ({"count": 20_000}, LONGEST_LINGER),
        ({"age": 3}, 6),
        ({"only_wait": wait(due_in=3600)}, 100),
        ({"only_wait": wait(due_in=3600, is_sleep=True)}, SHORT),
        ({"is_crowded": True}, PATIENCE),
        ({"callees": Rest.FAILING, "blocks": True}, ASK_PATIENCE),
    ],
)
def test_a_call_with_many_waits_lingers_for_a_limited_time(facts, stay):
    assert with_many_waits(**facts).run(2 * LONGEST_LINGER).left_after == stay


def test_a_call_that_lingers_never_looks_hung_and_leaves_once_it_is_unwanted():
    call = with_many_waits().run(90)
    assert max(later - earlier for earlier, later in pairwise([0, *call.notices, 90])) < HUNG
    call.is_crowded = True
    call.now = START + 90
    call.idling.reconsider()
    assert call.run(90).left_after == 90


@pytest.mark.parametrize(("asks_again", "left_after"), [(False, 110), (True, None)])
def test_a_call_that_lingers_reads_its_callees_again_only_after_a_new_ask(asks_again, left_after):
    call = with_many_waits(callees=Rest.WAITING).run(10)
    call.now = START + 10
    call.idling.end()
    call.callees = Rest.WORKING
    call.last_asked_at = call.now if asks_again else START
    call.idling.begin(has_asks=True)
    assert (call.returns, call.run(200).left_after) == (1, left_after)


def test_the_calls_that_linger_are_limited_in_number_and_bytes():
    places = Lingering()
    assert [places.admit(number, 1) for number in range(MAX_LINGERING + 1)] == [True] * MAX_LINGERING + [False]
    assert places.admit(0, MAX_LINGERING_BYTES)
    assert not places.admit(1, 1)
    places.release(0)
    assert places.admit(1, 1)
