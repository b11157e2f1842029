"""Turns the latest status of the application's actors into metrics for a scrape."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Final

from prometheus_client.core import HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from coterie.actors.messages import ActorStatus
from coterie.node.metrics.views import counter_family, gauge_family
from coterie.state.durable.calls import BOUNDS, OUTCOMES, Tally
from coterie.state.durable.replies import ActorRecord

PREFIX: Final = "coterie_named_actor_"  # The shorter prefix `coterie_actor_` belongs to the node's own components.


class NamedActorMetrics(Collector):
    """The metrics of actors. Any thread may call the methods."""

    def __init__(self) -> None:
        self._actors: tuple[ActorStatus, ...] = ()
        self._calls: Mapping[str, Mapping[str, Tally]] = {}  # The tallies are grouped by actor, and then by method.
        self._records: Sequence[ActorRecord] = ()

    def show(self, actors: tuple[ActorStatus, ...], calls: Mapping[str, Mapping[str, Tally]], records: Sequence[ActorRecord]) -> None:
        self._records = records
        self._calls = calls
        self._actors = actors

    def collect(self) -> Iterable[Metric]:
        actors = self._actors
        classes = [actor for actor in actors if actor.waiting is not None]

        def gauge(name: str, text: str, value: Callable[[ActorStatus], float | None]) -> Metric:
            return gauge_family(PREFIX + name, text, ["name"], {actor.name: value(actor) or 0 for actor in classes})

        places = {(actor.name, actor.host, actor.condition): 1 for actor in actors}
        yield gauge_family(PREFIX + "info", "1, with the host that has the turn", ["name", "host", "condition"], places)
        yield gauge("waiting", "Messages in the mailbox, and unhandled records of its topics", lambda actor: actor.waiting)
        yield gauge("state_bytes", "Size of the stored state", lambda actor: actor.state_bytes)
        yield gauge("last_error_timestamp_seconds", "Time of the last error; 0 if none", lambda actor: actor.last_error_at)
        yield gauge("oldest_wait_seconds", "Age of the oldest message in a mailbox; 0 if none", lambda actor: actor.oldest_wait)
        yield gauge("open_waits", "Sleeps and waits for signals that have no outcome yet", lambda actor: actor.open_waits)
        yield gauge("timers", "Timers that are set", lambda actor: actor.timers)
        yield gauge("timer_delay_seconds", "How long a timer has been due without reaching its mailbox", lambda actor: actor.timer_delay)
        yield gauge("dead_letters", "Dead letters that nobody has requeued or dismissed", lambda actor: actor.dead_letters)
        keys = {
            (actor.name, state): count
            for actor in classes
            for state, count in (
                ("stored", actor.keys),
                ("active", actor.active_keys),
                ("stuck", actor.stuck_keys),
                ("hung", actor.hung_keys),
            )
            if count is not None
        }
        yield gauge_family(PREFIX + "keys", "Keys of a class. The stored ones include the others", ["name", "state"], keys)
        yield gauge("rows", "Rows of all keys of a class", lambda actor: actor.rows)
        yield gauge("row_bytes", "Size of the rows, as the budget counts it", lambda actor: actor.row_bytes)
        yield gauge("row_budget_bytes", "Size from which a class refuses new rows; 0 if it declares none", lambda actor: actor.row_budget)
        missed = {actor.name: actor.missed for actor in classes}
        yield counter_family(PREFIX + "missed_records", "Records that retention removed before the actor got them", ["name"], missed)
        problems = {(actor.name, problem): 1 for actor in actors for problem in actor.problems}
        yield gauge_family(PREFIX + "problem", "1 while the status has this warning", ["name", "problem"], problems)
        yield from _of_calls({(name, method): tally for name, tallies in self._calls.items() for method, tally in tallies.items()})
        yield from _of_asks(self._records)


def _of_asks(records: Sequence[ActorRecord]) -> Iterable[Metric]:
    accepted = {each.name: each.asks_accepted for each in records}
    yield counter_family(PREFIX + "asks_accepted", "Asks that have entered a mailbox", ["name"], accepted)
    refused = {
        (each.name, queue): count
        for each in records
        for queue, count in (("mailbox", each.asks_refused), ("line", each.asks_refused_in_line))
    }
    yield counter_family(PREFIX + "asks_refused", "Asks refused because they would not be answered in time", ["name", "queue"], refused)
    timed_out = {each.name: each.asks_timed_out for each in records}
    yield counter_family(PREFIX + "asks_timed_out", "Accepted asks whose caller got no answer in time", ["name"], timed_out)


def _of_calls(tallies: Mapping[tuple[str, str], Tally]) -> Iterable[Metric]:
    counts = {(*labels, outcome): tally.outcomes[at] for labels, tally in tallies.items() for at, outcome in enumerate(OUTCOMES)}
    yield counter_family(PREFIX + "calls", "Calls that have ended", ["name", "method", "outcome"], counts)
    durations = HistogramMetricFamily(PREFIX + "call_seconds", "Time of a call, with its asks and steps", labels=["name", "method"])
    bounds = [*map(str, BOUNDS), "+Inf"]
    for labels, tally in tallies.items():
        if any(tally.buckets):
            durations.add_metric(labels, list(zip(bounds, accumulate(tally.buckets), strict=True)), tally.seconds)
    yield durations
