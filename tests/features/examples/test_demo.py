"""`make demo` as a newcomer sees it."""

from __future__ import annotations

import re
import signal
import sys

from tests.support.processes.commands import Program


def test_the_demo_shows_a_failover_in_80_columns() -> None:
    demo = Program(sys.executable, "-m", "examples.demo")
    try:
        assert demo.process.wait(200) == 0, demo.text
        ending = demo.wait_line("No order, state, timer or task was lost.")
    finally:
        demo.stop(signal.SIGINT)  # a kill would leave its hosts running
    assert max(map(len, demo.lines)) <= 80, demo.text
    assert all(line.endswith(".") for line in demo.lines if line), "no line is wrapped"
    assert demo.lines[-1] == ending
    assert sorted(re.findall(r"Warehouse on (n\d) has orders 1 to 200, in order", demo.text)) == ["n1", "n2", "n3"]
    (killed,) = re.findall(r"Kill the leader, (n\d)", demo.text)
    (finisher,) = re.findall(r"(n\d) has finished it", demo.text)
    assert finisher != killed
    (successor,) = re.findall(r"Billing has moved to (n\d), with the 100 orders in its state", demo.text)
    assert successor != killed
    answers = re.findall(r"Billing on (n\d) answers: (.*)\.", demo.text)
    assert answers == [(killed, "100 orders, 25,000 cents"), (successor, "200 orders, 50,000 cents")]
    assert "All 30 carts have their article, and each timer has fired once." in demo.text
    (filled,) = re.findall(rf"{killed} has run (\d+) of them", demo.text)
    (moved,) = re.findall(rf"(\d+) timers that {killed} had set have fired on other hosts", demo.text)
    assert 0 < int(moved) <= int(filled), demo.text
