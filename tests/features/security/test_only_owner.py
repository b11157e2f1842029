"""A node without mutual TLS talks only to its own user and root, in both directions."""

import contextlib
import errno
import io
import os
import queue
import socket
import subprocess
import sys

import pytest

from coterie import AccessDenied, BindFailed, Cluster, Unreachable
from coterie.actors.management.access import Access
from coterie.proto.direct_stream import Greeting
from coterie.proto.raft_messages import Header, SnapshotRequest
from coterie.transport import local_users
from coterie.transport.addresses import Address, parse_address
from coterie.transport.direct_stream import DirectStream
from coterie.transport.errors import OtherUser
from coterie.transport.grpc_client import ChannelPool
from coterie.transport.local_users import User
from coterie.transport.raft_client import RaftPeer
from coterie.transport.raft_snapshot import send_snapshot
from coterie.transport.stream import dial
from tests.support.hostile.attacks import WHOLE
from tests.support.http import fetch
from tests.support.processes.services import ALONE, ANY
from tests.support.waiting import eventually

needs_root = pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="only root can act as another user")

NOBODY = 65534
OTHER_LISTENS = "another user of this machine listens there"
# The first node imports everything, because the other user may not be able to read this Python.
NODE_OF_NOBODY = f"""
import os, sys, encodings.idna
from coterie import Cluster
settings = {ALONE!r} | dict(node_id="n2", request_timeout=60)
with Cluster(**settings) as first:
    first.status()
os.setuid({NOBODY})
with Cluster(**settings | dict(bootstrap=False, auto_join=True, insecure_network=True, seeds_csv=sys.argv[1])) as node:
    print(*(node.ref.addresses()[name] for name in ("raft", "gossip")), flush=True)
    sys.stdin.read()
"""


@pytest.fixture(scope="module")
def node():
    with Cluster(**ALONE, client_addr=ANY, auto_join=True, request_timeout=60) as cluster:
        cluster.map("payout").put("iban", "A")
        yield cluster


def socket_of_nobody():
    sock = socket.socket()
    os.fchown(sock.fileno(), NOBODY, NOBODY)
    sock.settimeout(60)
    return sock


def answer_to_nobody(address, request):
    with socket_of_nobody() as sock, contextlib.suppress(ConnectionError):
        sock.connect(parse_address(address))
        sock.sendall(request)
        return sock.recv(100)
    return b""


def get_as_nobody(address, path):
    return int(answer_to_nobody(address, f"GET {path} HTTP/1.0\r\n\r\n".encode()).split()[1])


@needs_root
def test_other_users_get_only_probes_and_metrics(node):
    http = node.ref.addresses()["http"]
    for path in ("/status", "/backup", "/records?topic=t", "/events", "/maps"):
        assert get_as_nobody(http, path) == 403, path
    for path in ("/", "/healthz", "/livez", "/metrics"):
        assert get_as_nobody(http, path) == 200, path
    eventually(lambda: get_as_nobody(http, "/readyz") == 200, within=60)  # A new node stores writes a moment before it is ready.
    assert fetch(f"http://{http}/status")[0] == 200


@needs_root
def test_other_users_cannot_connect_as_clients(node):
    assert answer_to_nobody(node.ref.addresses()["client"], WHOLE["client"]) == b""
    eventually(lambda: any("clients: calls of other users" in reason for reason in node.status().dropped))


@needs_root
@pytest.mark.parametrize("settings", [{}, {"development": True}], ids=["by hand", "for development"])
def test_insecure_network_admits_other_users(settings, tmp_path):
    with Cluster(**ALONE | settings, data_dir=tmp_path, isolation="thread", insecure_network=True, request_timeout=60) as cluster:
        assert get_as_nobody(cluster.ref.addresses()["http"], "/status") == 200


@needs_root
def test_the_node_of_another_user_can_neither_join_nor_be_added(node, caplog):
    command = [sys.executable, "-c", NODE_OF_NOBODY, node.ref.addresses()["gossip"]]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as other:
        raft, gossip = other.stdout.readline().split()
        eventually(lambda: any("gossip" in reason and "calls of other users" in reason for reason in node.status().dropped))
        with pytest.raises(Unreachable, match="nothing was changed"):
            node.join("n2", raft)
        eventually(lambda: f"{raft}: {OTHER_LISTENS}" in caplog.text)
        assert [member.id for member in node.status().members] == ["n1"]
        with Cluster(**ALONE | {"node_id": "n3", "bootstrap": False}, seeds_csv=gossip):
            eventually(lambda: f"{gossip}: {OTHER_LISTENS}" in caplog.text)


@pytest.fixture
def server_of_nobody():
    """The address of another user's server, which must not receive a byte."""
    with socket_of_nobody() as server:
        server.bind(("127.0.0.1", 0))
        server.listen(128)
        yield str(Address(*server.getsockname()))
        server.setblocking(False)
        with contextlib.suppress(BlockingIOError):
            while True:
                with server.accept()[0] as sock:
                    assert sock.recv(1) == b""


@needs_root
def test_raft_sends_nothing_to_another_user(server_of_nobody):
    with contextlib.closing(RaftPeer(server_of_nobody, print, print, print, owner_only=True)) as peer:
        eventually(lambda: peer.counters().get("servers of other users"))
        assert "connections" not in peer.counters()
    request = SnapshotRequest(Header("n1", "127.0.0.1:1"), 1, 1, 1, b"", 1, 4)
    with pytest.raises(OtherUser, match=OTHER_LISTENS):
        send_snapshot(server_of_nobody, request, io.BytesIO(b"data"), owner_only=True)


@needs_root
def test_calls_and_streams_send_nothing_to_another_user(server_of_nobody):
    ends = queue.SimpleQueue()
    DirectStream(server_of_nobody, Greeting("method", "n1", "n2"), print, ends.put, owner_only=True)
    assert ends.get(timeout=60) == []
    with contextlib.closing(ChannelPool(owner_only=True)) as pool:
        pool.call(server_of_nobody, "/service/method", b"data", 60, ends.put)
        pool.stream(server_of_nobody, "/service/method", print, ends.put, first=b"data")
        for end in (ends.get(timeout=60), ends.get(timeout=60)):
            assert not end.sent and OTHER_LISTENS in end.text


@pytest.mark.parametrize("find", [local_users.users_by_netlink, local_users.users_in_proc, local_users.users_by_lsof])
@pytest.mark.parametrize("host", ["127.0.0.1", "127.0.0.2"])
def test_a_socket_has_a_user_only_while_it_is_open(find, host):
    if sys.platform != "linux" and (find is not local_users.users_by_lsof or host != "127.0.0.1"):
        pytest.skip("this needs Linux")
    with socket.create_server((host, 0)) as server:
        called = Address(*server.getsockname())
        with socket.create_connection(called) as client:
            caller = Address(*client.getsockname())
            try:
                assert set(find(caller, called)) == set(find(called, None)) == {os.geteuid()}
            except FileNotFoundError:
                pytest.skip("lsof is missing")
            assert local_users.user_at(caller, called) is User.TRUSTED
        assert list(find(caller, called)) == []
        assert local_users.user_at(caller, called) is User.UNKNOWN


def test_a_node_says_that_it_needs_the_loopback_interface(monkeypatch):
    def unreachable(address):
        raise OSError(errno.ENETUNREACH, "Network is unreachable")

    monkeypatch.setattr(local_users, "lookup", local_users.lookup.__wrapped__)  # An earlier test may have filled the cache.
    monkeypatch.setattr(socket, "create_connection", unreachable)
    with pytest.raises(BindFailed, match=r"127\.0\.0\.1.*Network is unreachable.*loopback interface"), Cluster(**ALONE):
        pass


@pytest.fixture
def second_address(monkeypatch):
    """An address that is local, but counts as one of the network."""
    if sys.platform != "linux":
        pytest.skip("this needs Linux")
    monkeypatch.setattr(local_users, "is_loopback", lambda host: host == "127.0.0.1")
    return "127.0.0.2"


@needs_root
def test_another_user_gains_nothing_from_another_source_address(second_address):
    with socket.create_server(("127.0.0.1", 0)) as server:
        with socket_of_nobody() as client:
            client.bind((second_address, 0))
            client.connect(server.getsockname())
            ends = Address(*client.getsockname()), Address(*server.getsockname())
            assert local_users.user_at(*ends) is User.OTHER
        assert local_users.user_at(*ends) is User.UNKNOWN  # Its request may still wait in the server's socket.


def test_a_server_on_another_machine_gets_nothing(second_address, monkeypatch):
    monkeypatch.setattr(local_users, "_is_local", local_users.is_loopback)
    with socket.create_server((second_address, 0)) as server:
        address = Address(*server.getsockname())
        assert "set insecure_network" in local_users.server_refusal(address)
        with pytest.raises(OtherUser, match="set insecure_network"):
            dial(address, 60, owner_only=True)


def test_a_grpc_caller_whose_connection_has_gone_is_refused():
    with pytest.raises(AccessDenied):
        Access(owner_only=True).check_grpc_user("unknown")
