"""No attempt leaves a branch that has begun work, and each program that ends on 0.9.0 still ends.

`python -m tests.sim.programs ID` repeats a program with all faults.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest

from tests.sim.programs.bugs import BUGS
from tests.sim.programs.check import runs_of
from tests.sim.programs.grammar import Program, programs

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
@pytest.mark.parametrize("name", ["59120247", "7d7c7db8"], ids=["in a retry", "in a loop"])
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
    bug = BUGS[name]
    chosen = [program for program in programs() if all(word in program.text + "\n" for word in bug.words)]
    with monkeypatch.context() as patch:
        patch.setattr(bug.owner, bug.name, bug.value)
        found = next((run for program in chosen for run in runs_of(program) if run.violation.startswith(bug.violation)), None)
    assert found is not None
    assert not found.again().violation
