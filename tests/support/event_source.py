"""A blocking client for server-sent events, which resumes as a browser does."""

from __future__ import annotations

import contextlib
import http.client
import json
from collections.abc import Iterator
from typing import Any


class EventSource:
    def __init__(self, path: str, last_id: str = "") -> None:
        self._path = path
        self._last_id = last_id

    def read(self, port: int, timeout: float) -> Iterator[tuple[str, Any]]:
        """Yield the type and the JSON of each event, until this connection ends."""
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            connection.request("GET", self._path, headers={"Last-Event-ID": self._last_id} if self._last_id else {})
            response = connection.getresponse()
            assert response.status == 200, "a browser would not connect again"
            fields: dict[str, str] = {}
            latest_id = ""  # By the HTML standard, each connection begins without one.
            for line in response:
                if line != b"\n":
                    name, _, value = line.decode().partition(":")
                    fields[name] = value.strip()
                    continue
                self._last_id = latest_id = fields.get("id", latest_id)
                if "data" in fields:
                    yield fields.get("event", "message"), json.loads(fields["data"])
                fields = {}
