"""Snapshots over real sockets, and senders that stall or disconnect."""

from __future__ import annotations

import io
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any

import attrs
import pytest

from coterie.actors.raft import snapshot_transfer
from coterie.actors.raft.log import MemoryLog
from coterie.actors.raft.messages import RaftSnapshot, TakeSnapshot
from coterie.actors.raft.ready import SendSnapshot, SnapshotToken
from coterie.actors.raft.snapshot_transfer import Incoming, Outgoing
from coterie.actors.runtime import LightFuture
from coterie.proto.raft_codec import encode_request
from coterie.proto.raft_messages import (
    COMMAND,
    CONFIGURATION,
    GO_SNAPSHOT,
    OTHER_FORM,
    OWN_SNAPSHOT,
    LogEntry,
    RpcError,
    SnapshotRequest,
    SnapshotResponse,
)
from coterie.transport import logs
from coterie.transport.addresses import parse_address
from coterie.transport.errors import DialError
from coterie.transport.limits import Counters
from coterie.transport.logs import Log
from coterie.transport.raft_server import RaftServer, ReplyHandle
from coterie.transport.raft_snapshot import send_snapshot
from coterie.transport.tls import Tls
from tests.support.authority import Authority, Files
from tests.support.cores.snapshot_requests import CONFIG, ME, YOU, request
from tests.support.ports import free_address
from tests.support.waiting import eventually

WAIT = 20.0


class Receiver:
    """Accepts snapshots, unless `wants` refuses them."""

    def __init__(self, tls: Tls | None = None, wants: Callable[[SnapshotRequest], bool | RpcError | None] = lambda request: True) -> None:
        self.counts = Counters()
        self.got: list[bytes] = []
        self.refused: list[str] = []
        self.wants = wants
        self.incoming = Incoming(None, self._arrived, self.counts.add, Log("test"))
        self.server = RaftServer("127.0.0.1:0", self._on_request, on_snapshot_data=self.incoming.data, tls=tls)
        self.address = f"127.0.0.1:{self.server.port}"

    def _on_request(self, handle: ReplyHandle, message: Any) -> None:
        wanted = self.incoming.begins(handle, message)
        answer = self.wants(message)
        if isinstance(answer, RpcError):
            handle.reply(answer)
        if answer is not None:
            self.incoming.decided(wanted, answer is True)

    def _arrived(self, handle: ReplyHandle, request: SnapshotRequest, content: IO[bytes] | None, why: str) -> None:
        if content is None:
            self.refused.append(why)
            handle.reply(RpcError(why, SnapshotResponse(YOU, 3, False)))
            return
        with content:
            self.got.append(content.read())
        handle.reply(SnapshotResponse(YOU, 3, True))

    def close(self) -> None:
        self.incoming.close()
        self.server.close()


@contextmanager
def receiver(*arguments: Any, **more: Any) -> Iterator[Receiver]:
    one = Receiver(*arguments, **more)
    try:
        yield one
    finally:
        one.close()


def open_files() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


# -- receiving --------------------------------------------------------------------------------------------------------------------


def test_snapshot_is_transferred_over_mutual_tls_and_refused_from_strangers(tmp_path: Path) -> None:
    authority, other = Authority(), Authority("other")
    sides = {
        name: Tls(Files(tmp_path / name, ca.pem, ca.issue(name)).settings, name, watch=False)
        for name, ca in (("n1", authority), ("n2", authority), ("stranger", other))
    }
    content = os.urandom(3 << 20)
    with receiver(sides["n2"]) as to:
        assert send_snapshot(to.address, request(len(content)), io.BytesIO(content), tls=sides["n1"]) == SnapshotResponse(YOU, 3, True)
        assert to.got == [content]
        with pytest.raises(DialError):
            send_snapshot(to.address, request(9), io.BytesIO(b"123456789"), 2.0, tls=sides["stranger"])
        with pytest.raises(DialError):
            send_snapshot(to.address, request(9), io.BytesIO(b"123456789"), 2.0)
        assert to.got == [content]


def test_snapshot_is_sent_only_to_the_node_with_the_expected_id(tmp_path: Path) -> None:
    """The certificates contain ids but no addresses."""
    authority = Authority()
    sides = {}
    for name in (request(0).header.id, "n2"):
        files = Files(tmp_path / name, authority.pem, authority.issue(names=(name,)))
        sides[name] = Tls(attrs.evolve(files.settings, node_id=name), name, watch=False)
    sender = sides[request(0).header.id]
    with receiver(sides["n2"]) as to:
        assert send_snapshot(to.address, request(1), io.BytesIO(b"x"), tls=sender, node_id="n2") == SnapshotResponse(YOU, 3, True)
        with pytest.raises(DialError, match="is valid for 'n2', not for 'n3'"):
            send_snapshot(to.address, request(1), io.BytesIO(b"y"), tls=sender, node_id="n3")
        assert to.got == [b"x"]


def test_silent_sender_is_replaced_by_another_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_transfer, "SILENCE", 0.0)
    with receiver() as to:
        before = open_files()
        silent = [socket.create_connection(("127.0.0.1", to.server.port), WAIT) for _ in range(snapshot_transfer.MOST_INCOMING)]
        for sock in silent:
            sock.sendall(encode_request(request(100)) + b"begun")
        eventually(
            lambda: sum(transfer.file is not None for transfer in to.incoming._transfers.values()) == snapshot_transfer.MOST_INCOMING,
            "both transfers have begun",
            within=WAIT,
        )
        assert send_snapshot(to.address, request(9), io.BytesIO(b"123456789")) == SnapshotResponse(YOU, 3, True)
        assert to.refused == ["its data stopped, and another snapshot replaced it"]
        assert to.counts.snapshot()["snapshots not kept"] == 1
        for sock in silent:
            sock.sendall(b"more" * 20 if sock is silent[0] else b"x")  # the data is read to its end and discarded
            sock.close()
        eventually(lambda: not to.incoming._transfers, "no transfer is left", within=WAIT)
        eventually(lambda: open_files() <= before, "all files are closed", within=WAIT)


def test_active_transfers_are_not_replaced() -> None:
    with receiver() as to:
        busy = [socket.create_connection(("127.0.0.1", to.server.port), WAIT) for _ in range(snapshot_transfer.MOST_INCOMING)]
        for sock in busy:
            sock.sendall(encode_request(request(6)) + b"one")
        eventually(
            lambda: sum(transfer.file is not None for transfer in to.incoming._transfers.values()) == snapshot_transfer.MOST_INCOMING,
            "both transfers have begun",
            within=WAIT,
        )
        answer = send_snapshot(to.address, request(9), io.BytesIO(b"123456789"))
        assert (
            isinstance(answer, RpcError)
            and answer.error == f"{snapshot_transfer.MOST_INCOMING} other snapshots are arriving; the leader retries"
        )
        for sock in busy:
            sock.sendall(b"two")
        eventually(lambda: to.got == [b"onetwo"] * snapshot_transfer.MOST_INCOMING, "both are complete", within=WAIT)
        for sock in busy:
            sock.close()


def test_snapshot_larger_than_the_disk_is_refused_before_any_data_is_stored() -> None:
    with receiver() as to, socket.create_connection(("127.0.0.1", to.server.port), WAIT) as sock:
        sock.sendall(encode_request(request(1 << 60)) + b"begun")
        eventually(lambda: to.refused, "it is refused", within=WAIT)
        assert f"it has {1 << 60} bytes" in to.refused[0]
        assert not to.incoming._transfers


@pytest.mark.parametrize("room", [0, 17 << 20], ids=["none", "only if the state took no more bytes than the snapshot"])
def test_snapshot_without_space_for_a_file_is_installed_while_it_arrives(monkeypatch: pytest.MonkeyPatch, room: int) -> None:
    monkeypatch.setattr(snapshot_transfer, "room_in", lambda directory: room)
    content = os.urandom(9 << 20)
    with receiver() as to:
        read: list[bytes] = []
        started = threading.Event()

        def install(handle: ReplyHandle, request: SnapshotRequest, arriving: IO[bytes] | None, why: str) -> None:
            assert arriving is not None and not arriving.seekable()

            def take() -> None:
                with arriving:
                    started.set()
                    try:
                        while piece := arriving.read(100_001):
                            read.append(piece)
                    except OSError as error:
                        to.refused.append(str(error))
                        return
                handle.reply(SnapshotResponse(YOU, 3, True))

            threading.Thread(target=take, daemon=True).start()

        to.incoming._tell = install
        assert send_snapshot(to.address, request(len(content)), io.BytesIO(content)) == SnapshotResponse(YOU, 3, True)
        assert b"".join(read) == content
        started.clear()
        with socket.create_connection(("127.0.0.1", to.server.port), WAIT) as sock:
            sock.sendall(encode_request(request(len(content))) + b"begun")
            assert started.wait(WAIT)
        eventually(lambda: to.refused == ["its connection ended"], "the reader gets the error", within=WAIT)
        assert not to.incoming._transfers


@pytest.mark.alone
def test_connection_that_waits_for_the_actor_does_not_delay_closing() -> None:
    """A stopping actor waits for these threads, which wait for its decision."""
    to = Receiver(wants=lambda request: None)
    with socket.create_connection(("127.0.0.1", to.server.port), WAIT) as sock:
        sock.sendall(encode_request(request(100)) + b"begun")
        eventually(lambda: to.incoming._transfers, "it has begun", within=WAIT)
        began = time.monotonic()
        to.close()
        assert time.monotonic() - began < snapshot_transfer.DECISION_PATIENCE / 2
    assert not to.incoming._transfers


# -- sending ----------------------------------------------------------------------------------------------------------------------


class Sender:
    """Sends snapshots.

    `foreign`: its state machine first offers the form of go-cluster.
    """

    def __init__(self, foreign: bool = False) -> None:
        log = MemoryLog()
        log.append([LogEntry(1, 1, CONFIGURATION, CONFIG), *(LogEntry(index, 1, COMMAND, b"x") for index in range(2, 8))])
        self.foreign = foreign
        self.taken: list[IO[bytes]] = []
        self.told: list[tuple[str, SnapshotToken, int, Any]] = []
        self.ended = threading.Event()
        self.outgoing = Outgoing("n1", log, self._take, self._tell, Log("test"), None)

    def _take(self, question: TakeSnapshot) -> LightFuture:
        foreign = self.foreign is not question.other
        self.taken.append(io.BytesIO(b"{}" if foreign else b"frames"))
        future = LightFuture()
        future.set(RaftSnapshot(7, 1, self.taken[-1], 2 if foreign else 6, foreign))
        return future

    def _tell(self, *what: Any) -> None:
        self.told.append(what)
        self.ended.set()

    def send(self, address: str) -> Any:
        self.outgoing.send(SendSnapshot("n2", address, SnapshotToken(1, 3)), ME)
        return self

    def outcome(self) -> tuple[str, SnapshotToken, int, Any]:
        assert self.ended.wait(WAIT)
        assert all(content.closed for content in self.taken)
        assert self.outgoing.under_way == 0
        return self.told[0]


@pytest.mark.parametrize("takes", [GO_SNAPSHOT, OWN_SNAPSHOT])
@pytest.mark.parametrize("foreign", [False, True])
def test_follower_gets_the_form_that_it_accepts(takes: int, foreign: bool) -> None:
    def wants(request: SnapshotRequest) -> bool | RpcError:
        version = request.snapshot_version
        return version == takes or RpcError(f"{OTHER_FORM} {version}", SnapshotResponse(YOU, 3, False))

    with receiver(wants=wants) as to:
        sender = Sender(foreign).send(to.address)
        assert sender.outcome() == ("n2", SnapshotToken(1, 3), 7, SnapshotResponse(YOU, 3, True))
        assert to.got == [b"{}" if takes == GO_SNAPSHOT else b"frames"]


def test_log_says_when_a_snapshot_is_begun_and_when_it_is_ready(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level("INFO", "coterie.n1.test"), receiver() as to:
        Sender().send(to.address).outcome()
        assert logs.backlog.drain(WAIT)
    said = [record.getMessage() for record in caplog.records if record.name == "coterie.n1.test"]
    assert said == ["creating a snapshot for n2", "sending n2 a snapshot up to entry 7 (6 bytes)"]


@pytest.mark.alone
def test_follower_that_never_responds_causes_a_timeout() -> None:
    with receiver(wants=lambda request: None) as to:
        began = time.monotonic()
        with pytest.raises(DialError, match="did not answer"):
            send_snapshot(to.address, request(9), io.BytesIO(b"123456789"), timeout=0.3)
        assert time.monotonic() - began < 5.0


def test_interrupted_transfer_leaves_no_file_open() -> None:
    with receiver() as to:
        before = open_files()
        with socket.create_connection(("127.0.0.1", to.server.port), WAIT) as sock:
            sock.sendall(encode_request(request(1 << 20)) + b"x" * 1000)
            eventually(lambda: any(transfer.file is not None for transfer in to.incoming._transfers.values()), "it has begun", within=WAIT)
        eventually(lambda: to.counts.snapshot().get("snapshots cut off") == 1, "the interruption is counted", within=WAIT)
        eventually(lambda: not to.incoming._transfers and open_files() <= before, "its file is closed", within=WAIT)
        assert send_snapshot(to.address, request(9), io.BytesIO(b"123456789")) == SnapshotResponse(YOU, 3, True)


def test_follower_that_refuses_both_forms_is_not_asked_again() -> None:
    with receiver(wants=lambda request: RpcError(f"{OTHER_FORM} {request.snapshot_version}", SnapshotResponse(YOU, 3, False))) as to:
        sender = Sender().send(to.address)
        assert isinstance(sender.outcome()[3], RpcError)
        assert len(sender.taken) == 2


@pytest.mark.alone
def test_stop_interrupts_a_transfer() -> None:
    with receiver(wants=lambda request: None) as to:
        sender = Sender().send(to.address)
        eventually(lambda: to.incoming._transfers, "the transfer has begun", within=WAIT)
        began = time.monotonic()
        sender.outgoing.close()
        assert sender.outcome() == ("n2", SnapshotToken(1, 3), 0, None)
        assert time.monotonic() - began < 5.0


def test_unreachable_follower_ends_the_transfer_without_a_response() -> None:
    address = free_address()
    with socket.create_server(tuple(parse_address(address))) as closing:
        threading.Thread(target=lambda: socket.socket.close(closing.accept()[0]), daemon=True).start()
        assert Sender().send(address).outcome()[2:] == (0, None)
    assert Sender().send(address).outcome()[2:] == (0, None)
