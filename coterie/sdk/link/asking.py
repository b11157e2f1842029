"""Sends one request to the node of a data directory."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

import pykka

from coterie.actors.errors import NoQuorum, Unreachable
from coterie.actors.messages import Request
from coterie.actors.runtime import LightFuture
from coterie.node.ipc.connection import Connection, Unanswered
from coterie.node.ipc.launch import connect
from coterie.node.ipc.messages import Ending, Restart
from coterie.sdk.link import R

STOP_TIMEOUT: Final = 60.0  # The caller waits this many seconds for the node to end. A node needs less unless it hangs.


def ask_node(directory: Path, message: Request[R], timeout: float, extension: Callable[[], float] = lambda: 0.0) -> R:
    """Ask the node of a data directory, without being part of its service.

    After `timeout` seconds, `extension` returns how much longer to wait. Raises Unreachable, and the errors of the request.
    """
    sock, answer = connect(directory, timeout), LightFuture[R]()
    if sock is None:
        raise Unreachable(f"no node serves {str(directory)!r}; give the data directory of a running node on this machine")

    def closed(connection: Connection, unanswered: Unanswered) -> None:
        for _, future in unanswered:
            future.fail(Unreachable(f"the node of {str(directory)!r} has ended"))

    connection = Connection(sock, "coterie/ask-node", lambda message, reply: None, closed)
    connection.start()
    try:
        connection.ask(message, answer)
        try:
            return answer.get(timeout=timeout)
        except pykka.Timeout:
            if (more := extension()) <= 0:
                raise
        return answer.get(timeout=more)
    except (pykka.Timeout, pykka.ActorDeadError, NoQuorum) as error:
        if isinstance(error, NoQuorum) and error.reason != "stopping":
            raise
        raise Unreachable(f"the node of {str(directory)!r} did not answer: {error}") from None
    finally:
        if isinstance(message, (Restart, Ending)) and answer.done and answer.error is None and answer.get():
            connection.wait_closed(STOP_TIMEOUT)
        connection.close()
