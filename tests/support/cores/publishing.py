"""Publish records on the nodes of a fake Raft log."""

from __future__ import annotations

from coterie.actors.messages import Publish
from coterie.actors.raft.messages import Propose
from coterie.proto.record_batch import encode_batch, encode_entry

WAIT = 10.0


def publish(node, topic, *datas):
    return [f.get(timeout=WAIT).seq for f in [node.publisher.ask(Publish(topic, data), block=False) for data in datas]]


def arrive(node, topic, written, *datas):
    """Commit a batch that another member has published when its clock showed `written`."""
    entry = encode_entry([encode_batch(topic, int(written * 1000), list(datas)).data])
    node.raft.ask(Propose(entry), timeout=WAIT)


def numbers(notes, topic="t"):
    return [seq for name, seq, _ in notes if name == topic]


def ask(node, topic, data, **more):
    return node.publisher.ask(Publish(topic, data, **more), block=False)
