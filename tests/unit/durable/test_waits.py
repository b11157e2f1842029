"""How long an outcome waits for an earlier one that the repeat doesn't ask for."""

import math

import pytest

from coterie.durable.turns.asks import RUN, StepResult, StepStart
from coterie.durable.turns.commits import Batch
from coterie.durable.turns.replay import Replay
from coterie.durable.turns.waits import Waits
from coterie.state.durable.commands import Output, Recorded
from coterie.state.tables import text_key

RESULT = Output("reply", "", b"1")


class Repeat:
    """The turn of a coroutine, whose stored steps took these seconds, in this order."""

    repays_asks = False

    def __init__(self, **took):
        self.now = 0.0
        self.got = {}
        self._batch = Batch(0.0)
        steps = enumerate(took.items(), 1)
        journal = [Recorded(text_key("step", name), b"", b"", b"", "", name, 1, order, took=seconds) for order, (name, seconds) in steps]
        self.replay = Replay((), journal)
        self.waits = Waits(self, lambda: self.now, None, self.replay, blocks=False)

    def batch(self):
        return self._batch

    def read_outcome(self, wait):
        wait.answer(RESULT)

    def follow_waits(self):
        if self.waits.held:
            self.got |= {wait.name if isinstance(wait, StepStart) else wait.start.name: self.now for wait in self.waits.held}
            self.waits.release()

    def step(self, name, task=""):
        wait = StepStart(name)
        wait.task = task
        self.waits.add(wait, is_closing=False, is_limited=True)
        return wait

    def wait(self, until=math.inf):
        while self.waits.wake_at < until:
            self.now = max(self.now, self.waits.wake_at)
            self.waits.flush()
        if until < math.inf:
            self.now = until


@pytest.mark.parametrize(("took", "waits"), [(0.01, 0.25), (0.7, 0.7), (60, 2)])
def test_an_outcome_waits_as_long_as_it_took_within_limits(took, waits):
    repeat = Repeat(skipped=0, pay=took)
    repeat.step("pay")
    repeat.wait()
    assert repeat.got == {"pay": waits}


def test_other_tasks_do_not_extend_the_wait():
    others = {f"other {number}": 0.01 for number in range(15)}
    repeat = Repeat(skipped=0, pay=0.3, **others)
    for name in ("pay", *others):
        repeat.step(name)
        repeat.wait(repeat.now + 0.1)
    assert repeat.got["pay"] == pytest.approx(0.3)


def test_the_time_that_a_new_step_runs_counts_as_waiting():
    repeat = Repeat(skipped=0)
    wait = repeat.step("pay")
    wait.answer(RUN)
    repeat.wait(0.8)
    repeat.waits.end_step(StepResult(wait), RESULT)
    repeat.batch().waiters.pop()(True)
    repeat.wait()
    assert repeat.got == {"pay": 0.8}


def test_the_waits_for_a_skipped_loop_do_not_add_up():
    repeat = Repeat(**{f"{leg} {number}": 0.02 for number in range(10) for leg in ("skipped", "pay")})
    for number in range(10):
        repeat.step(f"pay {number}")
        repeat.wait()
    assert repeat.got["pay 9"] == pytest.approx(0.25 + 9 * 0.02)


@pytest.mark.parametrize(
    ("delay", "task", "departure"),
    [(1, "other", ""), (3, "same", ""), (3, "other", "the step 'b'")],
    ids=["in time", "no race", "overtaken"],
)
def test_a_repeat_departs_if_an_outcome_overtakes_that_of_another_task(delay, task, departure):
    repeat = Repeat(a=0.1, b=5)
    repeat.step("b", "same")
    repeat.wait(delay)
    repeat.step("a", task)
    repeat.wait()
    assert (set(repeat.got), repeat.replay.departure) == ({"a", "b"}, departure)
