"""Refuses a salvage if a lost row has decided what an operator's command did.

Such a command sends or ends messages, and later commands name those only by their numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache, cached_property
from typing import Any, Final

from coterie.node.maintenance.salvage.letters import OldLetters
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.node.maintenance.salvage.part import Remains
from coterie.node.maintenance.salvage.waits import intact_waits
from coterie.state.commands import Command
from coterie.state.durable.commands import Checkpoint, FireTimers, FireWaits, KeyCommits
from coterie.state.durable.function_letters import FUNCTION_LETTERS, ORIGINS
from coterie.state.durable.journal_entries import ENTRIES, JOURNALS
from coterie.state.durable.key_tables import HEADS, MAIL
from coterie.state.durable.letters import earlier_id, place_of
from coterie.state.durable.mailbox import NAMED_MAIL
from coterie.state.durable.messages import NO_STATE
from coterie.state.durable.outputs import OUTBOX
from coterie.state.durable.receipts import PLAIN, REPLIES
from coterie.state.durable.repairs import (
    AcceptPath,
    CancelMessage,
    ChangeLetters,
    CorrectState,
    EraseTraces,
    ImportKeys,
    KeepLetter,
    RequeueLetter,
    RetryActor,
    SignalMessage,
    SkipMessage,
    StageRows,
    TrimRows,
)
from coterie.state.durable.shown_values import SHOWN
from coterie.state.durable.signals import SIGNALS
from coterie.state.durable.table import ActorTable
from coterie.state.durable.timers import FAILED, TIMERS
from coterie.state.durable.user_rows import OWNERS, RETIRED, ROWS, STAGED
from coterie.state.table_kinds import Kind
from coterie.state.tables import text_key

_OF_REQUEUE: Final = (FAILED, JOURNALS)  # These tables say whether a letter is outdated, and whether it still has its outcomes.


class LaterRepairs:
    def __init__(self, old: Remains, actors: ActorTable, letters: OldLetters) -> None:
        self._actors = actors
        self._old = old
        self._letters = letters
        self._missing = cache(old.missing)  # The result is cached, because each call reads a whole table.

    def screen(self, command: Command) -> None:
        if self._is_doubtful(command):
            raise Unsalvageable("a letter, a message or a key of an actor is damaged, and a later command of an operator may depend on it")
        if any(map(self._is_doubtful_receiver, self._receivers(command))):
            raise Unsalvageable("a message, a wait or a signal of an actor is damaged, and a later signal or cancel may depend on it")

    def _receivers(self, command: Command) -> Iterator[str]:
        """Yield the actors whose messages a command may signal, or cancel for an actor."""
        if isinstance(command, SignalMessage):
            yield command.actor
        elif isinstance(command, Checkpoint | KeyCommits):
            for commit in command.commits if isinstance(command, KeyCommits) else [command]:
                yield from (wait.target.actor for wait in (commit.notes.waits if commit.notes else ()) if wait.target is not None)
        elif isinstance(command, FireTimers | FireWaits):
            yield from self._searched

    @cached_property
    def _searched(self) -> set[str]:
        """The actors in whose mailboxes a stored signal or cancel continues its search."""
        return {wait.target.actor for name in self._actors for wait in intact_waits(self._old, name) if wait.target is not None}

    def _is_doubtful_receiver(self, name: str) -> bool:
        return self._has_lost(name, HEADS, MAIL, NAMED_MAIL, TIMERS, JOURNALS, ENTRIES, SIGNALS) or self._missing(OUTBOX.letter) > 0

    def _is_doubtful(self, command: Command) -> bool:
        match command:
            case ChangeLetters() | RequeueLetter() | KeepLetter() if self._missing(FUNCTION_LETTERS.letter):
                return True
            case KeepLetter():  # These rows decide whether the letter takes an id.
                return self._missing(ORIGINS.letter) > 0 or self._letters.lacks_fate(earlier_id(command.number, command.headers))
            case ChangeLetters():
                sends = command.action in ("requeue", "afresh")
                return command.actor in self._letters.lost or (sends and self._has_lost(command.actor, *_OF_REQUEUE))
            case RequeueLetter():
                return self._is_doubtful_requeue(command)
            case SkipMessage():
                return self._has_lost(command.actor, FAILED, HEADS, MAIL, NAMED_MAIL, TIMERS, JOURNALS) or self._missing(OUTBOX.letter) > 0
            case CancelMessage():  # Removing a message also decides which later commits count.
                return self._has_lost(command.actor, HEADS, MAIL, NAMED_MAIL, TIMERS, JOURNALS, ENTRIES) or self._missing(OUTBOX.letter) > 0
            case AcceptPath():  # The fence of this command also decides which later commits count.
                return self._has_lost(command.actor, HEADS, MAIL, NAMED_MAIL, JOURNALS, ENTRIES)
            case Checkpoint() | KeyCommits():  # A lost tombstone may have refused this commit.
                return self._follows_cancel(command) and self._has_lost(command.actor, HEADS, MAIL, NAMED_MAIL, JOURNALS, ENTRIES)
            case EraseTraces():  # These rows decide which of the command's steps adds a record to the outbox.
                return self._missing(REPLIES.letter) + self._missing(PLAIN.letter) > 0 or self._has_lost(command.actor, JOURNALS)
            case RetryActor():
                return self._has_lost(command.actor, HEADS)
            # `EraseRows` needs no case, since it removes only rows that no key has.
            case StageRows() | ImportKeys(shelves=dict()) | TrimRows():
                return self._has_lost(command.actor, HEADS, TIMERS, SHOWN, ROWS, OWNERS, RETIRED, STAGED)
            case ImportKeys():
                keys = self._actors.keyed.get(command.actor)
                has_rows = (keys is not None and bool(keys.rows.user.owners)) or self._has_lost(command.actor, OWNERS)
                return (has_rows or not command.overwrites) and self._has_lost(command.actor, HEADS, TIMERS, SHOWN)
            case CorrectState():
                return self._has_lost(command.actor, HEADS) or self._state_of(command.actor, command.key) == NO_STATE
        return False

    def _follows_cancel(self, command: Checkpoint | KeyCommits) -> bool:
        if isinstance(command, Checkpoint):
            actor = self._actors.get(command.actor)
            return actor is not None and actor.last_cancelled > actor.handled
        keys = self._actors.keyed.get(command.actor)
        return keys is not None and any(keys.grants[each.key].cancelled_at for each in command.commits if each.key in keys.grants)

    def _is_doubtful_requeue(self, command: RequeueLetter) -> bool:
        if command.headers is None:
            letter = self._actors.open_letters.numbered(command.number)
            return bool(self._letters.lost) if letter is None else self._has_lost(letter.actor, *_OF_REQUEUE)
        if (place := place_of(command.number, command.headers)) is None:
            return False
        name, letter_id = place
        return self._letters.lacks_fate(letter_id) or self._has_lost(name, *_OF_REQUEUE)

    def _has_lost(self, name: str, *kinds: Kind[Any]) -> bool:
        return any(self._missing(kind.letter + text_key(name)) for kind in kinds)

    def _state_of(self, name: str, key: str) -> bytes | None:
        if (keys := self._actors.keyed.get(name)) is None:
            return self._actors.state_of(name) if name in self._actors else None
        head = keys.rows.find(key)
        return None if head is None else keys.rows.state_of(head)
