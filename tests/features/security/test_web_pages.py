"""Web pages in a developer's browser cannot use a local node.

Neither cross-site requests nor DNS rebinding work.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from coterie import Cluster, Config
from coterie.transport.tls import Tls
from tests.support.authority import Authority, Files
from tests.support.waiting import eventually

ANYWHERE = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "mgmt_addr": "127.0.0.1:0"}
PUBLISH = json.dumps({"topic": "orders", "data": "NDI="})


@pytest.fixture(scope="module")
def node() -> Iterator[Cluster]:
    config = Config(node_id="n1", in_memory=True, bootstrap=True, mgmt_hosts="cluster.example.com, Other.example.com", **ANYWHERE)
    with Cluster(config) as cluster:
        eventually(lambda: cluster.status().healthy, within=10)
        yield cluster


def port_of(node: Cluster) -> int:
    return int(node.ref.addresses()["http"].rpartition(":")[2])


def ask(node: Cluster, method: str, path: str, headers: list[tuple[str, str]], body: str = "") -> int:
    """Send a request with exactly these headers and return the status code."""
    connection = http.client.HTTPConnection("127.0.0.1", port_of(node), timeout=20)
    try:
        connection.putrequest(method, path, skip_host=True)
        for name, value in headers:
            connection.putheader(name, value)
        connection.putheader("Content-Length", str(len(body)))
        connection.endheaders(body.encode())
        answer = connection.getresponse()
        answer.read()
        return answer.status
    finally:
        connection.close()


def own_host(node: Cluster) -> tuple[str, str]:
    return "Host", f"127.0.0.1:{port_of(node)}"


@pytest.mark.parametrize("origin", ["https://evil.example", "http://127.0.0.1:3000", "http://localhost", "null", ""])
def test_a_page_of_another_site_cannot_publish(node: Cluster, origin: str) -> None:
    """Browsers send `text/plain` without a preflight, and only hide the response."""
    before = {topic.topic: topic.seq for topic in node.status().topics}
    headers = [own_host(node), ("Origin", origin), ("Content-Type", "text/plain")]
    assert ask(node, "POST", "/publish", headers, PUBLISH) == 403
    assert ask(node, "GET", "/status", headers) == 403
    assert {topic.topic: topic.seq for topic in node.status().topics} == before


def test_a_page_cannot_embed_responses_of_a_node(node: Cluster) -> None:
    """Browsers request images and scripts without an Origin header."""
    embedded = [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "no-cors"), ("Sec-Fetch-Dest", "image")]
    assert ask(node, "GET", "/backup", [own_host(node), *embedded]) == 403
    clicked = [("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "navigate"), ("Sec-Fetch-Dest", "document")]
    assert ask(node, "GET", "/status", [own_host(node), *clicked]) == 200


def test_a_request_from_the_same_origin_is_accepted(node: Cluster) -> None:
    host = f"localhost:{port_of(node)}"
    assert ask(node, "POST", "/publish", [("Host", host), ("Origin", f"http://{host}")], PUBLISH) == 200


@pytest.mark.parametrize(
    "host",
    ["evil.example", "evil.example:17946", "127.0.0.1.evil.example", "evil.example.", "localhost/healthz?", "n1@evil", "1.2.3", "[evil]"],
)
def test_an_unknown_host_name_is_refused_to_prevent_dns_rebinding(node: Cluster, host: str) -> None:
    for path in ("/backup", "/status", "/healthz"):
        assert ask(node, "GET", path, [("Host", host)]) == 421


@pytest.mark.parametrize(
    "host",
    [
        "127.0.0.1",
        "10.0.0.1:17946",
        "[::1]:17946",
        "localhost",
        "n1:17946",
        "cluster.example.com",
        "CLUSTER.example.com.:80",
        "other.example.com",
    ],
)
def test_addresses_and_local_and_configured_host_names_are_accepted(node: Cluster, host: str) -> None:
    assert ask(node, "GET", "/status", [("Host", host)]) == 200


def test_duplicate_host_headers_and_absolute_targets_do_not_bypass_the_check(node: Cluster) -> None:
    assert ask(node, "GET", "/status", [own_host(node), ("Host", "evil.example")]) == 400
    assert ask(node, "GET", "http://evil.example/status", [own_host(node)]) == 404
    assert ask(node, "GET", "http://evil.example/status", [("Host", "evil.example")]) == 421


def test_a_request_without_a_host_header_is_accepted_because_it_is_not_from_a_browser(node: Cluster) -> None:
    with socket.create_connection(("127.0.0.1", port_of(node)), 20) as connection:
        connection.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
        assert connection.recv(100).startswith(b"HTTP/1.1 200")


def test_over_tls_any_verified_host_is_accepted_and_foreign_origins_are_refused(tmp_path: Path) -> None:
    authority = Authority()
    files = Files(tmp_path, authority.pem, authority.issue(names=("127.0.0.1", "localhost", "n1")))
    client = Tls(files.settings, "", "client", watch=False)
    with Cluster(Config(node_id="n1", in_memory=True, bootstrap=True, **ANYWHERE, **files.config())) as cluster:

        def status(headers: dict[str, str]) -> int:
            connection = http.client.HTTPSConnection("127.0.0.1", port_of(cluster), timeout=20, context=client.client())
            connection.request("GET", "/status", headers=headers)
            try:
                return connection.getresponse().status
            finally:
                connection.close()

        assert status({"Host": "cluster.example.com"}) == 200
        assert status({"Host": "cluster.example.com", "Origin": "https://evil.example"}) == 403


@pytest.mark.parametrize("host", ["127.0.0.1:17946", "cluster.example.com"], ids=["its own", "without the port"])
def test_the_refusal_behind_a_proxy_names_the_header_to_pass_on(node: Cluster, host: str) -> None:
    connection = http.client.HTTPConnection("127.0.0.1", port_of(node), timeout=20)
    with contextlib.closing(connection):
        connection.request("POST", "/publish", PUBLISH, {"Host": host, "Origin": "https://cluster.example.com:8443"})
        answer = connection.getresponse()
        error = json.load(answer)["error"]
    assert answer.status == 403
    assert f"Host {host!r}" in error and "proxy_set_header Host $http_host" in error
