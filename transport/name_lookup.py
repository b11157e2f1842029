"""Resolves host names with the system's resolver.

Uses DNS directly for SRV records, and for names with a dot at the end.

The system's resolver (`getaddrinfo`) also reads `/etc/hosts`, but does not say how long an answer is valid.
Each look-up reads `/etc/resolv.conf` again, because the machine may have moved to another network.
"""

from __future__ import annotations

import ipaddress
import socket
import threading
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import dns.exception
import dns.nameserver
import dns.resolver
from dns.rdatatype import SOA

from coterie.transport.addresses import Address

TRY: Final = 1.0  # seconds to wait for a DNS server
LIFETIME: Final = 3.0  # seconds for the whole look-up


class Lookup(OSError):
    """A look-up returned no records.

    The message contains the reason, but not the name.

    Attributes:
        ttl: How many seconds this result is valid.
    """

    def __init__(self, text: str, ttl: float = 0.0) -> None:
        super().__init__(text)
        self.ttl = ttl


class NameNotFound(Lookup):
    """The name does not exist, or has no records of the requested type."""


class NameUnanswered(Lookup):
    """No DNS server gave a valid answer, or no server is configured."""


class SrvTarget(NamedTuple):
    """An SRV record (RFC 2782). Lower priorities come first, then higher weights."""

    priority: int
    weight: int
    host: str
    port: int


class Records(NamedTuple):
    """The records of a name.

    Attributes:
        ttl: How many seconds all records are valid, or 0 if unknown.
    """

    values: tuple[Any, ...]
    ttl: float


class Resolver:
    """Resolves names. All methods block for up to `LIFETIME` seconds.

    They raise Lookup if they find no records.

    Args:
        servers: The DNS servers for all names. If there are none, we use the system's resolver and the servers in `/etc/resolv.conf`.
    """

    def __init__(self, servers: Sequence[Address] = ()) -> None:
        self._servers = tuple(servers)
        self._running: dict[tuple[str, int], _SystemLookup] = {}

    def ipv4(self, name: str) -> Records:
        if self._asks_system(name):
            return self._ask_system(name, socket.AF_INET)
        return self._ask(name, "A", lambda record: str(record.address))

    def ipv6(self, name: str) -> Records:
        if self._asks_system(name):
            return self._ask_system(name, socket.AF_INET6)
        return self._ask(name, "AAAA", lambda record: str(ipaddress.IPv6Address(record.address)))

    def services(self, name: str) -> Records:
        """Return the SRV records of a name, as Targets."""
        return self._ask(name, "SRV", lambda record: SrvTarget(record.priority, record.weight, record.target.to_text(), record.port))

    def _asks_system(self, name: str) -> bool:
        """Return whether to use the system's resolver.

        Names with a dot at the end, such as those in SRV records, need DNS.
        """
        return not self._servers and not name.endswith(".")

    def _ask_system(self, name: str, family: socket.AddressFamily) -> Records:
        """Resolve a name in a thread, because `getaddrinfo` has no timeout.

        If an earlier look-up of the name still hangs, waits for it instead.
        """
        lookup = self._running.get((name, family))
        if lookup is None:
            lookup = self._running[name, family] = _SystemLookup(name, family)
        lookup.join(LIFETIME)
        if lookup.is_alive():
            raise NameUnanswered(f"the system's resolver did not answer within {LIFETIME:g} s")
        del self._running[name, family]
        if lookup.error is not None:
            raise lookup.error
        return Records(lookup.found, 0.0)

    def _ask(self, name: str, kind: str, read: Any) -> Records:
        try:
            answer = self._resolver().resolve(name, kind, search=not self._servers)
        except dns.resolver.NXDOMAIN as error:
            raise NameNotFound("there is no such name (NXDOMAIN)", _negative_ttl(error)) from None
        except dns.resolver.NoAnswer as error:
            raise NameNotFound(f"the name has no {kind} records", _negative_ttl(error)) from None
        except dns.resolver.LifetimeTimeout:
            raise NameUnanswered(f"no DNS server answered within {LIFETIME:g} s") from None
        except dns.resolver.NoNameservers as error:
            raise NameUnanswered(_refusals(error)) from None
        except dns.resolver.NoResolverConfiguration:
            raise NameUnanswered("/etc/resolv.conf contains no DNS server") from None
        except (dns.exception.DNSException, OSError) as error:
            raise NameUnanswered(f"{type(error).__name__}: {error}") from error
        return Records(tuple(read(record) for record in answer.rrset or ()), float(answer.chaining_result.minimum_ttl))

    def _resolver(self) -> dns.resolver.Resolver:
        resolver = dns.resolver.Resolver(configure=not self._servers)
        if self._servers:
            resolver.nameservers = [dns.nameserver.Do53Nameserver(server.host, server.port) for server in self._servers]
        resolver.timeout, resolver.lifetime = TRY, LIFETIME
        return resolver


class _SystemLookup(threading.Thread):
    """A call of `getaddrinfo` in a thread. The constructor starts it."""

    def __init__(self, name: str, family: socket.AddressFamily) -> None:
        super().__init__(name="name-lookup", daemon=True)
        self._host, self._family = name, family
        self.found: tuple[str, ...] = ()
        self.error: Lookup | None = None
        self.start()

    def run(self) -> None:
        try:
            infos = socket.getaddrinfo(self._host, None, self._family, socket.SOCK_STREAM)
            self.found = tuple(dict.fromkeys(str(info[4][0]) for info in infos))
        except (OSError, UnicodeError) as error:
            silent = isinstance(error, socket.gaierror) and error.errno == socket.EAI_AGAIN
            self.error = (NameUnanswered if silent else NameNotFound)(f"the system cannot resolve the name: {error}")


def _negative_ttl(error: dns.resolver.NXDOMAIN | dns.resolver.NoAnswer) -> float:
    """Return how many seconds a negative answer is valid.

    This is in its SOA records (RFC 2308). Returns 0 if there are none.
    """
    answers = error.kwargs["responses"].values() if "responses" in error.kwargs else [error.kwargs["response"]]
    times = [
        float(min(rrset.ttl, record.minimum)) for answer in answers for rrset in answer.authority if rrset.rdtype == SOA for record in rrset
    ]
    return min(times, default=0.0)


def _refusals(error: dns.resolver.NoNameservers) -> str:
    """Return a description of the errors of all DNS servers, such as SERVFAIL."""
    errors = dict.fromkeys(f"{server}: {reason}" for server, _, _, reason, _ in error.kwargs["errors"])
    return f"no DNS server gave a valid answer ({'; '.join(errors)})"
