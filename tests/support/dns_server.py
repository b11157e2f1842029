"""A DNS server on a free port, with records that tests can change."""

from __future__ import annotations

import collections
import contextlib
import socketserver
import struct
import threading
from collections.abc import Iterator
from typing import Any

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset


class DnsServer:
    """The records and failures of the server.

    records: (name, type) -> (ttl, values). An empty list is a name without records of this type; all other names do not exist.
    fail: name -> "SERVFAIL", "silence" or "truncated" (only over UDP).
    asked: the number of queries by (name, type).
    """

    def __init__(self) -> None:
        self.records: dict[tuple[str, str], tuple[int, list[str]]] = {}
        self.fail: dict[str, str] = {}
        self.asked: collections.Counter[tuple[str, str]] = collections.Counter()
        self.over_tcp = 0
        self.absent_ttl = 0

    def set(self, name: str, kind: str, *values: str, ttl: int = 0) -> None:
        self.records[name, kind] = ttl, list(values)

    def answer(self, wire: bytes, tcp: bool) -> bytes | None:
        query = dns.message.from_wire(wire)
        question = query.question[0]
        name, kind = question.name.to_text(omit_final_dot=True), dns.rdatatype.to_text(question.rdtype)
        self.asked[name, kind] += 1
        self.over_tcp += tcp
        reply = dns.message.make_response(query)
        failure = self.fail.get(name)
        if failure == "silence":
            return None
        if failure == "SERVFAIL":
            reply.set_rcode(dns.rcode.SERVFAIL)
        elif failure == "truncated" and not tcp:
            reply.flags |= dns.flags.TC
        elif (name, kind) in self.records:
            ttl, values = self.records[name, kind]
            if values:
                reply.answer.append(dns.rrset.from_text_list(question.name, ttl, "IN", kind, values))
        else:
            if not any(known == name for known, _ in self.records):
                reply.set_rcode(dns.rcode.NXDOMAIN)
            soa = f"ns.test. root.test. 1 1 1 1 {self.absent_ttl}"
            reply.authority.append(dns.rrset.from_text("test.", self.absent_ttl, "IN", "SOA", soa))
        return reply.to_wire()


class _Udp(socketserver.BaseRequestHandler):
    def handle(self) -> None:
        wire, sock = self.request
        answer = self.server.answer(wire, False)  # type: ignore[attr-defined]
        if answer is not None:
            sock.sendto(answer, self.client_address)


class _Tcp(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        (size,) = struct.unpack("!H", self.rfile.read(2))
        answer = self.server.answer(self.rfile.read(size), True)  # type: ignore[attr-defined]
        if answer is not None:
            self.wfile.write(struct.pack("!H", len(answer)) + answer)


@contextlib.contextmanager
def dns_server() -> Iterator[tuple[DnsServer, str]]:
    """Run a server; yield it and its address host:port."""
    made = DnsServer()
    servers: list[Any] = []
    while not servers:
        with contextlib.ExitStack() as opened:
            udp = opened.enter_context(socketserver.UDPServer(("127.0.0.1", 0), _Udp))
            with contextlib.suppress(OSError):  # the port may be in use for TCP
                tcp = opened.enter_context(socketserver.TCPServer(udp.server_address, _Tcp))
                servers = [udp, tcp]
                opened.pop_all()
    threads = []
    for server in servers:
        server.answer = made.answer
        threads.append(threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True))
        threads[-1].start()
    try:
        yield made, "{}:{}".format(*servers[0].server_address)
    finally:
        for server, thread in zip(servers, threads, strict=True):
            server.shutdown()
            server.server_close()
            thread.join(10)


__all__ = ["DnsServer", "dns_server"]
