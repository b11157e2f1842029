"""Decodes the messages of one class of actors. It needs no instance."""

from __future__ import annotations

from typing import NamedTuple

import pykka

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.durable.encoding.codec import Classes
from coterie.durable.encoding.failures import unfit
from coterie.durable.encoding.methods import method_named
from coterie.state.durable.messages import method_in


class Incoming(NamedTuple):
    """A decoded message.

    Attributes:
        content: The value or the `MethodCall` that was sent.
        replies: The types of its reply. None: nobody waits for one.
        unknown: Its fields that the classes of this process lack, such as "Item.gift".
    """

    content: object
    replies: Classes | None
    unknown: tuple[str, ...] = ()


class MessageReader(NamedTuple):
    """Reads messages for a class, given the types of its `on_receive`."""

    cls: type[pykka.Actor]
    messages: Classes
    replies: Classes

    def read(self, data: bytes, headers: dict[str, str] | None, from_topic: bool = False, asks: bool = False) -> Incoming:
        """Decode a message. Raises RejectRecord, or InvalidRequest for its reply's type."""
        try:
            if from_topic or not (called := method_in(headers)):
                if self.cls.on_receive is pykka.Actor.on_receive:
                    raise unfit(f"{self.cls.__name__} takes no messages; define on_receive, or call one of its methods")
                value = self.messages.decode(data, headers, from_topic)
                return Incoming(value, self.replies if asks else None, self.messages.unknown_fields(data, headers, value))
            unknown: set[str] = set()
            method = method_named(self.cls, called)
            call = method.decode(data, headers, unknown)
        except (UndecodablePayload, InvalidRequest) as error:
            raise unfit(f"the message doesn't fit {self.cls.__name__}: {error}") from None
        return Incoming(call, method.replies if asks else None, tuple(sorted(unknown)) if unknown else ())
