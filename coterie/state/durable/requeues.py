"""The rules that close the dead letters of actors and topic functions. Pure code.

One command both closes a letter and sends its message, so neither a crash nor a repeat can send it twice.
"""

from __future__ import annotations

import heapq
import re
from collections import Counter
from fnmatch import fnmatchcase

from coterie.proto.dead_letter import ANSWERED, FIRST_SEQ, FOR_HANDLER, LETTER_ID, LETTER_TICKET, LETTER_TIMER, PARTIAL, PREFIX
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.proto.record_batch import IDENTITY_HEADER, TIMER_HEADER
from coterie.state.commands import Declined, Done, Refused, Result, Stepped
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import SendMail
from coterie.state.durable.letter_signals import rows_of
from coterie.state.durable.letters import EARLIER, Fate, Letter, first_letters, place_of, without_sender
from coterie.state.durable.messages import ID_MARGIN, ID_TIME, MAILBOX, Mail, Output, Tick, cron_in, ticket_of
from coterie.state.durable.outputs import is_topic
from coterie.state.durable.repairs import ChangeLetters, KeepLetter, NumberLetters, RequeueLetter
from coterie.state.durable.replies import unknown_actor
from coterie.state.durable.table import ActorTable


def owns_letters(table: ActorTable, name: str) -> bool:
    """Return whether an actor, or a function that has had letters, has this name."""
    return name in table or name in table.function_letters


def page_of_letters(table: ActorTable, name: str, after: int, through: int, most: int) -> tuple[list[Letter], int | None]:
    """Return the oldest letters in a range of ids, and the next `after`, if any.

    A name has both kinds of letters if a class has replaced a function.
    """
    of_actor = table.open_letters.between(name, after, through) if name in table else ()
    of_function = table.function_letters.between(name, after, through)
    letters, is_full = first_letters(heapq.merge(of_actor, of_function, key=lambda letter: letter.id), most)
    return letters, letters[-1].id if is_full else None


def keep_letter(table: ActorTable, command: KeepLetter, index: int) -> Result:
    # The leader can't refuse a record of the outbox, so a letter that could not be requeued must not be opened.
    if not is_topic(command.headers.get(PREFIX + "topic", "")):
        return Refused(f"letter={command.number} names no topic")
    return table.function_letters.keep(command, index)


def change_letters(table: ActorTable, command: ChangeLetters, index: int) -> Result:
    if not owns_letters(table, command.actor):
        return Refused(unknown_actor(command.actor))
    letters, after = page_of_letters(table, command.actor, command.after, command.through, command.most)
    counts: Counter[str] = Counter()
    notice = ""
    for letter in letters:
        if not letter.matches(command.key, command.method):
            continue
        if command.action in ("dismiss", "erase"):
            fate = _discard(table, letter, erases=command.action == "erase")
        elif refusal := _why_alone(table, letter) or _refusal(table, letter, afresh=command.action == "afresh"):
            counts["refused"] += 1
            notice = notice or refusal
            continue
        else:
            fate = _requeue(table, letter, afresh=command.action == "afresh")
        counts[fate.name.lower()] += 1
    if command.actor in table:
        table.journals.expire(command.actor)
    return Stepped(dict(counts), after, notice)


def requeue_letter(table: ActorTable, command: RequeueLetter, index: int) -> Result:
    number = command.number
    if (letter := _letter_of(table, command)) is None:
        return Refused(f"letter={number}: no actor has an open letter with this number; see `coterie dead-letters`")
    before = Fate.OPEN if table.function_letters.has(letter) else table.open_letters.fate_of(letter.id)
    if before is Fate.ERASED:
        return Refused(f"letter={number}: an operator has erased its key; send a new message if needed")
    if before in (Fate.REQUEUED, Fate.OUTDATED):
        return Stepped({"repeated" if before is Fate.REQUEUED else "outdated": 1}, None, letter.topic)
    if letter.id >= EARLIER and table.receipts.knows(_ticket(letter)):
        table.open_letters.set_fate(letter.id, Fate.REQUEUED)
        return Stepped({"repeated": 1}, None, letter.topic)
    if refusal := _refusal(table, letter, afresh=False):
        return Refused(f"letter={number}: {refusal}")
    fate = _requeue(table, letter, afresh=False, limits=None if before is Fate.OPEN else SendMail(letter.actor, [], command.most))
    if fate is before:
        return Declined([0])
    if before is Fate.UNKEPT:
        table.outputs.count_unkept(letter.actor, -1)
    return Stepped({fate.name.lower(): 1}, None, letter.topic)


def number_letters(table: ActorTable, command: NumberLetters, index: int) -> Result:
    for number, header in command.numbers.items():
        if (place := place_of(number, {LETTER_ID: header})) is not None:
            table.open_letters.set_number(*place, number)
    return Done(index)


def _letter_of(table: ActorTable, command: RequeueLetter) -> Letter | None:
    if command.headers is None:
        return table.open_letters.numbered(command.number)
    if (place := place_of(command.number, command.headers)) is None:
        return None
    name, letter_id = place
    if (of_function := table.function_letters.of_copy(letter_id)) is not None:
        return of_function
    # A copy from format 13 may name a sender that has been erased since.
    headers = without_sender(command.headers) if table.format >= FORMAT_14 else command.headers
    letter = table.open_letters.find(name, letter_id) or Letter(letter_id, name, 0.0, command.data, headers)
    return letter._replace(number=command.number)


def _earlier_message_id(letter: Letter) -> str | None:
    """Return the message id with which a node of 0.7.0 may have requeued a letter."""
    return f"{PREFIX}requeued-{letter.number}" if letter.id >= EARLIER else None


def _ticket(letter: Letter) -> bytes:
    if message_id := _earlier_message_id(letter):
        return ticket_of(letter.actor, message_id, letter.key)
    found = re.fullmatch("([0-9a-f]{2}){1,16}", letter.headers.get(LETTER_TICKET, ""))
    return bytes.fromhex(found[0]) if found else b""


def _discard(table: ActorTable, letter: Letter, erases: bool) -> Fate:
    if (identity := letter.identity) is not None and identity.is_kept:
        (table.journals.forget if erases else table.journals.dismiss)(Party(letter.actor, letter.key), identity)
    else:  # Otherwise the signals go with the journal.
        _forget_signals(table, letter)
    fate = Fate.ERASED if erases else Fate.DISMISSED
    return _close(table, letter, fate)


def _forget_signals(table: ActorTable, letter: Letter) -> None:
    for row in rows_of([letter]) if table.format >= FORMAT_15 and letter.actor in table else ():
        table.signals.forget(letter.actor, row)


def _close(table: ActorTable, letter: Letter, fate: Fate) -> Fate:
    if table.function_letters.has(letter):
        table.function_letters.close(letter, fate)
    else:
        table.open_letters.close(letter.actor, letter.id, fate)
    return fate


def _why_alone(table: ActorTable, letter: Letter) -> str:
    """Return why only a requeue that names a letter may run it, or ""."""
    if ANSWERED not in letter.headers or table.format < FORMAT_15:
        return ""
    return "its caller has got the error, and may have sent it again; run it with `coterie dead-letters --requeue NUMBER`, or dismiss it"


def _refusal(table: ActorTable, letter: Letter, afresh: bool) -> str:
    """Return why a letter can't be requeued now, or ""."""
    if PARTIAL in letter.headers:
        return "it has only a part of its value; correct the actor, and let it send the value again"
    if letter.topic.startswith(MAILBOX):
        if refusal := table.refusal_for(letter.topic.removeprefix(MAILBOX), letter.headers):
            return refusal
    elif not is_topic(letter.topic):
        return f"{letter.topic!r:.80} can't be a topic; correct the actor, and let it send the value again"
    elif (actor := table.get(letter.headers.get(FOR_HANDLER, ""))) is not None and not fnmatchcase(letter.topic, actor.topics):
        return f"the actor no longer takes the topic {letter.topic!r:.80}; register it with that topic again, or dismiss the letter"
    if (identity := letter.identity) is None or not identity.is_kept or afresh:
        return ""
    if letter.actor in table and table.journals.find(Party(letter.actor, letter.key), identity.topic, identity.seq) is not None:
        return ""
    return "its outcomes are gone, so its asks and steps would run twice; send a new message if that is harmless"


def _requeue(table: ActorTable, letter: Letter, afresh: bool, limits: SendMail | None = None) -> Fate:
    """Close a letter, and send its message. A full mailbox leaves the fate as it is."""
    party = Party(letter.actor, letter.key)
    identity = letter.identity
    has_begun = identity is not None and identity.is_kept
    headers = letter.requeued_headers(with_sender=table.format >= FORMAT_14)
    if table.function_letters.has(letter):  # The record may have run before a deploy made it unfit.
        headers[FIRST_SEQ] = letter.headers.get(FIRST_SEQ) or letter.headers.get(PREFIX + "seq", "")
    if (tick := Tick.of({TIMER_HEADER: letter.headers.get(LETTER_TIMER, "")})) is not None and letter.actor in table:
        if (current := table.timers[letter.actor].renewed(letter.key, tick)) is not None:
            # The requeued tick keeps the header that names its timer. An earlier message in the mailbox may still replace the timer, and
            # the tick must then be dropped.
            headers[TIMER_HEADER] = str(current)
        elif not has_begun:
            _forget_signals(table, letter)
            return _close(table, letter, Fate.OUTDATED)
    if identity is not None and afresh:
        table.journals.forget(party, identity)
        _forget_signals(table, letter)
        headers[IDENTITY_HEADER] = str(identity._replace(is_kept=False))
    fits_format_10 = (afresh or not has_begun) and not cron_in(headers)
    if fits_format_10 and letter.actor in table and table.runs_only_before_format_11(table[letter.actor]):
        # With this header, the message would wait for a process newer than 0.7.0, although it has no stored outcomes.
        headers.pop(IDENTITY_HEADER, None)
        _forget_signals(table, letter)
    if not letter.topic.startswith(MAILBOX):
        if identity is not None and letter.actor in table:
            table.journals.requeued(party, str(identity))
        table.outputs.publish(letter.actor, Output("publish", letter.topic, letter.data, headers, message_id=_earlier_message_id(letter)))
    else:
        receiver = table[letter.topic.removeprefix(MAILBOX)]
        mail = Mail(letter.data, headers, _ticket(letter), ID_TIME + ID_MARGIN)
        drops = table.format < FORMAT_15
        why = table.check_repeat(receiver, mail, drops)
        if why and not drops:  # Another call has taken the `message_id` since, so this message arrives without it.
            mail = mail._replace(ticket=b"")
            why = None
        # If the same message has already arrived with its `message_id`, the letter is not sent again.
        if why is None and not table.append(receiver, letter.key, mail, limits=limits):
            return table.open_letters.fate_of(letter.id)
    return _close(table, letter, Fate.REQUEUED)
