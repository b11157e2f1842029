"""Finds seeds in DNS.

Names like `_service._proto.domain` use SRV records, and other names use address records. `DnsSeeds.find` looks up a name again when its TTL
has expired. A lookup may fail, for example because no pod of a headless service is ready. `find` then reports a problem and keeps the
previous addresses for ten more minutes.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any, Final

import attrs

from coterie.actors.membership.seed_source import Found, seed_problem
from coterie.transport.addresses import format_address, is_ip
from coterie.transport.name_lookup import Lookup, Records, Resolver

LONGEST_TTL: Final = 3600.0
LONGEST_ABSENCE: Final = 60.0  # A name that did not exist is looked up again after at most this many seconds.
HOLD: Final = 600.0  # Addresses stay in use for this many seconds after their TTL. Later, they may belong to other hosts.


@attrs.define
class _Answer:
    """The latest answer to one query."""

    due: float = 0.0  # The query is repeated at this time.
    until: float = 0.0  # `values` may be used until this time.
    values: tuple[Any, ...] = ()
    error: Lookup | None = None
    used: bool = False  # This is true if the current call of `find` has used this answer.


class DnsSeeds:
    """Finds the seeds to which DNS names point.

    Args:
        names: The names, as in `Config.dns_names_csv`.
        port: The port for names without an SRV record.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self, names: Sequence[str], port: int, refresh: float, resolver: Resolver, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.refresh: float | None = refresh
        self._names, self._port = tuple(names), port
        self._resolver, self._clock = resolver, clock
        self._answers: dict[tuple[Callable[[str], Records], str], _Answer] = {}

    def find(self) -> Found:
        for answer in self._answers.values():
            answer.used = False
        found = _joined([self._find(name) for name in self._names])
        self._answers = {query: answer for query, answer in self._answers.items() if answer.used}
        return found

    def _find(self, name: str) -> Found:
        if is_ip(name):
            return Found((format_address(name, self._port),))
        if not seed_problem(name):  # The name is a host:port, which is resolved when this node connects to it.
            return Found((name,))
        labels = name.split(".")
        if len(labels) >= 3 and labels[0].startswith("_") and labels[1].startswith("_"):
            return self._services(name)
        return self._addresses(name, self._port)

    def _services(self, name: str) -> Found:
        answer = self._ask(self._resolver.services, name)
        found = [Found((), _problems(name, answer))]
        for target in sorted(answer.values, key=lambda t: (t.priority, -t.weight, t.host, t.port)):
            host = target.host.rstrip(".")
            if not host:  # The target "." means that the service does not exist (RFC 2782).
                found.append(Found((), (f"{name}: its SRV record says that there is no such service",)))
            elif not target.port:
                found.append(Found((), (f"{name}: its SRV record for {host} has port 0",)))
            elif is_ip(host):  # The RFC forbids an IP address here, but such records are common.
                found.append(Found((format_address(host, target.port),)))
            else:
                found.append(self._addresses(target.host, target.port))
        return _joined(found)

    def _addresses(self, name: str, port: int) -> Found:
        answers = self._ask(self._resolver.ipv4, name), self._ask(self._resolver.ipv6, name)
        values = [value for answer in answers for value in answer.values]
        # Addresses of one family (IPv4 or IPv6) are enough, unless the other family had addresses before.
        failed = [answer for answer in answers if answer.error is not None and (answer.values or not values)]
        return Found(tuple(format_address(ip, port) for ip in values), _problems(name, failed[0]) if failed else ())

    def _ask(self, query: Callable[[str], Records], name: str) -> _Answer:
        answer = self._answers.setdefault((query, name), _Answer())
        answer.used = True
        if answer.due > self._clock():
            return answer
        try:
            records = query(name)
        except Lookup as error:
            now = self._clock()
            answer.error, answer.due = error, now + min(error.ttl, LONGEST_ABSENCE)
            if answer.until <= now:
                answer.values = ()
        else:
            expires = self._clock() + min(records.ttl, LONGEST_TTL)
            answer.error, answer.values, answer.due, answer.until = None, records.values, expires, expires + HOLD
        return answer


def _joined(parts: Sequence[Found]) -> Found:
    """Combine the results. Each seed and each problem is included only once."""
    seeds = dict.fromkeys(seed for part in parts for seed in part.seeds)
    return Found(tuple(seeds), tuple(dict.fromkeys(problem for part in parts for problem in part.problems)))


def _problems(name: str, answer: _Answer) -> tuple[str, ...]:
    if answer.error is None:
        return ()
    return (f"{name.rstrip('.')}: {answer.error}" + ("; the previous addresses stay in use for now" if answer.values else ""),)
