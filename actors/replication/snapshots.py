"""Answers Raft's requests for snapshots. It runs in the publisher's turn."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import IO

from coterie.actors.buffer.messages import MakeSafe, Restore, RestoreRoster
from coterie.actors.buffer.snapshots import StateTransfer
from coterie.actors.errors import CoterieError, InvalidRequest, Overloaded
from coterie.actors.raft.messages import Committed, InstallRoster, InstallSnapshot, MakeDurable, TakeSnapshot
from coterie.actors.replication.applier import Applier
from coterie.actors.replication.messages import StreamedBatches
from coterie.actors.replication.state_machine import StateMachine
from coterie.actors.runtime import LightFuture, Ref
from coterie.actors.runtime.futures import WhenDone

SnapshotMessage = TakeSnapshot | MakeDurable | InstallSnapshot | InstallRoster


class Snapshots:
    """Takes and installs snapshots between two committed entries.

    The buffer writer installs a snapshot in one synced transaction, or in several if the disk lacks room for that.

    Args:
        apply: Applies entries that were committed during an installation.
    """

    def __init__(
        self,
        transfer: StateTransfer,
        writer: Ref[MakeSafe | Restore | RestoreRoster],
        machine: StateMachine,
        applier: Applier,
        apply: Callable[[Committed], None],
        when_done: WhenDone,
    ) -> None:
        self._transfer, self._writer, self._machine = transfer, writer, machine
        self._applier, self._apply, self._when_done = applier, apply, when_done
        self.foreign: frozenset[str] = frozenset()  # This is a copy of `Topology.foreign`.
        self._installing = False
        self._held: list[Committed | StreamedBatches] = []
        self._content: IO[bytes] | None = None  # This is the content of the snapshot that is being installed.

    def holds(self, entries: Committed) -> bool:
        """Keep entries while an installation is under way. Returns whether one is."""
        if self._installing:
            self._held.append(entries)
        return self._installing

    def streamed(self, message: StreamedBatches) -> None:
        """Pass on streamed batches after an installation, which may have them."""
        if self._installing:
            self._held.append(message)
        else:
            self._applier.streamed(message)

    def receive(self, message: SnapshotMessage, reply: LightFuture) -> None:
        if isinstance(message, TakeSnapshot) and self._transfer.is_odd():
            reply.fail(InvalidRequest("this replica is odd, so it sends its state to nobody; start the other voters"))
        elif isinstance(message, TakeSnapshot):
            self._transfer.take((message.peer in self.foreign) is not message.other, reply)
        elif isinstance(message, MakeDurable):
            self._writer.ask(MakeSafe(), block=False).pass_to(reply)
        else:
            self._install(message, reply)

    def _install(self, request: InstallSnapshot | InstallRoster, reply: LightFuture) -> None:
        """Replace the state. A snapshot of go-cluster only contains the roster."""
        applied, end = self._machine.applied[0], (request.index, request.term)
        if isinstance(request, InstallSnapshot):
            reply.on_done(request.content.close)
        if request.index <= applied:  # This node has already applied all that the snapshot contains.
            reply.set(True)
        elif self._installing:
            reply.fail(InvalidRequest("another snapshot is being installed"))
        elif isinstance(request, InstallSnapshot) and self._transfer.is_odd():
            # The majority may be wrong, and then this replica has the only good copy.
            reply.fail(Overloaded("this replica is odd, so it keeps its files until an operator runs `coterie replace`"))
        elif isinstance(request, InstallSnapshot):
            self._content = request.content
            self._ask_writer(Restore(request.content, end, request.mark), None, reply)
        elif applied < request.after:
            text = f"the log has entries up to {request.after}, but this node has only applied those up to {applied}: try again later"
            reply.fail(InvalidRequest(text))
        else:
            self._ask_writer(RestoreRoster(request.document, end, request.mark), (applied + 1, request.index), reply)

    def _ask_writer(self, question: Restore | RestoreRoster, unknown: tuple[int, int] | None, reply: LightFuture) -> None:
        """Begin an installation. See `Restored` for `unknown`."""
        self._installing = True
        self._when_done(self._writer.ask(question, block=False), partial(self._installed, unknown, reply))

    def _installed(self, unknown: tuple[int, int] | None, reply: LightFuture, restored: LightFuture) -> None:
        self._installing, held, self._held = False, self._held, []
        if (error := restored.error) is None and (content := restored.get()) is not None:
            self._applier.become(content, unknown)
        for message in held:
            if isinstance(message, StreamedBatches):
                self._applier.streamed(message)
            else:
                self._apply(message)
        if error is None:
            reply.set(True)
        else:
            reply.fail(error if isinstance(error, CoterieError) else InvalidRequest(str(error)))

    def stop(self) -> None:
        """Cancel an installation that still waits for data from the leader."""
        if self._installing and self._content is not None and not self._content.seekable():
            self._content.close()
