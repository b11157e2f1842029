"""The messages that actors get and send, with their headers and limits.

Commands carry these values, so each annotation is also a check on every node.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta

from coterie.actors.handler_messages import REQUEUED
from coterie.proto import dead_letter
from coterie.proto.record_batch import (
    CALL_HEADER,
    CLASS_HEADER,
    CRON_HEADER,
    IDENTITY_HEADER,
    KEY_HEADER,
    MAX_NAME,
    NUMBER_HEADER,
    TIMER_HEADER,
)

METHOD: Final = "()"  # This suffix follows the name of a called method, in the header that otherwise names the class of a message.
MAILBOX: Final = dead_letter.MAILBOX
TICKS: Final = "coterie.tick/"  # From format 12 on, the topic in the `Identity` of a tick (the message of a timer) begins with this prefix.
KEYS: Final = "coterie.keys/"  # A process offers to run keys under a lock whose name begins with this prefix.

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_DATA: Final = 1 << 20  # A state, a message or a reply has at most this many bytes.
# From format 11 on, a state that a deploy has enlarged may have this many bytes. Such a state must still fit into one request, together
# with all the asks of a call.
MAX_GROWN_STATE: Final = 2 << 20
LARGE_STATE: Final = MAX_DATA * 4 // 5  # The status warns of a state with more bytes than this.
MAX_KEY: Final = 1024  # A key has at most this many bytes in UTF-8.
MAX_SIGNAL: Final = 64 << 10  # The value of a signal has at most this many bytes.
MAX_SIGNALS: Final = 1000  # One message has at most this many signals that no wait has taken, including the dropped ones.
MAX_SIGNAL_TOTAL: Final = 1 << 20  # Those signals have at most this many bytes together.
SUSPICIOUS: Final = 2  # After this many turns without progress, a message is suspected of killing the processes that run it.
OVERHEAD: Final = 128  # A message or an output counts this many bytes towards limits, besides its data and headers.

NO_STATE: Final = b"\0lost"  # `coterie recover` stores these bytes in place of a lost state. They are not JSON, so no class can read them.
STATE_IS_LOST: Final = "damage on a disk has destroyed the state; replace or delete this key"
ERROR_DETAILS: Final = "\x1fe"  # This header of an error reply holds the error's details as JSON.
NEEDS_ADOPTION: Final = "version 0.12.0 has continued its message, so only that version can finish it; upgrade this process"
NEEDS_STRICT: Final = "its message has begun with strict=True, which needs version 0.11.0; upgrade this process"
SKIPPED: Final = "an operator has skipped the message"

# The `target` of an error reply holds one of the following values if the error needs special handling. For an ordinary error of the callee,
# `target` is empty.
DEADLOCK: Final = "deadlock"
DEADLOCK_AFTER_SENDING: Final = "deadlock after sending"
REFUSED: Final = "refused"
CHANGED: Final = "changed"  # The ask was repeated with other arguments than the first time.
NO_OUTCOME: Final = "no outcome"
ENDED: Final = "ended"  # The callee has raised the error, but the callee's message must never run again.

# A message whose step has a result that can't be stored pauses until an operator retries it. That pause is a century in milliseconds.
UNTIL_RETRY: Final = 36_500 * 86_400_000

ID_TIME: Final = 600  # A ticket with a `message_id` stays with its reply for this many seconds after its message has ended.
# The cluster remembers an id for this many further seconds, to allow for a repeat in transit and for clocks that jump.
ID_MARGIN: Final = 60

Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME)]
Key = Annotated[str, Meta(min_length=1, max_length=MAX_KEY)]
Text = Annotated[str, Meta(max_length=4096)]
Data = Annotated[bytes, Meta(max_length=MAX_DATA)]
SignalData = Annotated[bytes, Meta(max_length=MAX_SIGNAL)]
State = Annotated[bytes, Meta(max_length=MAX_GROWN_STATE)]
Number = Annotated[int, Meta(ge=0, le=1 << 62)]
Seconds = Annotated[int, Meta(ge=0, le=1 << 20)]
# A ticket identifies a message, so that the cluster can drop repeats and find the reply. A message with an empty ticket has no such id.
Ticket = Annotated[bytes, Meta(max_length=16)]
Id = Annotated[bytes, Meta(min_length=16, max_length=16)]  # An `Id` identifies an ask or a step.
# A `Timeout` is the number of seconds that a call of the class may take, or 0 for no limit.
Timeout = Annotated[float, Meta(ge=0, le=1 << 40)]
Headers = Annotated[dict[str, str], Meta(max_length=128)] | None
# A named actor is "retrying" while a message fails, and "hung" while a call doesn't return. It is "failed" if its instance could not start,
# and "stopped" if the instance has stopped itself.
Condition = Literal["running", "retrying", "hung", "failed", "stopped"]


class Mail(NamedTuple):
    """A message on its way into a mailbox."""

    data: Data
    headers: Headers = None
    ticket: Ticket = b""
    keep: Seconds = 0  # The cluster remembers the ticket for this many seconds after the actor has handled the message.
    asks: bool = False


_CHOSEN_ID: Final = re.compile(" ".join(["((?:[0-9a-f]{2}){0,32})"] * 2))


class ChosenId(NamedTuple):
    """What a sender says about a message with a `message_id`. Format 15 reads it."""

    digest: bytes  # See `call_digests`.
    # A sender outside an actor may transmit one message several times. These random bytes tell that from a further use of the id.
    nonce: bytes = b""

    def __str__(self) -> str:
        return f"{self.digest.hex()} {self.nonce.hex()}"

    @classmethod
    def of(cls, mail: Mail) -> ChosenId | None:
        headers = mail.headers
        found = _CHOSEN_ID.fullmatch(headers[CALL_HEADER]) if mail.ticket and headers and CALL_HEADER in headers else None
        return None if found is None else cls(*map(bytes.fromhex, found.groups()))


class Ask(NamedTuple):
    """A message for whose reply an actor waits. The same `id` sends it only once."""

    id: Id
    topic: Text  # `topic` and `seq` come from the `Identity` of the message that the caller is handling.
    seq: Number  # This is 0 if the asking call handles no stored message.
    digest: Ticket  # A hash of the ask's arguments.
    actor: Name
    mail: Mail
    starts: bool = False  # This is true if the ask comes from `on_start` of a named actor.


class Message(NamedTuple):
    """A message on its way to an actor. Messages sort in the order of the log."""

    entry: int  # The Raft index of the log entry that brought the message.
    order: int  # The position of the message within its log entry.
    topic: str  # The topic of the message, or "" if the message comes from the mailbox.
    seq: int
    time: float
    data: bytes | None  # The payload. None means that the topic has no records up to `seq`, or that this message of the mailbox is lost.
    headers: dict[str, str] | None = None
    asks: bool = False
    # If the topic lacks the records up to `seq`, this is the number of missing records that the actor should have received.
    missed: int = 0


_IDENTITY: Final = re.compile(r"([01]) ([0-9]{1,18}) ([0-9]{1,18}\.[0-9]{1,20}) (.*)", re.DOTALL)


class Identity(NamedTuple):
    """Where and when a message has first arrived. It keeps that through a requeue.

    A tick has one from its timer's seed and its due time instead, which a restore doesn't change.
    """

    topic: str
    seq: int
    time: float  # The Unix time of the arrival. It makes the call's `uuid` differ from that in another cluster, or before a restore.
    # This is true if the message had a journal when it failed. If that journal is gone, the message must not run again.
    is_kept: bool = False

    def __str__(self) -> str:
        return f"{self.is_kept:d} {self.seq} {self.time:.3f} {self.topic}"

    @classmethod
    def parse(cls, header: str) -> Identity | None:
        found = _IDENTITY.fullmatch(header)
        return None if found is None else cls(found[4], int(found[2]), float(found[3]), found[1] == "1")

    @classmethod
    def of(cls, message: Message) -> Identity:
        earlier = cls.parse(message.headers[IDENTITY_HEADER]) if message.headers and has_identity(message) else None
        return earlier or cls(message.topic, message.seq, message.time)


class Waiting(NamedTuple):
    """A row of a mailbox."""

    message: Message
    ticket: bytes
    keep: int


class Tick(NamedTuple):
    """The timer of a message, as its header names it. See `TimerChange`."""

    generation: int
    digest: str
    name: str

    def __str__(self) -> str:
        return f"{self.generation} {self.digest} {self.name}"

    @classmethod
    def of(cls, headers: dict[str, str] | None) -> Tick | None:
        parts = headers[TIMER_HEADER].split(" ", 2) if headers and TIMER_HEADER in headers else ()
        return cls(int(parts[0]), *parts[1:]) if len(parts) == 3 and parts[0].isdecimal() and len(parts[0]) < 20 else None


class TimerChange(NamedTuple):
    """Set or cancel a timer. Times are milliseconds, and one of the three is set.

    A timer with the same `every` as before keeps its next time. With the same `digest` too, its waiting message still arrives.
    One with `cron` has `at`, and the headers `CRON_HEADER` and `PLAN_HEADER`. Its digest is that of its schedule alone.
    """

    name: Name
    data: Data | None = None  # The payload of the timer's message, or None to cancel the timer.
    headers: Annotated[dict[str, str], Meta(max_length=8)] | None = None
    after: Number = 0
    at: Number = 0  # The due time, in milliseconds since the Unix epoch.
    every: Number = 0
    digest: Annotated[str, Meta(pattern="^[0-9a-f]{0,32}$")] = ""  # A hash of `every` and the timer's message.
    # If true, a periodic timer starts its period again even if it looks unchanged. An earlier change in the same commit has cancelled the
    # timer or changed its period.
    anew: bool = False

    @property
    def period(self) -> int | str:
        return self.every or cron_in(self.headers)


class Plan(NamedTuple):
    """The next tick of a timer with `cron`."""

    due: Number
    note: Text  # The Unix time in milliseconds at which the tick was planned, then a space, then the tick's local time.


class Page(NamedTuple):
    """The next messages of an actor."""

    messages: list[Message]
    more: bool = False  # This is true if further messages wait that are not on this page.


class Output(NamedTuple):
    """A record, a message, a task or a reply that an actor sends."""

    # A process never sends the kind "ask". Only the cluster makes such an output, from an `Ask`.
    kind: Literal["publish", "tell", "reply", "error", "enqueue", "ask"]
    target: Text  # The name of the topic, the actor or the task that gets the output.
    data: bytes  # The payload. For a task, it is the encoded `Enqueue` command.
    headers: Headers = None
    message_id: Name | None = None
    ticket: Ticket = b""  # `ticket` and `keep` become the fields of the same names in the `Mail` that this output sends.
    keep: Seconds = 0


class Attempt(NamedTuple):
    """A call that is stored before it begins, because it may end its process."""

    topic: Text
    seq: Number
    # The number of turns in a row that have tried this message. It is 0 while the call's coroutine waits for another actor, so that a death
    # of the process then doesn't count against the message.
    number: Number


class StoredRetry(NamedTuple):
    """The first message of a named actor has failed, and will run again."""

    topic: Text
    seq: Number
    failures: Number
    pause: Number  # The message runs again after this many milliseconds.


def label_in(headers: dict[str, str] | None) -> str:
    """Return a message's *label*: its method and "()", its class, or else ""."""
    return headers.get(CLASS_HEADER, "") if headers else ""


def method_in(headers: dict[str, str] | None) -> str:
    """Return the name of the method that a message calls, or ""."""
    name = label_in(headers)
    return name.removesuffix(METHOD) if name.endswith(METHOD) else ""


def has_identity(message: Message) -> bool:
    """Return whether a message brings its identity. A dead letter only quotes one."""
    headers = message.headers
    return headers is not None and IDENTITY_HEADER in headers and (not message.topic or REQUEUED in headers)


def is_new_tick(message: Message) -> bool:
    """Return whether a message has an identity only because its timer has a seed."""
    headers = message.headers or {}
    if TIMER_HEADER not in headers or REQUEUED in headers:
        return False
    identity = Identity.of(message)
    return identity.topic.startswith(TICKS) and not identity.is_kept


def is_of_format_11(message: Message) -> bool:
    """Return whether a process of 0.7.0 would mishandle a message, by its headers."""
    return has_identity(message) or bool(cron_in(message.headers))


def cron_in(headers: dict[str, str] | None) -> str:
    return headers.get(CRON_HEADER, "") if headers else ""


def calendar_digest(schedule: str) -> str:
    return blake2b(schedule.encode(), digest_size=8).hexdigest()


def seq_of(message: Message) -> int:
    """Return the number by which the application knows a message."""
    number = message.headers.get(NUMBER_HEADER, "") if message.headers and not message.topic else ""
    return int(number) if number.isdecimal() and len(number) < 20 else message.seq


def key_in(headers: dict[str, str] | None) -> str:
    """Return the key for which a message is meant, or ""."""
    return headers.get(KEY_HEADER, "") if headers else ""


def final_error(cls: str, text: str) -> Output:
    """Return the reply from which a caller builds a deliberate error of coterie."""
    # The bytes of this reply are part of the protocol.
    details = {"classes": [["coterie.actors.errors", cls]], "text": text, "deliberate": True}
    return Output("error", ENDED, f"{cls}: {text}".encode(), {ERROR_DETAILS: msgspec.json.encode(details).decode()})


def ticket_of(actor: str, message_id: str, key: str = "") -> bytes:
    return blake2b(msgspec.msgpack.encode((actor, message_id, key) if key else (actor, message_id)), digest_size=16).digest()


def size_of(item: Mail | Message | Output | TimerChange) -> int:
    """Return the bytes that an item counts towards limits."""
    size = OVERHEAD + len(item.data or b"")
    if isinstance(item, Output):
        size += len(item.target.encode()) + len((item.message_id or "").encode())
    elif isinstance(item, TimerChange):
        size += len(item.name.encode())
    return size + len(msgspec.msgpack.encode(item.headers)) if item.headers else size
