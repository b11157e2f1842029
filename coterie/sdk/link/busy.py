"""Tells a busy cluster from an outage, after a request has got no answer."""

from __future__ import annotations

from typing import Final

import pykka

from coterie.actors.errors import CoterieError, Overloaded, late_error_after
from coterie.proto.packing import pack
from coterie.sdk.link import Link
from coterie.state.messages import StateRead

READ_TIMEOUT: Final = 0.05  # The read waits only this many seconds, because its error says as much as its answer.
NODE_TIMEOUT: Final = 0.4  # After this many seconds, the node itself counts as silent.


def has_quorum(link: Link) -> bool:
    """Return whether the node answers, and knows a leader that is slow at worst."""
    return isinstance(diagnose(link, ""), Overloaded)


def diagnose(link: Link, text: str) -> CoterieError:
    """Ask the node why a request has got no answer, and return the error for it."""
    try:
        link.ask(StateRead("progress", pack(()), READ_TIMEOUT), block=False).get(timeout=NODE_TIMEOUT)
    except (CoterieError, pykka.Timeout, pykka.ActorDeadError) as error:
        return late_error_after(error, text)
    return late_error_after(None, text)
