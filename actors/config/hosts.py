"""Parses `Config.hosts`, and looks up its entries.

Nodes, clients and the command all use this module, so it imports no storage and no server. `coterie/node/replica.py` derives the settings of
a node from the entries.
"""

from __future__ import annotations

import ipaddress
import socket
from typing import Final, NamedTuple

from coterie.transport.addresses import format_address, is_loopback, parse_address, plain_ip
from coterie.transport.errors import AddressError

VALID: Final = "give one DNS name of all replicas, or a list such as a,b,c; name:7000 means the five ports from 7000"


class Ports(NamedTuple):
    """The ports of one node."""

    gossip: int
    raft: int
    http: int
    grpc: int
    client: int


DEFAULT_PORTS: Final = Ports(7946, 9520, 17946, 17947, 17948)


class Host(NamedTuple):
    """One entry of `hosts`: a name or an IP address, and the ports of its nodes."""

    name: str
    ports: Ports = DEFAULT_PORTS

    def __str__(self) -> str:
        return self.name if self.ports == DEFAULT_PORTS else format_address(self.name, self.ports.gossip)

    def lookup(self) -> tuple[str, ...]:
        """Return the IP addresses of this entry: those of IPv4, or else those of IPv6.

        Asks the system, which also knows /etc/hosts and the search domains. May block. With both families, each node would appear twice.

        Raises:
            AddressError: The name does not resolve. Its `__cause__` is the system's error.
        """
        try:
            found = socket.getaddrinfo(self.name, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            raise AddressError(f"{self.name} does not resolve: {getattr(error, 'strerror', None) or error}") from error
        ips = sorted({plain_ip(str(info[4][0])) for info in found})
        return tuple([ip for ip in ips if ":" not in ip] or ips)


def parse_hosts(text: str) -> tuple[Host, ...]:
    """Return the entries of a list with commas, each once. Raises AddressError."""
    hosts = tuple(dict.fromkeys(_parse(part.strip()) for part in text.split(",") if part.strip()))
    owners: dict[tuple[str, int], Host] = {}
    for host in hosts:
        for port in host.ports:
            if (owner := owners.setdefault((host.name, port), host)) != host:
                raise AddressError(f"{owner} and {host} both need port {port}, because a node takes five ports; choose ports further apart")
    return hosts


def is_one_host(text: str) -> bool:
    """Return whether `hosts` is one entry that spells out this machine's loopback.

    A name that only resolves to it doesn't count: it may be a mistake in DNS.
    """
    try:
        hosts = parse_hosts(text)
    except AddressError:
        return False
    return len(hosts) == 1 and is_loopback(hosts[0].name)


def _parse(entry: str) -> Host:
    try:
        return _named(entry, str(ipaddress.ip_address(entry.removeprefix("[").removesuffix("]"))), DEFAULT_PORTS)
    except ValueError:
        pass
    has_port = ":" in entry
    try:
        name, first = parse_address(entry if has_port else f"{entry}:1")
    except AddressError:
        raise AddressError(f"{entry!r} is neither a name nor an IP address, with or without a port; {VALID}") from None
    if not has_port:
        return _named(entry, name, DEFAULT_PORTS)
    count = len(DEFAULT_PORTS)
    if not 0 < first <= 65536 - count:
        raise AddressError(f"{entry!r} has the port {first}, but it must be from 1 to {65536 - count}; {VALID}")
    return _named(entry, name, Ports(*range(first, first + count)))


def _named(entry: str, name: str, ports: Ports) -> Host:
    if name in ("", "0.0.0.0", "::"):
        raise AddressError(f"{entry!r} names no machine; {VALID}")
    return Host(name.lower(), ports)
