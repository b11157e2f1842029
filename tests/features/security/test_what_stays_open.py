"""Tries every port and route as another user, and through nginx."""

import contextlib
import http.client
import os
import re
import shutil
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import grpc
import pytest

from coterie import Cluster
from coterie.proto.gossip_codec import encode_packet
from coterie.proto.gossip_messages import Ping
from coterie.proto.gossip_stream import ENCRYPT
from coterie.transport.addresses import parse_address
from coterie.transport.tokens import line_of, new_token
from tests.support.endpoints import GRPC, HTTP
from tests.support.hostile.attacks import WHOLE
from tests.support.ports import free_entry, free_port
from tests.support.processes.scripts import ROOT
from tests.support.processes.services import ALONE, ANY
from tests.support.waiting import eventually

pytestmark = pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="only root can act as another user")

NOBODY, TIMEOUT, TOKEN = 65534, 60, new_token()
REFUSALS = (b"\x15\x03", bytes([ENCRYPT]))  # These begin an alert of TLS, and an error under a gossip key.
PAGE_AND_PROBES = {"GET /", "GET /healthz", "GET /livez", "GET /readyz"}
OPEN_TO_OTHER_USERS = {
    "one host": {*PAGE_AND_PROBES, "GET /metrics"},
    "by hand": {*PAGE_AND_PROBES, "GET /metrics", "grpc.health.v1.Health/Check", "grpc.health.v1.Health/Watch", "gossip's datagrams"},
}


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    home = tmp_path_factory.mktemp("open")
    (home / "auth").write_text(line_of("read", TOKEN))
    shared = {"request_timeout": TIMEOUT, "isolation": "thread", "mgmt_hosts": "shop.example"}
    with (
        Cluster(hosts=free_entry(), data_dir=home / "data", auth_file=home / "auth", **shared) as one_host,
        Cluster(**ALONE | shared, client_addr=ANY) as by_hand,
    ):
        for node in (one_host, by_hand):
            node.map("payout").put("iban", "A")
        yield {"one host": one_host, "by hand": by_hand}


def connect_as(user, address):
    sock = socket.socket()
    os.fchown(sock.fileno(), user, user)
    sock.settimeout(TIMEOUT)
    sock.connect(parse_address(address))
    return sock


def status_of(sock, route, prefix="", headers=None):
    """Send a request whose body is invalid, so that it changes nothing."""
    method, path = route.split()
    with contextlib.closing(http.client.HTTPConnection("shop.example")) as connection:
        connection.sock = sock
        connection.request(method, prefix + path, "{" if method == "POST" else None, headers or {})
        with connection.getresponse() as answer:
            return answer.status


def open_routes(address, prefix=""):
    return {route for route in HTTP if status_of(connect_as(NOBODY, address), route, prefix) not in (401, 403)}


@contextlib.contextmanager
def relay(user, address):
    """Yield an address whose connections go on to `address` as those of `user`."""

    def copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def serve(caller, *_):
        with connect_as(user, address) as node:
            back = threading.Thread(target=copy, args=(node, caller))
            back.start()
            copy(caller, node)
            back.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), serve) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


def open_methods(user, address, methods):
    refused = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.PERMISSION_DENIED)
    with relay(user, address) as through, grpc.insecure_channel(through, [("grpc.enable_http_proxy", 0)]) as channel:
        codes = {method: channel.stream_unary(f"/{method}").future(iter([b"\xff"]), timeout=TIMEOUT).code() for method in methods}
    return {method for method, code in codes.items() if code not in refused}


def open_streams(user, addresses):
    found = set()
    for port in ("raft", "gossip", "client"):
        with contextlib.suppress(ConnectionError), connect_as(user, addresses[port]) as sock:
            sock.sendall(WHOLE[port])
            answer = sock.recv(1 << 16)
            if answer and not answer.startswith(REFUSALS):
                found.add(port)
    return found


def answers_datagrams(node):
    def dropped():
        return sum(count for reason, count in node.status().dropped.items() if "gossip" in reason)

    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        os.fchown(sock.fileno(), NOBODY, NOBODY)
        before, answers = dropped(), []
        sock.sendto(encode_packet([Ping(1)]), parse_address(node.ref.addresses()["gossip"]))

        def is_decided():
            with contextlib.suppress(BlockingIOError):
                answers.append(sock.recv(1 << 16, socket.MSG_DONTWAIT))
            return answers or dropped() > before

        eventually(is_decided, within=TIMEOUT)
    return bool(answers)


@pytest.mark.parametrize("kind", OPEN_TO_OTHER_USERS)
def test_another_user_gets_no_data_from_any_port(nodes, kind):
    addresses = nodes[kind].ref.addresses()
    assert addresses.keys() - {"mgmt"} == {"http", "grpc", "raft", "gossip", "client"}
    found = {"gossip's datagrams"} if answers_datagrams(nodes[kind]) else set()
    found |= open_routes(addresses["http"]) | open_methods(NOBODY, addresses["grpc"], GRPC) | open_streams(NOBODY, addresses)
    assert found == OPEN_TO_OTHER_USERS[kind]


def test_the_same_attempts_succeed_for_the_user_of_a_node_by_hand(nodes):
    addresses, method = nodes["by hand"].ref.addresses(), "cluster.v1.Management/GetStatus"
    assert status_of(connect_as(0, addresses["http"]), "GET /backup") == 200
    assert open_methods(0, addresses["grpc"], [method]) == {method}
    assert open_streams(0, addresses) == {"raft", "gossip", "client"}


@contextlib.contextmanager
def nginx(address, user):
    """Run the manual's recipe with workers of `user`, and yield its address."""
    program = shutil.which("nginx") or shutil.which("/usr/sbin/nginx") or pytest.skip("nginx is missing")
    (recipe,) = re.findall(r"```nginx\n(.*?)```", (ROOT / "docs/operate/status-page.md").read_text(), re.DOTALL)
    own = f"127.0.0.1:{free_port()}"
    with tempfile.TemporaryDirectory() as home:
        Path(home).chmod(0o711)
        paths = " ".join(f"{kind}_temp_path {home}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
        server = f"server {{ listen {own}; {recipe.replace('127.0.0.1:17946', address)} }}"
        Path(home, "conf").write_text(f"daemon off; user {user}; pid {home}/pid; events {{}} http {{ access_log off; {paths} {server} }}")
        with subprocess.Popen([program, "-e", f"{home}/log", "-c", f"{home}/conf"]) as process:
            try:
                eventually(Path(home, "pid").exists, within=TIMEOUT)
                yield own
            finally:
                process.terminate()


# One host must also resist a proxy of its own user.
@pytest.mark.parametrize(("kind", "user"), [("one host", "root"), ("by hand", "www-data")])
def test_a_visitor_gets_no_data_through_nginx(nodes, kind, user):
    with nginx(nodes[kind].ref.addresses()["http"], user) as proxy:
        assert open_routes(proxy, "/coterie") == PAGE_AND_PROBES
        for spelling in ("//metrics", "/%6detrics", "/x/../metrics", "/metrics/", "/metrics?a"):
            assert status_of(connect_as(NOBODY, proxy), f"GET {spelling}", "/coterie") == 403, spelling
        if kind == "one host":
            assert status_of(connect_as(NOBODY, proxy), "GET /status", "/coterie", {"Authorization": f"Bearer {TOKEN}"}) == 200
