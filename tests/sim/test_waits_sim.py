"""Short runs of the `waits` world and of the programs that wait.

Correct code passes, and every planted bug breaks the rule that it should.
`python -m tests.sim.programs ID` repeats a program with all faults.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.sim.bugs import planted
from tests.sim.finding import find
from tests.sim.programs.check import judged, runs_of
from tests.sim.programs.grammar import Program, Script
from tests.sim.programs.waiting_grammar import waiting_programs
from tests.sim.programs.waiting_world import REPLACEMENT, WaitingWorld
from tests.sim.programs.world import Fault
from tests.sim.state.wait_bugs import BROKEN
from tests.sim.state.wait_world import run
from tests.support.campaigns import share_of

SEEDS_FOR_A_BUG = range(1, 400)
# These seeds only shorten the search.
LIKELY_SEEDS = {
    "due_time_restarts": 4,
    "late_signal_counts": 10,
    "timely_signal_is_late": 2,
    "unfit_value_is_dropped": 3,
    "now_moves_in_a_replay": 2,
    "taken_value_stays": 4,
    "wait_takes_two_values": 4,
    "allow_cancel_lifts_nothing": 4,
    "allow_cancel_lifts_later_refusals": 10,
    "attempt_timeout_is_ignored": 5,
    "step_ends_before_its_task": 2,
    "work_overtakes_a_stopped_task": 10,
}
PAYS = 'outcome = await expect("a", 100)\nawait step(f"pay {outcome}", "breaks")'
# For each bug, this has the rule that it breaks in a program, and that program's text and signals.
PROGRAMS_FOR_BUGS: dict[str, tuple[str, str, Script]] = {
    "leaving_misses_an_outcome": ("asleep", PAYS, ()),
    "due_time_restarts": ("late", 'await nap("a", 0.5)\nawait step("b", "works")', ()),
    "wait_ends_early": ("early", PAYS, ()),
    "unfit_value_is_dropped": ("signal", PAYS, ((99.999, "text"),)),
    "timely_signal_is_late": ("signal", PAYS, ((50.0, 1), (50.0, 1))),
    "now_moves_in_a_replay": ("other time", PAYS, ((0.0, 1),)),
    "signals_outlast_their_message": ("rows", PAYS, ((0.0, 1),)),
}


@pytest.fixture
def _no_logs() -> Iterator[None]:
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.mark.ci
@pytest.mark.usefixtures("_no_logs")
def test_some_programs_wait_rightly_and_end() -> None:
    for program in waiting_programs()[:60]:
        for each in runs_of(program, stride=11):
            assert not each.violation, str(each)


@pytest.mark.usefixtures("_no_logs")
def test_a_dropped_value_moves_no_time_that_another_branch_reads() -> None:
    text = 'await gather(expect("a", 100), patient(ask("b", "sleeps", timeout=45)))\nawait step("c", "works")'
    program = Program(text, True, signals=((30.0, "unfit"),))
    assert not (found := judged(WaitingWorld(program, Fault("bug", 1)).run())).violation, str(found)


@pytest.mark.usefixtures("_no_logs")
def test_a_value_that_replaces_an_early_unfit_one_counts_with_a_timeout_of_zero() -> None:
    program = Program('await expect("a", 0)', False, signals=())
    found = judged(WaitingWorld(program, Fault("signals and crash", 1)).run())
    assert not found.violation, str(found)
    assert found.world.attempts[-1].waits[0].result == REPLACEMENT


@pytest.mark.ci
@pytest.mark.usefixtures("_no_logs")
@pytest.mark.parametrize("bug", PROGRAMS_FOR_BUGS)
def test_the_programs_find_each_planted_bug(bug: str) -> None:
    rule, text, signals = PROGRAMS_FOR_BUGS[bug]
    (program,) = (each for each in waiting_programs() if (each.text, each.signals, each.is_async) == (text, signals, False))
    with planted(bug):
        found = next((each for each in runs_of(program) if each.violation.startswith(f"{rule}:")), None)
    assert found is not None
    assert not found.again().violation


@pytest.mark.ci
@pytest.mark.campaign
def test_each_call_waits_rightly_and_ends_once() -> None:
    for seed in share_of(range(1, 9)):
        run(seed)


@pytest.mark.ci
@pytest.mark.parametrize("bug", BROKEN, ids=lambda bug: bug.__name__)
def test_the_simulator_finds_each_planted_bug(bug) -> None:
    seed = find(bug.__name__, BROKEN[bug], run, (LIKELY_SEEDS.get(bug.__name__, 1), *SEEDS_FOR_A_BUG))
    run(seed)  # The seed passes without the bug.


@pytest.mark.ci
def test_a_cancel_that_lands_on_the_loser_of_a_race_reaches_the_next_wait() -> None:
    run(12)


@pytest.mark.long
def test_a_seed_always_gives_the_same_run() -> None:
    first = run(10).kernel
    second = run(10).kernel
    assert (first.steps, first.trace(400)) == (second.steps, second.trace(400))
