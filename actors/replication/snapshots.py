"""Answers Raft's requests for snapshots. It runs in the publisher's turn."""

from __future__ import annotations

from collections.abc import Callable

from coterie.actors.buffer.snapshots import Installed, StateTransfer
from coterie.actors.errors import CoterieError, InvalidRequest
from coterie.actors.raft.messages import Committed, InstallRoster, InstallSnapshot, MakeDurable, TakeSnapshot
from coterie.actors.replication.applier import Applier
from coterie.actors.replication.state_machine import StateMachine
from coterie.actors.runtime import LightFuture

SnapshotMessage = TakeSnapshot | MakeDurable | InstallSnapshot | InstallRoster | Installed


class Snapshots:
    """Takes and installs snapshots between two committed entries.

    Args:
        apply: Applies entries that were committed during an installation.
        post: Brings the end of an installation back to `receive`.
    """

    def __init__(
        self,
        transfer: StateTransfer,
        machine: StateMachine,
        applier: Applier,
        apply: Callable[[Committed], None],
        post: Callable[[Installed], object],
    ) -> None:
        self._transfer, self._machine, self._applier, self._apply, self._post = transfer, machine, applier, apply, post
        self.foreign: frozenset[str] = frozenset()  # see `Topology`
        self.stop = transfer.stop

    def holds(self, entries: Committed) -> bool:
        """Keep entries while an installation is under way. Returns whether one is."""
        if self._transfer.installing:
            self._transfer.held.append(entries)
        return self._transfer.installing

    def receive(self, message: SnapshotMessage, reply: LightFuture) -> None:
        if isinstance(message, TakeSnapshot):
            self._transfer.take((message.peer in self.foreign) is not message.other, reply)
        elif isinstance(message, MakeDurable):
            self._transfer.make_durable(reply)
        elif isinstance(message, InstallSnapshot):
            self._transfer.install(message, self._machine.applied[0], reply, self._post)
        elif isinstance(message, InstallRoster):
            self._transfer.install_roster(message, self._machine.applied[0], reply, self._post)
        else:
            self._installed(message)

    def _installed(self, message: Installed) -> None:
        held = self._transfer.finish()
        if message.content is not None:
            self._applier.become(message.content, message.unknown)
        for committed in held:
            self._apply(committed)
        if message.error is None:
            message.reply.set(True)
        else:
            message.reply.fail(message.error if isinstance(message.error, CoterieError) else InvalidRequest(str(message.error)))
