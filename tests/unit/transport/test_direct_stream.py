"""Direct streams between a voter and the Raft port of its leader."""

from __future__ import annotations

import queue
import socket
from contextlib import ExitStack

import pytest

from coterie.actors.errors import NotLeader, Overloaded, Unreachable
from coterie.actors.management.direct import DirectClient, DirectService
from coterie.actors.management.node_api import NodePorts
from coterie.actors.replication.messages import ReadFrom
from coterie.actors.runtime import LightFuture
from coterie.cli.tls import make_files
from coterie.proto.direct_stream import BEGIN, MAX_MESSAGE, Greeting, MessageDecoder, encode_greeting, encode_message
from coterie.proto.formats import NEWEST_FORMAT
from coterie.proto.generated.node_pb2 import AckBatch
from coterie.proto.packing import pack
from coterie.transport import direct_stream, raft_server
from coterie.transport.raft_server import RaftServer
from coterie.transport.tls import Tls
from coterie.transport.tls_settings import TlsSettings
from tests.support.ports import free_address
from tests.support.waiting import eventually

WAIT = 30.0


class Leader:
    """The Raft port of n1, which notes what arrives."""

    def __init__(self, tls=None, serves=True):
        self.seen = queue.SimpleQueue()
        ports = NodePorts(
            lambda *batch: self.seen.put(batch),
            lambda session: self.seen.put("closed"),
            lambda *acks: self.seen.put(acks),
            read_from=self.asked,
        )
        self.service = DirectService("n1", ports)
        self.server = RaftServer("127.0.0.1:0", print, tls=tls, on_stream=self.service.accept if serves else None)
        self.address = f"127.0.0.1:{self.server.port}"

    def asked(self, lease, channel):
        self.seen.put((lease, channel, answer := LightFuture()))
        return answer

    def next(self):
        return self.seen.get(timeout=WAIT)


class Follower:
    def __init__(self, name="n2", tls=None):
        self.seen, self.refused = queue.SimpleQueue(), []
        self.client = DirectClient(name, tls, self.refused.append)

    def link(self, address, leader="n1"):
        return self.client.open_link(address, leader, lambda *reply: self.seen.put(reply), self.seen.put)

    def next(self):
        return self.seen.get(timeout=WAIT)


@pytest.fixture
def start(monkeypatch):
    for name in ("ACCEPT_TIMEOUT", "DIAL_TIMEOUT"):
        monkeypatch.setattr(direct_stream, name, WAIT)
    with ExitStack() as stack:

        def started(**more):
            leader = Leader(**more)
            stack.callback(leader.server.close)
            return leader

        yield started


@pytest.fixture
def tls_of(tmp_path):
    made = make_files(tmp_path / "certs", ["n1", "n2"], [])

    def tls(name):
        files = map(str, made.nodes.get(name, made.client))
        node = name if name in made.nodes else ""
        return Tls(TlsSettings(str(made.ca), *files, node_id=node), name, "node" if node else "client", watch=False)

    return tls


@pytest.mark.parametrize("secure", [False, True])
def test_batches_arrive_in_order_and_get_their_replies(start, tls_of, secure):
    leader, follower = start(tls=tls_of("n1") if secure else None), Follower(tls=tls_of("n2") if secure else None)
    link, batches = follower.link(leader.address), [b"first", b"x" * (3 << 20), b"last"]
    assert all(link.send(number, batch, "trace") for number, batch in enumerate(batches))
    arrived = [leader.next() for _ in batches]
    assert [(number, batch, trace) for _, number, batch, _, trace in arrived] == [(n, batch, "trace") for n, batch in enumerate(batches)]
    reply = arrived[0][3]
    reply(2, b"position", None)
    reply(0, None, Overloaded("no room"))
    assert follower.next() == (2, b"position", None)
    number, _, error = follower.next()
    assert (number, type(error), str(error)) == (0, Overloaded, "no room")
    link.close()
    assert leader.next() == "closed"
    assert not link.send(3, b"late")
    assert follower.seen.empty() and not follower.refused


def test_each_read_index_gets_its_own_answer_or_the_end_of_the_stream(start):
    leader = start()
    questions = Follower().client.open_questions(leader.address, "n1")
    answers = [questions.ask(lease, channel) for lease, channel in ((True, "a"), (False, "b"), (False, "c"))]
    asked = [leader.next() for _ in answers]
    assert [each[:2] for each in asked] == [(True, "a"), (False, "b"), (False, "c")]
    asked[1][2].fail(NotLeader("n3"))
    asked[0][2].set(ReadFrom(7, True))
    assert answers[0].get(timeout=WAIT) == ReadFrom(7, True)
    with pytest.raises(NotLeader, match="n3"):
        answers[1].get(timeout=WAIT)
    leader.server.close()
    with pytest.raises(Unreachable):
        answers[2].get(timeout=WAIT)
    assert questions.ended and isinstance(questions.ask(False, "a").error, NotLeader)


def test_a_batch_that_may_have_arrived_is_not_refused_when_the_stream_ends(start):
    leader, follower = start(), Follower()
    follower.link(leader.address).send(1, b"batch")
    leader.next()
    leader.server.close()
    assert isinstance(follower.next(), Unreachable)
    assert not follower.refused


@pytest.mark.parametrize("why", ["no server", "an earlier version", "another node", "another node's certificate", "a client's certificate"])
def test_batches_of_a_stream_that_is_not_accepted_may_be_sent_again(start, tls_of, why):
    certificate = {"another node's certificate": "n2", "a client's certificate": "client"}.get(why)
    leader = start(tls=tls_of("n1") if certificate else None, serves=why != "an earlier version")
    follower, callee = Follower("n3", tls_of(certificate) if certificate else None), "n9" if why == "another node" else "n1"
    if follower.link(free_address() if why == "no server" else leader.address, callee).send(7, b"batch"):  # False: it has ended already
        number, payload, error = follower.next()
        assert (number, payload, type(error)) == (7, None, NotLeader)
    assert isinstance(follower.next(), Unreachable)
    assert follower.refused == [callee]
    assert leader.seen.empty()


def test_the_leader_gets_acknowledgements_and_asks_for_more(start):
    leader, follower = start(), Follower()
    stream = follower.client.open_acks(leader.address, "n1", lambda: follower.seen.put("wanted"), follower.seen.put)
    stream.send([("orders", 4)], announce=True)
    assert leader.next() == ("n2", {"orders": 4}, True, NEWEST_FORMAT, None)
    leader.service.want_acks()
    assert follower.next() == "wanted"
    stream.close()


ACKS = encode_greeting(Greeting("Acks", "n2", "n1"))
GARBAGE = {
    "a long greeting": BEGIN + b"\x00\x01\x00\x00",
    "no greeting": BEGIN + encode_message(pack(["Acks", 2, "n1"])),
    "an unknown method": encode_greeting(Greeting("Other", "n2", "n1")),
    "a long message": ACKS + (MAX_MESSAGE + 1).to_bytes(4),
    "no protobuf": ACKS + encode_message(b"\xff\xff\xff"),
    "another member's acknowledgements": ACKS + encode_message(AckBatch(node_id="n3", announce=True).SerializeToString()),
}


@pytest.mark.parametrize("data", GARBAGE.values(), ids=GARBAGE)
def test_garbage_ends_the_stream_and_is_counted(start, data):
    leader = start()
    with socket.create_connection(("127.0.0.1", leader.server.port), WAIT) as sock:
        sock.sendall(data)
        assert sock.makefile("rb").read() in (b"", encode_message(b""))
    eventually(lambda: leader.server.counters()["connections now"] == 0)
    assert (leader.server.counters()["garbage"], leader.server.counters()["half bytes now"]) == (1, 0)
    assert leader.seen.empty()


def test_incomplete_messages_count_towards_the_limit_of_the_port(start):
    leader = start()
    with socket.create_connection(("127.0.0.1", leader.server.port), WAIT) as sock:
        sock.sendall(ACKS + encode_message(b"x" * raft_server.READ_MOST)[:-1])
        eventually(lambda: leader.server.counters()["half bytes now"] == raft_server.READ_MOST + 3)
    eventually(lambda: leader.server.counters()["half bytes now"] == 0)


def test_messages_are_found_wherever_the_bytes_are_cut():
    messages = [b"", b"one", b"x" * 2000, b""]
    data = b"".join(map(encode_message, messages))
    for size in (1, 2, 3, 5, 1000, len(data)):
        decoder = MessageDecoder()
        assert [found for at in range(0, len(data), size) for found in decoder.feed(data[at : at + size])] == messages
        assert len(decoder) == 0
