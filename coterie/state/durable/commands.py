"""The commands of actors, and the values in them. They need format 9 or later.

The annotations are the checks: a command that doesn't fit them is refused on every node. `table` applies the commands.
"""

from __future__ import annotations

import re
from enum import StrEnum
from hashlib import blake2b
from typing import Annotated, Final, Literal, NamedTuple, Protocol

import msgspec
from msgspec import Meta

from coterie.actors.handler_messages import REQUEUED
from coterie.proto import dead_letter
from coterie.proto.formats import FORMAT_9, FORMAT_10, FORMAT_11, FORMAT_12, FORMAT_13, FORMATS
from coterie.proto.record_batch import CLASS_HEADER, CRON_HEADER, IDENTITY_HEADER, KEY_HEADER, MAX_NAME, NUMBER_HEADER, TIMER_HEADER
from coterie.state.declarations import Effect, declare
from coterie.transport.escaping import as_argument
from coterie.transport.tokens import Role

METHOD: Final = "()"  # follows the name of a called method, in place of a message's class
MAILBOX: Final = dead_letter.MAILBOX
TICKS: Final = "coterie.tick/"  # begins the topic in the `Identity` of a tick, from format 12 on
KEYS: Final = "coterie.keys/"  # begins the lock with which a process offers slots for keys

# These limits are part of the protocol, since nodes with other limits would give other results.
MAX_DATA: Final = 1 << 20  # bytes of a state, a message or a reply
# Bytes of a state that a deploy has enlarged, from format 11 on. It must fit into one request with all the asks of a call.
MAX_GROWN_STATE: Final = 2 << 20
LARGE_STATE: Final = MAX_DATA * 4 // 5  # bytes above which the status warns
MAX_MAIL: Final = 256  # messages in one command
MAX_OUTPUTS: Final = 1 << 17  # in one command
MAX_KEY: Final = 1024  # bytes of a key in UTF-8
MAX_ROW_ID: Final = 400  # bytes of the id of a row in UTF-8
MAX_SHELVES: Final = 64  # declarations of rows in a class
MAX_COMMITS: Final = 4096  # in one command
MAX_ASKS: Final = 20_000  # asks and steps of one message
MAX_METHODS: Final = 256  # in `KeyCommits.waiting_methods`
SUSPICIOUS: Final = 2  # turns without progress, after which a message may be what ends them
KEPT_BYTES: Final = 1024  # of each value in a history
KEPT_TEXT: Final = 500  # characters of each error there
KEPT_STEPS: Final = 100  # steps, asks and tells in one record: the first half of them, and the last
HISTORY_BUDGET: Final = 256 << 20  # bytes of an actor's history, unless its class gives a size
OVERHEAD: Final = 128  # bytes that a message or an output counts besides its data and headers

NO_STATE: Final = b"\0lost"  # `coterie recover` stores this for a lost state. It is no JSON, so no class can read it
STATE_IS_LOST: Final = "damage on a disk has destroyed the state; replace or delete this key"
ERROR_DETAILS: Final = "\x1fe"  # the header of an error with its JSON
SKIPPED: Final = "an operator has skipped the message"
SAME_NAMES: Final = "keep the keys, the methods and the names of steps the same in each attempt, as with self.node.uuid"

# An error that answers an ask has one of these as its `target`, unless the callee has raised it.
DEADLOCK: Final = "deadlock"
DEADLOCK_AFTER_SENDING: Final = "deadlock after sending"
REFUSED: Final = "refused"
CHANGED: Final = "changed"  # the arguments differ from those of the first time
NO_OUTCOME: Final = "no outcome"
ENDED: Final = "ended"  # the callee has raised it, but its message must never run again

# The pause of a message that waits for an operator's retry, because the result of its step can't be stored. A century in milliseconds.
UNTIL_RETRY: Final = 36_500 * 86_400_000

ID_TIME: Final = 600  # seconds for which a repeat with the same id is safe
ID_MARGIN: Final = 60  # further seconds, for a repeat that is under way and for clocks that step

Name = Annotated[str, Meta(min_length=1, max_length=MAX_NAME)]
Key = Annotated[str, Meta(min_length=1, max_length=MAX_KEY)]
Text = Annotated[str, Meta(max_length=4096)]
Data = Annotated[bytes, Meta(max_length=MAX_DATA)]
State = Annotated[bytes, Meta(max_length=MAX_GROWN_STATE)]
Number = Annotated[int, Meta(ge=0, le=1 << 62)]
Seconds = Annotated[int, Meta(ge=0, le=1 << 20)]
Ticket = Annotated[bytes, Meta(max_length=16)]  # identifies a message for repeats and for its reply. Empty: nothing does
Id = Annotated[bytes, Meta(min_length=16, max_length=16)]  # of an ask or a step
Timeout = Annotated[float, Meta(ge=0, le=1 << 40)]  # seconds that a call of the class may take. 0: it has no limit
Headers = Annotated[dict[str, str], Meta(max_length=128)] | None
# "retrying": a message fails. "hung": a call doesn't return. "failed": the instance could not start. "stopped": it has stopped itself.
Condition = Literal["running", "retrying", "hung", "failed", "stopped"]
# How a commit ends its grant. "": it doesn't. "retry": after a pause. "decline": another worker must try. "park": none can read the state.
Ending = Literal["", "done", "delete", "retry", "decline", "park"]


class Mail(NamedTuple):
    """A message on its way into a mailbox."""

    data: Data
    headers: Headers = None
    ticket: Ticket = b""
    keep: Seconds = 0  # for how long the cluster remembers the ticket after the actor has handled the message
    asks: bool = False


class Ask(NamedTuple):
    """A message for whose reply an actor waits. The same `id` sends it only once."""

    id: Id
    topic: Text  # this and `seq` are those of the `Identity` of the caller's message
    seq: Number  # 0: the call has no stored message
    digest: Ticket  # of the arguments
    actor: Name
    mail: Mail
    starts: bool = False  # it comes from `on_start` of a named actor


class Message(NamedTuple):
    """A message on its way to an actor. Messages sort in the order of the log."""

    entry: int  # the Raft index
    order: int  # its place in that entry
    topic: str  # "": the mailbox
    seq: int
    time: float
    data: bytes | None  # None: the topic has no records up to `seq`, or this message of the mailbox is lost
    headers: dict[str, str] | None = None
    asks: bool = False
    missed: int = 0  # how many of those missing records the actor should have got


_IDENTITY: Final = re.compile(r"([01]) ([0-9]{1,18}) ([0-9]{1,18}\.[0-9]{1,20}) (.*)", re.DOTALL)


class Identity(NamedTuple):
    """Where and when a message has first arrived. It keeps that through a requeue.

    A tick has one from its timer's seed and its due time instead, which a restore doesn't change.
    """

    topic: str
    seq: int
    time: float  # so that its `uuid` differs from that of another cluster, or of one before a restore
    is_kept: bool = False  # it had a journal when it failed. If that is gone, it must not run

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
    data: Data | None = None  # None: cancel it
    headers: Annotated[dict[str, str], Meta(max_length=8)] | None = None
    after: Number = 0
    at: Number = 0  # since the epoch
    every: Number = 0
    digest: Annotated[str, Meta(pattern="^[0-9a-f]{0,32}$")] = ""  # of `every` and the message
    anew: bool = False  # an earlier change in the same checkpoint has ended its period

    @property
    def period(self) -> int | str:
        return self.every or cron_in(self.headers)


class Plan(NamedTuple):
    """The next tick of a timer with `cron`."""

    due: Number
    note: Text  # the milliseconds at which it was planned, a space, and its local time


class Page(NamedTuple):
    """The next messages of an actor."""

    messages: list[Message]
    more: bool = False  # further ones did not fit


class Output(NamedTuple):
    """A record, a message, a task or a reply that an actor sends."""

    kind: Literal["publish", "tell", "reply", "error", "enqueue", "ask"]  # only the cluster makes an "ask" from an `Ask`
    target: Text  # the topic, the actor or the task
    data: bytes  # for a task, its encoded `Enqueue`
    headers: Headers = None
    message_id: Name | None = None
    ticket: Ticket = b""  # this and `keep` are those of a `Mail`
    keep: Seconds = 0


class Step(NamedTuple):
    """An outside call whose result the cluster keeps. See `Ask` for the fields."""

    id: Id
    topic: Text
    seq: Number
    name: Name


class Got(NamedTuple):
    """The outcomes that a call has got, in their order."""

    topic: Text
    seq: Number
    ids: list[Id]
    is_final: bool  # they are errors and timeouts, after which the call has begun another ask or step. Their order doesn't count


class MarkKind(StrEnum):
    """What a mark says. The values are stored."""

    RAISED = "raised"  # a step has raised a deliberate error
    TIMED_OUT = "timed out"  # the `timeout` of an ask has passed
    INTERRUPTED = "interrupted"  # the call has cancelled its own wait
    GAVE_UP = "gave up"
    CANCELLED = "cancelled"  # `CallCancelled` has landed on this wait
    GUARD = "guard"  # the call refuses `cancel` from here on
    # These have no outcome:
    CLOCK = "clock"  # when a wait with `give_up_after` has first begun. Its label is the last error
    REQUEST = "request"  # somebody has cancelled the message


class MarkedAsk(NamedTuple):
    actor: Name
    key: Text
    digest: Ticket
    meaning: Ticket


class Mark(NamedTuple):
    """A fact about a wait, such as its failure. It replaces one with its id."""

    id: Id
    topic: Text
    seq: Number
    kind: MarkKind | None  # None: remove it
    wait: Id  # of that ask or step
    label: Text = ""
    outcome: Output | None = None
    seconds: Timeout = 0.0  # that the wait has taken. For INTERRUPTED, that its whole attempt has taken
    ask: MarkedAsk | None = None


class Notes(msgspec.Struct, array_like=True):
    """The part of a commit that concerns journals."""

    results: list[tuple[Step, Output]] = []
    got: list[Got] = []
    ended: list[tuple[Text, Number]] = []  # the identities of the requeued records that the commit moves past
    unused: Text = ""  # describes outcomes that the last attempt at a message has not asked for
    steps: list[Step] = []  # those that begin. Like the asks, they belong to the call that follows the handled messages
    meanings: dict[Id, Ticket] = {}  # of the asks
    retried: list[tuple[Text, Number]] = []  # the identities of the failed messages whose next attempt is like a requeue
    plans: dict[Number, Plan] = {}  # by the number of the tick that the commit ends
    rests: float = 0.0  # the `paused_at` of a named actor, once its last call has ended
    given_up: list[Got] = []  # from format 12 on, the waits whose timeout or cancellation has ended an attempt with `finish`
    started: list[Step] = []  # from format 12 on, those that have begun without waiting. They precede all else in the commit
    marks: list[Mark] = []  # from format 13 on


class Recorded(NamedTuple):
    """An entry of a journal, as the next attempt at its message reads it."""

    id: bytes
    digest: bytes
    meaning: bytes
    kind: bytes  # a digest of an ask's callee, key and label
    callee: str  # "": a step, or an answer of format 10
    label: str
    size: int = 0  # of its outcome. 0: it has none
    order: int = 0  # sorts the outcomes as the call has first got them. 0: unknown
    had_no_effect: bool = False  # it has left no effect in the cluster, so the attempt is free to do something else
    took: float = 0.0  # seconds until the cluster had its outcome. Infinite if no attempt has got that, like the loser of a race
    is_final: bool = False  # an attempt has gone on after its error or its timeout


class JournalPage(msgspec.Struct, array_like=True):
    """A journal as a process reads it from format 13 on. Ages are seconds."""

    entries: list[Recorded] | None  # None: the message has no journal
    age: float | None = None  # of its oldest entry. None: an earlier format has answered
    ages: dict[bytes, float] = {}  # of the marks of the kind CLOCK
    late: dict[bytes, Output | None] = {}  # the errors of the final asks, and None for those whose callee has yet to answer


class _Entry(Protocol):
    @property
    def meaning(self) -> bytes: ...
    @property
    def callee(self) -> object: ...


_MARK_KINDS: Final = {kind.encode(): kind for kind in MarkKind}


def mark_of(entry: _Entry) -> MarkKind | None:
    """Return the kind of a journal's entry, or None for an ask or a step."""
    return None if entry.callee else _MARK_KINDS.get(entry.meaning)


class Attempt(NamedTuple):
    """A call that is stored before it begins, because it may end its process."""

    topic: Text
    seq: Number
    number: Number  # of turns in a row that have reached this message. 0: its coroutine waits for another actor


class StoredRetry(NamedTuple):
    """The first message of a named actor has failed, and will run again."""

    topic: Text
    seq: Number
    failures: Number
    pause: Number  # milliseconds


class Shelf(NamedTuple):
    """The rows of one name in one key. See `user_rows`."""

    space: bytes
    is_text: bool = False  # its ids
    last: int = 0  # the highest number that it has ever had
    rows: int = 0
    size: int = 0
    is_damaged: bool = False  # `coterie recover` has lost some of its rows, so the key must not run
    edits: int = 0  # its changes other than appends, by which an export knows that its pages belong together


class RowChanges(msgspec.Struct, array_like=True):
    """The changes of one `Shelf`."""

    name: Name
    is_text: bool
    rows: dict[Annotated[bytes, Meta(max_length=MAX_ROW_ID + 1)], Data | None]  # None: delete it
    last: Annotated[int, Meta(ge=0, le=(1 << 63) - 1)] = 0  # no id among these changes is higher
    clears: bool = False  # before these changes


class Cut(NamedTuple):
    """The beginning of a value, and its whole size."""

    data: Annotated[bytes, Meta(max_length=KEPT_BYTES)]
    size: Number


def cut(data: bytes) -> Cut:
    return Cut(data[:KEPT_BYTES], len(data))


# "resumed": an attempt begins with a journal. "retried" and "stopped" end an attempt, and the others its message. "passed": it needs no call.
RunEvent = Literal["resumed", "retried", "stopped", "passed", "succeeded", "failed", "letter", "skipped", "cancelled", "unknown"]


class Run(msgspec.Struct, array_like=True, gc=False):
    """The facts about an attempt that only its process knows. See `history`."""

    event: RunEvent
    topic: Text  # this and `seq` are those of the message's `Identity`
    seq: Number
    mail: Number = 0  # its number in the mailbox. 0: it is a topic's record
    attempt: Number = 0
    seconds: Timeout | None = None  # None: no call has ended
    error: Text = ""
    state: Cut | None = None  # None: unchanged
    rows: Number | None = None  # that it has changed. None: its effects are unknown
    deletes: bool = False
    outputs: tuple[Number, Number] = (0, 0)  # its range among those of the commit
    errors: tuple[tuple[Ticket, Text], ...] = ()  # the id and the latest error of each step that has raised
    findings: tuple[Text, ...] = ()  # as in `Notes.unused`
    message: Message | None = None  # its beginning, where the rules may lack it
    size: Number = 0  # of that message's whole data
    traceback: Text = ""  # of its unexpected error, without values
    lacks_journal: bool = False  # no attempt has begun an ask or a step, so the next one won't report "resumed"
    timers: tuple[tuple[Text, bool], ...] = ()  # the names of those that it has set (True) or cancelled
    unrun: tuple[Ticket, ...] = ()  # the steps that gave up or were cancelled after their start was stored, but before their function


class GrantedKey(NamedTuple):
    """A grant on its way to a worker. See `key_rows.Head` and `grants.Grant`."""

    key: str
    grant: int
    token: int
    version: int
    state_bytes: int
    state: bytes | None  # None also if it is large
    messages: list[Message]
    failures: int = 0
    fruitless: int = 0
    attempt: Attempt | None = None
    last: bool = True
    shelves: dict[str, Shelf] | None = None  # a page omits None, since a worker of 0.9.0 would refuse the field


class GrantPage(NamedTuple):
    """The next grants of a worker."""

    grants: list[GrantedKey]
    slots: int  # as the cluster knows them
    rests: bool = False  # its node is slow, and other workers should get the keys


class EndedInstance(NamedTuple):
    """An instance that could not start, or has stopped itself."""

    condition: Condition
    node: str
    time: float
    error: str


class ActorRecord(msgspec.Struct, array_like=True):
    """All about an actor that each node has in memory. Times are Unix seconds."""

    name: str
    revision: int  # of the latest checkpoint, or else of the command that created or replaced the state
    since: int = 0  # the actor skips the records of earlier log entries
    token: int = 0  # of the latest checkpoint
    follows: int = 0  # likewise
    node: str = ""  # likewise
    stored_at: float = 0.0  # likewise
    topics: str = ""
    state_bytes: int | None = None  # None: it has no state
    received: int = 0  # the mailbox has the messages after `handled`, up to this one
    handled: int = 0
    mail_bytes: int = 0
    waiting_since: float = 0.0  # when the mailbox last moved on, or got its first message
    last_output: int = 0  # its latest row in the outbox
    condition: Condition = "running"
    error: str = ""  # the latest one. It may quote the application's data
    error_at: float = 0.0
    missed: int = 0  # records that retention has removed before the actor got them
    gap: str = ""  # describes the latest of those
    gap_at: float = 0.0
    gave_up: EndedInstance | None = None  # the latest one
    refused_on: str = ""  # the node of a function with this name whose positions were refused after the latest checkpoint
    refused_at: float = 0.0
    fruitless: int = 0  # turns that have begun since a message was last handled
    attempt: Attempt | None = None
    lost: str = ""  # what damage on a disk has destroyed. No instance runs until an operator replaces the state
    # From format 11 on. Processes of 0.7.0 skip further fields of a `Struct`, but refuse those of a `NamedTuple`.
    retry: StoredRetry | None = None
    retry_at: float = 0.0  # when its pause ends. After a wrong clock, that may be further away than the whole pause
    needs_state: bool = False  # as in the latest `Checkpoint` or `KeyCommits`
    dropped: str = ""  # describes the latest tell whose `message_id` another method had used
    dropped_at: float = 0.0
    keeps_outcomes: bool = False  # as in the latest `Checkpoint` or `KeyCommits`
    timeout: float = 0.0  # likewise
    begun: tuple[tuple[str, int], ...] = ()  # the topic and seq of a named actor's waiting messages that have a journal
    unused: str = ""  # the latest `Notes.unused`. It may quote the application's data
    unused_at: float = 0.0
    letters: str = "dead-letters"  # the topic, as in the latest commit
    letter_bytes: int = 0  # of its open letters
    error_of: str = ""  # the `owner_of` the key that has caused `error`
    paused_at: float = 0.0  # 0: it is not paused
    rests: float = 0.0  # the latest `Notes.rests`
    ordered: int = 0  # the revision of the latest command of an operator that its processes must know of
    fenced: int = 0  # that of the latest one that has ended a named actor's turn
    skips_before: int = 0  # the next turn sets its first message aside if that has an earlier log entry
    # From format 12 on. They include the asks of other actors, and those to all keys of a class.
    asks_accepted: int = 0
    asks_answered: int = 0
    asks_waiting: int = 0  # it lacks those that have arrived in an earlier format, until the mailboxes have been empty
    asks_refused: int = 0  # because one mailbox was slow
    asks_refused_in_line: int = 0  # because keys waited for workers
    asks_timed_out: int = 0  # the sum of `SendMail.timed_out`
    # From format 13 on, as in the latest `Checkpoint` or `KeyCommits`:
    reads: int = 0
    finish: bool = False
    # From format 13 on, for a named actor:
    last_cancelled: int = 0  # no later message of its mailbox is cancelled
    spares_pause: bool = False  # a cancel has come since its latest pause began, so the current attempt may not know of it
    # From format 13 on. The first three are as in its commits:
    history: int = 0
    history_budget: int = 0
    lacks_space: bool = False
    history_bytes: int = 0
    recorded: int = 0  # the number of its latest record


@declare("register_actor", since=FORMAT_9, role=Role.OPERATE, effect=Effect.MAINTAINS)
class RegisterActor(NamedTuple):
    """Create an actor's mailbox, unless it exists. Returns Done or Refused."""

    actor: Name
    oldest: bool = False  # `start_at`. It matters here only if an actor of this name was deleted
    most: Number = 1000  # actors
    keyed: bool = False  # it has an actor for each key


class AskLimit(NamedTuple):
    """An ask is refused if so many asks are ahead of it. 0: there is no limit."""

    mailbox: Number = 0  # of its named actor or its key
    line: Number = 0  # of the keys that wait for a worker


@declare("send_mail", since=FORMAT_9, role=Role.OPERATE, effect=Effect.ADDS)
class SendMail(NamedTuple):
    """Add messages to the mailboxes of an actor. Returns Done, Declined or Refused."""

    actor: Name
    mail: Annotated[list[Mail], Meta(max_length=MAX_MAIL)]
    most: Number = 100_000  # messages in the mailbox
    most_bytes: Number = 256 << 20
    # Of all keys of the class together:
    class_most: Number = 1_000_000_000
    class_bytes: Number = 1 << 40
    most_keys: Number = 10_000_000_000
    most_timers: Number = 10_000_000_000
    # From format 12 on:
    ask_limits: Annotated[dict[Number, AskLimit], Meta(max_length=MAX_MAIL)] | None = None  # by the place in `mail`
    timed_out: Annotated[int, Meta(ge=0, le=1 << 32)] = 0  # asks of this sender, since it last said so


@declare("checkpoint", since=FORMAT_9, role=Role.OPERATE, effect=Effect.COMMITS)
class Checkpoint(NamedTuple):
    """Store all effects of some messages together. A repeat is harmless.

    Returns Done with the actor's new revision, or Taken if the sender has lost the turn.
    """

    actor: Name
    token: Number
    follows: Number  # the actor's revision before these messages
    state: State | None  # None: unchanged
    handled: Number  # the last message of the mailbox
    positions: dict[Name, Number]  # {topic: next record}
    replies: dict[Number, Output]  # by the number of the message
    outputs: Annotated[list[Output], Meta(max_length=MAX_OUTPUTS)]
    letters: Name  # the topic of dead letters
    topics: Text = ""
    condition: Condition = "running"
    error: Text = ""
    missed: Number = 0
    gap: Text = ""
    reply_bytes: Number = 256 << 20  # of all actors. Beyond it, the oldest replies are dropped
    attempt: Attempt | None = None
    timers: tuple[TimerChange, ...] = ()
    most_timers: Number = 100_000
    withdrawn: tuple[Ticket, ...] = ()  # the ids of asks for which it has stopped waiting
    asks: tuple[Ask, ...] = ()  # of the call that follows these messages
    # From format 11 on:
    retry: StoredRetry | None = None  # each checkpoint repeats it while that message is the first
    needs_state: bool = False  # the class can have a state, but has no first one
    keeps_outcomes: bool = False  # the process reads journals, unlike one of 0.7.0
    timeout: Timeout = 0.0
    notes: Notes | None = None
    # From format 13 on:
    reads: Number = 0  # the newest format that the process knows. 0: it has version 0.9.0 or earlier
    finish: bool = False  # the option of the class
    history: Number = 0  # likewise, in milliseconds
    history_budget: Number = 0  # likewise, in bytes. 0: `HISTORY_BUDGET`
    lacks_space: bool = False  # the disks have refused this command, so the history must not grow
    runs: tuple[Run, ...] = ()


class KeyCommit(NamedTuple):
    """The effects of some messages of a key. See `Checkpoint`."""

    key: Key
    grant: Number
    number: Number  # among the commits of that grant, from 1. It makes a repeat harmless
    handled: Number  # how many messages
    state: State | None
    replies: dict[Number, Output]
    outputs: Annotated[list[Output], Meta(max_length=MAX_OUTPUTS)]
    timers: tuple[TimerChange, ...] = ()
    ending: Ending = "done"
    error: Text = ""
    failures: Number = 0  # of the next message
    pause: Number = 0  # milliseconds before its retry
    attempt: Attempt | None = None
    withdrawn: tuple[Ticket, ...] = ()
    asks: tuple[Ask, ...] = ()
    notes: Notes | None = None  # from format 11 on
    rows: Annotated[tuple[RowChanges, ...], Meta(max_length=MAX_SHELVES)] = ()  # from format 13 on
    runs: tuple[Run, ...] = ()  # likewise


@declare("key_steps", since=FORMAT_10, role=Role.OPERATE, effect=Effect.COMMITS)
class KeyCommits(NamedTuple):
    """Offer slots for the keys of a class, and store commits of their grants.

    Returns Done, Declined with the commits whose grant has ended, or Taken if the sender has lost its lock.
    """

    actor: Name
    lock: Name
    token: Number  # of that lock
    slots: Annotated[int, Meta(ge=0, le=1 << 20)]
    commits: Annotated[list[KeyCommit], Meta(max_length=MAX_COMMITS)]
    letters: Name
    reply_bytes: Number = 256 << 20
    most_timers: Number = 100_000  # of one key
    only_awaited: bool = False  # the slots are for keys that another actor waits for
    # From format 11 on:
    # Values of `CLASS_HEADER`, or "" for plain data. If there are any, the slots are also for keys whose first message is none of them.
    waiting_methods: Annotated[tuple[str, ...], Meta(max_length=MAX_METHODS)] = ()
    needs_state: bool = False  # this and the next two are as in `Checkpoint`
    keeps_outcomes: bool = False
    timeout: Timeout = 0.0
    # From format 13 on:
    reads: Number = 0  # this and the next one are as in `Checkpoint`
    finish: bool = False
    held_up_limit: Number = 0  # its limit of calls whose callee is stuck, while that is a cause of `only_awaited`
    row_budget: Number = 0  # the option of the class, in bytes. 0: it declares no rows
    history: Number = 0  # this and the next two are as in `Checkpoint`
    history_budget: Number = 0
    lacks_space: bool = False


@declare("recall_keys", since=FORMAT_10, role=Role.NODE, effect=Effect.MAINTAINS)
class RecallKeys(NamedTuple):
    """Take the slots of a silent worker, and its grants above `after`."""

    actor: Name
    lock: Name
    after: Number


@declare("fire_timers", since=FORMAT_10, role=Role.NODE, effect=Effect.MAINTAINS)
class FireTimers(NamedTuple):
    """Move the timers that are due into their mailboxes. The leader proposes this."""

    most: Annotated[int, Meta(ge=1, le=1 << 16)] = 512


@declare("review_actors", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class ReviewActors(NamedTuple):
    """Continue the work that is too much for one command. The leader proposes this.

    That is to correct timers after a wrong clock, to count the large states of format 10, to sweep rows, and to look for keys that workers can take.
    """

    most: Annotated[int, Meta(ge=1, le=1 << 16)] = 1024  # rows


@declare("expire_rows", since=FORMAT_12, role=Role.NODE, effect=Effect.MAINTAINS)
class ExpireRows(NamedTuple):
    """Move the clock of tickets, and remove old tickets and dismissed outcomes.

    Only the leader proposes this, so that clock follows one host.
    """

    most: Annotated[int, Meta(ge=1, le=1 << 16)] = 256  # tickets


@declare("change_key", since=FORMAT_10, role=Role.OPERATE, effect=Effect.MAINTAINS)
class ChangeKey(NamedTuple):
    """Replace the state of a key, or delete the key. Returns Done or Refused.

    From format 13 on, a deletion ends a half-done message, and then returns Stepped like a skip.
    """

    actor: Name
    key: Key
    state: Data | None = None


class SentTell(NamedTuple):
    """The address of a message in the outbox."""

    row: Number
    actor: Text
    ticket: Ticket
    keep: Seconds


@declare("sent_outbox", since=FORMAT_9, role=Role.NODE, effect=Effect.MAINTAINS)
class SentOutbox(NamedTuple):
    """Remove the outbox up to a row. Its records are in the same log entry.

    The leader proposes this, and recognizes it by `term` and `number`.
    """

    through: Number
    term: Number
    number: Number
    tells: tuple[SentTell, ...] = ()  # only for `coterie recover`, which must number later messages although a row is lost


@declare("replace_state", since=FORMAT_9, role=Role.OPERATE, effect=Effect.MAINTAINS)
class ReplaceState(NamedTuple):
    """Replace the state of an actor that doesn't run. Returns Done or Refused."""

    actor: Name
    state: Data


@declare("delete_actor", since=FORMAT_9, role=Role.OPERATE, effect=Effect.MAINTAINS)
class DeleteActor(NamedTuple):
    """Delete an actor that no process has. Returns Done or Refused.

    A large mailbox takes several commands. Each of the earlier ones returns Counted, with the messages that are left.
    """

    actor: Name
    step_bytes: Number = 1 << 20


@declare("dismiss_letters", since=FORMAT_10, role=Role.OPERATE, effect=Effect.MAINTAINS)
class DismissLetters(NamedTuple):
    """Stop counting the letters that only the topic has. Returns Done or Refused."""

    actor: Name


class BeginFormat(NamedTuple):
    """Begin a format, and all before it. Each format from 10 on has a subclass.

    The leader proposes this once all members can read that format.
    """


def _declare_beginning(form: int) -> type[BeginFormat]:
    kind = type(f"BeginFormat{form}", (BeginFormat,), {"__slots__": ()})
    return declare(f"begin_format_{form}", since=form, role=Role.OPERATE, effect=Effect.MAINTAINS)(kind)


BEGIN_FORMAT: Final = {form: _declare_beginning(form) for form in FORMATS if form >= FORMAT_10}
BeginFormat10: Final = BEGIN_FORMAT[FORMAT_10]
BeginFormat11: Final = BEGIN_FORMAT[FORMAT_11]
decode_page: Final = msgspec.msgpack.Decoder(Page).decode
decode_actor: Final = msgspec.msgpack.Decoder(tuple[ActorRecord | None, bytes | None]).decode
decode_grants: Final = msgspec.msgpack.Decoder(GrantPage).decode
decode_journal: Final = msgspec.msgpack.Decoder(list[Recorded] | None).decode
decode_journal_page: Final = msgspec.msgpack.Decoder(JournalPage).decode
decode_outcomes: Final = msgspec.msgpack.Decoder(dict[bytes, Output | None]).decode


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


def is_of_format_10(item: Mail | Output) -> bool:
    """Return whether a node or a process of version 0.6.0 would mishandle this."""
    if isinstance(item, Output) and item.kind != "tell":
        return item.kind == "enqueue"
    return bool(key_in(item.headers) or method_in(item.headers))


def fields_in(form: int, row: msgspec.Struct, first_of_11: str, first_of_12: str = "", first_of_13: str = "") -> tuple[object, ...]:
    """Return the fields that a snapshot has, on nodes of all versions alike."""
    firsts = {FORMAT_11: first_of_11, FORMAT_12: first_of_12, FORMAT_13: first_of_13}
    unknown = next((name for since, name in firsts.items() if name and form < since), "")
    return msgspec.structs.astuple(row)[: row.__struct_fields__.index(unknown) if unknown else None]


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


def lost_to_damage(actor: ActorRecord) -> str:
    """Return why an actor stays stopped, as the rest of a sentence about it."""
    name = as_argument(actor.name)
    remedy = f"run `coterie actors replace {name} FILE`"
    return f"has lost {actor.lost} to damage on a disk, and stays stopped; {remedy}"


def unknown_actor(name: str) -> str:
    return f"nobody has registered an actor with the name {name!r}; check the name, or register its class first"


def id_is_used(name: str, earlier: str, label: str) -> str:
    """Return why a message is refused, given its label and that of the earlier one."""
    return (
        f"the actor {name!r} has already got {earlier or 'plain data'} with this message_id, so {label or 'plain data'} was not sent; "
        "give each message its own message_id"
    )


def wrong_address(name: str, keyed: bool, key: str) -> str:
    """Return why an actor can't have this key, or ""."""
    if keyed and not key:
        return f"the actor {name!r} has an instance for each key; pass key=… to actor_named"
    if key and not keyed:
        return f'the actor {name!r} has no keys; leave out key=…, or register a class with each="key" under another name'
    return f"a key has up to {MAX_KEY} bytes in UTF-8; use a shorter one" if len(key.encode()) > MAX_KEY else ""
