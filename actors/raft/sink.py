"""Passes committed entries, failures and requests from Raft to the state machine.

Each proposal has a context. If the context is a future, the sink resolves it. Any other context is returned to the state machine. As long
as there is no state machine, the sink either keeps committed entries or counts them as applied. Only the Raft actor may call the methods,
except `ask`, which any thread may call.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from coterie.actors.errors import CoterieError, Indeterminate
from coterie.actors.raft.messages import Appended, Committed, ProposalsFailed, StateMachineMessage
from coterie.actors.runtime import LightFuture, Ref
from coterie.proto.raft_messages import Entry

SMALL: Final = 4 << 10  # bytes; smaller messages may be handled in the thread that sends them, because that takes little time


class Sink:
    """The connection to the state machine.

    Args:
        keep: Keep committed entries until `attach` names the state machine.
    """

    def __init__(self, keep: bool) -> None:
        self._ref: Ref[StateMachineMessage] | None = None
        self._kept: list[Any] | None = [] if keep else None
        self._appended: list[tuple[Any, int]] = []  # (context, index) of proposals whose sender waits until this server has stored them

    def attach(self, ref: Ref[StateMachineMessage]) -> None:
        self._ref = ref
        kept, self._kept = self._kept, None
        if kept:
            ref.send(Committed(kept))

    def ask(self, question: StateMachineMessage) -> LightFuture | None:
        """Ask the state machine, from any thread. Returns None if there is none yet."""
        ref = self._ref
        return ref.ask(question, block=False) if ref is not None else None

    def want_appended(self, context: Any, index: int) -> None:
        """Send `Appended` for this proposal when its entry is on this server's disk."""
        self._appended.append((context, index))

    def stored(self) -> None:
        """Report that all entries proposed so far are on this server's disk."""
        if self._appended and self._ref is not None:
            self._ref.send(Appended(self._appended))
            self._appended = []

    def committed(self, committed: Sequence[tuple[Entry, Any]], applied_to: Callable[[int], object]) -> bool:
        """Pass committed entries to the state machine, each with its context.

        Args:
            applied_to: Called at once with the last index if there is no state machine and the entries are not kept.

        Returns:
            Whether the entries together have less than `SMALL` bytes of data.
        """
        small = sum(len(entry.data or b"") for entry, _ in committed) < SMALL
        if self._ref is not None:
            pass_on = self._ref.run if small else self._ref.send
            pass_on(Committed(committed))
        for entry, context in committed:
            if context.__class__ is LightFuture:
                context.set(entry.index)
        if self._kept is not None:
            self._kept.extend(committed)
        elif self._ref is None:
            applied_to(committed[-1][0].index)
        return small

    def fail(self, contexts: Sequence[Any], error: CoterieError) -> None:
        """Report that proposals failed, or that their outcome is unknown (Indeterminate)."""
        for_sink = []
        for context in contexts:
            if context.__class__ is LightFuture:
                context.fail(error)
            elif context is not None:
                for_sink.append(context)
        if isinstance(error, Indeterminate):
            self._appended = []
        if for_sink and self._ref is not None:
            self._ref.send(ProposalsFailed(for_sink, error))
