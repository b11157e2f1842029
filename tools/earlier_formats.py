"""Encodes commands and hands out messages as earlier releases did, for tests of the rules that apply old logs."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import takewhile

import msgspec

from coterie.proto.formats import FORMAT_9, FORMAT_10, FORMAT_11, FORMAT_14, VERSIONS
from coterie.state.codec import encode
from coterie.state.commands import ACTOR_OPS, Command
from coterie.state.declarations import DECLARED
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import Checkpoint, KeyCommits, RegisterActor, SendMail
from coterie.state.durable.keys import Keys
from coterie.state.durable.messages import Mail, Message, Output, is_of_format_11, key_in, method_in
from coterie.state.durable.replies import GrantedKey
from coterie.state.durable.table import ActorTable
from coterie.state.durable.wire import encode_for_actor
from coterie.state.messages import format_of

_FIELDS_IN_9 = {RegisterActor: 3, SendMail: 4, Checkpoint: 16}


def encode_in_earliest_format(command: Command) -> tuple[str, bytes]:
    """Like `codec.encode`, but a command of actors begins no later format than it needs."""
    op = DECLARED[type(command)].op
    if op not in ACTOR_OPS:
        return encode(command)
    data = encode_for_actor(command, _least_format(command))
    if format_of(data) == FORMAT_9 and type(command) in _FIELDS_IN_9:
        fields = command[: _FIELDS_IN_9[type(command)]]
        data = msgspec.msgpack.encode((VERSIONS[FORMAT_9], msgspec.msgpack.encode(fields)))
    return op, data


def _least_format(command: Command) -> int:
    """Return the format that a command's values need, although an earlier one decodes them."""
    commits = command.commits if isinstance(command, KeyCommits) else [command] if isinstance(command, Checkpoint) else []
    if any(each.notes is not None and (each.notes.paths or each.notes.waits or each.notes.waiting) for each in commits):
        return FORMAT_14
    if isinstance(command, SendMail):
        needs_10 = any(map(_needs_format_10, command.mail))
    elif isinstance(command, Checkpoint):
        needs_10 = bool(command.timers or command.withdrawn or command.asks) or any(map(_needs_format_10, command.outputs))
    else:
        needs_10 = isinstance(command, RegisterActor) and command.keyed
    return FORMAT_10 if needs_10 else FORMAT_9


def _needs_format_10(item: Mail | Output) -> bool:
    if isinstance(item, Output) and item.kind != "tell":
        return item.kind == "enqueue"
    return bool(key_in(item.headers) or method_in(item.headers))


def mail_as_then(table: ActorTable, name: str) -> list[Message]:
    """Return a named actor's next messages. A process of 0.7.0 got none that it would mishandle."""
    actor = table[name]
    messages = table.mail(name, 0).messages
    if actor.keeps_outcomes or table.format < FORMAT_11:
        return messages
    journals = [table.journals.find(Party(name, ""), *each) for each in actor.begun]
    if any(journal and journal.has_steps for journal in journals):
        return []
    return list(takewhile(lambda message: not is_of_format_11(message), messages))


def granted_keys_as_then(keys: Keys, lock: str) -> Iterator[GrantedKey]:
    """Yield a worker's grants. A worker of 0.7.0 got no message that it would mishandle, and no identity."""
    for granted in keys.granted_keys(lock, 0):
        if not keys.grants.workers[lock].keeps_outcomes:
            head = keys.rows.head(granted.key)
            stored = list(takewhile(lambda message: not is_of_format_11(message), (each.message for each in keys.rows.messages(head))))
            messages = [keys.first(head, stored[0], is_new=False), *granted.messages[1 : len(stored)]] if stored else []
            granted = granted._replace(messages=messages)
        yield granted
