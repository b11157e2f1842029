"""Checks of the records that a cluster delivered.

They raise AssertionError with the node, the topic and the record.
"""

from __future__ import annotations

import collections
import json
from collections.abc import Container, Iterable
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.processes.nodes import Delivery, Node


class Record(NamedTuple):
    """The record at one seq of a topic."""

    index: int
    digest: str
    head: str


History = dict[str, list[Record]]  # topic -> the records at seq 1, 2, …


def history_of(node: Node) -> History:
    """Return what a node's handler received.

    Within one life of the process, each seq comes once and in order. A later life may begin again, but with the same bytes.
    """
    history: History = {}
    for topic, deliveries in node.deliveries().items():
        records: list[Record] = []
        last: Delivery | None = None
        for delivery in deliveries:
            where = f"{node.name}: {topic!r} seq {delivery.seq}"
            record = Record(delivery.index, delivery.digest, delivery.head)
            same_life = last is not None and last.life == delivery.life
            assert not (same_life and last is not None) or delivery.seq == last.seq + 1, f"{where} came after seq {last and last.seq}"
            if delivery.seq <= len(records):
                assert records[delivery.seq - 1] == record, f"{where} was {records[delivery.seq - 1]} before the crash and is {record}"
            else:
                assert delivery.seq == len(records) + 1, f"{where}: gap after seq {len(records)}"
                records.append(record)
            last = delivery
        history[topic] = records
    return history


def check_same(nodes: Iterable[Node]) -> History:
    """Check that all nodes delivered the same records, and return them."""
    histories = {node.name: history_of(node) for node in nodes}
    first, reference = next(iter(histories.items()))
    for name, history in histories.items():
        assert history.keys() == reference.keys(), f"{name} has the topics {sorted(history)}, {first} has {sorted(reference)}"
        for topic, records in history.items():
            for seq, (here, there) in enumerate(zip(records, reference[topic], strict=False), start=1):
                assert here == there, f"{topic!r} seq {seq} is {here} on {name} and {there} on {first}"
            assert len(records) == len(reference[topic]), (
                f"{topic!r} has {len(records)} records on {name} and {len(reference[topic])} on {first}"
            )
    return reference


def check_delivered_once(node: Node) -> None:
    """Check that this node's handler received nothing twice, over all its lives."""
    for topic, deliveries in node.deliveries().items():
        seqs = [delivery.seq for delivery in deliveries]
        assert len(seqs) == len(set(seqs)), (
            f"{node.name}: {topic!r} delivered twice: {[s for s, n in collections.Counter(seqs).items() if n > 1][:5]}"
        )


def check_outcomes(
    history: History, nodes: Iterable[Node], publishers: Iterable[str], ordered: bool = True, early: bool = False
) -> dict[str, int]:
    """Check every publish of these publishers against the delivered records.

    An acknowledged record is at its seq, a refused one is nowhere, none is there twice, and those of one publisher in one topic are in its order.

    Args:
        early: the leader alone acknowledged, so there is no seq, and a record may be lost with the leader.

    Returns:
        The number of publishes for each outcome.
    """
    where: dict[tuple[str, str], int] = {}  # (topic, head) -> seq
    for topic, records in history.items():
        for seq, record in enumerate(records, start=1):
            if record.head:
                assert (topic, record.head) not in where, f"{topic!r}: {record.head} is at seq {where[topic, record.head]} and at {seq}"
                where[topic, record.head] = seq
    counts: collections.Counter[str] = collections.Counter()
    directory = next(iter(nodes)).directory
    for publisher in publishers:
        outcome: dict[str, Any] = json.loads((directory / f"{publisher}.outcome").read_text())
        for topic, number, digest, seq, index in outcome["acked"]:
            if early:
                seq = where.get((topic, f"{publisher}:{number}"), 0)
            found = history[topic][seq - 1] if 0 < seq <= len(history.get(topic, ())) else None
            assert found is not None, f"acknowledged and lost: {publisher}:{number} in {topic!r} at seq {seq}"
            assert (found.index, found.digest) == (index, digest), (
                f"{publisher}:{number} in {topic!r} was acknowledged as {seq, index, digest} and is {found}"
            )
        for topic, number in outcome["refused"]:
            assert (topic, f"{publisher}:{number}") not in where, f"refused, but carried out: {publisher}:{number} in {topic!r}"
        if ordered:
            check_own_order(history, publisher, set(outcome["retried"]))
        counts.update({kind: len(outcome[kind]) for kind in ("acked", "unknown", "refused")})
    return dict(counts)


def describe_unknown(directory: Path) -> str:
    """Name the errors of all publishes with an unknown outcome, one on each line."""
    return "\n".join(
        f"{count} of {path.stem}: {error}"
        for path in sorted(directory.glob("*.outcome"))
        for error, count in json.loads(path.read_text())["unknown_errors"].items()
    )


def check_own_order(history: History, publisher: str, retried: Container[int] = ()) -> None:
    """Check that each publisher's records are in the order in which it sent them.

    It has sent the numbers in `retried` again after an error, so they may be late.
    """
    for topic, records in history.items():
        before = -1
        for record in records:
            name, _, number = record.head.rpartition(":")
            if name == publisher:
                assert int(number) > before or int(number) in retried, f"{topic!r}: {publisher}:{number} comes after {publisher}:{before}"
                before = max(before, int(number))
