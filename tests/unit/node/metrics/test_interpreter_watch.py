"""The node notices that threads of the application hold the Python interpreter."""

from __future__ import annotations

import pytest

from coterie.node.metrics.interpreter import WINDOW, InterpreterWaits, InterpreterWatch
from tests.support.waiting import eventually


def test_each_wait_is_measured() -> None:
    waits: list[float] = []
    watch = InterpreterWatch("n1", waits.append)
    try:
        eventually(lambda: len(waits) >= 2, within=60)
        assert min(waits) >= 0
    finally:
        watch.stop()


@pytest.mark.parametrize(
    ("wait", "processors", "count", "warns"),
    [
        pytest.param(0.006, 1.0, WINDOW, True, id="threads that compute"),
        pytest.param(0.006, 1.0, 5, False, id="threads that computed for a moment"),
        pytest.param(0.001, 1.0, WINDOW, False, id="short waits"),
        pytest.param(4.0, 1.0, 1, True, id="one call that holds the interpreter"),
        pytest.param(4.0, 0.1, WINDOW, False, id="a slow machine"),
    ],
)
def test_long_waits_give_a_warning_with_both_remedies(wait: float, processors: float, count: int, warns: bool) -> None:
    waits = InterpreterWaits("n1")
    for _ in range(count):
        waits.add(wait, processors)
    text = waits.warning()
    assert bool(text) == warns
    if warns:
        assert 'isolation="process"' in text and "switch_interval=0.0005" in text
