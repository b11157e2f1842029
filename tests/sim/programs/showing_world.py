"""Runs a program that shows its progress before and after each of its waits."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from coterie.state.durable.commands import KeyCommit
from tests.sim.programs.grammar import Program
from tests.sim.programs.history import Span
from tests.sim.programs.waiting_world import AsyncWaitingCalls, WaitingCalls, WaitingWorld
from tests.sim.programs.world import ORDER, Fault


class ShowingCalls(WaitingCalls):
    _progress = 0

    @contextlib.contextmanager
    def watch(self, name: str, kind: str = "block", service: str = "") -> Iterator[Span]:
        self._show()
        try:
            with super().watch(name, kind, service) as span:
                yield span
        finally:
            self._show()

    def _show(self) -> None:
        self._progress += 1
        if not self._is_over:
            self._node.show(self._progress)


class AsyncShowingCalls(ShowingCalls, AsyncWaitingCalls):
    pass


class ShowingWorld(WaitingWorld):
    """All rules of the other worlds must hold too, since `show` is no part of the path.

    Attributes:
        progress: The stored value after each commit since the latest failed attempt.
    """

    calls = ShowingCalls
    async_calls = AsyncShowingCalls

    def __init__(self, program: Program, fault: Fault) -> None:
        self.progress: list[int] = []
        self._setbacks: list[str] = []
        super().__init__(program, fault)

    def _store(self, name: str, *commits: KeyCommit) -> None:
        super()._store(name, *commits)
        if name != ORDER.actor or not commits or (shown := self.node.table.shown[name].get(ORDER.key)) is None:
            return
        value = int(shown.data or b"0")
        if self.progress and value < self.progress[-1]:
            self._setbacks.append(f"taken back: the key shows {value} after {self.progress[-1]}")
        self.progress.append(value)
        # The outcomes that no work has followed may differ in a retry or after a requeue.
        if commits[0].ending == "retry" or commits[0].outputs:
            self.progress = []

    def violations(self) -> Iterator[str]:
        yield from super().violations()
        yield from self._setbacks
