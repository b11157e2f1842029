"""The rules for commands of operators, apart from those for letters. Pure code.

A command that ends a turn takes effect here, by fencing. The process then learns of it through `ActorRecord.ordered`.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from coterie.proto.erasure import erasure_headers
from coterie.proto.formats import FORMAT_10, FORMAT_12, FORMAT_13
from coterie.proto.record_batch import UNPLANNED_HEADER
from coterie.state.commands import NOTHING, Conflict, Declined, Done, Progress, Refused, Result, Stepped
from coterie.state.durable import cancels, departures, repairs, requeues, row_imports, signalling
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import ChangeKey, DismissLetters, KeyCommit, ReplaceState
from coterie.state.durable.erased_references import ERASED, erase_mentions, quotes
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.journal_values import TIMED_WAITS, Run, kind_of_wait, mark_of
from coterie.state.durable.key_tables import Head
from coterie.state.durable.keys import Keys
from coterie.state.durable.letters import Failed, letter_for
from coterie.state.durable.messages import ENDED, ERROR_DETAILS, SKIPPED, Identity, Message, Output, label_in
from coterie.state.durable.outputs import is_topic
from coterie.state.durable.receipts import owner_of
from coterie.state.durable.replies import ActorRecord, unknown_actor
from coterie.state.durable.row_imports import misaddressed
from coterie.state.durable.shown import Shown
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timer_rules import ring_timers

# While an erasure waits for a row of the outbox to be published, `EraseTraces.after` is this offset plus that row's number.
AWAITS_OUTBOX: Final = 1 << 52
# Each list of a `Progress` has at most this many names, since the cluster stores a command's result in the client's session.
MAX_NAMES: Final = 50
DELETED: Final = "an operator has deleted the key while this message was half done"
# The error is marked as deliberate. After an unexpected error, an asking actor would retry, and so run the message again on the key's
# initial state.
_DELETED_REPLY: Final = Output("error", ENDED, DELETED.encode(), {ERROR_DETAILS: '{"deliberate":true}'})


# -- states -------------------------------------------------------------------------------------------------------------------------


def replace_state(table: ActorTable, command: ReplaceState, index: int) -> Result:
    if (actor := table.get(command.actor)) is None:
        return Refused(unknown_actor(command.actor))
    if actor.name in table.keyed:
        return Refused(f"the actor {actor.name!r} has an instance for each key; name the key whose state to replace")
    if _may_be_in_call(table, actor):
        return Refused(f"the actor {actor.name!r} runs on {actor.node!r}; stop the processes that have it, and then replace its state")
    return _replace_named(table, actor, command.state, index)


def _may_be_in_call(table: ActorTable, actor: ActorRecord) -> bool:
    return table.runs(actor) and not (actor.paused_at and actor.rests == actor.paused_at)


def _replace_named(table: ActorTable, actor: ActorRecord, state: bytes, index: int) -> Result:
    # A class that is not a ClusterActor could never start again if we gave it a state.
    if table.format >= FORMAT_10 and actor.state_bytes is None and not actor.needs_state:
        return Refused(f"the actor {actor.name!r} has no state to replace; only a ClusterActor that has started has one")
    table.store(actor, state)
    table.histories.note_change(Party(actor.name, ""), "replaced", state)
    table.fence(actor)
    actor.gave_up = None
    actor.lost = ""
    return Done(index)


def change_key(table: ActorTable, command: ChangeKey, index: int) -> Result:
    name = command.actor
    if refusal := misaddressed(table, name, command.key):
        return Refused(refusal)
    keys = table.keyed[name]
    head = keys.rows.find(command.key)
    # The class has no initial state, so no message can give a new key a state. Only an operator can.
    if command.state is not None and keys.record.needs_state:
        head = head or keys.rows.create(command.key)
    elif command.state is not None and (head is None or not head.version):
        return Refused(f"this key of the actor {name!r} has no state; check the key, or send it a message")
    if head is None:
        keys.timers.forget_failed(command.key)
        return NOTHING
    _interrupt(table, keys, head)
    if command.state is None and table.format >= FORMAT_13:
        party = Party(name, command.key)
        first = table.first_mail(party)
        if first is not None and table.journals.find(party, *Identity.of(first)[:2]) is not None:
            return _delete_half_done(table, party, head, first, index)
    if command.state is None:
        table.histories.note_change(Party(name, command.key), "deleted", None, _row_count(head))
    else:
        table.histories.note_change(Party(name, command.key), "replaced", command.state)
    keys.replace(head, command.state)
    return Done(index)


def _row_count(head: Head) -> int:
    return sum(shelf.rows for shelf in head.shelves.values())


def _delete_half_done(table: ActorTable, party: Party, head: Head, first: Message, index: int) -> Result:
    """Delete a key with its first message, which must not continue on another state."""
    progress = progress_of_first(table, party)
    effects = _skipping(table, party, first, DELETED)
    if first.asks:
        effects.replies[first.seq] = _DELETED_REPLY
    table[party.actor].fenced = index
    row_count = _row_count(head)
    table.keyed[party.actor].skip(head, effects._replace(ending="delete"))
    table.histories.note_change(party, "deleted", None, row_count)
    return Stepped({"ask" if first.asks else "letter": 1}, None, label_in(first.headers), progress)


def _interrupt(table: ActorTable, keys: Keys, head: Head) -> None:
    """Call this before a change that ends a key's grant."""
    table.stirred[keys.record.name] = None
    if head.key in keys.grants:
        table.notify(keys.record)


def correct_state(table: ActorTable, command: repairs.CorrectState, index: int) -> Result:
    name = command.actor
    if refusal := misaddressed(table, name, command.key):
        return Refused(refusal)
    head = table.keyed[name].rows.find(command.key) if command.key else None
    revision = repairs.revision_of_state(table.state_of(name) if head is None else table.keyed[name].rows.state_of(head))
    if revision != command.if_revision or _is_half_done(table, Party(name, command.key)):
        return Conflict(revision)
    if command.key:
        return change_key(table, ChangeKey(name, command.key, command.state), index)
    return _replace_named(table, table[name], command.state, index)


def _is_half_done(table: ActorTable, party: Party) -> bool:
    """Return whether a call runs that has begun an ask or a step with the old state."""
    actor = table[party.actor]
    if party.key:
        runs = party.key in table.keyed[actor.name].grants
    else:  # Only a named actor's process knows whether a retry has begun, so we assume that a call runs.
        runs = _may_be_in_call(table, actor)
    first = table.first_mail(party)
    return runs and bool(actor.begun or (first is not None and table.journals.find(party, *Identity.of(first)[:2])))


def import_keys(table: ActorTable, command: repairs.ImportKeys, index: int) -> Result:
    for each in command.keys:
        if refusal := misaddressed(table, command.actor, each.key):
            return Refused(refusal)
    wanted = command.shelves or {}
    complete = {}
    if wanted and len({each.key for each in command.keys}) < len(command.keys):
        return Refused("a key is repeated; import each key once")
    for each in command.keys:
        rows = table.keyed[command.actor].rows
        if each.key in wanted and not row_imports.is_kept(rows.find(each.key), command.overwrites):
            shelves = row_imports.complete_shelves(rows.user, each.key, command.stamp, wanted[each.key])
            if shelves is None or (shelves and each.state is None):
                return Refused(row_imports.INCOMPLETE)
            complete[each.key] = shelves
    kept = []
    for place, each in enumerate(command.keys):
        keys = table.keyed[command.actor]
        head = keys.rows.find(each.key)
        shown = (command.shown or {}).get(each.key, Shown())
        if head is None and each.state is not None and each.key not in wanted:
            table.stirred[command.actor] = None
            head = keys.add(each.key, each.state, each.timers, shown)
        elif row_imports.is_kept(head, command.overwrites, knows_rows=each.key in wanted):
            kept.append(place)
            continue
        else:
            head = head or keys.rows.create(each.key)
            _interrupt(table, keys, head)
            keys.overwrite(head, each.state, each.timers, row_imports.take(keys.rows.user, each.key, complete.get(each.key, {})), shown)
        if keys.record.history:
            table.histories.note_change(Party(command.actor, each.key), "imported", each.state, _row_count(head))
    return Declined(kept) if kept else Done(index)


def erase_traces(table: ActorTable, command: repairs.EraseTraces, index: int) -> Result:
    name = command.actor
    key = command.key
    if refusal := misaddressed(table, name, key):
        return Refused(refusal)
    if command.after > AWAITS_OUTBOX:
        # The history is erased last, after the command that adds to the outbox. A node that has recovered from disk damage may lack some
        # history records, so their number must not decide which command that is.
        if table.histories.erase(Party(name, key), lambda text: quotes(text, key), command.most):
            return Stepped({}, command.after)
        return Stepped({}, command.after if table.sent < command.after - AWAITS_OUTBOX else None)
    owner = owner_of(name, key)
    for actor in table.values():  # We check all actors, because a caller's error quotes the error of its callee.
        if actor.error_of == owner or quotes(actor.error, key):
            actor.error = ERASED
        if quotes(actor.unused, key):
            actor.unused = ""
    if table.journals.forget_dismissed(Party(name, key)):
        return Stepped({}, command.after)
    count, after = table.receipts.erase(owner, command.after, command.most)
    if after is None:
        # In the outbox, the erasure record follows all copies of dead letters that are not on the topic yet.
        topic = command.letters if is_topic(command.letters) else table[name].letters
        table.outputs.publish(name, Output("publish", topic, b"", erasure_headers(name, key)))
        after = AWAITS_OUTBOX + table.sent + len(table.outbox)
    return Stepped({"replies": count}, after)


def dismiss_letters(table: ActorTable, command: DismissLetters, index: int) -> Result:
    if not requeues.owns_letters(table, command.actor):
        return Refused(unknown_actor(command.actor))
    of_function = table.function_letters.dismiss_unkept(command.actor)
    return Done(index) if table.unkept.pop(command.actor, None) or of_function else NOTHING


# -- messages -----------------------------------------------------------------------------------------------------------------------


def _ignores_orders(table: ActorTable, actor: ActorRecord) -> bool:
    return actor.name not in table.keyed and table.runs_only_before_format_11(actor)


def _needs_upgrade(actor: ActorRecord) -> Refused:
    return Refused(f"the process of the actor {actor.name!r} on {actor.node!r} is older than 0.8.0, and would go on; upgrade it")


def pause_actor(table: ActorTable, command: repairs.PauseActor, index: int) -> Result:
    if (actor := table.get(command.actor)) is None:
        return Refused(unknown_actor(command.actor))
    if bool(actor.paused_at) == command.is_paused:
        return NOTHING
    if command.is_paused and _ignores_orders(table, actor):
        return _needs_upgrade(actor)
    actor.paused_at = max(table.time, 0.001) if command.is_paused else 0.0
    table.notify(actor)
    return Done(index)


def retry_actor(table: ActorTable, command: repairs.RetryActor, index: int) -> Result:
    name = command.actor
    if (command.key or name not in table) and (refusal := misaddressed(table, name, command.key)):
        return Refused(refusal)
    if (keys := table.keyed.get(name)) is None:
        table[name].retry_at = 0.0
        table.notify(table[name])
        return Stepped({"retried": int(table[name].retry is not None)})
    found = [keys.rows.find(command.key)] if command.key else islice(keys.rows.listed("", command.after, True), command.most)
    heads = [head for head in found if head is not None]
    table.stirred[name] = None
    has_more = not command.key and len(heads) == command.most
    return Stepped({"retried": sum(map(keys.retry, heads))}, heads[-1].key if has_more else None)


def skip_message(table: ActorTable, command: repairs.SkipMessage, index: int) -> Result:
    if refusal := misaddressed(table, command.actor, command.key):
        return Refused(refusal)
    actor = table[command.actor]
    if _ignores_orders(table, actor) or (actor.topics and not actor.keeps_outcomes):
        return _needs_upgrade(actor)
    party = Party(actor.name, command.key)
    first = table.first_mail(party)
    if command.message and (refusal := _why_not_first(actor, first, command.message)):
        return Refused(refusal)
    # We read the progress first, because the skip may free the journal.
    progress = progress_of_first(table, party) if table.format >= FORMAT_12 else None
    if actor.topics:
        return _plan_skip(table, actor, progress)
    if first is None:  # The mailbox is empty, but a message that the actor has sent to itself may still be in the outbox.
        return Stepped({"sending": 1} if actor.last_output > table.sent else {})
    # This message only asks for a timer's next time and calls no method, so it needs no dead letter.
    if UNPLANNED_HEADER in (first.headers or ()):
        first = first._replace(data=None)
    effects = _skipping(table, party, first)
    if (keys := table.keyed.get(actor.name)) is not None:
        head = keys.rows.head(party.key)
        _interrupt(table, keys, head)
        actor.fenced = index
        keys.skip(head, effects)
    else:
        table.end_turn(actor)
        table.end_mail(actor, effects, 1, actor.letters, actor.keeps_outcomes)
    # The skipped message would have called no method, like the tick of a cancelled timer. The operator must have meant the next message, so
    # the result tells the operator to try again.
    if first.data is None:
        return Stepped({"sending": 1})
    return Stepped({"ask" if first.asks else "letter": 1}, None, label_in(first.headers), progress)


def _why_not_first(actor: ActorRecord, first: Message | None, wanted: str) -> str:
    if actor.topics:
        cause = f"the actor {actor.name!r} has topics, so only its next turn knows which message is the first"
        return f"nothing was skipped: {cause}; correct the cause and retry, or skip without naming a message"
    if first is not None and repairs.id_of_message(first) == wanted:
        return ""
    found = "no message waits" if first is None else f"the first message is {repairs.id_of_message(first)}"
    return f"nothing was skipped: {found}, so {wanted!r} has ended or is not next; see `coterie actors show`"


def progress_of_first(table: ActorTable, party: Party) -> Progress | None:
    """Return what the message that a skip would take has done, or None if unknown."""
    actor = table[party.actor]
    if not actor.topics:
        first = table.first_mail(party)
        if first is None:
            return Progress()
        place = Identity.of(first)[:2]
    elif len(actor.begun) == 1:
        # The only message with a journal must be the first message, since the actor handles no other message until that one has ended.
        place = actor.begun[0]
    else:  # A requeued topic record may have a journal, but these rules can't see whether that record is the first message.
        return None if table.journals[actor.name].journals else Progress()
    finished: list[str] = []
    unfinished: list[str] = []
    for entry in sorted(table.journals.entries(actor.name, journal_key(party.key, *place)), key=lambda entry: entry.begun):
        kind = kind_of_wait(entry)
        if mark_of(entry) or kind in TIMED_WAITS:  # A sleep or a `wait_for` has no effect that an operator must check.
            continue
        # The name omits the callee's key and the name of a signal, because these names appear in the audit log.
        if kind is not None:
            name = f"a {kind.value}"
        else:
            name = (entry.label or "an ask") if entry.callee is None else f"{entry.callee.actor}.{entry.label or 'on_receive()'}"
        if not entry.size:
            unfinished.append(name)
        elif entry.failure is None:
            finished.append(name)
        elif entry.failure.identity is not None and entry.failure.identity.is_kept:
            # The callee has failed after an ask or a step of its own, so its work is half done.
            unfinished.append(name)
    unlisted = len(finished[MAX_NAMES:]) + len(unfinished[MAX_NAMES:])
    return Progress(tuple(finished[:MAX_NAMES]), tuple(unfinished[:MAX_NAMES]), unlisted)


def _skipping(table: ActorTable, party: Party, message: Message, reason: str = SKIPPED) -> KeyCommit:
    """Return the effects of a call that would have rejected this message."""
    actor = table[party.actor]
    effects = KeyCommit(party.key, 0, 0, 1, None, {}, [])
    if table.format >= FORMAT_13:
        run = Run("passed" if message.data is None else "skipped", *Identity.of(message)[:2], message.seq, error=reason, rows=0)
        effects = effects._replace(runs=(run,))
    if message.asks:
        effects.replies[message.seq] = Output("error", "", reason.encode())
    elif message.data is not None:
        # If the message has no stored outcomes, its letter may omit the identity, so that a process of 0.7.0 can handle the requeue.
        with_identity = actor.keeps_outcomes or table.journals.find(party, *Identity.of(message)[:2]) is not None
        effects.outputs.append(letter_for(message, Failed(*party, actor.node, 1, reason), actor.letters, with_identity))
    return effects


def _plan_skip(table: ActorTable, actor: ActorRecord, progress: Progress | None) -> Result:
    """Leave the skip to the next turn, since these rules don't see topic records."""
    if actor.skips_before and actor.paused_at:
        return Refused(f"the actor {actor.name!r} has topics, so an earlier skip takes effect only when it runs; resume it first")
    table.end_turn(actor)
    actor.skips_before = table.entry
    return Stepped({"planned": 1}, progress=progress)


# Each function takes the table, the command and the command's revision.
OPERATIONS: Final[dict[type, Callable[[ActorTable, Any, int], Result]]] = {
    ReplaceState: replace_state,
    ChangeKey: change_key,
    DismissLetters: dismiss_letters,
    repairs.CorrectState: correct_state,
    repairs.ImportKeys: import_keys,
    repairs.StageRows: row_imports.stage_rows,
    repairs.DiscardImport: row_imports.discard_import,
    repairs.TrimRows: row_imports.trim_rows,
    repairs.EraseRows: row_imports.erase_rows,
    repairs.EraseTraces: erase_traces,
    repairs.EraseMentions: erase_mentions,
    repairs.RingTimers: ring_timers,
    repairs.PauseActor: pause_actor,
    repairs.RetryActor: retry_actor,
    repairs.SkipMessage: skip_message,
    repairs.CancelMessage: cancels.cancel_message,
    repairs.SignalMessage: signalling.signal_message,
    repairs.AcceptPath: departures.accept_path,
    repairs.ChangeLetters: requeues.change_letters,
    repairs.RequeueLetter: requeues.requeue_letter,
    repairs.NumberLetters: requeues.number_letters,
    repairs.KeepLetter: requeues.keep_letter,
}
