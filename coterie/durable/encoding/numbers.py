"""Finds the numbers that an actor's class, a message or a send relies on.

A worker checks the whole class. A caller checks only the types of its own message and reply, so other calls continue.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages import Publish
from coterie.durable.encoding.methods import MethodCall, method_named, method_of, methods_of
from coterie.durable.encoding.outputs import Enqueued, Sent, Tell
from coterie.durable.encoding.replies import replies_of
from coterie.sdk.payloads.numbering import NO_PATHS, joined, numbering_at, numbering_of_value
from coterie.sdk.shared.number_checks import Numbers

if TYPE_CHECKING:
    from coterie.taskqueue.tasks.task import AnyTask


def method_hints(cls: type) -> dict[str, object]:
    """Return the types of all methods' arguments and replies, by their places."""
    hints: dict[str, object] = {}
    for name in methods_of(cls):
        with contextlib.suppress(InvalidRequest):  # No message can call this method, as for `on_receive`.
            hints |= method_named(cls, name).arguments.hints()
    return hints


def method_numbering(cls: type, function: Callable[..., object]) -> str:
    """Return the numbering of one method, after any imports for type checkers."""
    return method_of(cls, function).arguments.numbering(may_import=True)


def of_message(actor: str, cls: type | None, content: object) -> Numbers:
    """Return the numbers of an encoded message or call, and of its reply."""
    if isinstance(content, MethodCall):
        return Numbers("actor", actor, method_of(cls, content.method).arguments.numbering())
    replies = "" if cls is None else numbering_at("reply", replies_of(cls).hint, subclasses=True)
    return Numbers("actor", actor, joined(numbering_of_value(content), replies))


def of_signal(actor: str, value: object) -> Numbers:
    return Numbers("actor", actor, numbering_of_value(value, NO_PATHS))


def of_sent(sent: Sent) -> Numbers:
    """Return the numbers of something that an actor has encoded for sending."""
    if isinstance(sent, Tell):
        return of_message(sent.name, sent.cls, sent.message)
    if isinstance(sent, Enqueued):
        return cast("AnyTask", sent.task)._numbers()
    return Numbers("topic", sent.topic, numbering_of_value(sent.data if isinstance(sent, Publish) else list(sent.data)))
