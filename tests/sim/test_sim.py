"""A short run of the simulator.

Correct code passes, and every planted bug is found.
"""

from collections import Counter
from pathlib import Path

import pytest

from tests.scenarios.runner import FILES, play
from tests.sim.bugs import BUGS, planted
from tests.sim.coverage import missing
from tests.sim.kernel import InvariantViolated
from tests.sim.raft_world import RaftWorld, run
from tests.sim.smaller import smaller
from tests.support.campaigns import SHARE, share_of

SEEDS_FOR_A_BUG = 200


@pytest.mark.campaign
@pytest.mark.parametrize("tens", range(6))
def test_raft_keeps_its_guarantees_under_faults(tens: int) -> None:
    for seed in share_of(range(10 * tens, 10 * tens + 10)):
        run(seed)


def test_the_final_check_waits_until_a_restored_snapshot_is_in_the_log() -> None:
    """A campaign failed because the log was not reset yet."""
    run(2613, 5)


@pytest.mark.long
def test_forty_seeds_cover_almost_all_features_of_the_simulator() -> None:
    """A campaign covers the rare ones, and fails if one is missing."""
    seen: Counter[str] = Counter()
    for seed in range(100, 140):
        seen.update(run(seed).kernel.seen)
    assert len(missing("raft", seen)) <= 4, missing("raft", seen)


@pytest.mark.campaign
@pytest.mark.parametrize("bug", sorted(BUGS)[:: round(1 / SHARE)])
@pytest.mark.ci
def test_scenarios_or_the_simulator_find_each_planted_bug(bug: str) -> None:
    """Try the scenarios first, because they are fast."""
    with planted(bug):
        if any(_differs(path) for path in FILES if "snapshot" in bug or "snapshot" not in path.stem):
            return
        for seed in range(SEEDS_FOR_A_BUG):
            try:
                run(seed)
            except InvariantViolated, AssertionError:
                return
    pytest.fail(f"{bug} was not found in {SEEDS_FOR_A_BUG} seeds")


def _differs(path: Path) -> bool:
    """Return whether a scenario's output differs from its file."""
    try:
        return any(output != list(step.expected) for step, output in play(path))
    except AssertionError, ValueError, KeyError:
        return True


def test_a_raft_seed_always_gives_the_same_run() -> None:
    first, second = RaftWorld(7), RaftWorld(7)
    first.run()
    second.run()
    assert first.kernel.trace(400) == second.kernel.trace(400)
    assert first.kernel.steps == second.kernel.steps


def test_a_history_with_many_open_writes_is_decided() -> None:
    """An earlier checker tried skipped open writes too soon, and gave up."""
    run(212, 3)


def test_a_failing_run_is_reduced_to_fewer_faults() -> None:
    with planted("read_without_confirmation"):
        seed, world, problem = next(found for found in map(_failure, range(30)) if found is not None)
        small, reason = smaller(lambda: RaftWorld(seed), world, problem)
    assert isinstance(reason, InvariantViolated)
    assert len(small.chaos.injected) <= len(world.chaos.injected)


def _failure(seed: int) -> tuple[int, RaftWorld, Exception] | None:
    world = RaftWorld(seed)
    try:
        world.run()
    except InvariantViolated as problem:
        return seed, world, problem
    return None
