"""Machines on a virtual network whose links can be cut in one direction.

Each machine has a fixed table of hardware addresses. To cut a link, we give the sender a wrong address: frames disappear without an error,
as with a faulty switch, and the opposite direction still works. This needs no packet filter.
"""

from __future__ import annotations

from collections.abc import Iterable

from tests.support.networks import Machines

UNUSED_ADDRESS = "02:00:00:00:ff:ff"

Link = tuple[str, str]  # from, to


class Network(Machines):
    def __enter__(self) -> Network:
        super().__enter__()
        self.cuts: set[Link] = set()
        for name in self.addresses:
            self._inside(name, "link", "set", "eth0", "address", self._hardware(name))
        for name in self.addresses:
            for other in self.addresses:
                if other != name:
                    self._point(name, other, self._hardware(other))
        return self

    def cut(self, links: Iterable[Link]) -> None:
        for sender, receiver in set(links) - self.cuts:
            self._point(sender, receiver, UNUSED_ADDRESS)
            self.cuts.add((sender, receiver))

    def repair(self) -> None:
        """Restore every link."""
        while self.cuts:
            sender, receiver = self.cuts.pop()
            self._point(sender, receiver, self._hardware(receiver))

    def _hardware(self, name: str) -> str:
        return f"02:00:00:00:00:{list(self.addresses).index(name) + 1:02x}"

    def _point(self, sender: str, receiver: str, hardware: str) -> None:
        self._inside(sender, "neigh", "replace", self.addresses[receiver], "lladdr", hardware, "nud", "permanent", "dev", "eth0")
