"""Serves the status page for `coterie ui`, and passes its requests on to a node."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler
from typing import Any, Final

from coterie.actors.management.status_page import status_page
from coterie.cli.client import parse_object
from coterie.cli.output import FAILED, CommandError, Document, program

PATHS: Final = (
    "/status",
    "/events",
    "/locks",
    "/dead-letters",
    "/tasks",
    "/task",
    "/actor-keys",
    "/actor-letters",
    "/actor-key",
    "/actor-rows",
    "/actor-history",
    "/actor-calls",
    "/actor-errors",
    "/actor-waits",
    "/actor-methods",
)  # what the page fetches
_OF_TASKS: Final = tuple(f"/{action}-tasks" for action in ("retry", "cancel", "delete", "pause", "resume"))
ACTIONS: Final = (*_OF_TASKS, "/retry-actor", "/requeue-letters", "/dismiss-letters", "/cancel-message", "/signal-message")  # what it posts
MAX_BODY: Final = 16_384  # bytes of an action. JSON can make a key six times as long


class PageHandler(BaseHTTPRequestHandler):
    """Answers one connection of a browser.

    Args:
        fetch(path, body): Asks a node, with POST if there is a body. Returns the status and the body of the answer.
    """

    protocol_version = "HTTP/1.1"
    timeout = 60  # seconds that an idle connection stays open

    def __init__(self, token: str, fetch: Callable[[str, Document | None], tuple[int, bytes]], *connection: Any) -> None:
        self._token, self._fetch = token, fetch
        super().__init__(*connection)  # this serves the connection

    def do_GET(self) -> None:
        if self.path == "/":
            body, headers = status_page()
            self._answer(200, body, headers)
        elif self._admits(self.path.partition("?")[0] in PATHS):
            self._pass_on(None)

    def do_POST(self) -> None:
        self.close_connection = True  # a refusal leaves the body unread
        if not self._admits(self.path in ACTIONS):
            return
        size = self.headers.get("Content-Length", "")
        fits = size.isascii() and size.isdigit() and len(size) < 9 and int(size) <= MAX_BODY
        if (body := parse_object(self.rfile.read(int(size))) if fits else None) is None:
            self._refuse(400, f"send a JSON object of at most {MAX_BODY} bytes, with its Content-Length")
        else:
            self._pass_on(body)

    def _admits(self, known: bool) -> bool:
        """Check the token, which no other site knows, and no browser sends by itself."""
        if not secrets.compare_digest(self.headers.get("Authorization", "").encode(), f"Bearer {self._token}".encode()):
            self._refuse(401, f"open the address that {program()} ui has printed")
            return False
        if not known:
            self._refuse(404, f"{self.path}: the status page doesn't use this path")
        return known

    def _pass_on(self, body: Document | None) -> None:
        try:
            self._answer(*self._fetch(self.path, body))
        except CommandError as error:
            self._refuse(502 if error.code == FAILED else 403, str(error))

    def _refuse(self, status: int, reason: str) -> None:
        self._answer(status, json.dumps({"error": reason}).encode())

    def _answer(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
        self.send_response(status)
        for name, value in (headers or {"content-type": "application/json", "cache-control": "no-store"}).items():
            self.send_header(name, value)
        self.send_header("content-length", str(len(body)))
        if self.close_connection:
            self.send_header("connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Log nothing, because the page asks every few seconds."""
