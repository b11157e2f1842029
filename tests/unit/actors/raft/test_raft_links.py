"""The links of a Raft server to its peers, without the actor."""

from __future__ import annotations

import threading
import time

import pytest

from coterie.actors.raft.links import Links
from coterie.actors.raft.ready import Send, VoteToken
from coterie.proto.raft_messages import Header, Server, VoteRequest
from coterie.transport import stream
from coterie.transport.raft_client import RaftPeer
from tests.support.waiting import eventually


@pytest.mark.alone
def test_close_does_not_wait_for_hanging_name_lookups(monkeypatch):
    asked, answered, threads = [], threading.Event(), set(threading.enumerate())

    def hangs(host, *rest, **more):
        asked.append(host)
        answered.wait(30)
        raise OSError("no such name")

    monkeypatch.setattr(stream.socket, "getaddrinfo", hangs)
    links = Links("n1", lambda message: None)
    links.reconcile([Server(f"n{n}", f"host{n}.example:9520") for n in range(2, 7)])
    eventually(lambda: len(asked) == 5, "each name is looked up", within=10.0)
    began = time.monotonic()
    links.close()
    took = time.monotonic() - began
    answered.set()
    for thread in set(threading.enumerate()) - threads:
        thread.join(10)
    assert took < 5.0


def test_server_with_an_invalid_address_counts_as_unreachable():
    """A Go leader accepts any text as an address.

    Such a configuration must not stop coterie nodes.
    """
    links = Links("n1", lambda message: None)
    try:
        for _ in range(2):
            assert links.reconcile([Server("n2", "no address"), Server("n3", "127.0.0.1:1")]) == []
        assert links.counters()["servers without an address now"] == 1
        links.send(Send("n2", "no address", VoteRequest(Header("n1", "127.0.0.1:2"), 1, 0, 0), VoteToken(1, 1, False)))
        links.reconcile([Server("n2", "127.0.0.1:3")])
        assert "servers without an address now" not in links.counters()
        assert set(links._links) == {"n2"}
    finally:
        links.close()


def test_seen_calls_the_link_of_that_peer(monkeypatch):
    seen = []
    monkeypatch.setattr(RaftPeer, "seen", lambda link: seen.append(str(link.address)))
    links = Links("n1", lambda message: None)
    try:
        links.reconcile([Server("n2", "127.0.0.1:1"), Server("n3", "127.0.0.1:2")])
        for peer in ("n3", "n9"):
            links.seen(peer)
        assert seen == ["127.0.0.1:2"]
    finally:
        links.close()
