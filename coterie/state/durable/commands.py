"""The commands of actors.

The annotations are the checks: a command that doesn't fit them is refused on every node. `table` applies the commands.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal, NamedTuple

from msgspec import Meta

from coterie.proto.formats import FORMAT_9, FORMAT_10, FORMAT_11, FORMAT_12, FORMAT_14, FORMATS
from coterie.state.declarations import Effect, declare
from coterie.state.durable.journal_values import Notes, Run
from coterie.state.durable.messages import (
    Ask,
    Attempt,
    Condition,
    Data,
    Key,
    Mail,
    Name,
    Number,
    Output,
    Seconds,
    State,
    StoredRetry,
    Text,
    Ticket,
    Timeout,
    TimerChange,
)
from coterie.state.durable.row_values import MAX_SHELVES, RowChanges
from coterie.state.remembered_ids import MAX_IDS
from coterie.transport.tokens import Role

MAX_MAIL: Final = 256  # One command carries at most this many messages.
MAX_OUTPUTS: Final = 1 << 17  # One checkpoint, or one commit of a key, carries at most this many outputs.
MAX_COMMITS: Final = 4096  # One command carries at most this many commits of keys.
MAX_METHODS: Final = 256  # `KeyCommits.waiting_methods` lists at most this many methods.
# An `Ending` says how a commit ends its grant, which is a worker's right to run a key. With "", the grant goes on. With "retry", the key
# runs again after a pause. With "decline", another worker must try. With "park", the key waits because no worker can read its state.
# From format 14 on, "wait" means that the call only waits, and runs again with its next outcome, or after the pause if there is one.
Ending = Literal["", "done", "delete", "retry", "decline", "park", "wait"]


@declare("register_actor", since=FORMAT_9, role=Role.OPERATE, effect=Effect.MAINTAINS)
class RegisterActor(NamedTuple):
    """Create an actor's mailbox, unless it exists. Returns Done or Refused."""

    actor: Name
    # This is true if `start_at` asks for the oldest records. It matters here only if an actor of this name was deleted.
    oldest: bool = False
    most: Number = 1000  # The command is refused if the cluster already has this many actors.
    keyed: bool = False  # This is true if the class has an actor for each key.


class AskLimit(NamedTuple):
    """An ask is refused if so many asks are ahead of it. 0: there is no limit."""

    mailbox: Number = 0  # This limit counts the asks in the mailbox of the named actor or the key.
    # This limit counts the keys that wait for a worker and have an ask in their mailbox.
    line: Number = 0


@declare("send_mail", since=FORMAT_9, role=Role.OPERATE, effect=Effect.ADDS)
class SendMail(NamedTuple):
    """Add messages to the mailboxes of an actor. Returns Done, Declined or Refused."""

    actor: Name
    mail: Annotated[list[Mail], Meta(max_length=MAX_MAIL)]
    most: Number = 100_000  # A mailbox with this many messages declines further messages.
    most_bytes: Number = 256 << 20
    # The next four limits apply to all keys of the class together.
    class_most: Number = 1_000_000_000
    class_bytes: Number = 1 << 40
    most_keys: Number = 10_000_000_000
    most_timers: Number = 10_000_000_000
    # The following fields exist from format 12 on.
    # This maps the index of an ask in `mail` to the limits for that ask.
    ask_limits: Annotated[dict[Number, AskLimit], Meta(max_length=MAX_MAIL)] | None = None
    timed_out: Annotated[int, Meta(ge=0, le=1 << 32)] = 0  # The number of this sender's asks that have timed out since its last report.


@declare("checkpoint", since=FORMAT_9, role=Role.OPERATE, effect=Effect.COMMITS)
class Checkpoint(NamedTuple):
    """Store all effects of some messages together. A repeat is harmless.

    Returns Done with the actor's new revision, or Taken if the sender has lost the turn.
    """

    actor: Name
    token: Number
    follows: Number  # The actor's revision before these messages were handled.
    state: State | None  # The new state, or None if the state is unchanged.
    handled: Number  # The number of the last mailbox message that the actor has handled.
    positions: dict[Name, Number]  # This maps a topic to the number of the next record to handle.
    replies: dict[Number, Output]  # This maps the number of a message to its reply.
    outputs: Annotated[list[Output], Meta(max_length=MAX_OUTPUTS)]
    letters: Name  # The topic that gets the actor's dead letters.
    topics: Text = ""
    condition: Condition = "running"
    error: Text = ""
    missed: Number = 0
    gap: Text = ""
    reply_bytes: Number = 256 << 20  # The stored replies of all actors may take this many bytes. Beyond that, the oldest are dropped.
    attempt: Attempt | None = None
    timers: tuple[TimerChange, ...] = ()
    most_timers: Number = 100_000
    withdrawn: tuple[Ticket, ...] = ()  # The ids of the asks for which the actor has stopped waiting.
    asks: tuple[Ask, ...] = ()  # The new asks of the running call, which follows the handled messages.
    # The following fields exist from format 11 on.
    # The planned retry of a failed message. Each checkpoint repeats it while that message is first in line.
    retry: StoredRetry | None = None
    needs_state: bool = False  # This is true if the class can have a state, but has no initial state.
    keeps_outcomes: bool = False  # This is true if the process reads journals, unlike a process of 0.7.0.
    timeout: Timeout = 0.0
    notes: Notes | None = None
    # The following fields exist from format 13 on.
    reads: Number = 0  # The newest format that the process knows, or 0 if the process has version 0.9.0 or earlier.
    finish: bool = False  # The value of the class's option `finish`.
    history: Number = 0  # The class keeps its history for this many milliseconds.
    history_budget: Number = 0  # The class's history may take this many bytes. 0 stands for `HISTORY_BUDGET`.
    lacks_space: bool = False  # This is true if the command was refused before for lack of disk space, so the history must not grow.
    runs: tuple[Run, ...] = ()
    keep: Number | None = None  # The class's option `keep` in milliseconds, from format 15 on.


class KeyCommit(NamedTuple):
    """The effects of some messages of a key. See `Checkpoint`."""

    key: Key
    grant: Number
    number: Number  # The commits of one grant are numbered from 1, so that the rules can ignore a repeat.
    handled: Number  # The number of messages that this commit removes from the front of the key's mailbox.
    state: State | None
    replies: dict[Number, Output]
    outputs: Annotated[list[Output], Meta(max_length=MAX_OUTPUTS)]
    timers: tuple[TimerChange, ...] = ()
    ending: Ending = "done"
    error: Text = ""
    failures: Number = 0  # The number of times that the key's next message has failed.
    pause: Number = 0  # The failed message runs again after this many milliseconds.
    attempt: Attempt | None = None
    withdrawn: tuple[Ticket, ...] = ()
    asks: tuple[Ask, ...] = ()
    notes: Notes | None = None  # The changes to journals, from format 11 on.
    rows: Annotated[tuple[RowChanges, ...], Meta(max_length=MAX_SHELVES)] = ()  # The changes to the key's rows, from format 13 on.
    runs: tuple[Run, ...] = ()  # The facts about attempts for the history, from format 13 on.


@declare("key_steps", since=FORMAT_10, role=Role.OPERATE, effect=Effect.COMMITS)
class KeyCommits(NamedTuple):
    """Offer slots for the keys of a class, and store commits of their grants.

    Returns Done, Declined with the commits whose grant has ended, or Taken if the sender has lost its lock.
    """

    actor: Name
    lock: Name
    token: Number  # The fencing token with which the worker holds `lock`.
    slots: Annotated[int, Meta(ge=0, le=1 << 20)]
    commits: Annotated[list[KeyCommit], Meta(max_length=MAX_COMMITS)]
    letters: Name
    reply_bytes: Number = 256 << 20
    most_timers: Number = 100_000  # One key can have at most this many timers.
    only_awaited: bool = False  # If this is true, the slots are reserved for keys that another actor waits for.
    # The following fields exist from format 11 on. `waiting_methods` has the labels of the messages whose calls wait on this worker. If it
    # has any, `only_awaited` applies only to keys whose first message has one of these labels.
    waiting_methods: Annotated[tuple[str, ...], Meta(max_length=MAX_METHODS)] = ()
    needs_state: bool = False  # This is true if the class has no initial state. `Checkpoint` has this field and the next two as well.
    keeps_outcomes: bool = False
    timeout: Timeout = 0.0
    # The following fields exist from format 13 on.
    reads: Number = 0  # The newest format that the worker knows, or 0 if the worker has version 0.9.0 or earlier.
    finish: bool = False
    # If the worker has set `only_awaited` because too many of its calls wait for stuck callees, this is its limit for such calls. Otherwise
    # it is 0.
    held_up_limit: Number = 0
    row_budget: Number = 0  # The rows of the class may take this many bytes. It is 0 if the class declares no rows.
    history: Number = 0  # The class keeps its history for this many milliseconds. `Checkpoint` explains the next two fields.
    history_budget: Number = 0
    lacks_space: bool = False
    keep: Number | None = None  # See `Checkpoint`. It exists from format 15 on.


@declare("recall_keys", since=FORMAT_10, role=Role.NODE, effect=Effect.MAINTAINS)
class RecallKeys(NamedTuple):
    """Take the slots of a silent worker, and its grants above `after`."""

    actor: Name
    lock: Name
    after: Number


@declare("fire_timers", since=FORMAT_10, role=Role.NODE, effect=Effect.COMMITS)
class FireTimers(NamedTuple):
    """Move the timers that are due into their mailboxes. The leader proposes this."""

    most: Annotated[int, Meta(ge=1, le=1 << 16)] = 512


@declare("fire_waits", since=FORMAT_14, role=Role.NODE, effect=Effect.MAINTAINS)
class FireWaits(NamedTuple):
    """End due retries and waits. The leader proposes this if the disks refuse timers.

    They then refuse signals too. So from format 15 on, this holds all timeouts back until the next `FireTimers`.
    """

    rows: list[tuple[Name, bytes]]  # Each item has an actor, and a key of its table `DUE`.


@declare("review_actors", since=FORMAT_11, role=Role.NODE, effect=Effect.MAINTAINS)
class ReviewActors(NamedTuple):
    """Continue the work that is too much for one command. The leader proposes this.

    That is to correct timers after a wrong clock, to count the large states of format 10, to sweep rows, and to look for keys that workers can take.
    """

    most: Annotated[int, Meta(ge=1, le=1 << 16)] = 1024  # Each kind of work scans at most this many rows.


@declare("expire_rows", since=FORMAT_12, role=Role.NODE, effect=Effect.MAINTAINS)
class ExpireRows(NamedTuple):
    """Move the clock of tickets, and remove old tickets, ids and dismissed outcomes.

    Only the leader proposes this, so that clock follows one host.
    """

    most: Annotated[int, Meta(ge=1, le=1 << 16)] = 256  # One command removes at most this many tickets.
    most_ids: Number = MAX_IDS  # The budget of remembered ids, from format 15 on.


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
    # Only `coterie recover` reads these tells. It needs them to number later messages correctly if a row of the outbox is lost.
    tells: tuple[SentTell, ...] = ()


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
    # From format 14 on, "some" never deletes the actor itself, and returns Stepped once the history is gone. Only then send "rest", which
    # also removes the few rows that another replica may have left.
    history: Literal["", "some", "rest"] = ""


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
