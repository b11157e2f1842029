"""No attempt leaves its path, no effect is wrong, and each unchanged program ends.

A message that version 0.11.0 has left half done may also stop with `PathChanged`.
`python -m tests.sim.programs ID` repeats a program with all faults.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.state.durable.adoption import Adoption
from tests.sim.bugs import planted
from tests.sim.programs import adopted
from tests.sim.programs.adopted import AdoptedWorld, adopted_runs, adoption_programs
from tests.sim.programs.asked import asked_programs
from tests.sim.programs.bugs import BUGS
from tests.sim.programs.check import inspections_for, judged, runs_of
from tests.sim.programs.grammar import Program, failure_programs
from tests.sim.programs.path_grammar import path_programs
from tests.sim.programs.showing_world import ShowingWorld
from tests.sim.programs.waiting_grammar import waiting_programs
from tests.sim.programs.waiting_world import WaitingWorld

pytestmark = pytest.mark.usefixtures("no_logs")
PARTS = 16


def check(chosen: list[Program], stride: int) -> None:
    for program in chosen:
        for run in runs_of(program, stride):
            assert not run.violation, str(run)


def having(listed: list[Program], *words: str) -> list[Program]:
    chosen = [program for program in listed if all(word in program.text + "\n" for word in words)]
    assert chosen
    return chosen


def test_a_few_programs_keep_their_paths_and_end() -> None:
    check(failure_programs()[:24] + path_programs()[:24], stride=17)


@pytest.mark.ci
def test_further_programs_keep_their_paths_and_end() -> None:
    check(failure_programs()[24:200] + path_programs()[24:150], stride=17)


@pytest.mark.long
@pytest.mark.parametrize("part", range(PARTS))
def test_all_failing_programs_keep_their_paths_and_end(part: int) -> None:
    check(failure_programs()[part::PARTS], stride=23)


@pytest.mark.ci
def test_an_ask_leaves_a_letter_only_if_a_wait_ends_it_after_its_work() -> None:
    check(asked_programs()[:100], stride=17)


@pytest.mark.ci
def test_an_ask_that_is_no_longer_cancelled_gets_no_timeout_from_its_past() -> None:
    words = ('group(ask("a", "hangs", timeout=LIMIT), step("b", "refuses later"))\nfinally', '"works"')
    check(having(failure_programs(), *words), stride=1)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["59120247", "7d7c7db8", "2577970b"], ids=["in a retry", "in a loop", "by a task group"])
def test_a_cancel_just_before_the_function_of_a_step_is_no_repeat(name: str) -> None:
    (program,) = (each for each in failure_programs() if each.id == name)
    check([program], stride=1)


def test_a_timer_that_spans_a_step_and_a_sleep_expires_again_in_a_retry() -> None:
    check(having(path_programs(), 'step("a", "takes")\n        await sleep(2.5)', '"before a"', '"breaks"'), stride=11)


def test_a_timer_that_expires_only_because_a_replay_is_quick_stops_no_message() -> None:
    uncaught = 'step("a", "takes")\n    await step("keep a"'
    check(having(path_programs(), uncaught, '"before a"', 'sleep(6.4)\n    await ask("b"'), stride=7)


@pytest.mark.parametrize("words", ['create_task(nap("b", 45))', "branch()", 'gather(expect("a", 100), nap', 'group(expect("a", 100), nap'])
def test_a_call_misses_no_outcome_at_whichever_pass_of_its_loop_it_is_inspected(words: str) -> None:
    for program in having(waiting_programs(), words):
        for fault in inspections_for(program) if program.signals in ((), ((30.0, "unfit"), (60.0, 1))) else ():
            assert not (run := judged(WaitingWorld(program, fault).run())).violation, str(run)


@pytest.mark.ci
@pytest.mark.parametrize("words", ['expect("q"', "allow_cancel"])
def test_queues_of_signals_and_allowed_cancels_outlast_faults(words: str) -> None:
    check(having(waiting_programs(), words), stride=7)


@pytest.mark.ci
def test_a_show_changes_no_path_and_no_replay_takes_it_back() -> None:
    runs = [run for program in waiting_programs()[::29] for run in runs_of(program, 11, ShowingWorld)]
    assert [str(run) for run in runs if run.violation] == []
    assert any(len(run.world.attempts) > 1 and run.world.progress for run in runs)


@pytest.mark.ci
def test_a_show_in_a_replay_is_found() -> None:
    with planted("replay_shows_again"):
        assert any(run.summary == "taken back" for program in waiting_programs()[::29] for run in runs_of(program, 11, ShowingWorld))


@pytest.mark.ci
@pytest.mark.parametrize("name", BUGS)
def test_the_programs_find_a_deliberate_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    chosen = having([*path_programs(), *waiting_programs(), *failure_programs(), *asked_programs()], *bug.words)
    with monkeypatch.context() as patch:
        patch.setattr(bug.owner, bug.name, bug.value)
        found = next((run for program in chosen for run in runs_of(program) if run.violation.startswith(bug.violation)), None)
    assert found is not None
    assert not found.again().violation


@pytest.mark.ci
def test_half_done_messages_of_the_earlier_engines_end_or_stop(release: Path) -> None:
    runs = [run for runs in adopted_runs(release, adoption_programs()[:60], stride=15) for run in runs]
    for run in runs:
        assert not run.violation, str(run)
    assert {run.summary for run in runs} >= {"no options ended", "no options stopped", "finish ended", "strict ended"}


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "value", "service", "violation"),
    [
        ("_add_only_try", lambda self, entry: self._add_optional(entry, entry.id), "breaks", "repeated"),
        ("_failures_of", lambda *_: [], "refuses", "false alarm"),
    ],
    ids=["each wait is optional", "failures are lost"],
)
def test_the_adopted_programs_find_a_deliberate_bug(
    release: Path, name: str, value: object, service: str, violation: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = Program(f'try:\n    await step("a", "{service}")\nexcept Exception:\n    await step("undo", "works")', True)
    with monkeypatch.context() as patch:
        patch.setattr(Adoption, name, value)
        (runs,) = adopted_runs(release, [program])
    found = next(run for run in runs if run.summary == violation)
    assert not adopted.judged(AdoptedWorld(program, found.world.cut).run()).violation
