"""The `rate` of a function spaces the starts of its tasks in the whole cluster."""

from __future__ import annotations

import math
import random
from collections import deque
from functools import partial
from itertools import pairwise

import pytest

from coterie.actors.errors import CoterieError
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state.codec import encode
from coterie.state.durable.commands import BEGIN_FORMAT
from coterie.state.limits import SetLimits
from coterie.state.messages import request
from coterie.state.tasks.commands import AdvanceTasks, ChangeTasks, EndAttempt, Enqueue, Work
from tests.support.cores.state_cores import Driven
from tests.support.cores.task_state import HOUR, NOW, State

SECOND = 1_000_000  # An interval is in microseconds.


class Led(State):
    """Has a leader, and records when tasks start."""

    def __init__(self, form=FORMAT_15):
        super().__init__()
        self.time = NOW
        self.starts = []
        self.advances = 0
        self.do(SetLimits())
        self.apply(self.revision + 1, *encode(BEGIN_FORMAT[form]()))

    def do(self, command):
        result = super().do(command)
        if (queue := self.tasks.queues.get("mail")) is not None:
            self.starts += [self.time - NOW] * (queue.totals["started"] - len(self.starts))
        return result

    def fill(self, count, name="mail"):
        self.enqueue(*(f"{name}-{self.revision}-{each}" for each in range(count)), name=name)

    def lead(self, milliseconds, cycle=1):
        """Let time pass. The leader needs `cycle` milliseconds between two commands."""
        until = self.time + milliseconds
        while (due := max(self.time + cycle, self.tasks.advance_at)) <= until:
            self.time = math.ceil(due)
            self.advances += 1
            self.do(AdvanceTasks(self.time))
        self.time = until

    def gaps(self):
        return [later - earlier for earlier, later in pairwise(self.starts)]

    def most_in_a_second(self):
        return max(sum(first <= each < first + 1000 for each in self.starts) for first in self.starts)


@pytest.fixture
def state():
    return Led()


def test_starts_are_evenly_spaced_across_all_workers(state):
    for process in "pq":
        state.work(process, slots=50, interval=SECOND // 20, ahead=20)
    state.fill(100)
    state.lead(2000)
    assert set(state.gaps()[1:]) == {50}
    assert len(state.starts) == 41
    assert set(state.running.values()) == {"p", "q"}


@pytest.mark.parametrize("rate", [20, 40, 100, 1000])
def test_a_leader_that_takes_its_time_still_reaches_the_rate(state, rate):
    state.work(slots=10_000, interval=SECOND // rate)
    state.fill(3 * rate)
    state.lead(2000, cycle=30)
    assert 1.9 * rate <= len(state.starts) <= 2.05 * rate + 1
    assert state.most_in_a_second() <= 1.05 * rate + 1


@pytest.mark.parametrize("obstacle", ["pause", "slot", "idleness", "election"])
def test_nothing_saves_up_a_burst(state, obstacle):
    state.work(slots=0 if obstacle == "slot" else 50, interval=SECOND)
    if obstacle == "pause":
        state.do(ChangeTasks("pause"))
    if obstacle != "idleness":
        state.fill(10)
    if obstacle == "election":
        state.time += HOUR
    else:
        state.lead(HOUR)
    assert state.advances <= 1
    state.do(ChangeTasks("resume"))
    state.work(slots=50, interval=SECOND)
    state.fill(10)
    state.lead(3500)
    assert len(state.starts) == 4
    assert min(state.gaps()) >= 950


def test_a_retry_counts_and_no_task_is_reserved(state):
    state.work(slots=1, ahead=10, interval=SECOND // 1000)
    state.fill(20)
    state.lead(100)
    [task] = state.running
    state.work(slots=1, ahead=10, interval=SECOND)
    state.end(task, "raised")
    assert not state.running
    state.lead(1000)
    assert len(state.starts) == 2


def test_a_function_with_a_rate_gets_its_turn_in_a_busy_pool(state):
    state.work(name="other", pool="threads", pool_slots=1)
    state.work(pool="threads", pool_slots=1, interval=SECOND)
    state.fill(20, "other")
    state.fill(5)
    for _ in range(10):
        state.lead(300)
        state.end(*state.running)
    assert len(state.starts) == 3


def test_the_newest_worker_sets_the_rate_at_once(state):
    state.work("old", slots=50, interval=3600 * SECOND)
    state.fill(50)
    state.lead(1000)
    state.work("new", slots=50, interval=SECOND // 10)
    state.work("old", slots=49, interval=3600 * SECOND)
    state.lead(450)
    assert len(state.starts) == 6
    state.work("newest", slots=50)
    assert len(state.starts) == 50


def test_a_clock_that_is_set_back_stops_no_function(state):
    state.work(slots=50, interval=SECOND)
    state.fill(10)
    state.lead(500)
    state.time -= HOUR
    state.do(AdvanceTasks(state.time))
    state.lead(1500)
    assert len(state.starts) == 2


@pytest.mark.parametrize("seed", range(20))
def test_the_rate_holds_in_any_history_and_a_snapshot_has_all_of_it(state, seed):
    rng = random.Random(seed)
    state.work(slots=3, interval=SECOND // 20)
    state.fill(200)
    for _ in range(300):
        match rng.randrange(8):
            case 0:
                state.do(ChangeTasks(rng.choice(["pause", "resume", "resume"])))
            case 1:
                state.work(rng.choice("pq"), slots=rng.randrange(9), interval=SECOND // 20)
            case 2 | 3 | 4 if state.running:
                state.end(rng.choice(sorted(state.running)), rng.choice(["succeeded", "raised", "stopped"]))
            case _:
                state.lead(rng.randrange(120), cycle=rng.randrange(1, 30))
    assert min(state.gaps()) >= 37
    assert state.most_in_a_second() <= 21
    copy = State.restored(state.snapshot())
    assert copy.tasks.queues["mail"].rate == state.tasks.queues["mail"].rate
    assert copy.tasks.queues["mail"].workers["n1", "p"].interval == SECOND // 20


def test_format_14_ignores_a_rate_as_its_nodes_do():
    state = Led(FORMAT_14)
    state.work(slots=5, interval=SECOND)
    state.fill(5)
    assert len(state.starts) == 5


def test_a_node_registers_no_rate_before_format_15():
    node = Driven(form=FORMAT_14)
    reply = node.ask(request(Work("mail", "n1", "p", 1, 10.0, interval=SECOND)))
    node.run(30)
    with pytest.raises(CoterieError, match="nothing was changed"):
        reply.get(timeout=0)
    node.ask(request(Work("other", "n1", "p", 1, 10.0))).get(timeout=0)
    assert list(node.state.tasks.queues) == ["other"]


class Distant:
    """A leader whose commands, like those of its worker, take 5 to 30 ms to commit."""

    def __init__(self, latency, seconds=0.001, limit=0):
        self.node = Driven(leader="n1")
        self.node.wall = lambda: NOW / 1000 + self.node.time
        self.starts = {}
        self.latency = latency
        self._seconds = seconds
        self._rng = random.Random(0)
        self._log = deque()
        self._ends = deque()
        self.node.apply(Work("mail", "n1", "p", 50, 1000.0, limit=limit, interval=SECOND // 20))
        self.node.commits = False
        self.node.apply(*(Enqueue(f"mail-{each}", "mail", b"", time=self.now) for each in range(150)))

    @property
    def now(self):
        return round(NOW + 1000 * self.node.time)

    def _commit(self, apply, commands):
        self._log.append((self.node.time + self._rng.uniform(*self.latency) / 1000, partial(apply, commands)))

    def run(self, seconds):
        node = self.node
        for _ in range(round(1000 * seconds)):
            node.run(0.001)
            while node.held:
                self._commit(node.core.apply, node.held.pop(0)[0])
            while self._ends and self._ends[0][0] <= node.time:
                self._commit(node.apply, self._ends.popleft()[1])
            while self._log and self._log[0][0] <= node.time:
                self._log.popleft()[1]()
                node.settle()
                for task in node.state.tasks.running.values():
                    if task.id not in self.starts:
                        self.starts[task.id] = self.now
                        self._ends.append((node.time + self._seconds, EndAttempt(task.id, task.run.token, "succeeded", time=self.now)))

    def most_in_a_second(self):
        return max(sum(first <= each < first + 1000 for each in self.starts.values()) for first in self.starts.values())


@pytest.mark.parametrize("latency", [(5, 30), (30, 30)])
@pytest.mark.parametrize("others", [0, 200])
def test_slow_commits_reach_the_rate_also_while_other_tasks_fall_due(latency, others):
    leader = Distant(latency)
    leader.node.apply(*(Enqueue(f"other-{each}", "other", b"", due=leader.now + 10 * each, time=leader.now) for each in range(others)))
    leader.run(2)
    assert len(leader.starts) >= 39
    assert leader.most_in_a_second() <= 21


def test_commits_that_stall_save_up_no_burst():
    leader = Distant((5, 30))
    leader.node.apply(*(Enqueue(f"other-{each}", "other", b"", due=leader.now + 10 * each, time=leader.now) for each in range(300)))
    leader.run(0.3)
    leader.latency = 1000, 1000
    leader.run(0.1)
    leader.latency = 5, 30
    leader.run(2.1)
    assert 20 <= leader.most_in_a_second() <= 22
