"""Applies the budget of each position to the records that it holds. Pure code.

Each position has a budget of its own, so a forgotten one affects only its own topics. `held` measures what the positions hold.
"""

from __future__ import annotations

import enum
import shlex
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from coterie.actors.buffer.contract import level
from coterie.proto import warning_kinds
from coterie.proto.status_warnings import StatusWarning

DEFAULT_BUDGET: Final = 1 << 30  # bytes
WARN_SHARE: Final = 0.5  # The status warns of a position that is in use once it holds this share of its budget.
MOST_WARNED: Final = 3  # The status names at most this many positions, beginning with the one that holds most.


class Owner(enum.Enum):
    """Whose position it is, which decides what a full budget does."""

    CLUSTER = enum.auto()  # A registered class, or a function with `each="cluster"`. New publishes are refused.
    NODE = enum.auto()  # A handler of this node, or a function with `each="node"`. Its oldest records go once it has ended.
    AWAY = enum.auto()  # The handlers of the servers that are away, whose real positions are on their disks. The oldest records go.


class Position(NamedTuple):
    """The main handler and the servers that are away have the name ""."""

    owner: Owner
    name: str
    is_running: bool


class Holding(NamedTuple):
    """The records of one topic that stay only for a position, from `first` on."""

    first: int
    records: int
    size: int  # bytes


Holdings = Mapping[str, Holding]  # The key is the topic.


def size_of(holdings: Holdings) -> int:
    return sum(each.size for each in holdings.values())


def refused_topics(holdings: Holdings, budget: int) -> list[str]:
    """Return the topics that hold at least an equal share of a full budget."""
    if size_of(holdings) < budget:
        return []
    return [topic for topic, each in holdings.items() if each.size * len(holdings) >= budget]


def firsts_within(holdings: Holdings, budget: int) -> dict[str, int]:
    """Return {topic: first record that stays} for the topics that must shrink.

    The topics that hold most lose their oldest records, until all fit into the budget.
    """
    most = level([each.size for each in holdings.values()], budget)
    return {topic: each.first + each.records - each.records * most // each.size for topic, each in holdings.items() if each.size > most}


def refusal(position: Position, budget: int) -> str:
    """Return why a full position refuses a publish."""
    return f"the records that wait for {position.name!r} have filled its position_budget of {_shown(budget)}; {_remedy(position)}"


def warnings(held: Mapping[Position, Holdings], refused: Mapping[Position, Collection[str]], budget: int, node: str) -> list[StatusWarning]:
    """Return the warnings about the positions that hold most."""
    found: list[StatusWarning] = []
    for position in sorted(held, key=lambda each: (-size_of(held[each]), each.name)):
        holdings = held[position]
        size = size_of(holdings)
        # Without a process a position only grows, so the operator learns of it from its first record beyond the retention.
        is_abandoned = not position.is_running and position.owner is not Owner.AWAY
        if topics := refused.get(position):
            named = repr(min(topics)) + (f" and {len(topics) - 1:,} more topics" if len(topics) > 1 else "")
            found.append(warning_kinds.POSITION_FULL(f"publishes on {named} are refused: {refusal(position, budget)}"))
        elif is_abandoned or size >= budget * WARN_SHARE:
            largest = max(sorted(holdings), key=lambda topic: holdings[topic].size)
            share = f"{100 * size // budget or 'less than 1'} % of its position_budget of {_shown(budget)}"
            limit = "its topics refuse publishes" if position.owner is Owner.CLUSTER else "it loses the oldest while it doesn't run"
            text = f"{_subject(position, node)} holds records beyond the retention, most in {largest!r}: {share}. Above that, {limit}"
            found.append(warning_kinds.RECORDS_HELD(f"{text}; {_remedy(position)}"))
    return found[:MOST_WARNED]


def _subject(position: Position, node: str) -> str:
    if position.owner is Owner.CLUSTER:
        return f"the position of {position.name!r}"
    if position.owner is Owner.AWAY:
        return "the position of a server that is away"
    return f"the position of {repr(position.name) if position.name else 'the main handler'} on {node}"


def _remedy(position: Position) -> str:
    if position.owner is Owner.AWAY:
        return "start that server, or replace it"
    if position.is_running:
        return "it runs but is behind, so look for a failing record, or make it faster"
    where = " at that node" if position.owner is Owner.NODE else ""
    return f"no process has it, so start one, or run `coterie topics forget {shlex.quote(position.name)}`{where}"


def _shown(size: int) -> str:
    return f"{size >> 20:,} MiB" if size % (1 << 20) == 0 else f"{size:,} bytes"
