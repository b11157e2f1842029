"""The values that describe a call: its steps, marks, path and history.

Commands carry these values, so each annotation is also a check on every node.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final, Literal, NamedTuple, Protocol

import msgspec
from msgspec import Meta

from coterie.state.durable.messages import Id, Message, Name, Number, Output, Plan, SignalData, Text, Ticket, Timeout
from coterie.state.durable.shown import Shown

MAX_ASKS: Final = 20_000  # One message can make at most this many asks and steps.
UNDO_WAITS: Final = 100  # A strict message that has reached that limit may begin so many further waits, to undo its work.
MAX_SHOWN_EVENTS: Final = 200  # The most events on each side of a `Departure`, and so the most that an operator waives at once.
MAX_CHANGES: Final = 256  # A message follows the changes of at most this many names of inputs.
KEPT_BYTES: Final = 1024  # A history keeps this many bytes from the start of each value.
KEPT_TEXT: Final = 500  # A history keeps this many characters of each error.
# A history record lists at most this many steps, asks and tells. Of a longer list, it keeps the first 50 and the last 50.
KEPT_STEPS: Final = 100
HISTORY_BUDGET: Final = 256 << 20  # An actor's history may take this many bytes, unless its class sets another size.
SAME_NAMES: Final = "keep the keys, the methods and the names of steps the same in each attempt, as with self.node.uuid"

# The outcome of a `wait_for` has one of these as its `target`, unless the timeout has expired.
SIGNALLED: Final = "signalled"
DROPPED: Final = "dropped"  # The value did not fit its type, so a further wait has taken over.
# From format 15 on, a signal's outcome has this header while its value doesn't fit. Only such an outcome can be replaced.
UNFIT: Final = "\x1fm"
SIGNAL_ID: Final = "\x1fq"  # From format 15 on, this header of an outcome has the id of its signal, unless that is "".
ENDED_AT: Final = "\x1ft"  # This header of an outcome has the Unix time in milliseconds at which a sleep or a `wait_for` has ended.
TRY: Final = "\x1fy"  # From format 15 on, the failure of a step's task has the `TaskTry.number` in this header.


class Step(NamedTuple):
    """An outside call whose result the cluster keeps. See `Ask` for the fields."""

    id: Id
    topic: Text
    seq: Number
    name: Name


class TaskTry(NamedTuple):
    """One try of a step that runs as a task. A repeat is harmless."""

    step: Step
    number: Number  # The number of the step's failures that the call has counted.
    command: bytes  # The encoded `Enqueue`. If it is empty, the try must stop.


class TaskEnding(StrEnum):
    """The stored `target` of a step's outcome if its task has no result."""

    FAILED = "task failed"  # The error is unexpected.
    RAISED = "task raised"  # The error is deliberate.
    STOPPED = "task stopped"  # The call has asked for that.
    UNSTORABLE = "task unstorable"  # The function has succeeded, but its result can't be stored.


class Got(NamedTuple):
    """The outcomes that a call has got, in their order."""

    topic: Text
    seq: Number
    ids: list[Id]
    # This is true if `ids` names errors and timeouts after which the call has begun another ask or step. The order of such ids doesn't
    # matter.
    is_final: bool


class MarkKind(StrEnum):
    """What a mark says. The values are stored."""

    RAISED = "raised"  # A step has raised a deliberate error.
    TIMED_OUT = "timed out"  # The `timeout` of an ask has passed.
    # The call has cancelled its own wait. For a sleep or a `wait_for`, the mark has no outcome, since that is no failure.
    INTERRUPTED = "interrupted"
    GAVE_UP = "gave up"
    CANCELLED = "cancelled"  # This wait has raised `CallCancelled`.
    EXHAUSTED = "exhausted"  # From format 14 on, this wait has raised `TooManyWaits`.
    GUARD = "guard"  # The call refuses `cancel` from here on.
    # Marks of the following kinds have no outcome.
    CLOCK = "clock"  # The mark records when a wait with `give_up_after` first began. Its label is the last error.
    REQUEST = "request"  # Somebody has asked to cancel the message.
    PATH = "path"  # From format 14 on, the entry has a part of a strict message's path. Only `paths` writes such entries.


class MarkedAsk(NamedTuple):
    actor: Name
    key: Text
    digest: Ticket
    meaning: Ticket


class Mark(NamedTuple):
    """A fact about a wait, such as its failure. It replaces a mark with the same id."""

    id: Id
    topic: Text
    seq: Number
    kind: MarkKind | None  # None removes the stored mark with this id.
    wait: Id  # The id of the ask or step that the mark is about.
    label: Text = ""
    outcome: Output | None = None
    seconds: Timeout = 0.0  # The duration of the wait in seconds. For INTERRUPTED, it is the duration of the whole attempt.
    ask: MarkedAsk | None = None


class EventKind(StrEnum):
    """What has happened to a wait of a strict message. The values are stored."""

    STEP = "step"  # The method has begun a step, or has called `refuse_cancel`.
    ASK = "ask"  # The method has begun an ask.
    SLEEP = "sleep"
    WAIT_FOR = "wait_for"
    SIGNAL = "signal"  # The method has begun to signal another message.
    CANCEL = "cancel"  # The method has begun to cancel another message.
    PATCH = "patch"  # `patched` has answered True.
    ENDED = "ended"  # The method has got the outcome of the wait, or has stopped the wait.
    WAIVED = "waived"  # An operator has accepted that the method no longer asks for the wait.
    FORGOTTEN = "forgotten"  # An operator has accepted that the wait no longer ends at its place in the path.


TIMED_WAITS: Final = (EventKind.SLEEP, EventKind.WAIT_FOR)
NODE_WAITS: Final = (*TIMED_WAITS, EventKind.SIGNAL, EventKind.CANCEL)


class Target(NamedTuple):
    """The message that an actor signals or cancels."""

    actor: Name
    key: Text
    ticket: Id
    data: SignalData = b""
    cls: Text = ""


class NodeWait(NamedTuple):
    """The beginning of one of the `NODE_WAITS`. See `Ask` for its first fields."""

    id: Id
    topic: Text
    seq: Number
    kind: EventKind
    name: Text  # The name of the sleep or the signal. A cancel has none.
    milliseconds: Annotated[int, Meta(ge=0, le=1 << 50)] | None = None  # The duration or the timeout. None means for ever.
    dropped: Ticket = b""  # The id of the `wait_for` that this one continues, because the value of that one did not fit.
    target: Target | None = None
    at: Number = 0  # The due time in Unix milliseconds, in place of `milliseconds`.


class SignalFit(NamedTuple):
    """What an attempt has found out about the value of a `wait_for`."""

    topic: Text
    seq: Number
    wait: Id
    value: Id  # The `signals.value_key` of the outcome that the attempt has read.
    is_unfit: bool  # False withdraws an earlier finding, so that no other value can replace this one.


class PathEvent(msgspec.Struct, array_like=True, omit_defaults=True, gc=False):
    """One event in the path of a strict message."""

    kind: EventKind
    wait: Id
    # The seconds for which a replay may stall before this event, apart from a margin.
    seconds: Timeout = 0.0
    # An event that begins a wait has the name of the step or the patch, or the label of the ask's message. An event that ends a
    # `wait_for` has the name of the signal, if the method has got a value that fits.
    label: Text = ""
    callee: Text = ""  # An event that begins an ask, a signal or a cancel has the name of the other actor.
    lasted: Timeout = 0.0  # An event that gives a coroutine an outcome has the seconds for which the coroutine has waited.
    # This marks the first event of an attempt that has got the earlier outcomes at once, however long they had lasted.
    follows_quick_replay: bool = False


class Tries(NamedTuple):
    """The unexpected errors of one wait of a strict message, in all attempts."""

    wait: Id
    failures: Number
    error: Text  # The text of the latest error.


class Departure(msgspec.Struct, array_like=True):
    """How the latest attempt at a strict message has left its path."""

    number: Number  # The count of the message's departures so far, and of its retries that ended with an uncaught timeout.
    # The stored events that the attempt has not reached. The list is empty once a later attempt has followed the whole path.
    expected: Annotated[list[PathEvent], Meta(max_length=MAX_SHOWN_EVENTS)] = []
    # The beginnings for which the attempt was waiting instead. The list is empty if the method had ended.
    instead: Annotated[list[PathEvent], Meta(max_length=MAX_SHOWN_EVENTS)] = []


class InputChanges(msgspec.Struct, array_like=True, frozen=True):
    """The inputs of a message's steps that differ from their stored digests."""

    digests: Annotated[dict[Text, Ticket], Meta(max_length=MAX_CHANGES)] = {}  # Each name has one digest of its values in all those steps.
    is_confirmed: bool = True  # False while the very next replay must have these values too.
    erratic: Annotated[list[Text], Meta(max_length=MAX_CHANGES)] = []  # The names of the inputs that have kept changing.


class PathNote(msgspec.Struct, array_like=True):
    """What one commit adds to the path of a strict message."""

    topic: Text
    seq: Number
    events: list[PathEvent] = []
    tries: Tries | None = None
    departure: Departure | None = None
    # A call that leaves its process lists its paused waits and its asks with a timeout here, each with the seconds until that timeout, if
    # any. A step that has raised `Retry` has the seconds until its next try. The list replaces the earlier one.
    left: dict[Id, Timeout | None] | None = None
    changes: InputChanges | None = None  # From format 15 on, this replaces the earlier value.


class StoredPath(msgspec.Struct, array_like=True):
    """The path of a strict message, as its next attempt reads it."""

    events: list[PathEvent]
    ages: dict[bytes, float]  # The seconds since each wait has first begun, by its id. Waits that have ended are left out.
    tries: dict[bytes, Tries]
    departure: Departure
    is_cancelled: bool  # Whether the next wait without an outcome must raise `CallCancelled`.
    is_too_late: bool  # Whether the cluster answers a further `cancel` with "too_late".
    left: dict[bytes, float | None] = {}  # The latest `PathNote.left`, with the seconds that remain by now.
    outcomes: dict[bytes, Output] = {}  # The small outcomes by the ids of their entries, which saves a read for each.
    changes: InputChanges = InputChanges()
    derived: int = 0  # The node has derived so many of the first events from a journal of the earlier rules.
    failures: list[bytes] = []  # The ids of the entries that refuse a cancel, unless they are in `lifted`.
    lifted: list[bytes] = []  # The latest `Notes.lifted`.
    is_requested: bool = False  # Whether a cancel has been accepted, even if a failure has overtaken it.
    tasks: list[bytes] = []  # The ids of the steps whose tasks wait or run.


class Notes(msgspec.Struct, array_like=True):
    """The part of a commit that concerns journals."""

    results: list[tuple[Step, Output]] = []
    got: list[Got] = []
    ended: list[tuple[Text, Number]] = []  # The identities (topic and seq) of the requeued topic records that this commit moves past.
    unused: Text = ""  # A text for the status that describes stored outcomes which the last attempt at a message has not asked for.
    # The steps that begin with this commit. Like the asks, they belong to the call that follows the handled messages.
    steps: list[Step] = []
    # This maps the id of each ask in the commit to a second hash of its arguments, by which a retry recognizes the ask after a deploy.
    # From format 15 on, it also has the `SignalMessage.digest` of each signal in `waits`.
    meanings: dict[Id, Ticket] = {}
    # The identities of the failed messages whose next attempt may repeat failed asks, as after a requeue.
    retried: list[tuple[Text, Number]] = []
    # For each `cron` tick that this commit has handled, this maps the tick's message number to the time of the timer's next tick.
    plans: dict[Number, Plan] = {}
    rests: float = 0.0  # A paused named actor reports its `paused_at` here once its last call has ended.
    # From format 12 on, this lists the waits whose timeout or cancellation has ended an attempt in a class with `finish`.
    given_up: list[Got] = []
    # From format 12 on, this lists the steps that began without waiting for a commit. The rules apply them before all else in the commit.
    started: list[Step] = []
    marks: list[Mark] = []  # From format 13 on, this lists the marks to store or remove.
    paths: list[PathNote] = []  # From format 14 on, this lists the additions to the paths of strict messages, in their order.
    waits: list[NodeWait] = []  # From format 14 on, this lists the node waits that begin with this commit.
    # From format 14 on, a call that only waits names the entries whose outcomes it lacks. With an ending, the call has left its process.
    # A call that lingers sets `is_final`, and may name only some of them.
    waiting: Got | None = None
    # From format 15 on, this lists the identities of messages whose journals lack a path, and must get one.
    adopted: list[tuple[Text, Number]] = []
    # From format 15 on, this lists the asks whose deliberate errors the method has got. Only a requeue runs their callees again.
    refusals: list[Got] = []
    # From format 15 on, this maps the id of a step in `steps` to the digests of its inputs, which only processes read.
    inputs: dict[Id, Annotated[bytes, Meta(max_length=1 << 15)]] = {}
    fits: list[SignalFit] = []  # From format 15 on, this lists the findings about the values of signals.
    # From format 15 on, this lists the numbers of the messages that a deliberate error has ended. Their ids last like those of a success.
    rejected: list[Number] = []
    signal_ids: dict[Id, Text] = {}  # From format 15 on, this has the `SignalMessage.id` of each signal in `waits` that has one.
    # From format 15 on, this names all entries of a journal whose failures `allow_cancel` has lifted. It replaces the earlier list.
    lifted: list[Got] = []
    # From format 15 on, this lists the identities of messages that begin a wait which a process of 0.11.0 could not replay.
    newer: list[tuple[Text, Number]] = []
    shown: Shown | None = None  # From format 15 on, this replaces what the key or the named actor shows.
    tasks: list[TaskTry] = []  # From format 15 on, this lists the tries of steps that run as tasks. `steps` doesn't have them.


class Recorded(NamedTuple):
    """An entry of a journal, as the next attempt at its message reads it."""

    id: bytes
    digest: bytes
    meaning: bytes
    kind: bytes  # A digest of an ask's callee, key and label.
    callee: str  # The name of the asked actor. It is "" for a step, and for an answer from format 10.
    label: str
    size: int = 0  # The size of the outcome in bytes, or 0 if there is no outcome.
    order: int = 0  # This number sorts the outcomes in the order in which the call first received them. It is 0 if that is unknown.
    # This is true if the ask or step has left no effect in the cluster, so the next attempt is free to do something else.
    had_no_effect: bool = False
    # The seconds until the cluster had the outcome. The value is infinite if no attempt has received the outcome, as for the loser of a
    # race.
    took: float = 0.0
    is_final: bool = False  # This is true if an attempt has gone on after this entry's error or timeout.


class JournalPage(msgspec.Struct, array_like=True):
    """A journal as a process reads it from format 13 on. Ages are seconds."""

    entries: list[Recorded] | None  # This is None if the message has no journal.
    age: float | None = None  # The age of the oldest entry, or None if the answer came in an earlier format.
    ages: dict[bytes, float] = {}  # This maps the id of each mark of the kind CLOCK to the mark's age.
    # This maps the id of each final ask (see `Recorded.is_final`) to its error. The value is None if the callee has yet to answer, or if
    # the page has no room for the error.
    late: dict[bytes, Output | None] = {}
    path: StoredPath | None = None  # This is None unless the message has begun under the rules of `strict=True`.


class _Entry(Protocol):
    @property
    def meaning(self) -> bytes: ...
    @property
    def callee(self) -> object: ...


_MARK_KINDS: Final = {kind.encode(): kind for kind in MarkKind}


def mark_of(entry: _Entry) -> MarkKind | None:
    """Return the kind of a journal's entry, or None for an ask or a step."""
    return None if entry.callee else _MARK_KINDS.get(entry.meaning)


_WAIT_KINDS: Final = {kind.encode(): kind for kind in NODE_WAITS}


def kind_of_wait(entry: _Entry) -> EventKind | None:
    """Return the kind of a journal's entry if it is one of the `NODE_WAITS`."""
    return None if entry.callee else _WAIT_KINDS.get(entry.meaning)


class Cut(NamedTuple):
    """The beginning of a value, and its whole size."""

    data: Annotated[bytes, Meta(max_length=KEPT_BYTES)]
    size: Number


def cut(data: bytes) -> Cut:
    return Cut(data[:KEPT_BYTES], len(data))


# "resumed" means that an attempt begins with a journal. "retried" and "stopped" end an attempt, and the other events end its message.
# "passed" means that the message needed no call. From format 14 on, "waiting" ends an attempt whose call has left its process to wait.
RunEvent = Literal["resumed", "retried", "stopped", "waiting", "passed", "succeeded", "failed", "letter", "skipped", "cancelled", "unknown"]


class RetryLimits(NamedTuple):
    """When a failed message, or one of its waits, will give up. None means never."""

    seconds: Timeout | None  # The time from this report until the first `give_up_after` ends.
    attempts: Number | None  # The number of attempts that remain.


class Run(msgspec.Struct, array_like=True, gc=False):
    """The facts about an attempt that only its process knows. See `history`."""

    event: RunEvent
    topic: Text  # `topic` and `seq` come from the `Identity` of the message.
    seq: Number
    mail: Number = 0  # The message's number in the mailbox, or 0 if the message is a topic's record.
    attempt: Number = 0
    seconds: Timeout | None = None  # The duration of the call in seconds, or None if no call has ended.
    error: Text = ""
    state: Cut | None = None  # The beginning of the new state, or None if the state is unchanged.
    rows: Number | None = None  # The number of rows that the attempt has changed, or None if its effects are unknown.
    deletes: bool = False
    outputs: tuple[Number, Number] = (0, 0)  # The range of the commit's outputs that this attempt has produced.
    errors: tuple[tuple[Ticket, Text], ...] = ()  # The id and the latest error of each step that has raised.
    findings: tuple[Text, ...] = ()  # Notes on how the attempt departed from its journal, in the same form as `Notes.unused`.
    message: Message | None = None  # The beginning of the message. The process sends it only if the replicated rules may lack the message.
    size: Number = 0  # The size in bytes of the whole data of `message`.
    # The traceback of the attempt's unexpected error. It has the frames and the error's class, but not the error's text, which may quote
    # private data.
    traceback: Text = ""
    lacks_journal: bool = False  # This is true if no attempt has begun an ask or a step, so the next attempt won't report "resumed".
    timers: tuple[tuple[Text, bool], ...] = ()  # The name of each timer that the attempt has set (True) or cancelled (False).
    # The ids of the steps that gave up or were cancelled after their start was stored, but before their function ran.
    unrun: tuple[Ticket, ...] = ()
    limits: RetryLimits | None = None  # From format 14 on, the event "retried" has them.
