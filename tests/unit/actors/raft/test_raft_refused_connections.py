"""Peers or proxies that accept a connection and close it at once."""

from __future__ import annotations

import datetime
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from coterie.actors.disk.lmdb_format import Identity
from coterie.actors.raft.actor import RaftActor
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.actors.raft.log import MemoryLog, RaftLog
from coterie.actors.raft.messages import Bootstrap, FoundingAgreed, GetRaftView, Propose, RaftView
from coterie.actors.raft.settings import Settings
from coterie.actors.runtime import Ref
from coterie.transport.tls import Tls
from tests.support.authority import HOUR, Authority, Files, now
from tests.support.cores.actors import actor_of
from tests.support.waiting import eventually

WAIT = 30.0
IMPATIENT = Settings(heartbeat_timeout=0.2, election_timeout=0.2, lease_timeout=0.2)


def view(ref: Ref) -> RaftView:
    shown: RaftView = ref.ask(GetRaftView())
    return shown


def connections(ref: Ref) -> int:
    return view(ref).counters.get("raft links: connections", 0)


@contextmanager
def acceptor() -> Iterator[str]:
    """Yield the address of a listener that closes each connection immediately."""
    listener = socket.create_server(("127.0.0.1", 0))

    def run() -> None:
        while True:
            try:
                listener.accept()[0].close()
            except OSError:
                return

    threading.Thread(target=run, daemon=True).start()
    try:
        yield f"127.0.0.1:{listener.getsockname()[1]}"
    finally:
        listener.shutdown(socket.SHUT_RDWR)
        listener.close()


def test_server_whose_peers_accept_and_hang_up_keeps_its_term() -> None:
    with acceptor() as first, acceptor() as second:
        ref = RaftActor.start("n2", "127.0.0.1:0", MemoryLog(), IMPATIENT)
        try:
            me = actor_of(ref).started.get(timeout=WAIT)
            ref.tell(Bootstrap((("n1", first), ("n2", me), ("n3", second))))
            eventually(lambda: connections(ref) >= 12, "six connections to each peer", within=WAIT)
            assert view(ref).term == 1
        finally:
            ref.stop()


def test_server_with_an_expired_certificate_does_not_depose_the_leader_on_return(tmp_path: Path) -> None:
    """Its peers refuse it only after the handshake, so it seems connected."""
    authority = Authority(begins=-48 * HOUR)

    def tls(name: str, expired: bool = False) -> Tls:
        if not expired:
            return Tls(Files(tmp_path / name, authority.pem, authority.issue(name)).settings, watch=False)
        pair = authority.issue(name, begins=-24 * HOUR, ends=-HOUR)
        return Tls(Files(tmp_path / f"{name}-old", authority.pem, pair).settings, watch=False, clock=twelve_hours_ago)

    def twelve_hours_ago() -> datetime.datetime:
        return now() - 12 * HOUR  # the certificate was valid when the node started

    def start(name: str, bind: str, log: RaftLog, tls: Tls, settings: Settings) -> tuple[Ref, str]:
        ref = RaftActor.start(name, bind, log, settings, tls=tls)
        stack.callback(ref.stop)
        return ref, actor_of(ref).started.get(timeout=WAIT)

    def log() -> LmdbLog:
        return LmdbLog.open(tmp_path / "raft", Identity("n3", "x" * 32))

    with ExitStack() as stack:
        one, first = start("n1", "127.0.0.1:0", MemoryLog(), tls("n1"), Settings())
        two, second = start("n2", "127.0.0.1:0", MemoryLog(), tls("n2"), Settings())
        three, third = start("n3", "127.0.0.1:0", log(), tls("n3"), Settings())
        two.ask(FoundingAgreed())
        three.ask(FoundingAgreed())
        one.tell(Bootstrap((("n1", first), ("n2", second), ("n3", third))))
        eventually(lambda: view(one).ready and view(three).commit_index == 2, "n1 leads all three", within=WAIT)
        term = view(one).term
        three.stop()
        three, _ = start("n3", third, log(), tls("n3", expired=True), IMPATIENT)
        eventually(lambda: connections(three) >= 12, "six connections to each peer", within=WAIT)
        assert view(three).term == term
        three.stop()
        three, _ = start("n3", third, log(), tls("n3"), Settings())
        last = one.ask(Propose(b"x"), timeout=WAIT)
        eventually(lambda: view(three).last_index >= last, "n3 follows again", within=WAIT)
        assert (view(one).role, view(one).term) == ("leader", term)
