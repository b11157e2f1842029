"""The `adoption` world: the orders of `refunds`, during an upgrade from 0.11.0.

Workers of 0.11.0 begin orders without options or with `finish=True`, beside today's workers. The cluster has format 14, and begins
format 15 during the faults. Some earlier workers remain until the faults end.

The books of `refund_rules` must be exact, no step runs after its result is stored, and no earlier worker gets an adopted message. Each
order must end, unless work has followed a failure that its worker didn't store. Such an order may stop with `PathChanged`, and an
operator then skips it. So may an order whose step's result was stored only after its `asyncio.timeout`, since the stored times look as if
that timer had expired first. `adoption_bugs.py` has the deliberate bugs.

Requeues, topics, and the deadlines of `give_up_after` are not covered. `make sim` runs this world for every seventh seed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Any

from coterie.actors.handler import Record
from coterie.proto.formats import FORMAT_14, FORMAT_15
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import Checkpoint, KeyCommit
from coterie.state.durable.journal_entries import journal_key
from coterie.state.durable.messages import Identity, Message
from coterie.state.durable.repairs import SkipMessage, id_of_message
from tests.sim.state.adoption_hosts import AdoptionProcess, earlier_rules
from tests.sim.state.key_rules import Place, mailbox_of
from tests.sim.state.key_world import size_of
from tests.sim.state.node import StateNode
from tests.sim.state.order_rules import Job
from tests.sim.state.refund_actors import Version
from tests.sim.state.refund_rules import Limit, Order, RefundTruth
from tests.sim.state.refund_world import RefundWorld


class AdoptionTruth(RefundTruth):
    """Adds the rules about adopted messages.

    Attributes:
        may_stop: The place and `seq` of each message in which work has followed a failure that was never stored.
        stopped_asks: The ids of the asks that each message has stopped waiting for. One that was never stored is such a failure too.
        by_seq: The job of each message that has had an attempt, by its place and `seq`.
        skipped: The orders whose books an operator must check.
    """

    def __init__(self, world: Any) -> None:
        super().__init__(world)
        self.may_stop: set[tuple[Place, int]] = set()
        self.stopped_asks: defaultdict[tuple[Place, int], set[bytes]] = defaultdict(set)
        self.by_seq: dict[tuple[Place, int], Job] = {}
        self.skipped: set[Job] = set()

    def _apply(self, record: bytes, new: bool) -> None:
        super()._apply(record, new)
        actors = self.state.actors
        for name, keys in actors.keyed.items():
            for key, grant in keys.grants.items():
                if keys.grants.workers[grant.lock].reads < FORMAT_15 and (mailbox := mailbox_of(self.state, (name, key))):
                    is_adopted = actors.journals.is_adopted(Party(name, key), *Identity.of(mailbox[0])[:2])
                    self._kernel.require(not is_adopted, f"format: an earlier worker has the key {key}, whose message is adopted")

    def _stored(self, place: Place, commit: Checkpoint | KeyCommit) -> None:
        seen = self._kernel.seen
        seen["messages that wait for format 15"] += "once all nodes have" in commit.error
        if commit.notes and commit.notes.adopted:
            seen["adoptions by keys" if place[1] else "adoptions by named actors"] += 1
            seen["adoptions beside earlier workers"] += any(each.version is Version.ORIGINAL for each in self._world.processes())
        super()._stored(place, commit)

    def begin_call(self, job: Job, record: Record, message: Message) -> None:
        self.by_seq[job.place, message.seq] = job
        super().begin_call(job, record, message)

    def _left_letter(self, job: Job, error: str) -> None:
        has_format = self.state.actors.format >= FORMAT_15
        self._kernel.require(has_format or not job.is_ask, f"format: {job} leaves a letter that 0.11.0 would requeue with all others")
        super()._left_letter(job, error)

    def alerted(self, text: str, key: str) -> None:
        super().alerted(text, key)
        # A process that doesn't know of format 15 logs an error in place of the letter of an ask.
        for job in self.jobs.values() if "nothing has undone" in text else ():
            if isinstance(job, Order) and job.is_ask and job.place[1] == key and job.branch is not None and not job.has_ended:
                job.is_reported = True

    def _failed(self, job: Job, error: str) -> None:
        if job not in self.skipped:
            super()._failed(job, error)

    def answered(self, process: str, place: Place, value: int, asks: bool, answer: Any) -> None:
        if self.jobs[value] not in self.skipped:
            super().answered(process, place, value, asks, answer)

    def _check_order(self, order: Order) -> None:
        self._kernel.seen["orders stopped and skipped"] += order in self.skipped
        if order.booked or order not in self.skipped:
            super()._check_order(order)


class AdoptionWorld(RefundWorld):
    """One run.

    Attributes:
        has_finish: Whether the classes of the earlier workers have `finish=True`, or else no options.
    """

    fault_seconds = 4.0
    postpones = False

    def __init__(self, seed: int, nodes: int = 3, faults: Collection[str] = ()) -> None:
        super().__init__(seed, nodes, faults)
        self.has_finish = self.kernel.chance(0.5)
        if not self.has_finish:  # Such a class can neither give up nor be cancelled.
            self.order_limits = [Limit.REFUSAL, Limit.TIMEOUT, Limit.SCOPE]
            self.guarding = self.cancelling = 0.0
        self.older = {"old": FORMAT_14}
        self.shop_versions = (Version.ORIGINAL,) * 5 + (Version.PATCHED,)
        self.upgraded = 1.0
        self.truth: AdoptionTruth = AdoptionTruth(self)

    def new_process(self, node: StateNode, name: str) -> AdoptionProcess:
        return AdoptionProcess(node, name)

    def run(self) -> None:
        with earlier_rules(self):
            super().run()

    def _begin(self) -> None:
        super()._begin()
        self.kernel.after(self.kernel.between(0.5, self.fault_seconds), self._upgrade)
        self._skip_stopped()

    def _upgrade(self) -> None:
        self.older = {}
        self.shop_versions = (Version.ORIGINAL, Version.PATCHED)
        for node in self.nodes.values():
            node.step()
        self.spawn(self.kernel.random.choice(list(self.nodes.values())))

    def _skip_stopped(self) -> None:
        self.kernel.after(0.3, self._skip_stopped)
        state = self.truth.state
        for place in self.truth.failing_places():
            name, key = place
            error = (state.actors.keyed[name].rows.head(key) if key else state.actors[name]).error
            for message in mailbox_of(state, place)[:1] if error.startswith("PathChanged") else ():
                if self._lacks_failure(place, message) or self._has_late_result(place, message):
                    self.truth.skipped.add(self.truth.by_seq[place, message.seq])
                    self._command(SkipMessage(name, key, id_of_message(message)))

    def _lacks_failure(self, place: Place, message: Message) -> bool:
        entries = self.truth.state.actors.journals.entries(place[0], journal_key(place[1], *Identity.of(message)[:2]))
        unstored = self.truth.stopped_asks[place, message.seq] - {each.id for each in entries}
        return (place, message.seq) in self.truth.may_stop or bool(unstored)

    def _has_late_result(self, place: Place, message: Message) -> bool:
        """Return whether an adopted step inside `asyncio.timeout` has a stored duration above that limit."""
        order = self.truth.by_seq.get((place, message.seq))
        journals = self.truth.state.actors.journals
        identity = Identity.of(message)[:2]
        if not isinstance(order, Order) or order.limit is not Limit.SCOPE:
            return False
        steps = [each for each in journals.entries(place[0], journal_key(place[1], *identity)) if each.label in ("ship", "label")]
        return journals.is_adopted(Party(*place), *identity) and any(each.got and each.took >= order.seconds for each in steps)


def run(seed: int, nodes: int = 0, faults: Collection[str] = ()) -> AdoptionWorld:
    """Run one seed; raises InvariantViolated if a guarantee is violated."""
    world = AdoptionWorld(seed, nodes or size_of(seed), faults)
    world.run()
    return world
