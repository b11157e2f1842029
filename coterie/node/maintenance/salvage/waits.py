"""Salvages the node waits of calls, and the signals of messages.

An open wait and its journal's entry repeat each other, so each can be built again. A lost outcome is restored only if intact rows prove it.
Otherwise it becomes an error that no method can catch, since a timeout or another value could decide differently.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.salvage.part import Remains
from coterie.proto.formats import FORMAT_15
from coterie.state.commands import Command
from coterie.state.durable import paths
from coterie.state.durable.asks import Party
from coterie.state.durable.cancels import mailbox_of
from coterie.state.durable.commands import Checkpoint, FireTimers, FireWaits, KeyCommits
from coterie.state.durable.grants import Clock
from coterie.state.durable.journal_entries import ENTRIES, Entry, Journal, journal_key
from coterie.state.durable.journal_values import DROPPED, ENDED_AT, TIMED_WAITS, EventKind, kind_of_wait
from coterie.state.durable.key_tables import Head
from coterie.state.durable.letter_signals import rows_of
from coterie.state.durable.messages import Identity, Output, size_of
from coterie.state.durable.node_waits import OPEN_WAITS, OpenWait, due_of, outcome_for
from coterie.state.durable.signals import SIGNALS
from coterie.state.durable.table import ActorTable
from coterie.state.table_kinds import Kind
from coterie.state.tables import END, number_key, text_key

NO_OUTCOME: Final = Output("error", "", b"damage on a disk has destroyed the outcome of this wait; skip the message")


def intact_waits(old: Remains, name: str) -> Iterator[OpenWait]:
    return (OPEN_WAITS.decode(body) for _, body in old.rows(OPEN_WAITS.letter + text_key(name)))


def entry_for(wait: OpenWait) -> Entry:
    """Return the entry of an open wait, without its place in the journal's order."""
    if wait.kind is EventKind.STEP:
        return Entry(wait.id, label=wait.name, since=wait.since / 1000)
    due = wait.due if wait.kind in TIMED_WAITS else 0
    return Entry(wait.id, number_key(due), wait.kind.encode(), label=wait.name, since=wait.since / 1000)


class OldWaits:
    """Call `load` and `finish` each after that method of the journals.

    Attributes:
        doubtful: The actors whose waits may now end at other commands than they did the first time.
    """

    def __init__(self, old: Remains, actors: ActorTable) -> None:
        self._old = old
        self._actors = actors
        self._journals = actors.journals
        self._closed: Counter[str] = Counter()  # This counts the lost open waits of each actor that were not built again.
        self.doubtful: set[str] = set()

    def _missing(self, kind: Kind[Any], name: str) -> int:
        return self._old.missing(kind.letter + text_key(name))

    def load(self) -> Iterator[None]:
        for name in self._actors:
            for wait in intact_waits(self._old, name):
                self._add(name, wait)
                yield
            if missing := self._missing(OPEN_WAITS, name):
                yield from self._reopen(name, missing)
            if self._has_lost_signals(name):
                self.doubtful.add(name)

    def _add(self, name: str, wait: OpenWait) -> None:
        self._actors.waits[name].add(wait.row, wait)
        if wait.due:
            self._actors.timers[name].file(wait.filed)

    def _has_lost_signals(self, name: str) -> bool:
        # The signals are copied first, and no command has run yet.
        return len(self._actors.signals[name]) < self._old.counts.get(SIGNALS.letter + text_key(name), 0)

    def _reopen(self, name: str, missing: int) -> Iterator[None]:
        """Build the lost open waits from their entries."""
        count = 0
        for row, journal in list(self._journals[name].journals.items()):
            for wait in list(self._unfinished(name, row, journal)):
                # A wait with a signal was closed by a dead letter. Its call begins it again, and gets that signal.
                has_signal = wait.kind is EventKind.WAIT_FOR and self._actors.signals.first(name, row, wait.name) is not None
                if not has_signal and self._actors.waits[name].get(wait.row) is None:
                    self._add(name, wait)
                    count += 1
            yield
        self._closed[name] = missing - count
        if count != missing or self._missing(ENTRIES, name):
            self.doubtful.add(name)

    def _unfinished(self, name: str, row: bytes, journal: Journal) -> Iterator[OpenWait]:
        """Yield the sleeps and waits for signals for which a message still waits."""
        if not journal.waits or journal.key is None:
            return
        entries = {each.id: each for each in self._journals.entries(name, row)}
        events = paths.read_path(entries.values(), 0.0, is_cancelled=False, is_too_late=False).events
        latest = {each.wait: each.kind for each in events}
        for entry in entries.values():
            kind = kind_of_wait(entry)
            is_stopped = latest.get(entry.id) in (EventKind.ENDED, EventKind.WAIVED) or paths.failure_id(entry.id) in entries
            if kind is not None and kind in TIMED_WAITS and not (entry.size or is_stopped):
                yield OpenWait(
                    journal.key, journal.topic, journal.seq, entry.id, kind, entry.label, round(entry.since * 1000), due_of(entry)
                )

    # -- lost outcomes ----------------------------------------------------------------------------------------------------------

    def outcome_of(self, name: str, row: bytes, entry: Entry) -> Output:
        """Return the lost outcome of a node wait, or `NO_OUTCOME` if nothing proves it."""
        kind = kind_of_wait(entry)
        due = due_of(entry)
        ended_at = Clock(time=entry.since + entry.took).milliseconds
        expiry = Output("reply", "", b"", {ENDED_AT: str(max(ended_at, due))})
        # Each outcome with a signal is larger than an expiry, and the entry keeps that size if the value is dropped.
        if kind in TIMED_WAITS and entry.size == size_of(expiry):
            return expiry
        if kind is EventKind.WAIT_FOR and not self._has_lost_signals(name) and not self._may_have_taken(name, row, entry):
            signals = self._actors.signals.of(name, row, entry.label)
            if any(each.fate == "dropped" for each in signals):
                if self._is_continued(name, row, entry):
                    return Output("reply", DROPPED, b"")
            # A signal that has arrived after the outcome belongs to a requeue of the message.
            elif signals and signals[0].time <= ended_at:
                outcome = outcome_for(signals[0])
                outcome = outcome._replace(headers=(outcome.headers or {}) | {ENDED_AT: str(max(ended_at, round(entry.since * 1000)))})
                if entry.size == size_of(outcome):
                    return outcome
        self.doubtful.add(name)
        return NO_OUTCOME

    def _may_have_taken(self, name: str, row: bytes, entry: Entry) -> bool:
        """Return whether the first row of a name may have the value of another wait."""
        fates = {each.fate for _, each in self._actors.signals[name].items(row, row + END) if each.name == entry.label}
        events = paths.read_path(self._journals.entries(name, row), 0.0, is_cancelled=False, is_too_late=False).events
        has_ended = any(each.wait == entry.id and each.kind is EventKind.ENDED for each in events)
        return ("taken" if has_ended else "used") in fates

    def _is_continued(self, name: str, row: bytes, entry: Entry) -> bool:
        """Return whether a later wait has taken over the times of a `wait_for`."""
        same = attrgetter("meaning", "label", "since", "digest")
        return any(each.begun > entry.begun > 0 and same(each) == same(entry) for each in self._journals.entries(name, row))

    # -- later commands ---------------------------------------------------------------------------------------------------------

    def screen(self, command: Command) -> None:
        """Raise Unsalvageable if a lost row may have decided what a command did."""
        # A lost wait may have signalled or cancelled a message.
        if isinstance(command, FireTimers | FireWaits) and (closed := +self._closed):
            raise _built_on_loss(min(closed))
        if isinstance(command, Checkpoint | KeyCommits) and command.actor in self.doubtful:
            commits = command.commits if isinstance(command, KeyCommits) else [command]
            if any(each.notes is not None and (each.notes.waits or each.notes.waiting) for each in commits):
                raise _built_on_loss(command.actor)

    def finish(self) -> Iterator[Loss]:
        for name in self._actors:
            self._close_abandoned(name)
            self._drop_stray_drafts(name)
            yield from self._drop_stray_signals(name)
            if (keys := self._actors.keyed.get(name)) is not None:
                for key in [head.key for head in keys.rows.heads if head.is_away and self._must_wake(name, head)]:
                    keys.wake(key)
            if self._closed[name] > 0:
                text = "open waits are lost, and begin again with their calls; a sleep or a timeout may then take its whole time again"
                yield Loss("waits", name, "", f"{text}: {self._closed[name]}")

    def _close_abandoned(self, name: str) -> None:
        """Close the waits of lost messages whose journals a caller still holds."""
        rows = self._journals[name]
        for wait in [each for each in self._actors.waits[name] if not rows.journals[journal_key(each.key, each.topic, each.seq)].waits]:
            self._journals.on_stop(Party(name, wait.key), entry_for(wait))

    def _drop_stray_drafts(self, name: str) -> None:
        """Remove the drafts of calls that had left, and whose journals are gone."""
        drafts = self._actors.histories[name].drafts
        for row in [row for row, draft in drafts.items() if draft.has_left and self._journals[name].journals.get(row) is None]:
            drafts.remove(row)

    def _drop_stray_signals(self, name: str) -> Iterator[Loss]:
        stray: list[tuple[str, str, int]] = []
        lettered = rows_of(self._actors.open_letters[name]) if self._actors.signals[name] else set()
        for key, signals in groupby(self._actors.signals[name], lambda each: each.key):
            messages = {Identity.of(each.message)[:2] for _, each in mailbox_of(self._actors, Party(name, key))}
            stray += [(key, each.topic, each.seq) for each in signals if (each.topic, each.seq) not in messages]
        for key, topic, seq in dict.fromkeys(stray):
            row = journal_key(key, topic, seq)
            if self._actors.format >= FORMAT_15 and (row in lettered or self._journals[name].journals.get(row) is not None):
                continue
            self._actors.signals.forget(name, row)
            yield Loss("signals", name, key, "the signals of a lost message are dropped too")

    def _must_wake(self, name: str, head: Head) -> bool:
        """Return whether a call that has left may wait for something that never comes."""
        party = Party(name, head.key)
        first = self._actors.first_mail(party)
        if self._closed[name] > 0 or first is None or self._journals.find(party, *Identity.of(first)[:2]) is None:
            return True
        prefix = text_key(head.key)
        return not (head.retry_at or party in self._actors.asks.open or any(self._actors.waits[name].items(prefix, prefix + END)))


def _built_on_loss(actor: str) -> Unsalvageable:
    return Unsalvageable(f"a wait or a signal of the actor {actor!r} is damaged, and later commands may depend on it")
