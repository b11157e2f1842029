"""Lets the writes of a topic function use half of the disks' reserve.

Its position holds its records, so a refusal would keep the disks full for ever. A write is marked only after it got `DiskFull`, because
`StateCommand.continues` also passes the checks of an unfit node.
"""

from __future__ import annotations

from typing import Any

import attrs
import pykka

from coterie.actors.errors import CoterieError, DiskFull
from coterie.actors.pending_publishes import may_use_reserve
from coterie.actors.runtime import LightFuture
from coterie.sdk.link import Link
from coterie.state.messages import StateCommand
from coterie.state.work_origin import is_of_record


def ask(link: Link, message: StateCommand) -> Any:
    """Return the answer to a write of the caller."""
    try:
        return link.ask(message)
    except DiskFull as error:
        if message.continues or not (may_use_reserve(error) and is_of_record()):
            raise
    message.continues = True
    return link.ask(message)


def submit(link: Link, message: StateCommand, of_record: bool) -> LightFuture:
    """Like `ask`, but returns a future."""
    first = link.ask(message, block=False)
    if not of_record or message.continues:
        return first
    answer = LightFuture()

    def answered() -> None:
        if first.error is None or not may_use_reserve(first.error):
            first.pass_to(answer)
            return
        try:
            link.ask(attrs.evolve(message, continues=True), block=False).pass_to(answer)
        except (CoterieError, pykka.ActorDeadError) as error:
            answer.fail(error)

    first.on_done(answered)
    return answer
