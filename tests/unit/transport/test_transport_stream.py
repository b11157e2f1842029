"""The sending side: order, no waiting callers, and a limited backlog."""

from __future__ import annotations

import socket
import threading
import time

import pytest

from coterie.transport.addresses import Address
from coterie.transport.errors import DialError
from coterie.transport.stream import OutStream, dial, hang_up
from tests.support.ports import free_port
from tests.support.waiting import eventually
from tests.support.wire.sockets import read_exactly


@pytest.fixture
def pair():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        near = dial(Address(*listener.getsockname()), 5.0)
        far, _ = listener.accept()
    far.settimeout(10)
    yield near, far
    near.close()
    far.close()


def test_data_that_the_socket_accepts_is_sent_without_a_thread(pair):
    near, far = pair
    out = OutStream(near, "t")
    threads = threading.active_count()
    assert out.send(b"hello")
    assert far.recv(100) == b"hello"
    assert threading.active_count() == threads
    out.close()


@pytest.mark.alone
def test_backlog_arrives_complete_and_in_order(pair):
    near, far = pair
    out = OutStream(near, "t")
    pieces = [bytes([n % 251]) * (1 + 7919 * n % 100_000) for n in range(400)]
    started = time.monotonic()
    assert all(out.send(piece) for piece in pieces)
    assert time.monotonic() - started < 5, "sending waited for the reader"
    assert out.queued > 0, "this test needs a backlog"
    whole = b"".join(pieces)
    assert read_exactly(far, len(whole)) == whole
    eventually(lambda: out.queued == 0, "the backlog is drained", within=10)
    assert out.send(b"again")
    assert far.recv(100) == b"again"
    out.close()


def test_threads_that_send_in_parallel_do_not_mix_their_messages(pair):
    near, far = pair
    out = OutStream(near, "t")
    piece = 20_000
    senders = [threading.Thread(target=lambda n=n: [out.send(bytes([n]) * piece) for _ in range(50)]) for n in range(4)]
    for sender in senders:
        sender.start()
    data = read_exactly(far, 4 * 50 * piece)
    for sender in senders:
        sender.join()
    assert all(len(set(data[at : at + piece])) == 1 for at in range(0, len(data), piece))
    out.close()


def test_stream_above_its_limit_is_closed(pair):
    near, _far = pair
    out = OutStream(near, "t", bound=1 << 20)
    while out.send(bytes(1 << 18)):
        pass
    assert out.overflowed
    assert not out.send(b"more")
    out.close()


def test_reset_by_the_peer_ends_the_stream_and_its_writer(pair):
    near, far = pair
    out = OutStream(near, "t")
    while out.queued == 0:
        assert out.send(bytes(1 << 20))
    far.close()
    eventually(lambda: not out.send(b"x"), "the stream notices the reset", within=10)
    assert not out.overflowed
    out.close()


def test_close_ends_a_writer_that_waits_for_a_silent_peer(pair):
    near, _far = pair
    out = OutStream(near, "silent")
    while out.queued == 0:
        out.send(bytes(1 << 20))
    (writer,) = (thread for thread in threading.enumerate() if thread.name == "silent-writer")
    closing = threading.Thread(target=out.close, daemon=True)
    closing.start()
    closing.join(10)  # The peer never reads, so a writer that goes on waiting never ends.
    assert not closing.is_alive() and not writer.is_alive()


def test_failed_dial_reports_the_address():
    with socket.socket() as unbound:
        unbound.bind(("127.0.0.1", 0))
        port = unbound.getsockname()[1]
        with pytest.raises(DialError, match=f"127.0.0.1:{port} cannot be reached"):
            dial(Address("127.0.0.1", port), 1.0)


def test_dial_never_connects_to_itself():
    """A dial to a free ephemeral port may get that port as its source."""

    def taken_by_itself(sock):
        sock.bind(("127.0.0.1", port))

    port = free_port()
    with pytest.raises(DialError, match="no server listens"):
        dial(Address("127.0.0.1", port), 1.0, taken_by_itself)


def test_dial_can_be_cancelled_from_another_thread():
    with socket.socket() as full:  # with a full backlog the dial would last until its timeout
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        address = Address(*full.getsockname())
        filler = [socket.socket() for _ in range(3)]
        for sock in filler:
            sock.setblocking(False)
            sock.connect_ex(tuple(address))
        seen = threading.Event()
        dialling = []

        def note(sock):
            dialling.append(sock)
            seen.set()

        failed = []

        def run():
            try:
                dial(address, 30.0, note)
            except DialError as error:
                failed.append(error)

        thread = threading.Thread(target=run)
        thread.start()
        assert seen.wait(5)
        eventually(lambda: hang_up(dialling[0]) or bool(failed), "the dial fails", within=10)
        thread.join()
        for sock in filler:
            sock.close()
