"""The commands with which an operator repairs actors, from format 11 on.

`operations` applies them. One that returns `Stepped` does a limited part of its work, and says where the next one continues.
"""

from __future__ import annotations

from enum import StrEnum
from hashlib import blake2b
from typing import Annotated, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta

from coterie.proto.formats import FORMAT_11, FORMAT_13, FORMAT_14, FORMAT_15
from coterie.state.declarations import Effect, declare
from coterie.state.durable.messages import MAX_KEY, Key, Message, Name, Number, SignalData, State, Text, Ticket, TimerChange
from coterie.state.durable.replies import ActorRecord
from coterie.state.durable.row_values import MAX_ROW_ID, RowChanges
from coterie.state.durable.shown import Shown
from coterie.transport.tokens import Role

MAX_STEP: Final = 4096  # One command scans at most this many rows.

AnyKey = Annotated[str, Meta(max_length=MAX_KEY)]
Rows = Annotated[int, Meta(ge=1, le=MAX_STEP)]
RowId = Annotated[int, Meta(ge=-(1 << 63), le=(1 << 63) - 1)] | Annotated[str, Meta(max_length=MAX_ROW_ID)]
JournalRow = Annotated[str, Meta(pattern="^([0-9a-f]{80})?$")]  # This is a `journal_key` in hex digits, or "" for the start of the table.


@declare("change_letters", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class ChangeLetters(NamedTuple):
    """Close the open letters that match, oldest first. Returns Stepped or Refused.

    The counts are by `Fate`, and "refused" for those that stay open.
    """

    actor: Name
    action: Literal["requeue", "afresh", "dismiss", "erase"]
    through: Number  # The id of the last letter to change. Without this bound, a letter that fails again would be requeued for ever.
    after: Number = 0
    key: AnyKey = ""  # Only letters of this key match. "" matches any key.
    method: Text = ""  # Only letters for this method or message class match. "" matches any letter.
    most: Rows = 256


@declare("requeue_letter", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class RequeueLetter(NamedTuple):
    """Requeue a letter by its number on the topic. Returns Stepped or Refused.

    The only count is "requeued", "outdated" or "repeated".
    """

    number: Number
    data: bytes = b""
    headers: dict[str, str] | None = None  # The headers of the letter's copy on the topic, or None if retention has removed that copy.
    # A mailbox with this many messages refuses the requeue. An open letter ignores the limit, since the cluster has already accepted that
    # work.
    most: Number = 100_000


@declare("number_letters", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class NumberLetters(NamedTuple):
    """Note the numbers that the copies of letters have got on their topic."""

    # This maps the number of each copy on the topic to its `LETTER_ID` header.
    numbers: Annotated[dict[Number, Text], Meta(max_length=MAX_STEP)]


@declare("keep_letter", since=FORMAT_15, role=Role.NODE, effect=Effect.MAINTAINS)
class KeepLetter(NamedTuple):
    """Open the letter of a topic function. Returns Done, or nothing for a known copy."""

    function: Name
    number: Number  # The number of the letter's copy on the topic.
    data: bytes
    headers: dict[str, str]  # The headers of that copy, with `KEPT_ON`.


@declare("retry_actor", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class RetryActor(NamedTuple):
    """End the pauses of failed messages. Returns Stepped ("retried") or Refused."""

    actor: Name
    key: AnyKey = ""  # The key to retry, or "" for all keys.
    after: AnyKey = ""
    most: Rows = 256


@declare("skip_message", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class SkipMessage(NamedTuple):
    """Set the first message aside. Returns Stepped with its label, or Refused.

    The only count is "letter", "ask", "planned" (the next turn does it), or "sending" (try again). There is none if no message waits.
    """

    actor: Name
    key: AnyKey = ""
    message: Text = ""  # From format 12 on, a value here must equal the `id_of_message` of the first message, or the skip is refused.


class CancelOutcome(StrEnum):
    """The answer of `cancel`. Each member equals its name in lower case.

    Attributes:
        REMOVED: The message had begun no step or ask, and never will. None of its effects is stored.
        REQUESTED: It has begun. Its first wait without an outcome raises `CallCancelled`, unless the message gets past its last one.
        TOO_LATE: It has ended. Or it has a stored failure or has called `refuse_cancel`, and no `allow_cancel` has followed.
        UNKNOWN: No such message has arrived, or the cluster has forgotten its id.
    """

    REMOVED = "removed"
    REQUESTED = "requested"
    TOO_LATE = "too_late"
    UNKNOWN = "unknown"


@declare("cancel_message", since=FORMAT_13, role=Role.OPERATE, effect=Effect.MAINTAINS)
class CancelMessage(NamedTuple):
    """Look for a message, and cancel it. Returns Stepped or Refused.

    The text of the last step is a `CancelOutcome`.
    """

    actor: Name
    key: AnyKey = ""
    ticket: Ticket = b""
    message: Text = ""  # The `id_of_message` of the message to cancel. It is given in place of a ticket.
    after: Number = 0  # The search continues after this position in the mailbox.
    most: Rows = 1024


class SignalOutcome(StrEnum):
    """The answer of `signal`. Each member equals its name in lower case.

    Attributes:
        STORED: A quorum has the value, which stays until the message ends. The method may never use it.
        CONFLICT: The message already has another value with this name and id, which stays. Nothing is stored.
        TOO_LATE: The message has ended or was removed.
        UNKNOWN: No such message has arrived, or the cluster has forgotten its id. Nothing is stored.
    """

    STORED = "stored"
    CONFLICT = "conflict"
    TOO_LATE = "too_late"
    UNKNOWN = "unknown"


@declare("signal_message", since=FORMAT_14, role=Role.OPERATE, effect=Effect.ADDS)
class SignalMessage(NamedTuple):
    """Look for a message, and store a value for its `wait_for`. See `CancelMessage`.

    The text of the last step is a `SignalOutcome`.
    """

    actor: Name
    key: AnyKey
    name: Name
    data: SignalData
    cls: Text = ""  # The name of the value's class, or "" for plain data.
    ticket: Ticket = b""
    message: Text = ""
    after: Number = 0
    most: Rows = 1024
    # From format 15 on, this digest is the same for equal values, however they are encoded. A sender of 0.11.0 has none.
    digest: Ticket = b""
    id: Text = ""  # From format 15 on, each id stands for one value of the name.


@declare("accept_path", since=FORMAT_14, role=Role.NODE, effect=Effect.MAINTAINS)
class AcceptPath(NamedTuple):
    """Waive what some strict messages have missed. Returns Stepped or Refused.

    The only count is "accepted".
    """

    actor: Name
    path: Name  # Only the messages whose latest departure has this id match.
    key: AnyKey = ""  # Only the messages of this key match. "" matches any key.
    after: JournalRow = ""
    most: Rows = 2048


@declare("pause_actor", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class PauseActor(NamedTuple):
    """Pause or resume an actor, or all keys of a class. Returns Done or Refused."""

    actor: Name
    is_paused: bool


@declare("correct_state", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class CorrectState(NamedTuple):
    """Replace a state unless it has changed. Returns Done, Conflict or Refused."""

    actor: Name
    key: AnyKey
    state: State
    if_revision: Number  # The state is replaced only if its `revision_of_state` still equals this number.


class ImportedKey(NamedTuple):
    key: Key
    state: State | None
    timers: tuple[TimerChange, ...] = ()  # A periodic timer has both `at` and `every` here.


class ImportedShelf(NamedTuple):
    is_text: bool
    rows: Number
    last: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


@declare("stage_rows", since=FORMAT_13, role=Role.NODE, effect=Effect.ADDS)
class StageRows(NamedTuple):
    """Store rows for a later `ImportKeys` with this stamp. Returns Done or Refused."""

    actor: Name
    stamp: Name
    rows: Annotated[list[tuple[Key, RowChanges]], Meta(max_length=MAX_STEP)]
    overwrites: bool = False


@declare("import_keys", since=FORMAT_11, role=Role.NODE, effect=Effect.ADDS)
class ImportKeys(NamedTuple):
    """Store keys. Returns Done, Refused, or Declined with those that it has kept."""

    actor: Name
    keys: Annotated[list[ImportedKey], Meta(max_length=MAX_STEP)]
    overwrites: bool = False
    # From format 13 on, this maps each key to its collections of rows. A key that is missing here was exported without knowledge of rows,
    # so it never replaces a stored key that has rows.
    shelves: dict[Key, dict[Name, ImportedShelf]] | None = None
    stamp: Text = ""
    shown: dict[Key, Shown] | None = None  # From format 15 on, this has what the keys show.


@declare("discard_import", since=FORMAT_14, role=Role.NODE, effect=Effect.MAINTAINS)
class DiscardImport(NamedTuple):
    """Discard the staged rows of a failed import. Returns Stepped or Refused."""

    actor: Name
    stamp: Name
    after: Annotated[str, Meta(pattern="^([0-9a-f]{32})?$")] = ""  # The search continues after this space, in hex digits.
    most: Rows = 256


@declare("trim_rows", since=FORMAT_14, role=Role.NODE, effect=Effect.MAINTAINS)
class TrimRows(NamedTuple):
    """Delete the first rows with `after < id < before`. Returns Stepped or Refused.

    The only count is "deleted".
    """

    actor: Name
    key: Key
    rows: Name
    after: RowId | None = None
    before: RowId | None = None
    most: Rows = 1024


@declare("erase_rows", since=FORMAT_13, role=Role.NODE, effect=Effect.MAINTAINS)
class EraseRows(NamedTuple):
    """Sweep some deleted or staged rows of a key. Returns Stepped or Refused."""

    actor: Name
    key: Key
    most: Rows = 1024


@declare("erase_traces", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class EraseTraces(NamedTuple):
    """Remove the replies, errors and copies of a key. Returns Stepped or Refused."""

    actor: Name
    key: Key
    after: Number = 0
    most: Rows = 1024
    letters: Text = ""  # The topic with the copies of dead letters. "" stands for the topic that the latest commit named.


@declare("erase_mentions", since=FORMAT_14, role=Role.NODE, effect=Effect.MAINTAINS)
class EraseMentions(NamedTuple):
    """Erase a key from some rows of other actors. Returns Stepped or Refused.

    The result counts the rows that must stay for now.
    """

    actor: Name
    key: Key
    after: Annotated[str, Meta(pattern=r"\A([0-9a-f]{2}){0,512}\Z")] = ""
    most: Rows = 1024


@declare("ring_timers", since=FORMAT_11, role=Role.OPERATE, effect=Effect.MAINTAINS)
class RingTimers(NamedTuple):
    """Fire timers before they are due, for a test. Returns Counted or Refused."""

    actor: Name
    timers: Annotated[list[tuple[AnyKey, Name]], Meta(max_length=MAX_STEP)]  # Each pair has the key and the name of a timer.


class Cancels(msgspec.Struct, array_like=True):
    """The cancelled messages that one turn may have fetched."""

    key: str
    grant: int  # The number of the key's grant, or 0 if the actor has no keys.
    removed: list[int]  # The seq of each message that was cancelled before it had begun a step or an ask.
    requested: list[tuple[str, int]]  # The identity (topic and seq) of each begun message that is asked to end.


class Orders(msgspec.Struct, array_like=True):
    """The answer to the read with which a process follows operators' commands."""

    record: ActorRecord | None
    granted: int = 0  # The number of the latest grant to the reading worker.
    held: list[int] = []  # The numbers of the worker's grants that have not ended.
    cancels: list[Cancels] = []


decode_orders: Final = msgspec.msgpack.Decoder(Orders).decode


def id_of_message(message: Message) -> str:
    """Return the id of a waiting message. A requeue gives it another one."""
    return f"{message.seq}-{message.entry}"  # The id includes the Raft index, because a restored cluster may use a `seq` again.


def revision_of_state(state: bytes | None) -> int:
    """Return a number that changes with a state, and fits a float. 0: there is none."""
    return 0 if state is None else 1 + (int.from_bytes(blake2b(state, digest_size=8).digest()) >> 12)
