"""Our servers with hashicorp/raft 1.6, which has no pre-vote.

It closes the connection when asked for one.
"""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress

import pytest

from tests.interop.our_raft import RaftPeer
from tests.interop.raft_steps import agree, apply, lead
from tests.interop.support import LinePeer, build_old_quorum

pytestmark = [pytest.mark.go, pytest.mark.long, pytest.mark.timeout(300)]


class Relay:
    """A proxy that forwards connections to `target` while it is open.

    Otherwise it closes them at once.
    """

    def __init__(self, target: str) -> None:
        host, _, port = target.rpartition(":")
        self._target, self.open = (host, int(port)), True
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self._sockets: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            try:
                client = self._listener.accept()[0]
            except OSError:
                return
            if not self.open:
                client.close()
                continue
            server = socket.create_connection(self._target)
            self._sockets += [client, server]
            for source, sink in ((client, server), (server, client)):
                threading.Thread(target=self._copy, args=(source, sink), daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                sink.sendall(data)
        _end(source)
        _end(sink)

    def block(self) -> None:
        self.open = False
        for end in self._sockets:
            _end(end)

    def close(self) -> None:
        _end(self._listener)
        self._listener.close()
        self.block()
        for end in self._sockets:
            end.close()


def _end(end: socket.socket) -> None:
    with suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)


def test_our_server_can_be_elected_by_a_server_without_pre_vote(our_server: Callable[..., RaftPeer], stack: ExitStack) -> None:
    """The old server lacks entries, so only ours can lead, and needs its vote."""
    program = build_old_quorum()

    def old(name: str) -> LinePeer:
        peer = LinePeer(name, program, "-id", name, "-tls", "")
        stack.callback(peer.close)
        return peer

    first, second, ours = lead(old("g1")), old("g2"), our_server("o1")
    relay = Relay(second.address)
    stack.callback(relay.close)
    first.ask("voter", node="g2", addr=relay.address)
    first.ask("voter", node="o1", addr=ours.address)
    commands = apply(first, "a", 50)
    agree([first, second, ours], commands)
    relay.block()
    commands += apply(first, "b", 50)
    agree([first, ours], commands)
    first.kill()
    ours.wait_view(lambda view: not view.leader_id)
    relay.open = True
    ours.leads(within=30.0)
    commands += apply(ours, "c", 10)
    agree([second, ours], commands)
