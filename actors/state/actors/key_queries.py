"""Reads one key, or a page of keys. They are often personal data."""

from __future__ import annotations

from itertools import islice
from typing import Annotated, Final, Literal, NamedTuple

import msgspec

from coterie.actors.state.actors.commands import unknown_actor, wrong_address
from coterie.actors.state.actors.grants import Grant
from coterie.actors.state.actors.key_rows import Head
from coterie.actors.state.actors.keys import Keys
from coterie.actors.state.actors.table import PAGE_BYTES, ActorTable
from coterie.actors.state.actors.timers import Timer

QUERIES: Final = ("key", "key_page")
MAX_PAGE: Final = 1000  # keys that one read looks at
MAX_TIMERS: Final = 1000  # that a report shows

Which = Literal["stored", "stuck", "all"]  # "all" includes the keys that have only mail so far


class KeyReport(NamedTuple):
    """One key. A named actor has only its timers here."""

    head: Head | None = None  # None: the key has no rows
    state: bytes | None = None
    timers: tuple[Timer, ...] = ()
    node: str = ""  # of the worker that has its grant
    granted_at: float = 0.0
    refusal: str = ""
    unknown: bool = False  # nobody has registered the actor


class KeyPage(NamedTuple):
    keys: list[KeyReport]
    next: str = ""  # the `after` of the next page, which may be empty. "": there is none
    refusal: str = ""


_KEY: Final = msgspec.msgpack.Decoder(tuple[str, str, bool])
_PAGE: Final = msgspec.msgpack.Decoder(tuple[str, str, str, Annotated[int, msgspec.Meta(ge=1, le=MAX_PAGE)], Which, bool])
decode_key: Final = msgspec.msgpack.Decoder(KeyReport).decode
decode_key_page: Final = msgspec.msgpack.Decoder(KeyPage).decode


def answer(table: ActorTable, op: str, data: bytes) -> KeyReport | KeyPage:
    """Raises msgspec.DecodeError."""
    return _key(table, *_KEY.decode(data)) if op == "key" else _page(table, *_PAGE.decode(data))


def _key(table: ActorTable, name: str, key: str, with_timers: bool) -> KeyReport:
    if name not in table:
        return KeyReport(refusal=unknown_actor(name), unknown=True)
    if refusal := wrong_address(name, name in table.keyed, key):
        return KeyReport(refusal=refusal)
    timers = tuple(islice(table.timers[name].of(key), MAX_TIMERS)) if with_timers else ()
    if not key or (head := table.keyed[name].rows.find(key)) is None:
        return KeyReport(timers=timers)
    return _report(table.keyed[name], head, True)._replace(timers=timers)


def _report(keys: Keys, head: Head, with_state: bool) -> KeyReport:
    grant: Grant | None = keys.grants.get(head.key)
    report = KeyReport(head, keys.rows.state_of(head) if with_state else None)
    return report if grant is None else report._replace(node=keys.grants.workers[grant.lock].node, granted_at=grant.since)


def _page(table: ActorTable, name: str, prefix: str, after: str, most: int, which: Which, with_states: bool) -> KeyPage:
    if (keys := table.keyed.get(name)) is None:
        return KeyPage(
            [], refusal=f'the actor {name!r} has no keys; it was not registered with each="key"' if name in table else unknown_actor(name)
        )
    found = []
    size = 0
    for seen, head in enumerate(keys.rows.listed(prefix, after, which == "stuck"), 1):
        if head.key.startswith(prefix) and (which != "stored" or head.version or head.timers):
            found.append(_report(keys, head, with_states))
            size += head.state_bytes if with_states else 0
        if seen == most or size >= PAGE_BYTES:
            return KeyPage(found, head.key)
    return KeyPage(found)
