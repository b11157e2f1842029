"""What a node answers to the processes of actors: records, grants and refusals."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from coterie.proto.formats import FORMAT_11, FORMAT_12, FORMAT_13, FORMAT_15
from coterie.state.durable.journal_values import JournalPage, Recorded
from coterie.state.durable.messages import MAX_KEY, METHOD, Attempt, Condition, Message, Output, Page, StoredRetry
from coterie.state.durable.row_values import Shelf
from coterie.transport.escaping import as_argument


class GrantedKey(NamedTuple):
    """A grant on its way to a worker. See `key_tables.Head` and `grants.Grant`."""

    key: str
    grant: int
    token: int
    version: int
    state_bytes: int
    state: bytes | None  # This is None if the key has no state, or if the state is too large to come with the grant.
    messages: list[Message]
    failures: int = 0
    fruitless: int = 0
    attempt: Attempt | None = None
    last: bool = True
    # The key's collections of rows, by name.
    shelves: dict[str, Shelf] | None = None


class GrantPage(NamedTuple):
    """The next grants of a worker."""

    grants: list[GrantedKey]
    slots: int  # The number of slots that the worker offers, as far as the cluster knows.
    rests: bool = False  # This is true if the worker's node is slow, so other workers should get the keys.


class EndedInstance(NamedTuple):
    """An instance that could not start, or has stopped itself."""

    condition: Condition
    node: str
    time: float
    error: str


class ActorRecord(msgspec.Struct, array_like=True):
    """All about an actor that each node has in memory. Times are Unix seconds."""

    name: str
    revision: int  # The revision of the latest checkpoint, or else of the command that created or replaced the state.
    since: int = 0  # The actor skips topic records whose Raft index is below this number.
    token: int = 0  # The fencing token of the latest checkpoint.
    follows: int = 0  # The revision on which the latest checkpoint was built.
    node: str = ""  # The node whose process sent the latest checkpoint.
    stored_at: float = 0.0  # The time at which the latest checkpoint was stored.
    topics: str = ""
    state_bytes: int | None = None  # The size of the state in bytes, or None if the actor has no state.
    received: int = 0  # The number of the newest message. The mailbox holds the messages from `handled` + 1 to `received`.
    handled: int = 0
    mail_bytes: int = 0
    waiting_since: float = 0.0  # The time at which a message last left the mailbox, or arrived in the empty mailbox.
    last_output: int = 0  # The number of the actor's latest row in the outbox.
    condition: Condition = "running"
    error: str = ""  # The actor's latest error. The text may quote the application's data.
    error_at: float = 0.0
    missed: int = 0  # The number of topic records that retention removed before the actor got them.
    gap: str = ""  # A description of the records that the actor has most recently missed.
    gap_at: float = 0.0
    gave_up: EndedInstance | None = None  # The latest instance that could not start, or has stopped itself.
    # The node on which a subscribed function with the same name as this actor has tried to store its topic positions, and was refused. Only
    # refusals since the latest checkpoint count.
    refused_on: str = ""
    refused_at: float = 0.0
    fruitless: int = 0  # The number of turns that have begun since a message was last handled.
    attempt: Attempt | None = None
    lost: str = ""  # This names what damage on a disk has destroyed, or is "". No instance runs until an operator replaces the state.
    # The following fields exist from format 11 on.
    retry: StoredRetry | None = None
    # The time at which the pause before the retry ends. After a wrong clock, that time may be further away than the whole pause.
    retry_at: float = 0.0
    needs_state: bool = False  # This is true if the class can have a state but has no initial state, according to the latest commit.
    dropped: str = ""  # A description of the latest tell that was dropped because another method had used its `message_id`.
    dropped_at: float = 0.0
    keeps_outcomes: bool = False  # This is true if the process that sent the latest commit reads journals, unlike a process of 0.7.0.
    timeout: float = 0.0  # The seconds that a call may take according to the latest commit, or 0 for no limit.
    begun: tuple[tuple[str, int], ...] = ()  # The topic and seq of each waiting message of a named actor that has a journal.
    # The latest `Notes.unused`, which describes outcomes that an attempt left unused. The text may quote the application's data.
    unused: str = ""
    unused_at: float = 0.0
    letters: str = "dead-letters"  # The topic for the actor's dead letters, according to the latest commit.
    letter_bytes: int = 0  # The total size in bytes of the actor's dead letters that are still open.
    error_of: str = ""  # This identifies the key that has caused `error`, in the form that `owner_of` returns.
    paused_at: float = 0.0  # The time at which an operator paused the actor, or 0 if it is not paused.
    rests: float = 0.0  # This equals `paused_at` once the paused actor has reported that its last call has ended.
    ordered: int = 0  # The revision of the latest operator's command that the actor's processes must learn of.
    fenced: int = 0  # The revision of the latest operator's command that has ended a named actor's turn, or skipped a key's message.
    skips_before: int = 0  # The next turn skips its first message if that message's Raft index is below this number.
    # The following counters exist from format 12 on. They include asks from other actors, and the asks to all keys of a class.
    asks_accepted: int = 0
    asks_answered: int = 0
    # The number of asks in the mailboxes. It omits asks that arrived in an earlier format, until the mailboxes have been empty.
    asks_waiting: int = 0
    asks_refused: int = 0  # The number of asks that were refused because one mailbox was slow.
    asks_refused_in_line: int = 0  # The number of asks that were refused because keys waited for workers.
    asks_timed_out: int = 0  # The number of asks that have timed out, as senders report in `SendMail.timed_out`.
    # From format 13 on, `reads` and `finish` are copied from the latest `Checkpoint` or `KeyCommits`.
    reads: int = 0
    finish: bool = False
    # The next two fields exist from format 13 on, and only a named actor uses them.
    last_cancelled: int = 0  # No message in the mailbox with a higher number than this is cancelled.
    # This is true if a cancel has arrived since the latest pause before a retry began. The current attempt may not know of that cancel.
    spares_pause: bool = False
    # The following fields exist from format 13 on. `history`, `history_budget` and `lacks_space` come from the actor's commits.
    history: int = 0
    history_budget: int = 0
    lacks_space: bool = False
    history_bytes: int = 0
    recorded: int = 0  # The number of the latest record in the actor's history.
    # The following fields exist from format 15 on.
    born: int = 0  # The revision that has registered the actor, or 0 in an earlier format. It tells the actor from a deleted namesake.
    keep: int | None = None  # The class's option `keep` in milliseconds, according to the latest commit.


decode_page: Final = msgspec.msgpack.Decoder(Page).decode
decode_actor: Final = msgspec.msgpack.Decoder(tuple[ActorRecord | None, bytes | None]).decode
decode_grants: Final = msgspec.msgpack.Decoder(GrantPage).decode
decode_journal: Final = msgspec.msgpack.Decoder(list[Recorded] | None).decode
decode_journal_page: Final = msgspec.msgpack.Decoder(JournalPage).decode
decode_outcomes: Final = msgspec.msgpack.Decoder(dict[bytes, Output | None]).decode


def fields_in(
    form: int, row: msgspec.Struct, first_of_11: str, first_of_12: str = "", first_of_13: str = "", first_of_15: str = ""
) -> tuple[object, ...]:
    """Return the fields that a snapshot has, on nodes of all versions alike."""
    firsts = {FORMAT_11: first_of_11, FORMAT_12: first_of_12, FORMAT_13: first_of_13, FORMAT_15: first_of_15}
    unknown = next((name for since, name in firsts.items() if name and form < since), "")
    return msgspec.structs.astuple(row)[: row.__struct_fields__.index(unknown) if unknown else None]


def lost_to_damage(actor: ActorRecord) -> str:
    """Return why an actor stays stopped, as the rest of a sentence about it."""
    name = as_argument(actor.name)
    remedy = f"run `coterie actors replace {name} FILE`"
    return f"has lost {actor.lost} to damage on a disk, and stays stopped; {remedy}"


def unknown_actor(name: str) -> str:
    return f"nobody has registered an actor with the name {name!r}; check the name, or register its class first"


def id_is_used(name: str, earlier: str | None, label: str) -> str:
    """Return why a message is refused, given its label and that of the earlier one."""
    first = "another message" if earlier is None else earlier or "plain data"
    if earlier == label:
        first += " with other arguments" if label.endswith(METHOD) else " with another value"
        first += " and"
    return (
        f"the actor {name!r} has already got {first} with this message_id, so {label or 'plain data'} was not sent; "
        "give each message its own message_id"
    )


def late_repeat(name: str, label: str) -> str:
    return (
        f"the actor {name!r} has ignored a repeat of {label or 'plain data'}, whose first message ended over ten minutes ago; "
        'a message_id lasts 20 hours, so give new work a new id, or register the class with keep="10m"'
    )


def wrong_address(name: str, keyed: bool, key: str) -> str:
    """Return why an actor can't have this key, or ""."""
    if keyed and not key:
        return f"the actor {name!r} has an instance for each key; pass key=… to actor_named"
    if key and not keyed:
        return f'the actor {name!r} has no keys; leave out key=…, or register a class with each="key" under another name'
    return f"a key has up to {MAX_KEY} bytes in UTF-8; use a shorter one" if len(key.encode()) > MAX_KEY else ""
