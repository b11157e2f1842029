"""The rules that record finished messages, from format 13 on. Pure code.

A record joins the message, its journal, and the `Run`s that processes have reported. A `Draft` keeps those until the message ends.
No other rule reads a history, so none can fail because of it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from coterie.actors.handler_messages import REQUEUED
from coterie.proto.dead_letter import PREFIX as LETTER
from coterie.proto.formats import FORMAT_14
from coterie.proto.record_batch import (
    CALLER_HEADER,
    IDENTITY_HEADER,
    MAX_NAME,
    MESSAGE_ID_HEADER,
    ORIGIN_HEADER,
    PROCESS_HEADER,
    TIMER_HEADER,
)
from coterie.state.durable.asks import Asks, Party
from coterie.state.durable.commands import Checkpoint, KeyCommit
from coterie.state.durable.grants import Clock
from coterie.state.durable.history_tables import Draft, HistoryRows, PastAttempt, PastStep, Record, Sender, class_of, of_erased_sender
from coterie.state.durable.history_waits import PastWaits
from coterie.state.durable.journal_entries import Entry, journal_key
from coterie.state.durable.journal_values import KEPT_STEPS, KEPT_TEXT, Cut, MarkKind, Run, Step, cut, kind_of_wait, mark_of
from coterie.state.durable.journals import Journals
from coterie.state.durable.letters import failed_mail
from coterie.state.durable.messages import Identity, Mail, Message, Output, Tick, Waiting, key_in, label_in, seq_of
from coterie.state.durable.replies import ActorRecord
from coterie.state.tables import Tables, text_key

# These limits are part of the protocol.
KEPT_ATTEMPTS: Final = 10  # A record lists at most this many attempts: the first five and the latest five.
KEPT_FINDINGS: Final = 5
TRIM_STEP: Final = 8  # A command may remove this many old records for each record that it adds. `ExpireRows` removes the rest.
MAX_HEADERS: Final = 64  # A message with more headers than this gets no header that names its sender.

_CONTINUING: Final = ("resumed", "retried", "stopped", "waiting")  # After these events, the message has not ended.
_LOW_COUNTS: Final = f"over {KEPT_STEPS} steps began again, so some counts of starts are too low"
_NO_DRAFT: Final = Draft()
_decode_sender: Final = msgspec.json.Decoder(Sender).decode


class Histories(dict[str, HistoryRows]):
    """The histories of all actors."""

    def __init__(self, tables: Tables, journals: Journals, asks: Asks, clock: Clock) -> None:
        super().__init__()
        self._tables = tables
        self._journals = journals
        self._asks = asks
        self._clock = clock

    def add_actor(self, actor: ActorRecord) -> None:
        self[actor.name] = HistoryRows(self._tables, actor)

    def is_due(self, now: float) -> bool:
        """Return whether `expire` has work at a time in milliseconds."""
        return any(rows.next_to_go(now) for rows in self.values())

    def expire(self, most: int) -> None:
        for name in sorted(self):
            most = self[name].trim(self._clock.milliseconds, most)

    def trim(self, actor: ActorRecord, recorded: int) -> None:
        """Make room for the records that a command has added after this number."""
        if actor.recorded > recorded:
            self[actor.name].trim(self._clock.milliseconds, TRIM_STEP * (actor.recorded - recorded))

    def erase(self, party: Party, quotes: Callable[[str], bool], most: int) -> bool:
        """Erase some traces of a key. Returns whether any may be left."""
        for name in sorted(self):
            most = self[name].erase(party, quotes, most)
        return not most

    # -- senders ----------------------------------------------------------------------------------------------------------------

    def is_recorded(self, output: Output) -> bool:
        """Return whether a message may enter a history."""
        if output.kind not in ("tell", "ask"):
            return False
        if (rows := self.get(output.target)) is None or not rows.actor.stored_at:
            # Only the receiver's first commit shows whether it keeps a history. Without a sender, no erasure would find the record.
            return self._clock.format >= FORMAT_14 or (rows is not None and bool(rows.actor.history))
        return bool(rows.actor.history)

    def signed(self, party: Party, output: Output, call: str, step: str) -> Output:
        """Return an actor's message with its sender."""
        if len(output.headers or ()) > MAX_HEADERS:
            return output
        sender = msgspec.json.encode(Sender("actor", party.actor, party.key, call, step, self._clock.time)).decode()
        return output._replace(headers=(output.headers or {}) | {CALLER_HEADER: sender})

    def with_senders(self, party: Party, outputs: list[Output], runs: Sequence[Run]) -> list[Output]:
        """Return the outputs of a commit, in which each recorded tell has its sender."""
        if not any(map(self.is_recorded, outputs)):
            return outputs
        calls = {place: call_id(run.topic, run.seq) for run in runs for place in range(len(outputs))[slice(*run.outputs)]}
        return [
            self.signed(party, each, calls.get(place, ""), self._id_of_tell(party, place)) if self.is_recorded(each) else each
            for place, each in enumerate(outputs)
        ]

    def _id_of_tell(self, party: Party, place: int) -> str:
        return text_key(*party, f"{self._clock.revision} {place}").hex()

    # -- attempts ---------------------------------------------------------------------------------------------------------------

    def note_attempts(self, party: Party, effects: Checkpoint | KeyCommit) -> None:
        """Update the drafts. Call it before the journals take the notes of this commit."""
        for run in effects.runs:
            if run.event in _CONTINUING:
                row = journal_key(party.key, run.topic, run.seq)
                before = self[party.actor].drafts.get(row)
                draft = self._resumed(party, run, before) if run.event == "resumed" else self._after(party, run, before or _NO_DRAFT)
                if run.message is not None:
                    draft = draft._replace(topic=run.message.topic, seq=run.message.seq)
                self._save(party, row, draft)
                if run.findings and run.message is not None and draft.findings != (before or _NO_DRAFT).findings:
                    # We record the unfinished message now, because the status already warns of the finding, and the message may end much
                    # later.
                    self._add_message(party, run.message, run, draft, "unfinished")
        begun: set[Step] = set()  # This set finds repeats within the commit, since a step that fails at once can begin twice in one commit.
        for step in () if effects.notes is None else (*effects.notes.started, *effects.notes.steps):
            self._note_start(party, step, step in begun)
            begun.add(step)

    def note_acceptance(self, party: Party, topic: str, seq: int, finding: str) -> None:
        """Note that an operator has accepted the new path of a message."""
        row = journal_key(party.key, topic, seq)
        draft = self[party.actor].drafts.get(row) or Draft(topic, seq)
        # This finding comes first, so that a full list keeps it. An attempt that the operator has fenced had begun nothing, and is not lost.
        self._save(party, row, _with_findings(draft._replace(findings=(finding,), is_open=False), draft.findings))

    def _save(self, party: Party, row: bytes, draft: Draft) -> None:
        drafts = self[party.actor].drafts
        (drafts.add if drafts.get(row) is None else drafts.replace)(row, draft)

    def _resumed(self, party: Party, run: Run, before: Draft | None) -> Draft:
        """Return the draft of a message whose new attempt has found a journal."""
        if before is not None and before.has_left:  # A call that returns from a wait continues its attempt.
            return before._replace(is_open=True, has_left=False)
        journal = self._journals.find(party, run.topic, run.seq)
        draft = (before or _NO_DRAFT)._replace(resumed_at=0 if journal is None else journal.count, is_open=True)
        # An attempt was lost if its stored record (the draft) is still open. Without a draft, only a first attempt that finds a journal
        # shows a loss, since a draft is also missing after a requeue, and after a failure in a process of 0.9.0.
        was_lost = before.is_open if before is not None else run.attempt == 1 and journal is not None and not journal.round
        if not was_lost:
            return draft
        draft = _with_attempt(draft, PastAttempt(run.attempt, "lost"))
        entries, failures = self._entries(party, run.topic, run.seq)
        if names := _unfinished(entries, failures):
            return _with_findings(draft, [f"the step {name!a:.200} had no outcome when its attempt was lost" for name in names])
        if any(map(kind_of_wait, entries)):  # Only a strict call has such waits, and its steps begin only after a commit.
            return draft
        # Only a step that follows another step's result can begin without a commit.
        latest = max(entries, key=lambda entry: entry.arrived, default=None)
        follows_result = latest is not None and latest.callee is None and latest.size > 0
        return draft._replace(doubts_next_step=follows_result and all(each.size for each in entries if each.callee))

    def _after(self, party: Party, run: Run, draft: Draft) -> Draft:
        """Return a draft with the end of an attempt."""
        has_left = run.event == "waiting"
        if run.seconds is not None and not has_left:
            draft = _with_attempt(draft, self._attempt(party, run))
        errors = tuple((dict(draft.errors) | dict(run.errors)).items())[-KEPT_STEPS:]
        draft = _with_findings(draft, run.findings)
        for step in run.unrun:
            draft = _with_restarts(draft, step, -1)
        if run.limits is not None and self._clock.format >= FORMAT_14:
            seconds, attempts = run.limits
            draft = draft._replace(gives_up=(None if seconds is None else self._clock.time + seconds, attempts))
        elif run.event != "stopped":  # The call has got past the failure, or its process doesn't report limits.
            draft = draft._replace(gives_up=None)
        return draft._replace(errors=errors, is_open=run.lacks_journal, traceback=run.traceback or draft.traceback, has_left=has_left)

    def _attempt(self, party: Party, run: Run) -> PastAttempt:
        return PastAttempt(run.attempt, run.event, self._clock.time, run.seconds, self[party.actor].actor.node, run.error)

    def _note_start(self, party: Party, step: Step, has_begun: bool) -> None:
        rows = self[party.actor]
        row = journal_key(party.key, step.topic, step.seq)
        draft = before = rows.drafts.get(row) or Draft(step.topic, step.seq)
        if has_begun or self._journals.changed[party.actor].has_entry(row, step.id):
            draft = _with_restarts(draft, step.id, 1)
        if draft.doubts_next_step:
            finding = f"the step {step.name!a:.200} may have begun just before an attempt was lost"
            draft = _with_findings(draft, [finding])._replace(doubts_next_step=False)
        if draft is not before:
            self._save(party, row, draft)

    # -- records ----------------------------------------------------------------------------------------------------------------

    def end_messages(self, party: Party, effects: Checkpoint | KeyCommit, handled: Sequence[Waiting], letters: str) -> None:
        """Record the messages that a commit ends, while they have their journals."""
        mail = {each.message.seq: each.message for each in handled}
        for run in effects.runs:
            if run.event not in _CONTINUING and (message := mail.pop(run.mail, None) or run.message) is not None:
                self.end_message(party, message, run, effects.replies.get(run.mail), effects.outputs)
        failed = failed_mail(party.actor, effects.outputs, letters) if mail else {}
        # The remaining messages have no `Run`, since their process keeps no history. We infer their outcomes.
        for message in mail.values():
            reply = effects.replies.get(message.seq)
            letter = effects.outputs[failed[seq_of(message)]] if seq_of(message) in failed else None
            self.end_message(party, message, _inferred(message, reply, letter), reply)
        if isinstance(effects, Checkpoint) and effects.positions and (drafts := self[party.actor].drafts):
            for row in [row for row, draft in drafts.items() if draft.seq < effects.positions.get(draft.topic, 0)]:
                drafts.remove(row)

    def end_message(self, party: Party, message: Message, run: Run, reply: Output | None = None, outputs: Sequence[Output] = ()) -> None:
        rows = self[party.actor]
        draft = _NO_DRAFT
        if rows.drafts and (found := rows.drafts.get(row := journal_key(party.key, run.topic, run.seq))) is not None:
            rows.drafts.remove(row)
            draft = found
        if message.data is None or run.event == "passed":
            return
        if run.event == "skipped" and draft.is_open:  # The record names the unfinished steps, because a requeue would run them again.
            names = _unfinished(*self._entries(party, run.topic, run.seq))
            draft = _with_findings(draft, [f"the step {name!a:.200} had no outcome when an operator ended its message" for name in names])
        if draft is not _NO_DRAFT or run.findings or run.errors or run.unrun:
            draft = self._after(party, run, draft)
        elif run.seconds is not None:
            draft = Draft("", 0, (self._attempt(party, run),))
        if draft.restarts:  # Findings about repeated steps come last, so that they displace no rarer finding.
            draft = _with_findings(draft, _repeats(self._entries(party, run.topic, run.seq)[0], draft))
        if rows.actor.history or draft.findings or draft.lacks_restarts:
            self._add_message(party, message, run, draft, run.event, reply, outputs)

    def _add_message(
        self,
        party: Party,
        message: Message,
        run: Run,
        draft: Draft,
        outcome: str,
        reply: Output | None = None,
        outputs: Sequence[Output] = (),
    ) -> None:
        rows = self[party.actor]
        headers = message.headers or {}
        steps, unlisted = self._steps(party, run, draft, outputs) if outputs or self._journals[party.actor].journals else ((), 0)
        data = message.data or b""
        record = Record(
            at=max(0, self._clock.milliseconds),
            number=rows.actor.recorded + 1,
            key=party.key,
            kind="record" if message.topic else "ask" if message.asks else "tell",
            outcome=outcome,
            label=label_in(headers)[:MAX_NAME],
            call=call_id(run.topic, run.seq),
            arrived=message.time,
            first_arrived=Identity.of(message).time if IDENTITY_HEADER in headers else message.time,
            sender=_sender_of(message, headers),
            message_id=headers.get(MESSAGE_ID_HEADER, "")[:MAX_NAME],
            trace=headers.get("traceparent", "")[3:35],
            arguments=Cut(cut(data).data, run.size) if message is run.message else cut(data),
            reply=cut(reply.data) if reply is not None and reply.kind == "reply" else None,
            error=run.error,
            state=run.state,
            rows=run.rows,
            deletes=run.deletes,
            timers=run.timers,
            attempts=draft.attempts,
            unlisted_attempts=draft.unlisted,
            steps=steps,
            unlisted_steps=unlisted,
            findings=(*draft.findings[: KEPT_FINDINGS - 1], _LOW_COUNTS) if draft.lacks_restarts else draft.findings,
            traceback=run.traceback or draft.traceback,
        )
        if REQUEUED in headers:
            record = rows.with_first_sender(record, caller_in(headers) if self._clock.format >= FORMAT_14 else None)
        elif record.sender is not None and record.sender.key is None and self._clock.format >= FORMAT_14:
            record = of_erased_sender(record, Sender(record.sender.kind, record.sender.name, None))
        self._add(rows, record)

    def note_change(self, party: Party, outcome: str, state: bytes | None, row_count: int | None = 0) -> None:
        """Record that an operator has replaced, imported or deleted a state."""
        rows = self[party.actor]
        if rows.actor.history:
            record = Record(max(0, self._clock.milliseconds), rows.actor.recorded + 1, party.key, "operator", outcome, rows=row_count)
            self._add(
                rows,
                msgspec.structs.replace(
                    record, sender=Sender("operator"), state=None if state is None else cut(state), deletes=state is None
                ),
            )

    def _add(self, rows: HistoryRows, record: Record) -> None:
        size = rows.actor.history_bytes
        rows.actor.recorded = record.number
        rows.add(record)
        if rows.actor.lacks_space:  # The history must not grow on full disks, whose reserve is kept for work that frees space.
            rows.shrink_to(size)

    def _entries(self, party: Party, topic: str, seq: int) -> tuple[list[Entry], dict[bytes, Entry]]:
        """Return a message's waits, and the latest stored failure of each."""
        return _without_marks(self._journal(party, topic, seq))

    def _journal(self, party: Party, topic: str, seq: int) -> list[Entry]:
        return sorted(self._journals.entries(party.actor, journal_key(party.key, topic, seq)), key=lambda entry: entry.begun)

    def _steps(self, party: Party, run: Run, draft: Draft, outputs: Sequence[Output]) -> tuple[tuple[PastStep, ...], int]:
        """Return the first and the last waits and tells, and count the others."""
        journal = self._journal(party, run.topic, run.seq) if self._journals.find(party, run.topic, run.seq) else []
        entries, failures = _without_marks(journal)
        waits = PastWaits(journal, None if run.event in _CONTINUING else self._clock.time)
        tells = [place for place in range(len(outputs))[slice(*run.outputs)] if outputs[place].kind == "tell"]
        listed: list[Entry | int] = [*entries, *tells]
        del listed[KEPT_STEPS // 2 : -KEPT_STEPS // 2]
        steps = []
        for each in listed:
            if isinstance(each, int):
                steps.append(self._tell(party, outputs[each], each))
            elif (kind := kind_of_wait(each)) is not None:
                answer = self._asks.kept[party.actor].get(text_key(party.key) + each.id)
                step = waits.describe(kind, each, None if answer is None else answer.reply)
                steps.append(step._replace(is_earlier=0 < each.arrived <= draft.resumed_at))
            else:
                steps.append(self._step(party, each, failures.get(each.id), draft))
        return tuple(steps), len(entries) + len(tells) - len(steps)

    def _tell(self, party: Party, tell: Output, place: int) -> PastStep:
        label = label_in(tell.headers)[:MAX_NAME]
        return PastStep("tell", self._id_of_tell(party, place), label, tell.target, key_in(tell.headers), self._clock.time, "sent")

    def _step(self, party: Party, entry: Entry, failure: Entry | None, draft: Draft) -> PastStep:
        actor, key = entry.callee or ("", "")
        error = dict(draft.errors).get(entry.id, "")
        kind = "step" if entry.label and not actor else "ask"
        step = PastStep(
            kind, entry.id.hex(), entry.label[:MAX_NAME], actor, key, entry.since, "failed" if error else "unknown", error=error
        )
        step = step._replace(starts=1 + dict(draft.restarts).get(entry.id, 0))
        # The call has seen this failure, so the failure counts even if an answer came later.
        if failure is not None and (actor or not entry.size):
            step = step._replace(outcome="failed" if mark_of(failure) is MarkKind.RAISED else failure.meaning.decode())
            return step._replace(is_earlier=failure.arrived <= draft.resumed_at)
        if not entry.size or (answer := self._asks.kept[party.actor].get(text_key(party.key) + entry.id)) is None:
            return step
        step = step._replace(seconds=entry.took, is_earlier=entry.arrived <= draft.resumed_at)
        if answer.reply.kind == "error":
            return step._replace(outcome="failed", error=_text_of(answer.reply))
        return step._replace(outcome="succeeded", result=cut(answer.reply.data))


def call_id(topic: str, seq: int) -> str:
    """Return the text for a message's `Identity`, or "" for a call without one."""
    return f"{seq}-{text_key(topic)[:6].hex()}" if topic else str(seq or "")


def as_recorded(actor: ActorRecord, mail: Mail, first_of_command: Mail) -> Mail:
    """Return a message that has its sender and id only if a history may need them."""
    # Before the actor's first commit, we don't know whether it keeps a history, so we assume that it does.
    is_recorded = actor.history or not actor.stored_at
    if not is_recorded and ORIGIN_HEADER not in (mail.headers or ()):
        return mail
    headers = dict(mail.headers or ())
    _, _, message_id = headers.pop(ORIGIN_HEADER, "").partition("\n")
    if is_recorded and message_id:
        headers[MESSAGE_ID_HEADER] = message_id
    if is_recorded and (process := (first_of_command.headers or {}).get(ORIGIN_HEADER, "").partition("\n")[0]):
        headers[PROCESS_HEADER] = process
    return Mail(mail.data, headers or None, *mail[2:])


def _sender_of(message: Message, headers: dict[str, str]) -> Sender | None:
    if REQUEUED in headers:
        return Sender("requeue")
    if message.topic:
        return Sender("topic", message.topic[:MAX_NAME])
    if PROCESS_HEADER in headers:
        return Sender("process", headers[PROCESS_HEADER][:MAX_NAME])
    if (tick := Tick.of(headers)) is not None:
        return Sender("timer", tick.name[:MAX_NAME])
    return caller_in(headers)


def caller_in(headers: Mapping[str, str]) -> Sender | None:
    """Return the actor that has sent a message, if its headers name one."""
    try:
        return _decode_sender(headers[CALLER_HEADER]) if CALLER_HEADER in headers else None
    except msgspec.DecodeError:
        return None


def _inferred(message: Message, reply: Output | None, letter: Output | None) -> Run:
    """Return what the effects of a commit prove about a message."""
    topic, seq, *_ = Identity.of(message)
    if letter is not None:
        return Run("letter", topic, seq, error=(letter.headers or {}).get(LETTER + "reason", "")[:KEPT_TEXT])
    if reply is not None and reply.kind == "error":
        return Run("failed", topic, seq, error=_text_of(reply))
    # The outcome of a tick is unknown, because a tick ends without a call if its timer was replaced.
    return Run("unknown" if TIMER_HEADER in (message.headers or ()) else "succeeded", topic, seq)


def _text_of(error: Output) -> str:
    return error.data[:KEPT_TEXT].decode(errors="ignore") or error.target[:KEPT_TEXT]


def _without_marks(journal: Sequence[Entry]) -> tuple[list[Entry], dict[bytes, Entry]]:
    failures = {each.digest: each for each in journal if each.size and mark_of(each) not in (None, MarkKind.GUARD)}
    return [each for each in journal if not mark_of(each)], failures


def _unfinished(entries: Sequence[Entry], failures: Mapping[bytes, Entry]) -> list[str]:
    """Return the names of the steps that have no outcome since they last began."""
    steps = [each for each in entries if each.callee is None and not each.size and not kind_of_wait(each)]
    return [each.label for each in steps if (mark := failures.get(each.id)) is None or mark.since + mark.took < each.since - 0.0005]


def _repeats(entries: Sequence[Entry], draft: Draft) -> list[str]:
    """Describe the steps that began again. One may have raised after its effect."""
    restarts = dict(draft.restarts)
    causes = {step: f", after {name}" for step, error in draft.errors if (name := class_of(error))}
    repeated = [each for each in entries if restarts.get(each.id, 0) > 0]
    return [f"the step {each.label!a:.200} began {restarts[each.id] + 1} times{causes.get(each.id, '')}" for each in repeated]


def _with_restarts(draft: Draft, step: bytes, change: int) -> Draft:
    restarts = dict(draft.restarts)
    # A count of -1 means that the step has never run. If counts were dropped for lack of room, this step's count may be among them, so it
    # must not fall below 0.
    least = 0 if draft.lacks_restarts else -1
    restarts[step] = max(least, restarts.get(step, 0) + change)
    repeated = [each for each in restarts.items() if each[1] > 0]
    # Steps that never ran have their own limit, so that they displace no repeated step.
    unrun = [each for each in restarts.items() if each[1] < 0]
    lacks_restarts = draft.lacks_restarts or len(repeated) > KEPT_STEPS
    return draft._replace(restarts=(*repeated[-KEPT_STEPS:], *unrun[-KEPT_STEPS:]), lacks_restarts=lacks_restarts)


def _with_attempt(draft: Draft, attempt: PastAttempt) -> Draft:
    attempts = [*draft.attempts, attempt]
    del attempts[KEPT_ATTEMPTS // 2 : -KEPT_ATTEMPTS // 2]
    return draft._replace(attempts=tuple(attempts), unlisted=draft.unlisted + len(draft.attempts) + 1 - len(attempts))


def _with_findings(draft: Draft, findings: Sequence[str]) -> Draft:
    return draft._replace(findings=tuple(dict.fromkeys([*draft.findings, *findings]))[:KEPT_FINDINGS])
