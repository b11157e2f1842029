"""Sends a value in each way and place, from one version of its class to another."""

import dataclasses
from collections import deque
from datetime import datetime
from typing import NamedTuple
from zoneinfo import ZoneInfo

from coterie import ClusterActor
from coterie.durable.definition import ActorClass
from coterie.durable.encoding.codec import Classes
from coterie.durable.encoding.methods import MethodCall, encode_content
from coterie.durable.encoding.rows import RowCodec
from coterie.durable.encoding.signals import encode_signal
from coterie.durable.encoding.state import StateCodec
from coterie.proto.record_batch import CLASS_HEADER
from coterie.taskqueue.tasks.task_codec import TaskCodec

NOON = datetime(2027, 1, 1, 12, tzinfo=ZoneInfo("Europe/Lisbon"))


def data_class(name, bases=(), **fields):
    return dataclasses.make_dataclass(name, fields.items(), bases=bases, frozen=True)


def inside(box, item):
    return box, box(item=item)


PLACES = {
    "alone": lambda cls, item: (cls, item),
    "optional": lambda cls, item: (cls | None, item),
    "union": lambda cls, item: (list[cls | int], [1, item]),
    "dict": lambda cls, item: (dict[str, list[cls]], {"ada": [item, item]}),
    "row": lambda cls, item: (tuple[int, cls], (1, item)),
    "dataclass": lambda cls, item: inside(data_class("Box", item=cls), item),
    "named tuple": lambda cls, item: inside(NamedTuple("Box", [("item", cls)]), item),
}
TAGGED_PLACES = {
    "zone": lambda cls, item: (tuple[datetime, cls], (NOON, item)),
    "deque": lambda cls, item: (deque[cls], deque([item], maxlen=3)),
    "pairs": lambda cls, item: (dict[tuple[int, int], cls], {(1, 2): item}),
}


def shop(hint):
    class Shop(ClusterActor[None]):
        def on_receive(self, message: hint) -> hint: ...
        def add(self, item: hint = None, *more: hint, **named: hint) -> None: ...

    return Shop


def call(hint, *args, **kwargs):
    cls = shop(hint)
    return encode_content(cls, MethodCall(cls.add, args, kwargs))


def argument(hint, message):
    return ActorClass(shop(hint)).reader.read(*message).content.args[0]


def task(hint):
    def pay(payment: hint) -> hint: ...

    return TaskCodec("pay", pay, {})


def as_message(old, value, new):
    return ActorClass(shop(new)).reader.read(*encode_content(None, value)).content


def as_signal(old, value, new):
    data, label, *_ = encode_signal("paid", value)
    return Classes(new).decode(data, {CLASS_HEADER: label})


def as_state(old, value, new, only_reads=False):
    return StateCodec(new).load(StateCodec(old).encode(value)[0], lambda stored: stored, only_reads)


def as_row(old, value, new):
    writer, reader = (RowCodec("payments", True, each, lambda stored: stored) for each in (old, new))
    return reader.load(writer.encode_id("a"), writer.encode(value), only_reads=True)


WAYS = {
    "argument": lambda old, value, new: argument(new, call(old, value)),
    "reply": lambda old, value, new: Classes(new).decode_reply(*Classes(old).encode_reply(value)),
    "state": as_state,
    "read state": lambda *given: as_state(*given, only_reads=True),
    "row": as_row,
}
PLAIN_WAYS = {
    "message": as_message,
    "signal": as_signal,
    "task": lambda old, value, new: task(new).decode(task(old).encode((value,), {}))[0][0],
    "result": lambda old, value, new: task(new).decode_result(task(old).encode_result(value)),
}
