"""Collects the report on the application's actors from this node's components."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from coterie.actors.quorum.topology import Observed
from coterie.actors.replication.messages import GetTopicEnds
from coterie.actors.runtime import LightFuture, WhenDone, run_in_thread
from coterie.node.start import Components
from coterie.state.durable.reports import ActorFacts, ActorMonitor, ActorReport, Backlog, Hosts, backlog_of
from coterie.state.messages import GetActors

FEW_TOPICS: Final = 1000  # With more topics than this, a separate thread computes the actors' backlog.


class ActorReporter:
    """Runs in the supervisor's thread. Each report also updates the metrics."""

    def __init__(self, components: Components, observed: Observed, when_done: WhenDone) -> None:
        self._components = components
        self._observed = observed
        self._when_done = when_done
        self._monitor = ActorMonitor()

    def ask(self) -> LightFuture[ActorReport]:
        components = self._components
        reply: LightFuture[ActorReport] = LightFuture()

        def after(asked: LightFuture, then: Callable[[Any], None]) -> None:
            self._when_done(asked, lambda _: then(asked.get()) if asked.error is None else reply.fail(asked.error))

        def ask_ends(actors: list[ActorFacts]) -> None:
            if any(actor.topics for actor in actors):
                after(components.publisher.ask(GetTopicEnds(), block=False), partial(count, actors))
            else:
                count(actors, {})

        def count(actors: list[ActorFacts], ends: dict[str, int]) -> None:
            if len(ends) <= FEW_TOPICS:
                finish(actors, backlog_of(actors, ends))
            else:
                after(run_in_thread(f"{self._observed.me}/backlog", partial(backlog_of, actors, ends)), partial(finish, actors))

        def finish(actors: list[ActorFacts], backlog: Backlog) -> None:
            if not self._observed.topology.leader_id:  # Without a leader, no actor can store anything.
                self._monitor.forget()
            refuses = self._observed.raft.refuses if self._observed.topology.leads else components.fitness.signs.low_disk
            hosts = Hosts(self._observed.topology.unfit, bool(refuses))
            report = self._monitor.report(actors, backlog, time.monotonic(), time.time(), hosts)
            records = [actor.record for actor in actors if actor.record is not None]
            components.metrics.named_actors.show(report.actors or (), {actor.name: actor.calls for actor in actors}, records)
            reply.set(report)

        after(components.replication.state.ask(GetActors(), block=False), ask_ends)
        return reply
