"""Gives the node in a directory a little data of each kind. Earlier releases run this file too."""

from __future__ import annotations

import sys

from coterie import Cluster, ClusterActor, Rows

KEYS = 12


class Account(ClusterActor[int]):
    entries = Rows[int, str]()

    def book(self, amount: int) -> int:
        self.state += amount
        self.entries.append(f"booked {amount}".ljust(100))
        self.timers.set("fee", Account.book, args=(-1,), after="720h")
        return self.state


def work(cluster: Cluster, rounds: range) -> None:
    cluster.register(Account, name="account", each="key")
    for turn in rounds:
        for key in range(KEYS):
            name = f"{turn} {key}"
            cluster.actor_named("account", Account, key=key).ask(Account.book, turn)
            cluster.queue("backlog").put(name.encode() * 20, id=name)
            cluster.store("results", bytes).put(str(key), name.encode() * (900 if key < 3 else 30))
            cluster.map("settings").put(str(key), turn)
            cluster.publish(f"events.{key}", name.encode() * (900 if key < 3 else 30), message_id=name)


if __name__ == "__main__":
    with Cluster(data_dir=sys.argv[1], worker=False, request_timeout=120) as connected:
        work(connected, range(int(sys.argv[2]), int(sys.argv[3])))
