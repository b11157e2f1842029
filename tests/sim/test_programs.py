"""No attempt leaves a branch that has begun work, and each program that ends on 0.9.0 still ends.

With `strict=True`, no attempt leaves its path, no effect is wrong, and each unchanged program ends.

`python -m tests.sim.programs ID` repeats a program with all faults.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.sim.programs.bugs import BUGS, STRICT_BUGS, Bug
from tests.sim.programs.check import runs_of, runs_with_finish
from tests.sim.programs.grammar import Program, programs
from tests.sim.programs.strict_grammar import converted_programs, strict_programs

PARTS = 16


@pytest.fixture(autouse=True)
def _no_logs() -> Iterator[None]:
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


def check(chosen: list[Program], stride: int) -> None:
    for program in chosen:
        for run in runs_of(program, stride):
            assert not run.violation, str(run)


def test_a_few_programs_keep_their_branches_and_end() -> None:
    check(programs()[:40], stride=17)


@pytest.mark.ci
def test_further_programs_keep_their_branches_and_end() -> None:
    check(programs()[40:300], stride=17)


@pytest.mark.ci
def test_an_ask_that_is_no_longer_cancelled_gets_no_timeout_from_its_past() -> None:
    words = ('group(ask("a", "hangs", timeout=LIMIT), step("b", "refuses later"))\nfinally', '"works"')
    (program,) = (each for each in programs() if all(word in each.text for word in words))
    check([program], stride=1)


@pytest.mark.ci
@pytest.mark.parametrize("name", ["59120247", "7d7c7db8", "2577970b"], ids=["in a retry", "in a loop", "by a task group"])
def test_a_cancel_just_before_the_function_of_a_step_is_no_repeat(name: str) -> None:
    (program,) = (each for each in programs() if each.id == name)
    check([program], stride=1)


@pytest.mark.long
@pytest.mark.parametrize("part", range(PARTS))
def test_all_programs_keep_their_branches_and_end(part: int) -> None:
    check(programs()[part::PARTS], stride=11)


@pytest.mark.ci
@pytest.mark.parametrize("name", BUGS)
def test_the_programs_find_a_deliberate_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    find(BUGS[name], programs(), monkeypatch)


def test_a_few_strict_programs_keep_their_paths_and_end() -> None:
    check(strict_programs()[:24], stride=17)


def test_a_timer_that_spans_a_step_and_a_sleep_expires_again_in_a_retry() -> None:
    check(having(strict_programs(), 'step("a", "takes")\n        await sleep(2.5)', '"before a"', '"breaks"'), stride=11)


def test_a_timer_that_expires_only_because_a_replay_is_quick_stops_no_message() -> None:
    uncaught = 'step("a", "takes")\n    await step("keep a"'
    check(having(strict_programs(), uncaught, '"before a"', 'sleep(6.4)\n    await ask("b"'), stride=7)


@pytest.mark.ci
def test_further_strict_programs_keep_their_paths_and_end() -> None:
    check(strict_programs()[24:150] + converted_programs()[:40], stride=17)


@pytest.mark.long
@pytest.mark.parametrize("part", range(PARTS))
def test_the_programs_for_finish_keep_their_paths_and_end_with_strict(part: int) -> None:
    check(converted_programs()[part::PARTS], stride=23)


@pytest.mark.ci
@pytest.mark.parametrize("name", STRICT_BUGS)
def test_the_strict_programs_find_a_deliberate_bug(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    find(STRICT_BUGS[name], strict_programs(), monkeypatch)


@pytest.mark.parametrize(
    ("violation", "before", "after"),
    [
        ("paid twice", 'if coin():\n    await step("pay old"', ""),
        pytest.param("paid twice", "pay old", "pay new", marks=pytest.mark.ci),
        pytest.param("left the path", 'step("a"', 'step("x"', marks=pytest.mark.ci),
    ],
    ids=["a random branch", "a renamed step", "an added step"],
)
def test_the_strict_rules_fail_for_finish(violation: str, before: str, after: str) -> None:
    chosen = [each for each in having(strict_programs(), before) if after in each.deployed]
    assert any(run.violation.startswith(violation) for program in chosen for run in runs_with_finish(program))


def having(listed: list[Program], *words: str) -> list[Program]:
    chosen = [program for program in listed if all(word in program.text + "\n" for word in words)]
    assert chosen
    return chosen


def find(bug: Bug, listed: list[Program], monkeypatch: pytest.MonkeyPatch) -> None:
    chosen = having(listed, *bug.words)
    with monkeypatch.context() as patch:
        patch.setattr(bug.owner, bug.name, bug.value)
        found = next((run for program in chosen for run in runs_of(program) if run.violation.startswith(bug.violation)), None)
    assert found is not None
    assert not found.again().violation
