"""The processes of `tests.chaos.replicas`: a replica of a service, or its DNS server.

A replica has only the `COTERIE_*` variables. It answers each line on standard input with a line of JSON.
"""

from __future__ import annotations

import itertools
import json
import logging
import os
import random
import socket
import sys
import threading
from pathlib import Path
from typing import Any, Final

from coterie import Cluster, CoterieError
from coterie.actors.messages import GetAddresses
from coterie.transport.secret_tls import SecretTls

DOMAIN: Final = "cluster.test"
NAME: Final = "shop"
PAUSE: Final = 0.02  # seconds between two writes of a replica


class Replica:
    def __init__(self) -> None:
        self.cluster = Cluster.from_env().start()
        self._tls = SecretTls(os.environ["COTERIE_SECRET"])
        self._enough = threading.Event()
        self._writer = threading.Thread(target=self._write, daemon=True)

    def state(self) -> dict[str, Any]:
        status = self.cluster.status(local=True, timeout=30)
        return {
            "id": self.cluster.ref.node,
            "leader": status.leader_id,
            "servers": {member.id: member.suffrage for member in status.members if member.suffrage != "none"},
            "members": [member.id for member in status.members],
            "warnings": status.warnings,
        }

    def ready(self) -> bool:
        """Ask /readyz, as a platform does."""
        host, _, port = self.cluster.ref.ask(GetAddresses())["http"].rpartition(":")
        with (
            socket.create_connection((host, int(port)), timeout=30) as plain,
            self._tls.client().wrap_socket(plain, server_hostname=self._tls.name_of(host)) as secured,
        ):
            secured.sendall(f"GET /readyz HTTP/1.0\r\nHost: {host}\r\n\r\n".encode())
            return secured.recv(64).split()[1] == b"200"

    def load(self) -> None:
        self._writer.start()

    def rest(self) -> None:
        self._enough.set()
        self._writer.join()

    def stored(self) -> dict[str, Any]:
        keys = dict(self.cluster.map("orders").items(timeout=60))
        return {
            "keys": keys,
            "seq": max((topic.seq for topic in self.cluster.status(timeout=60).topics if topic.topic == "orders"), default=0),
        }

    def _write(self) -> None:
        """Put keys and publish records, and note each acknowledgement in a file."""
        with Path("acknowledged").open("a", buffering=1) as file:
            for number in itertools.count():
                key = f"{socket.gethostname()}-{number}"
                try:
                    self.cluster.map("orders").put(key, number)
                    file.write(f"key {key}\n")
                    file.write(f"seq {self.cluster.publish('orders', key.encode()).seq}\n")
                except CoterieError as error:
                    file.write(f"error {type(error).__name__}\n")
                if self._enough.wait(PAUSE):
                    return


def serve_requests() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    replica = Replica()
    for line in sys.stdin:
        print(json.dumps(getattr(replica, line.strip())()), flush=True)
    replica.cluster.stop()


def try_client() -> None:
    """Print the error that a client gets."""
    try:
        with Cluster.from_env() as cluster:
            cluster.map("orders").put("intruder", 1)
    except CoterieError as error:
        print(f"{type(error).__name__}: {error}")


def serve_names(address: str, zone: Path) -> None:
    """Answer each query with a random choice of the addresses in the file `zone`."""
    import dns.message
    import dns.rcode
    import dns.rdatatype
    import dns.rrset

    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((address, 53))
        print("listening", flush=True)
        while True:
            data, peer = server.recvfrom(4096)
            query, records = dns.message.from_wire(data), json.loads(zone.read_text())
            response, question = dns.message.make_response(query, recursion_available=True), query.question[0]
            shown = random.sample(records["addresses"], min(records["shown"], len(records["addresses"])))
            if str(question.name) != f"{NAME}.{DOMAIN}." or not shown:
                response.set_rcode(dns.rcode.NXDOMAIN)
            elif question.rdtype == dns.rdatatype.A:
                response.answer.append(dns.rrset.from_text_list(question.name, 1, "IN", "A", shown))
            server.sendto(response.to_wire(), peer)


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["names", address, zone]:
            serve_names(address, Path(zone))
        case ["client"]:
            try_client()
        case _:
            serve_requests()
