"""Compares what the senders saw, what the accounts published, and their final states.

Each function raises AssertionError for a violation.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from itertools import pairwise
from typing import Any

from tests.chaos.bank.accounts import ACCOUNTS, FIRST, SECOND, Book, Entry, Transfer
from tests.chaos.remote_checks import History


def check(history: History, entries: list[Entry], hops: list[Transfer], books: dict[str, Book]) -> None:
    paid = sum(cents for _, _, cents, _ in history["sent"])
    held = sum(book.balance for book in books.values())
    assert held == paid, f"the senders paid {paid} cents, but the accounts hold {held}"
    for account in ACCOUNTS:
        states = replay([entry for entry in entries if entry.account == account])
        assert states[-1] == books[account], f"the entries of {account} give {states[-1]}, but its state is {books[account]}"
        check_audits(history[f"audit {account}"], states)
    check_transfers(history["sent"], entries)
    check_order(entries)
    passed = [Transfer(entry.transfer, entry.sent) for entry in entries if entry.account == SECOND]
    assert hops == passed, f"the {len(hops)} records of the hop differ from the {len(passed)} transfers that were passed on"


def replay(entries: list[Entry]) -> list[Book]:
    """Return each state that an account has had, by its number of entries."""
    states = [Book()]
    for entry in entries:
        states.append(Book(len(states), states[-1].balance + entry.received - entry.sent))
        assert Book(entry.number, entry.balance) == states[-1], f"{entry} doesn't follow from {states[-2]}"
    for before, entry in pairwise(entries):
        assert before.token <= entry.token, f"a replaced instance stored {entry} after {before}"
    return states


def check_audits(audits: list[list[Any]], states: list[Book]) -> None:
    """Check that each audit saw a stored state, and none older than an earlier audit did."""
    for worker, book, began, _ in audits:
        count = book["entries"]
        assert states[count : count + 1] == [Book(**book)], f"{worker} saw {book}, which was never stored"
        assert all(other["entries"] <= count for _, other, _, ended in audits if ended < began), f"{worker} saw the stale state {book}"


def check_transfers(sent: list[list[Any]], entries: list[Entry]) -> None:
    """Check that each transfer went around once, and that its reply is its first entry."""
    ways = defaultdict(list)
    for entry in entries:
        ways[entry.transfer].append(entry)
    for _, name, cents, reply in sent:
        way = ways.pop(name, [])
        assert tuple(entry.account for entry in way) == (*ACCOUNTS, FIRST), f"{name} didn't go around once: {way}"
        assert [cents, *(entry.sent for entry in way)] == [*(entry.received for entry in way), 0], f"{name} changed on its way: {way}"
        assert reply is None or Entry(**reply) == way[0], f"the reply {reply} differs from {way[0]}"
    assert not ways, f"nobody sent {list(ways)[:3]}"


def check_order(entries: list[Entry]) -> None:
    """Check that transfers arrive in their sender's order, and keep their order on each hop."""
    stops = defaultdict(list)
    for entry in entries:
        stops[entry.account if entry.sent else "the end"].append(entry.transfer)
    for stop, names in stops.items():
        assert names == stops[FIRST], f"transfers overtook each other before {stop}"
    counts = Counter[str]()
    for name in stops[FIRST]:
        sender, number = name.split("/")
        assert int(number) == counts[sender], f"{name} overtook an earlier transfer of its sender"
        counts[sender] += 1
