"""The processes of the `steps` world, and the operator who requeues its dead letters."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from coterie.actors.delivery.dead_letters import read_letter, requeued
from coterie.actors.replication.messages import ProposeEntry
from coterie.actors.service.actors.definition import ActorClass
from coterie.actors.state.actors.commands import ID_TIME, MAILBOX, Identity, Mail, Message, SendMail, ticket_of
from coterie.proto.record_batch import IDENTITY_HEADER, KEY_HEADER
from tests.sim.state.ask_hosts import AskHost, AskProcess
from tests.sim.state.event_loop import Loop
from tests.sim.state.step_rules import Payment

PAUSE = 0.3  # seconds after which the operator repeats a requeue that has not arrived


class StepHost(AskHost):
    @property
    def has_format_11(self) -> bool:
        return not self._world.is_upgrading

    def _definition(self) -> ActorClass:
        return ActorClass(self._world.classes[self._name][self._process.is_new], (self._process, self._name))

    def _end(self) -> None:
        if self._runner is not None and not self._has_keys and not self._runner._turn.lost:
            self._world.truth.handed_over.add(self._runner._turn)
        super()._end()


class StepProcess(AskProcess):
    """A process that has one version of all classes."""

    def _add_hosts(self) -> None:
        self.is_new &= self.world.deploys
        self.loop = Loop(self.socket)
        self._mailer.expected += self.world.classes
        for name in self.world.classes:
            self._add(name, StepHost)


class Operator:
    """Requeues each dead letter, and some twice.

    Attributes:
        pending: The number of the requeues that have not arrived.
    """

    def __init__(self, world: Any) -> None:
        self._world = world
        self._kernel = world.kernel
        self.pending = 0

    def take(self, root: Payment, record: Message) -> None:
        letter = read_letter(record.seq, record.time, [record.data, None, record.headers])
        publish = requeued(letter)
        identity = record.headers[IDENTITY_HEADER]
        headers = publish.headers | {IDENTITY_HEADER: identity} | ({KEY_HEADER: letter.key} if letter.key else {})
        ids = [publish.message_id]
        # Another id stands for one that the cluster has forgotten. A letter without outcomes would then run twice.
        if Identity.parse(identity).is_kept and not root.requeues and self._kernel.chance(0.3):
            self._world.truth.duplicates += 1
            ids.append(f"{publish.message_id} again")
        self._kernel.seen["letters that fail again"] += root.requeues > 0
        for message_id in ids:
            root.requeues += 1
            self.pending += 1
            if letter.topic.startswith(MAILBOX):
                self._kernel.seen["requeues to mailboxes"] += 1
                mail = Mail(letter.data, headers, ticket_of(letter.handler, message_id, letter.key), ID_TIME)
                send = partial(self._to_mailbox, letter.handler, mail)
            else:
                self._kernel.seen["requeues to topics"] += 1
                send = partial(self._to_topic, letter.topic, letter.data, message_id, headers)
            self._kernel.after(self._kernel.random.choice((0.0, 0.05, 0.5)), partial(self._repeat, send))

    def _repeat(self, send: Callable[[], bool]) -> None:
        """Call `send` until it says that the requeue has arrived."""
        if send():
            self.pending -= 1
        else:
            self._kernel.after(PAUSE, partial(self._repeat, send))

    def _to_mailbox(self, actor: str, mail: Mail) -> bool:
        if processes := self._world.processes():  # also once after its arrival, which must change nothing
            self._kernel.random.choice(processes).command(SendMail(actor, [mail]))
        receipts = self._world.truth.state.actors.receipts
        return receipts.waits(mail.ticket) or receipts.knows(mail.ticket)

    def _to_topic(self, topic: str, data: bytes, message_id: str, headers: dict[str, str]) -> bool:
        has_arrived = message_id in self._world.truth.published
        if not has_arrived and (leader := self._world.leader()) is not None:
            leader.run._propose_entry(ProposeEntry(leader.core.term, {topic: [[data, message_id, headers]]}))
        return has_arrived
