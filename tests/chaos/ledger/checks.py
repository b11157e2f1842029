"""Compares the orders, their replies, the published entries and the final states.

Each function raises AssertionError for a violation.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import Any

from tests.chaos.ledger.accounts import Book, Entry, Order

Row = list[Any]  # its id, order, kind and cents


def entry_of(value: dict[str, Any]) -> Entry:
    return Entry(**value | {"book": Book(**value["book"])})


def is_complete(orders: list[Order], entries: list[Entry]) -> bool:
    """Return whether as many calls, credits and ends of holds are there as the orders need."""
    kinds = Counter(entry.kind for entry in entries)
    credited = kinds["credit"] >= kinds["transfer"] + kinds["close"]
    ended = sum(len(entry.ended) for entry in entries) >= kinds["hold"]
    return len(entries) - kinds["credit"] - kinds["expire"] >= len(orders) and credited and ended


def check(orders: list[Order], replies: dict[str, Entry], entries: list[Entry], books: dict[str, Book]) -> None:
    paid = sum(order.argument for order in orders if order.method == "deposit")
    held = sum(book.total for book in books.values())
    assert held == paid, f"the senders paid {paid} cents, but the accounts hold {held}"
    check_holds(orders, entries)
    check_orders(orders, replies, entries)
    replayed = replay(entries)
    for account in replayed.keys() | books.keys():
        stored = books.get(account)
        assert replayed.get(account) == stored, f"the entries of {account} give {replayed.get(account)}, but its state is {stored}"


def replay(entries: list[Entry]) -> dict[str, Book]:
    """Return the last state of each account that is not deleted."""
    books: dict[str, Book] = {}
    tokens = Counter[str]()
    for entry in entries:
        before = books.pop(entry.account, Book())
        follows = (entry.book.entries, entry.book.total) == (before.entries + 1, before.total + entry.change)
        assert follows, f"{entry} doesn't follow from {before}"
        assert tokens[entry.account] <= entry.token, f"a replaced instance stored {entry}"
        tokens[entry.account] = entry.token
        if entry.kind != "close":
            books[entry.account] = entry.book
    return books


def check_orders(orders: list[Order], replies: dict[str, Entry], entries: list[Entry]) -> None:
    """Check that each order took effect once, as its reply says, and that its money arrived."""
    ways = defaultdict(list)
    for entry in entries:
        if entry.kind != "expire":
            ways[entry.order].append(entry)
    for order in orders:
        way = ways.pop(order.id, [])
        pays = order.method in ("transfer", "close")
        expected = [(order.account, order.method), *[(order.argument, "credit")] * pays]
        assert [(entry.account, entry.kind) for entry in way] == expected, f"{order} didn't take effect once: {way}"
        assert not pays or way[0].change == -way[1].change, f"the money of {order} changed on its way: {way}"
        assert replies.get(order.id, way[0]) == way[0], f"the reply {replies[order.id]} differs from {way[0]}"
    assert not ways, f"nobody sent {list(ways)[:3]}"


def check_holds(orders: list[Order], entries: list[Entry]) -> None:
    """Check that each hold ended once, and that none expired early."""
    began = {entry.order: entry.time for entry in entries if entry.kind == "hold"}
    ends = defaultdict(list)
    for entry in entries:
        for hold in entry.ended:
            ends[hold].append(entry)
    for order in (order for order in orders if order.method == "hold"):
        found = ends[order.id]
        assert len(found) == 1, f"the hold {order.id} didn't end once: {found}"
        lasted = found[0].time - began[order.id]
        assert found[0].kind != "expire" or lasted >= order.argument - 0.001, f"{order} expired after {lasted:.3f} s"


def lives_of(entries: list[Entry]) -> dict[str, list[list[Row]]]:
    """Return the rows of each account before each of its deletions, and at the end."""
    lives: dict[str, list[list[Row]]] = defaultdict(lambda: [[]])
    for entry in entries:
        if entry.kind == "close":
            lives[entry.account].append([])
        else:
            lives[entry.account][-1].append([entry.book.entries, entry.order, entry.kind, entry.change])
    return lives


def check_rows(entries: list[Entry], books: dict[str, Book], rows: dict[str, list[Row]]) -> None:
    """Check that each balance is the sum of its rows, which are its entries."""
    lives = lives_of(entries)
    for account, book in books.items():
        total = sum(cents for *_, cents in rows[account])
        assert total == book.total, f"the rows of {account} add up to {total}, but its balance is {book.total}"
        assert rows[account] == lives[account][-1], f"the rows of {account} differ from its entries: {rows[account]}"


def in_order(notes: list[list[Any]]) -> list[list[Any]]:
    """Sort notes so that those of a machine's earlier process come first."""
    return sorted(notes, key=lambda note: int(note[0].partition(".")[2]))


def lagging_followers(entries: list[Entry], notes: list[list[Any]], followers: list[tuple[str, str]]) -> list[tuple[str, str]]:
    """Check that followers have each row once and in order. Returns the machines and accounts of those that lack the last rows."""
    lives = lives_of(entries)
    seen: dict[tuple[str, str], list[list[Row]]] = {follower: [[]] for follower in followers}  # divided by resets
    for label, account, _, row in in_order(notes):
        parts = seen[label.partition(".")[0], account]
        if row is None:
            parts.append([])
        else:
            parts[-1].append(row)
    for (machine, account), parts in seen.items():
        later = iter(lives[account])  # so each reset needs a deletion
        for part in parts:
            assert any(life[: len(part)] == part for life in later), f"the follower of {account} on {machine} has got {parts}"
    return [(machine, account) for (machine, account), parts in seen.items() if parts[-1] != lives[account][-1]]


def check_till(rows: list[list[Any]]) -> None:
    """Check that the named actor has counted each message of each process once."""
    counts = Counter[str]()
    for label, reply, _ in rows:
        counts[label] += 1
        assert reply == counts[label], f"the message {counts[label]} of {label} was counted as {reply}"
