"""A peer whose host name gets another address, as a container does."""

from __future__ import annotations

import contextlib
import queue

import pytest

from coterie.transport.grpc_client import ChannelPool
from coterie.transport.grpc_server import GrpcServer, Method
from tests.support.dns_server import dns_server
from tests.support.waiting import eventually


@contextlib.contextmanager
def serving(address, answer):
    server = GrpcServer(address, {"t.T": {"Who": Method("control", lambda request, call: answer)}}, "n1")
    try:
        yield server.port
    finally:
        server.stop()


def ask(pool, address):
    answers = queue.SimpleQueue()
    pool.call(address, "/t.T/Who", b"", 10, answers.put)
    return answers.get(timeout=20)


@pytest.mark.long
def test_a_moved_host_is_found_within_seconds():
    with dns_server() as (names, server), contextlib.closing(ChannelPool("n2", clock=lambda: 0.0)) as pool:
        names.set("n1.test", "A", "127.0.0.1")
        with serving("127.0.0.1:0", b"before") as port:
            address = f"dns://{server}/n1.test.:{port}"
            assert ask(pool, address).body == b"before"
        with serving(f"127.0.0.2:{port}", b"after"):
            names.set("n1.test", "A", "127.0.0.2")
            eventually(lambda: ask(pool, address).body == b"after", within=15)  # gRPC's default is 30 s


def test_a_name_without_an_address_is_looked_up_again_and_its_requests_count_as_not_sent():
    now = [0.0]
    with (
        dns_server() as (names, server),
        serving("127.0.0.1:0", b"here") as port,
        contextlib.closing(ChannelPool("n2", clock=lambda: now[0])) as pool,
    ):
        address = f"dns://{server}/n1.test.:{port}"
        failed = ask(pool, address)
        assert (failed.code, failed.sent) == ("UNAVAILABLE", False), failed
        names.set("n1.test", "A", "127.0.0.1")
        now[0] += 2
        assert ask(pool, address).body == b"here"
