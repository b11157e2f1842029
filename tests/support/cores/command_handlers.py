"""A handler of replicated commands, and commands for it."""

from __future__ import annotations

from coterie.actors.handler import HandlerActor
from coterie.actors.messages import Apply
from tests.support.cores.actors import actor_of


class InMemory(HandlerActor):
    """Keeps a list of the data that it applied.

    Its snapshot has one chunk for each item.
    """

    def __init__(self, snapshots=True):
        self.items, self.given, self.restored = [], [], 0
        self.broken = ""
        if not snapshots:
            self.handle_snapshot = super().handle_snapshot
            self.handle_restore = super().handle_restore
        super().__init__()

    def handle_apply(self, index, op, data):
        self.given.append(index)
        if op == "raise":
            raise ValueError("no")
        self.items.append(data)
        return b"%d:%s" % (index, data)

    def handle_snapshot(self):
        if self.broken:
            raise ValueError(self.broken)
        yield from self.items

    def handle_restore(self, chunks):
        self.items = list(chunks)
        self.restored += 1


def register(node, handler, *args):
    ref = handler.start(*args)
    node.handlers.append(ref)
    node.replication.set_handler(ref)
    return actor_of(ref)


def fill(node, count, start=0):
    futures = [node.replication.commands.ask(Apply("add", b"%d" % n), block=False) for n in range(start, start + count)]
    return [future.get(timeout=10) for future in futures]
