"""The checks of the campaign with actors find the violations that they are for."""

from collections import defaultdict
from dataclasses import asdict
from types import SimpleNamespace

import pytest

from tests.chaos.bank.accounts import Book, Entry, Transfer
from tests.chaos.bank.checks import check


def one_transfer(name: str = "a/0") -> SimpleNamespace:
    entries = [
        Entry("first", 1, name, received=100, sent=90, balance=10, token=2),
        Entry("second", 1, name, received=90, sent=70, balance=20, token=3),
        Entry("third", 1, name, received=70, sent=65, balance=5, token=4),
        Entry("first", 2, name, received=65, sent=0, balance=75, token=5),
    ]
    history = defaultdict(list, sent=[["c1", name, 100, asdict(entries[0])]])
    history["audit first"].append(["c1", asdict(Book(1, 10)), 1.0, 2.0])
    books = {"first": Book(2, 75), "second": Book(1, 20), "third": Book(1, 5)}
    return SimpleNamespace(history=history, entries=entries, hops=[Transfer(name, 70)], books=books)


VIOLATIONS = {
    "accounts hold 101": lambda run: run.books.update(third=Book(1, 6)),
    "doesn't follow": lambda run: run.entries.append(run.entries[1]),
    "but its state is": lambda run: run.entries.pop(),
    "a replaced instance": lambda run: vars(run.entries[3]).update(token=1),
    "changed on its way": lambda run: vars(run.entries[2]).update(received=71, sent=66),
    "didn't go around once": lambda run: vars(run.entries[2]).update(transfer="a/1"),
    "records of the hop": lambda run: run.hops.append(run.hops[0]),
    "the reply": lambda run: run.history["sent"][0][-1].update(sent=91),
    "never stored": lambda run: run.history["audit first"][0][1].update(balance=11),
    "stale state": lambda run: run.history["audit first"].append(["n1", asdict(Book()), 3.0, 4.0]),
    "overtook": lambda run: vars(run).update(vars(one_transfer("a/1"))),
}


@pytest.mark.parametrize("text", VIOLATIONS)
def test_the_checks_accept_a_good_run_and_refuse_a_bad_one(text):
    run = one_transfer()
    check(**vars(run))
    VIOLATIONS[text](run)
    with pytest.raises(AssertionError, match=text):
        check(**vars(run))
