"""Run the scenarios under `raft/`, and compare their output with the files."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.scenarios.runner import FILES, Scenario, play, rewritten, steps


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario_produces_the_expected_output(path: Path) -> None:
    played = play(path)
    if os.environ.get("SCENARIOS_REWRITE"):
        path.write_text(rewritten(path, played))
        return
    for step, output in played:
        assert output == list(step.expected), f"{path.name}, line {step.line}: {step.text}"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_scenario_has_a_description_and_an_expected_output(path: Path) -> None:
    assert path.read_text().startswith("# ")
    assert any(step.expected for step in steps(path))


def test_scenarios_are_numbered_without_gaps() -> None:
    assert [path.name[:2] for path in FILES] == [f"{number:02}" for number in range(1, len(FILES) + 1)]


def test_an_unknown_step_is_an_error() -> None:
    with pytest.raises(ValueError, match="unknown step 'dance'"):
        Scenario().do("dance n1")
