"""`clusterctl ui`: serves the status page on this machine.

The command fetches the page's data with the operator's token file or client certificate, which a browser can't use.
The page gets its own token instead, as part of the printed address. That token is valid only for this command, and only for reading.
Without it, other users of the machine and other web pages could read the status.
"""

from __future__ import annotations

import json
import secrets
from typing import TYPE_CHECKING, Final

import click

from coterie.cli.addresses import Address
from coterie.cli.client import Target, exchange
from coterie.cli.flags import command, flag, target_options
from coterie.cli.output import FAILED, CommandError, program

if TYPE_CHECKING:
    from http.server import ThreadingHTTPServer

PATHS: Final = ("/status", "/events", "/locks", "/dead-letters")  # what the page fetches


@command("ui", "", "--addr 10.0.0.1:17946,10.0.0.2:17946", "--port 8080 --data /var/lib/orders")
@flag("port", "Port on this machine. Default: a free one.", variable=False, type=click.IntRange(1, 65535), metavar="PORT")
@target_options("5s")
def ui(target: Target, port: int | None) -> None:
    """Show the status page of a cluster in a browser, until Ctrl-C.

    Use this if nodes require a token or a client certificate, or if your browser can't reach them.
    If a node stops answering, the page asks the next one.
    """
    token = secrets.token_urlsafe(24)
    server = page_server(target.require_http("the status page is available"), port or 0, token)
    click.echo(f"http://127.0.0.1:{server.server_port}/#token={token}")
    click.echo("Open this address in a browser. Press Ctrl-C to stop.", err=True)
    try:
        server.serve_forever()
    except KeyboardInterrupt:
        click.echo(err=True)
    finally:
        server.server_close()


def page_server(target: Target, port: int, token: str) -> ThreadingHTTPServer:
    """Return a server for the status page, on a loopback address.

    Args:
        token: The token that the page must send.

    Raises:
        CommandError: The port is in use.
    """
    from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

    from coterie.actors.management.status_page import status_page

    answering = target  # begins with the node that answered last

    def fetch(path: str) -> tuple[int, bytes]:
        def ask(addr: Address) -> tuple[int, bytes]:
            nonlocal answering
            answer = exchange(target, addr, "GET", path)
            answering = target._replace(addrs=(addr, *(other for other in target.addrs if other != addr)))
            return answer

        return answering.first_answer(ask, repeatable=True)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        timeout = 60  # seconds that an idle connection stays open

        def do_GET(self) -> None:
            if self.path == "/":
                body, headers = status_page()
                self._answer(200, body, headers)
            elif not secrets.compare_digest(self.headers.get("Authorization", "").encode(), f"Bearer {token}".encode()):
                self._refuse(401, f"open the address that {program()} ui has printed")
            elif self.path.partition("?")[0] not in PATHS:
                self._refuse(404, f"{self.path}: the status page doesn't use this path")
            else:
                try:
                    self._answer(*fetch(self.path))
                except CommandError as error:
                    self._refuse(502 if error.code == FAILED else 403, str(error))

        def _refuse(self, status: int, reason: str) -> None:
            self._answer(status, json.dumps({"error": reason}).encode())

        def _answer(self, status: int, body: bytes, headers: dict[str, str] | None = None) -> None:
            self.send_response(status)
            for name, value in (headers or {"content-type": "application/json", "cache-control": "no-store"}).items():
                self.send_header(name, value)
            self.send_header("content-length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_: object) -> None:
            """Log nothing, because the page asks every few seconds."""

    try:
        return ThreadingHTTPServer(("127.0.0.1", port), Handler)
    except OSError as error:
        raise CommandError(f"--port {port}: {error.strerror}; give another port, or omit --port") from None
