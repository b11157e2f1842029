"""Tracks the items that processes own: locks, runs, attempts and registrations.

An item has a time to live. It ends when its process gives it up, ends, or has no lease (see `leases`).
"""

from __future__ import annotations

from collections.abc import Iterable, KeysView
from typing import Final, NamedTuple

from coterie.proto.client_names import client_node, is_client

MARGIN: Final = 0.1  # of the time to live: how much earlier the node considers its lease lost
RENEWALS: Final = 3  # renewals per time to live
ASK_BEFORE: Final = 0.3  # of the time to live: how long before the end of its lease a holder asks again
CLIENTS_ASK_BEFORE: Final = 0.55  # the same for a client, which needs the time to find another node

# For `cache.lock`, in seconds:
TIMED_TTL: Final = 1e8  # three years, so that the timeout ends the lock, however far it is extended
UNTIMED_TTL: Final = 2100.0  # a holder always has `ASK_BEFORE` of this left, which must exceed ten minutes
CLAIM_WITHIN: Final = 5.0  # the timeout of a waiter's grant. The waiter relies on the lock only after it has replaced this timeout


def node_of(process: str, node: str) -> str:
    """Return the node under which a process that uses `node` owns its items."""
    return client_node(process) if is_client(process) else node


class Owned(NamedTuple):
    """An item that a process owns.

    Attributes:
        kind: `lock` for a lock or a place in its queue, `run` for the run of a job, `job` for its registration,
            `task` for the attempt of a task, `worker` for the registration for tasks of a name.
        number: The number of the request for a lock, or the due time of a run.
    """

    kind: str
    name: str
    process: str
    number: int = 0


class Lost(NamedTuple):
    """A process has lost an item: its lease has ended, or an operator broke it."""

    node: str
    owned: Owned


Items = dict[float, dict[Owned, int]]  # {time to live: {item: revision of the command that acquired it}}, oldest first


class Ownership:
    """The items of all processes.

    Attributes:
        nodes: {node: {process: its items}}. No dict at any level is empty.
        latest: {(node, process): revision of the last command that acquired an item for it}
        version: Rises with each change.
    """

    def __init__(self) -> None:
        self.nodes: dict[str, dict[str, Items]] = {}
        self.latest: dict[tuple[str, str], int] = {}
        self.version = 0

    def add(self, node: str, owned: Owned, ttl: float, revision: int) -> None:
        self.add_all(node, owned.process, [owned], ttl, revision)

    def add_all(self, node: str, process: str, owned: Iterable[Owned], ttl: float, revision: int) -> None:
        self.nodes.setdefault(node, {}).setdefault(process, {}).setdefault(ttl, {}).update(dict.fromkeys(owned, revision))
        self.latest[node, process] = max(revision, self.latest.get((node, process), 0))
        self.version += 1

    def remove(self, node: str, owned: Owned, ttl: float) -> None:
        self.remove_all(node, owned.process, [owned], ttl)

    def remove_all(self, node: str, process: str, owned: Iterable[Owned], ttl: float) -> None:
        processes = self.nodes[node]
        items = processes[process]
        same = items[ttl]
        for each in owned:
            del same[each]
        if not same:
            del items[ttl]
        if not items:
            del processes[process], self.latest[node, process]
        if not processes:
            del self.nodes[node]
        self.version += 1

    def sort(self) -> None:
        """Put the oldest items first, after a snapshot has added them in another order."""
        for processes in self.nodes.values():
            for items in processes.values():
                for ttl, same in items.items():
                    items[ttl] = dict(sorted(same.items(), key=lambda each: each[1]))

    def processes(self, node: str) -> KeysView[str]:
        """Return the processes of a node that own something."""
        return self.nodes.get(node, {}).keys()

    def items(self, node: str, process: str) -> Items:
        return self.nodes.get(node, {}).get(process, {})

    def of_process(self, node: str, process: str) -> list[Owned]:
        return sorted(owned for same in self.items(node, process).values() for owned in same)

    def ended(self, node: str, ttl: float, through: int) -> list[Owned]:
        """Return a node's items that last up to `ttl`, acquired up to `through`."""
        groups = (same for items in self.nodes.get(node, {}).values() for each, same in items.items() if each <= ttl)
        return sorted(owned for same in groups for owned, revision in same.items() if revision <= through)
