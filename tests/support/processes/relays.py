"""TCP relays between clients and the nodes of a `LocalCluster`, so that a test decides which node a client can reach."""

from __future__ import annotations

import contextlib
import socket
import threading

from coterie import Cluster
from coterie.actors.config.hosts import parse_hosts
from coterie.testing import LocalCluster
from coterie.transport.addresses import parse_address
from coterie.transport.stream import hang_up
from tests.support.ports import free_entry


class Relay:
    """Passes connections on to the client port of one node.

    Attributes:
        entry: The entry for `hosts`.
        accepts: Whether new connections get through.
        up, down: While one is clear, bytes to the node or from it wait, and so does the end of a connection.
    """

    def __init__(self, nodes: LocalCluster, name: str) -> None:
        self._nodes, self._name, self.entry, self.accepts = nodes, name, free_entry(), True
        self.up, self.down = threading.Event(), threading.Event()
        self.resume()
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", parse_hosts(self.entry)[0].ports.client))
        threading.Thread(target=self._accept, daemon=True).start()

    def silence(self) -> None:
        self.accepts = False
        self.up.clear()
        self.down.clear()

    def resume(self) -> None:
        self.up.set()
        self.down.set()

    def cut(self) -> None:
        """Close all connections, and accept no others."""
        self.accepts = False
        for sock in tuple(self._sockets):
            hang_up(sock)

    def close(self) -> None:
        self.cut()
        self.resume()
        hang_up(self._listener)
        for sock in (self._listener, *self._sockets):
            sock.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                self._sockets.append(near)
                try:
                    far = (
                        socket.create_connection(parse_address(self._nodes[self._name].ref.addresses()["client"])) if self.accepts else None
                    )
                except Exception:  # noqa: BLE001 - the node is down
                    far = None
                if far is None:
                    hang_up(near)
                    continue
                self._sockets.append(far)
                for ends in ((near, far, self.up), (far, near, self.down)):
                    threading.Thread(target=_pump, args=ends, daemon=True).start()


def _pump(source: socket.socket, target: socket.socket, flows: threading.Event) -> None:
    with contextlib.suppress(OSError):
        target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while (data := source.recv(1 << 16)) and flows.wait():
            target.sendall(data)
    flows.wait()
    hang_up(target)


class Roaming:
    """A client that begins at n1 and can reach only the node that the test chooses."""

    def __init__(self, nodes: LocalCluster, **config: object) -> None:
        self.relays = {name: Relay(nodes, name) for name in nodes.names}
        self._nodes = nodes
        self.allow("n1")
        self.client = Cluster(hosts=",".join(relay.entry for relay in self.relays.values()), request_timeout=60, **config)

    def allow(self, name: str) -> None:
        for other, relay in self.relays.items():
            relay.accepts = other == name

    def cut(self) -> None:
        for relay in self.relays.values():
            relay.cut()

    def uses(self, name: str) -> bool:
        return self.client.ref.addresses() == self._nodes[name].ref.addresses()

    def move(self, name: str) -> None:
        self.cut()
        self.allow(name)
        self._nodes.wait_until(lambda: self.uses(name), 60, f"the client at {name}")

    def close(self) -> None:
        self.client.stop()
        for relay in self.relays.values():
            relay.close()
