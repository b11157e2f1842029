"""Encodes and reads the same messages in any release.

As a program, it reads the pickle of `encoded()` from another release, and writes the pickle of its own `encoded()` and `read(...)`.
"""

import functools
import pickle
import sys
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Literal
from zoneinfo import ZoneInfo

from pydantic import BaseModel, Field

from coterie import ClusterActor
from coterie.durable.call.timers import Timers
from coterie.durable.definition import ActorClass
from coterie.durable.encoding.methods import MethodCall
from coterie.durable.encoding.outputs import Tell, ask_of
from coterie.taskqueue.tasks.task_codec import TaskCodec

WINTER = datetime(2027, 1, 4, 9, tzinfo=ZoneInfo("Europe/Lisbon"))
SUMMER = datetime(2027, 7, 4, 9, tzinfo=ZoneInfo("Europe/Berlin"))


class Address(BaseModel):
    city: str = ""
    street: str = ""


class Profile(BaseModel):
    kind: Literal["profile"] = "profile"
    name: str | None = None
    email: str | None = Field(None, alias="eMail")
    tags: list[str] = Field(default_factory=list)
    address: Address = Address()
    seen: datetime | None = None


@dataclass
class Remind:
    at: datetime
    profile: Profile | None = None


class User(ClusterActor[None]):
    def update(self, changes: Profile, *more: Profile, many: list[Profile] | None = None) -> None: ...
    def on_receive(self, message: Profile | Remind | list[Profile] | datetime) -> None: ...


def update(changes: Profile, *more: Profile, many: list[Profile] | None = None) -> None: ...


def attach(changes: Profile, file: str | Path) -> None: ...


@functools.wraps(update)
def wrapped(*args, **kwargs): ...


PROFILES = [Profile(), Profile(name="Ada", address=Address(city="Porto")), Profile(seen=WINTER), Profile(name="x" * 200, seen=SUMMER)]
MESSAGES = [*PROFILES, PROFILES, Remind(WINTER), Remind(SUMMER, PROFILES[1]), SUMMER]
CALLS = [*(((each,), {}) for each in PROFILES), (tuple(PROFILES), {"many": PROFILES})]
TASKS = [  # These calls have each form of the arguments.
    *((TaskCodec("update", function, {}), call) for function in (update, wrapped) for call in (*CALLS, ((), {"changes": Profile()}))),
    (TaskCodec("attach", attach, {}), ((Profile(), Path("a")), {})),
]
READER = ActorClass(User).reader


def encoded():
    asks = [ask_of(Tell("user", each, cls=User)) for each in (*MESSAGES, *(MethodCall(User.update, *call) for call in CALLS))]
    changes = []
    for message, args, kwargs in (*((each, (), {}) for each in MESSAGES), *((User.update, *call) for call in CALLS)):
        Timers(READER, changes.append).set("tick", message, args, kwargs, every="1d")
    return {
        "digests": [each.digest for each in (*asks, *changes)],
        "messages": [(each.data, each.headers) for each in (*(ask.mail for ask in asks), *changes)],
        "tasks": [codec.encode(*call) for codec, call in TASKS],
    }


def read(sent):
    """Return the text of each value, which shows its classes and its zones."""
    messages = [READER.read(*each) for each in sent["messages"]]
    assert not any(each.unknown for each in messages)
    values = [each.content[1:] if isinstance(each.content, MethodCall) else each.content for each in messages]
    calls = [codec.decode(data) for (codec, _), data in zip(TASKS, sent["tasks"], strict=True)]
    return [repr(each) for each in (*values, *calls)]


if __name__ == "__main__":
    own = encoded()
    sys.stdout.buffer.write(pickle.dumps((own, read(own), read(pickle.loads(sys.stdin.buffer.read())))))
