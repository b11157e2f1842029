"""Turns what an actor sends into outputs, or else into dead letters."""

from __future__ import annotations

import os
import reprlib
import time
from collections.abc import Callable
from typing import NamedTuple
from uuid import UUID

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, describe
from coterie.actors.messages import Publish, PublishMany
from coterie.actors.messages.fields import as_id, is_one_record
from coterie.actors.replication.publish_checks import check_name, check_topic, enriched, too_large
from coterie.actors.sender import digest_of_caller
from coterie.actors.tracing import current_context, headers_of
from coterie.durable.encoding.digests import digest_of, meaning_for_id
from coterie.durable.encoding.methods import encode_content
from coterie.durable.encoding.names import check_actor_name
from coterie.proto.call_digests import call_digest
from coterie.proto.dead_letter import PARTIAL, letter_headers
from coterie.proto.record_batch import CALL_HEADER, CLASS_HEADER, KEY_HEADER, MAX_NAME, ORIGIN_HEADER
from coterie.sdk import payloads
from coterie.sdk.record_ids import with_digest
from coterie.state import codec
from coterie.state.durable.messages import ID_MARGIN, ID_TIME, MAILBOX, MAX_DATA, Ask, ChosenId, Mail, Output, label_in, ticket_of
from coterie.state.messages import DeliveryRules
from coterie.state.tasks.commands import Enqueue


class Tell(NamedTuple):
    """A message or a `MethodCall` that an actor has sent to the actor `name`."""

    name: str
    message: object
    message_id: str | UUID | None = None
    cls: type | None = None
    key: str = ""


class Enqueued(NamedTuple):
    """A task that an actor has enqueued."""

    command: Enqueue
    task: Callable[..., object]
    args: tuple[object, ...]
    kwargs: dict[str, object]


Sent = Publish | PublishMany | Tell | Enqueued


def _of_caller(meaning: bytes) -> ChosenId:
    return ChosenId(digest_of_caller(meaning))


def _of_commit(meaning: bytes) -> ChosenId:
    # Only one attempt commits its tells, so they need no excuse for other arguments, not even after an ask of an earlier attempt.
    return ChosenId(call_digest(meaning))


def from_outside(meaning: bytes) -> ChosenId:
    """Describe a call that its mailer may transmit more than once."""
    return ChosenId(digest_of_caller(meaning), os.urandom(6))


def mail_of(
    name: str,
    content: object,
    message_id: object,
    cls: type | None = None,
    key: str = "",
    keep: int = 0,
    asks: bool = False,
    describe_call: Callable[[bytes], ChosenId] = _of_caller,
) -> Mail:
    """Encode a message or a call. Raises InvalidRequest or PayloadTooLarge.

    Args:
        keep: See `Mail`. A `message_id` has its own time.
        describe_call: Gets the meaning of a message with a `message_id`.
    """
    data, headers = encode_content(cls, content)
    if key:
        headers = (headers or {}) | {KEY_HEADER: key}
    if message_id is None:
        return Mail(data, _traced(headers), b"", keep, asks)
    text = check_name("message_id", as_id(message_id))
    chosen = describe_call(label_in(headers).encode(errors="replace") + meaning_for_id(content, data))
    headers = (headers or {}) | {ORIGIN_HEADER: f"\n{text}", CALL_HEADER: str(chosen)}
    return Mail(data, _traced(headers), ticket_of(name, text, key), ID_TIME + ID_MARGIN, asks)


def ask_of(sent: Tell) -> Ask:
    """Encode an ask, whose turn gives it an id. Raises as `mail_of` does."""
    mail = mail_of(check_actor_name(sent.name), sent.message, sent.message_id, sent.cls, sent.key)
    return Ask(b"", "", 0, digest_of(sent.message, mail.data), sent.name, mail)


def outputs_of(sent: Sent, rules: DeliveryRules) -> list[Output]:
    """Encode what an actor sends. Raises InvalidRequest or PayloadTooLarge."""
    if isinstance(sent, Tell):
        mail = mail_of(check_actor_name(sent.name), sent.message, sent.message_id, sent.cls, sent.key, describe_call=_of_commit)
        return [Output("tell", sent.name, mail.data, mail.headers, None, mail.ticket, mail.keep)]
    if isinstance(sent, Enqueued):
        return [Output("enqueue", sent.command.task, codec.encode(sent.command)[1])]
    if isinstance(sent, Publish):
        return [_published(sent, rules)]
    if is_one_record(sent.data):
        raise InvalidRequest("PublishMany takes a list of records; use Publish for a single one")
    return [_published(Publish(sent.topic, value), rules) for value in sent.data]


def _published(message: Publish, rules: DeliveryRules) -> Output:
    topic = check_topic(message.topic)
    data = payloads.encode(message.data)
    _, size = enriched(message, data)
    if size > rules.max_payload:
        raise too_large(topic, size, rules.max_payload)
    headers = (message.headers or {}) | _class_of(message.data)
    if message.message_id is not None:
        headers = with_digest(headers, message.data, data, is_unheard=True)
    return Output("publish", topic, data, _traced(headers), message.message_id)


def _class_of(value: object) -> dict[str, str]:
    return {CLASS_HEADER: name} if (name := payloads.name_of(value)) else {}


def _traced(headers: dict[str, str] | None) -> dict[str, str] | None:
    context = current_context()
    return (headers or None) if context is None else headers_of(context) | (headers or {})


def letter_of(sent: Tell, error: InvalidRequest | PayloadTooLarge, actor: str, node: str, rules: DeliveryRules) -> Output:
    """Return the dead letter for a tell that `outputs_of` has refused."""
    topic = f"{MAILBOX}{sent.name}"[: len(MAILBOX) + MAX_NAME].encode(errors="replace").decode()
    content, whole = _content(sent.message, min(rules.max_payload, MAX_DATA))
    reason = f"the actor {actor!r} could not send this: {describe(error)}{'' if whole else '. The letter has only a part of the value'}"
    headers = letter_headers(topic, 0, 0, time.time(), node, 1, reason) | (_class_of(sent.message) if whole else {PARTIAL: "1"})
    headers |= {KEY_HEADER: sent.key} if sent.key else {}
    return Output("publish", rules.letters, content, headers)


def _content(value: object, most: int) -> tuple[bytes, bool]:
    """Return up to `most` bytes that stand for a value, and whether they have all."""
    try:
        data = payloads.encode(value)
    except InvalidRequest:
        return reprlib.repr(value).encode(errors="replace")[:most], False
    return data[:most], len(data) <= most
