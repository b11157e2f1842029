"""The operator of the `steps` world, who sends the real commands through any process.

A command may be lost, so the operator repeats it until the committed state shows its effect.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from coterie.proto.dead_letter import LETTER_ID
from coterie.state.commands import Command
from coterie.state.durable.letters import Fate, place_of
from coterie.state.durable.messages import Message, key_in
from coterie.state.durable.repairs import ChangeLetters, NumberLetters, PauseActor, RequeueLetter, RetryActor, SkipMessage
from tests.sim.state.step_rules import Payment

PAUSE = 0.3  # seconds before the operator looks again


class Operator:
    """Requeues each dead letter, and skips, pauses and retries at random.

    Attributes:
        pending: The number of the things that it still plans to do for letters.
    """

    def __init__(self, world: Any) -> None:
        self._world = world
        self._kernel = world.kernel
        self._meddling = self._kernel.random.choice((0.0, 0.1, 0.3))
        self.pending = 0

    def _send(self, command: Command) -> None:
        if processes := self._world.processes():
            self._kernel.random.choice(processes).command(command)

    # -- letters ------------------------------------------------------------------------------------------------------------------

    def take(self, root: Payment, copy: Message) -> None:
        self._kernel.seen["letters that fail again"] += root.requeues > 0
        root.requeues += 1
        self._send(NumberLetters({copy.seq: copy.headers[LETTER_ID]}))
        if self._kernel.chance(0.2):
            self._send(self._in_bulk("dismiss", copy))
        delays = (0.0, 0.5, 2.0) if root.source == "timer" else (0.0, 0.05, 0.5)  # time to replace the timer
        self.plan(self._kernel.random.choice(delays), partial(self._requeue, root, copy))

    def plan(self, seconds: float, action: Callable[[], None]) -> None:
        def act() -> None:
            self.pending -= 1
            action()

        self.pending += 1
        self._kernel.after(seconds, act)

    def _requeue(self, root: Payment, copy: Message) -> None:
        kernel = self._kernel
        _, letter_id = place_of(copy.seq, copy.headers)
        fate = self._world.truth.state.actors.open_letters.fate_of(letter_id)
        kernel.seen[f"requeues of {fate.name.lower()} letters"] += 1
        command = RequeueLetter(copy.seq, copy.data, copy.headers)
        if fate is not Fate.DISMISSED:  # otherwise only its copy is left
            command = kernel.random.choice((command, RequeueLetter(copy.seq), self._in_bulk("requeue", copy)))
        if fate in (Fate.REQUEUED, Fate.OUTDATED):
            self._world.truth.closed(root, fate)
            self.plan(kernel.random.choice((0.0, 1.0)), partial(self._send, command))  # it must change nothing
            return
        for _ in range(kernel.random.choice((1, 1, 2))):
            self._send(command)
        self.plan(PAUSE, partial(self._requeue, root, copy))

    def _in_bulk(self, action: Any, copy: Message) -> ChangeLetters:
        """Return a command that may also reach earlier letters, or only those."""
        choice = self._kernel.random.choice
        name, letter_id = place_of(copy.seq, copy.headers)
        return ChangeLetters(name, action, letter_id, key=choice(("", key_in(copy.headers))), most=choice((1, 256)))

    # -- messages -----------------------------------------------------------------------------------------------------------------

    def watch(self) -> None:
        kernel = self._kernel
        world = self._world
        kernel.after(kernel.between(0.0, 2 * PAUSE), self.watch)
        for name, actor in world.truth.state.actors.items():
            if actor.paused_at and kernel.chance(0.5):
                self._send(PauseActor(name, False))
        for name, key in world.truth.failing_places():
            self._send(RetryActor(name, kernel.random.choice(("", key))))
        if world.healing:
            return
        if kernel.chance(self._meddling):
            self._send(SkipMessage(*kernel.random.choice(world.truth.busy_places() or world.places)))
        if kernel.chance(self._meddling / 2):
            self._send(PauseActor(world.target()[0], True))
