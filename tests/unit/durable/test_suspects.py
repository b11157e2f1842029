"""Suspects of a death run in ever smaller groups, and at last alone."""

import math

import pytest

from coterie.durable.turns.suspects import LONGEST_RUN, UNCOUNTED, Admission, Suspects, Suspicion, at_once
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.messages import Attempt, Message


def admitted(suspects, *deaths):
    admissions = [Admission(each) for each in deaths]
    for each in admissions:
        suspects.add(each, 0.0)
    return admissions


def test_groups_shrink_with_each_death():
    assert [sum(each.granted.done for each in admitted(Suspects(), *[deaths] * 100)) for deaths in range(5)] == [100, 64, 8, 1, 1]


def test_a_frequent_suspect_runs_alone_and_in_its_order():
    suspects = Suspects()
    first, frequent, left, last = admitted(suspects, 0, 3, 3, 0)
    assert (frequent.granted.done, last.granted.done) == (False, False)
    suspects.remove(left, 1.0)
    suspects.remove(first, 1.0)
    assert (frequent.granted.done, last.granted.done) == (True, False)
    suspects.remove(frequent, 2.0)
    assert last.granted.done


def test_a_suspect_that_hangs_holds_up_the_others_only_for_a_while():
    suspects = Suspects()
    _, second = admitted(suspects, 3, 3)
    assert suspects.wake_at == LONGEST_RUN
    suspects.advance(LONGEST_RUN)
    assert second.granted.done


@pytest.mark.parametrize(
    ("number", "fruitless", "pause"), [(UNCOUNTED, 2, 1), (UNCOUNTED, 5, 8), (UNCOUNTED, 10**6, 30), (2, 5, -math.inf)]
)
def test_a_message_whose_process_died_while_it_waited_leaves_its_callee_ever_more_time(number, fruitless, pause):
    ports = HolderPorts(lambda: 100.0, None, None)
    suspicion = Suspicion(fruitless, Attempt("", 7, number), ports, at_once, lambda then: None, lambda: None)
    assert [suspicion.inherit(Message(1, 0, "", seq, 0.0, b"")) for seq in (6, 7)] == [False, True]
    assert (suspicion.deaths, suspicion.wake_at(None)) == (number, 100 + pause)
    suspicion.clear()
    assert (suspicion.deaths, suspicion.wake_at(None), suspicion.announced) == (0, -math.inf, None)
