"""Places orders, and reads receipts. Runs in a container on the engine's own network.

So it reaches the published ports even if the engine is on another machine.
Each line of standard input calls a method of `Customers`, and each line of output is its result.
"""

from __future__ import annotations

import http.client
import itertools
import json
import socket
import sys
import threading
from pathlib import Path

MAILS = Path("/mail/sent")
ORDERS_PER_SECOND = 3


class Customers:
    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._acknowledged: list[int] = []
        self._pausing = threading.Event()
        self._threads: list[threading.Thread] = []

    def free_ports(self, count: int) -> list[int]:
        """Return ports below those that the kernel gives to outgoing connections."""

        def is_free(port: int) -> bool:
            with socket.socket() as probe:
                try:
                    probe.bind(("127.0.0.1", port))
                except OSError:
                    return False
            return True

        return list(itertools.islice(filter(is_free, range(28000, 32000)), count))

    def ask(self, port: int, path: str, body: object = None) -> tuple[int, str]:
        """Return the status and the text of the answer. Without an answer, the status is 0."""
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=40)
        try:
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        except (OSError, http.client.HTTPException) as error:
            return 0, repr(error)
        finally:
            connection.close()

    def begin(self, ports: list[int]) -> None:
        self._pausing.clear()
        self._threads = [threading.Thread(target=self._order, args=(port, len(ports)), daemon=True) for port in ports]
        for thread in self._threads:
            thread.start()

    def pause(self) -> None:
        self._pausing.set()
        for thread in self._threads:
            thread.join()

    def acknowledged(self) -> list[int]:
        return list(self._acknowledged)

    def mails(self) -> list[list[str]]:
        """Return the order and the program of each attempt that has begun."""
        return [line.split() for line in MAILS.read_text().splitlines()]

    def _order(self, port: int, servers: int) -> None:
        while not self._pausing.wait(servers / ORDERS_PER_SECOND):
            number = next(self._numbers)
            status, _ = self.ask(port, "/orders", {"number": number, "email": f"{number}@example.org"})
            if status == 202:
                self._acknowledged.append(number)


if __name__ == "__main__":
    MAILS.touch()
    MAILS.chmod(0o666)
    customers = Customers()
    for request in sys.stdin:
        method, *arguments = json.loads(request)
        print(json.dumps(getattr(customers, method)(*arguments)), flush=True)
