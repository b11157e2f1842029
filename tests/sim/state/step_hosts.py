"""The processes of the `steps` world."""

from __future__ import annotations

from coterie.durable.definition import ActorClass
from tests.sim.state.ask_hosts import GRACE, AskHost, AskProcess
from tests.sim.state.event_loop import Loop

WAKING = 0.01  # After a pause, a step that is overdue needs at most so many seconds to report its end.


class StepHost(AskHost):
    def _definition(self) -> ActorClass:
        return ActorClass(self._world.classes[self._name][self._process.is_new], (self._process, self._name), options=self._world.options)

    def _end(self) -> None:
        if self._runner is not None and not self._has_keys and not self._runner._turn.lost:
            self._world.truth.handed_over.add(self._runner._turn)
        super()._end()


class StepProcess(AskProcess):
    """A process that has one version of all classes."""

    def pause(self, seconds: float) -> None:
        super().pause(seconds)
        self.world.truth.process_paused(self.id, self.clock.since_boot(self._paused_until + WAKING) - GRACE)

    def _add_hosts(self) -> None:
        self.loop = Loop(self.socket)
        self._mailer.expected += self.world.classes
        for name in self.world.classes:
            self._add(name, StepHost)
