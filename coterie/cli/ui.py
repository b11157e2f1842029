"""`coterie ui`: serves the status page on this machine.

The command fetches the page's data with the operator's token file or client certificate, which a browser can't use.
The page gets its own token instead, as part of the printed address. That token is valid only for this command, and only for the page's requests.
Without it, other users of the machine and other web pages could read the status.
"""

from __future__ import annotations

import secrets
from functools import partial
from typing import TYPE_CHECKING

import click

from coterie.cli.addresses import Address
from coterie.cli.client import Target, exchange
from coterie.cli.flags import command, flag, target_options
from coterie.cli.output import CommandError, Document

if TYPE_CHECKING:
    from http.server import ThreadingHTTPServer


@command("ui", "", "--addr 10.0.0.1:17946,10.0.0.2:17946", "--port 8080 --data /var/lib/orders")
@flag("port", "Port on this machine. Default: a free one.", variable=False, type=click.IntRange(1, 65535), metavar="PORT")
@target_options("5s")
def ui(target: Target, port: int | None) -> None:
    """Show the status page of a cluster in a browser, until Ctrl-C.

    Use this if nodes require a token or a client certificate, or if your browser can't reach them.
    The page can change tasks if your token has the role operate. If a node stops answering, the page asks the next one.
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
    from http.server import ThreadingHTTPServer

    from coterie.cli.ui_server import PageHandler

    answering = target  # begins with the node that answered last

    def fetch(path: str, body: Document | None) -> tuple[int, bytes]:
        def ask(addr: Address) -> tuple[int, bytes]:
            nonlocal answering
            answer = exchange(target, addr, "GET" if body is None else "POST", path, body)
            answering = target._replace(addrs=(addr, *(other for other in target.addrs if other != addr)))
            return answer

        return answering.first_answer(ask, repeatable=body is None)

    try:
        return ThreadingHTTPServer(("127.0.0.1", port), partial(PageHandler, token, fetch))
    except OSError as error:
        raise CommandError(f"--port {port}: {error.strerror}; give another port, or omit --port") from None
