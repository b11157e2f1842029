"""The actor that owns the HTTP and gRPC servers.

Their addresses, and ports that are in use.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Any

import httpx
import pytest

from coterie.actors.errors import BindFailed, ConfigError
from coterie.actors.management.client import NodeClient
from coterie.actors.management.server import ManagementServer, ManagementSettings, OpenServers, bind_addresses
from coterie.transport.grpc_client import ChannelPool
from tests.support.management_world import STATUS, FakeCluster
from tests.support.ports import free_address

TIMEOUT = 10.0


@pytest.fixture
def started() -> Iterator[list[Any]]:
    refs: list[Any] = []
    yield refs
    for ref in refs:
        ref.stop(timeout=TIMEOUT)


def start(started: list[Any], settings: ManagementSettings) -> Any:
    ref = ManagementServer.start(settings, FakeCluster().service(), node="n1")
    started.append(ref)
    return ref


@pytest.mark.parametrize(
    ("settings", "http", "grpc"),
    [
        (ManagementSettings(":17946"), ":17946", ":17947"),
        (ManagementSettings("127.0.0.1:17946", "grpc"), "127.0.0.1:17947", "127.0.0.1:17946"),
        (ManagementSettings("127.0.0.1:0"), "127.0.0.1:0", "127.0.0.1:0"),
        (ManagementSettings(":1", grpc_addr="127.0.0.1:9"), ":1", "127.0.0.1:9"),
        (ManagementSettings(":1", "grpc", http_addr="[::1]:9"), "[::1]:9", ":1"),
        (ManagementSettings("[::1]:1"), "[::1]:1", "[::1]:2"),
    ],
)
def test_the_second_protocol_uses_the_next_port_unless_configured_otherwise(settings: ManagementSettings, http: str, grpc: str) -> None:
    assert bind_addresses(settings) == (http, grpc)


def test_the_last_port_needs_an_explicit_address_for_the_second_protocol() -> None:
    with pytest.raises(ConfigError, match="mgmt_addr=':65535': is the last port, so grpc_addr has no default: set grpc_addr"):
        bind_addresses(ManagementSettings(":65535"))


@pytest.mark.parametrize("proto", ["http", "grpc"])
def test_both_protocols_answer_on_the_reported_addresses(started: list[Any], proto: str) -> None:
    addresses = start(started, ManagementSettings("127.0.0.1:0", proto)).ask(OpenServers(), timeout=TIMEOUT)
    assert addresses.mgmt == getattr(addresses, proto)
    assert httpx.get(f"http://{addresses.http}/status", trust_env=False).json()["LeaderID"] == "n1"
    pool = ChannelPool()
    try:
        assert NodeClient(pool).status(addresses.grpc, TIMEOUT).get(timeout=TIMEOUT) == STATUS
    finally:
        pool.close()


def test_binding_to_all_interfaces_reports_an_address_that_others_can_dial(started: list[Any]) -> None:
    addresses = start(started, ManagementSettings(":0")).ask(OpenServers(), timeout=TIMEOUT)
    for address in (addresses.http, addresses.grpc):
        host, _, port = address.rpartition(":")
        assert host not in ("", "0.0.0.0")
        socket.create_connection((host, int(port)), TIMEOUT).close()


def test_opening_the_servers_twice_returns_the_same_addresses(started: list[Any]) -> None:
    ref = start(started, ManagementSettings("127.0.0.1:0"))
    assert ref.ask(OpenServers(), timeout=TIMEOUT) == ref.ask(OpenServers(), timeout=TIMEOUT)


@pytest.mark.parametrize("taken", ["mgmt_addr", "grpc_addr"])
def test_no_server_listens_if_one_of_the_ports_is_taken(started: list[Any], taken: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as occupant:
        busy, free = f"127.0.0.1:{occupant.getsockname()[1]}", free_address()
        settings = ManagementSettings(busy, grpc_addr=free) if taken == "mgmt_addr" else ManagementSettings(free, grpc_addr=busy)
        ref = start(started, settings)
        with pytest.raises(BindFailed, match=f"{taken} '{busy}' cannot be bound: .*choose another port"):
            ref.ask(OpenServers(), timeout=TIMEOUT)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", int(free.rpartition(":")[2])), 1)
        assert ref.is_alive()


def test_stopping_the_actor_closes_both_ports(started: list[Any]) -> None:
    ref = start(started, ManagementSettings("127.0.0.1:0"))
    addresses = ref.ask(OpenServers(), timeout=TIMEOUT)
    ref.stop(timeout=TIMEOUT)
    for address in (addresses.http, addresses.grpc):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.1", int(address.rpartition(":")[2])), 1)
