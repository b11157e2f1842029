"""Counts the stuck keys of a class by their error's class and step.

One read covers a bounded page of keys, and its caller adds up the pages. No rule depends on these reads.
"""

from __future__ import annotations

from typing import Final

import msgspec

from coterie.state.durable import paths
from coterie.state.durable.asks import Party
from coterie.state.durable.history_tables import class_of
from coterie.state.durable.journal_entries import Entry, journal_key
from coterie.state.durable.journal_values import KEPT_TEXT, TaskEnding
from coterie.state.durable.key_tables import Head
from coterie.state.durable.messages import METHOD, Identity, size_of
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.table import ActorTable

QUERY: Final = "stuck_groups"
SHOWN_KEYS: Final = 10  # A group lists at most this many of its keys.
# A page ends once it has reached one of these limits.
PAGE_KEYS: Final = 1000
PAGE_GROUPS: Final = 20
PAGE_ENTRIES: Final = 4000
PAGE_BYTES: Final = 4 << 20


class Group(msgspec.Struct, array_like=True):
    cause: str
    step: str  # The name of the failing step or asked method, or "" if the method itself fails.
    count: int = 0
    heads: list[Head] = []


class GroupPage(msgspec.Struct, array_like=True):
    groups: list[Group] = []  # The largest group is first.
    next: str = ""  # Pass this key as `after` to read the next page, which may be empty. It is "" if there is no next page.
    refusal: str = ""


decode_groups: Final = msgspec.msgpack.Decoder(GroupPage).decode
_QUERY: Final = msgspec.msgpack.Decoder(tuple[str, str])


def cause_of(error: str) -> str:
    """Return an error's class. A reason such as the end of a process stays text."""
    return class_of(error) or error[:KEPT_TEXT]


def failed_step(table: ActorTable, party: Party, entries: list[Entry], error: str) -> str:
    """Return the name of the step or ask whose latest try has ended with this error."""
    tries = paths.read_tries(entries)
    # A step that has given up has no result either, so the error decides between it and a later failure of the method.
    failed = [each for each in entries if each.id in tries and error.startswith(tries[each.id][1]) and _lacks_result(table, party, each)]
    return max(failed, key=lambda each: tries[each.id][0]).label.removesuffix(METHOD) if failed else ""


def _lacks_result(table: ActorTable, party: Party, entry: Entry) -> bool:
    if not entry.size:
        return True
    outcome = table.asks.outcome(party, entry.id, b"")  # The failure of a task stays until the step's next try.
    return outcome is not None and outcome.target == TaskEnding.FAILED


def answer(table: ActorTable, data: bytes) -> GroupPage:
    """Raises msgspec.DecodeError."""
    name, after = _QUERY.decode(data)
    if (keys := table.keyed.get(name)) is None:
        return GroupPage(refusal=f"the actor {name!r} has no keys; see its error in the status" if name in table else unknown_actor(name))
    page = GroupPage()
    groups: dict[tuple[str, str], Group] = {}
    visited = 0
    size = 0
    for seen, head in enumerate(keys.rows.listed("", after, only_stuck=True), 1):
        entries = []
        party = Party(name, head.key)
        if (message := table.first_mail(party)) is not None:
            size += size_of(message)
            entries = list(table.journals.entries(name, journal_key(head.key, *Identity.of(message)[:2])))
        visited += len(entries)
        fault = cause_of(head.error), failed_step(table, party, entries, head.error)
        group = groups.setdefault(fault, Group(*fault))
        group.count += 1
        if len(group.heads) < SHOWN_KEYS:
            group.heads.append(head)
        if seen == PAGE_KEYS or len(groups) == PAGE_GROUPS or visited >= PAGE_ENTRIES or size >= PAGE_BYTES:
            page.next = head.key
            break
    page.groups = sorted(groups.values(), key=lambda group: -group.count)
    return page
