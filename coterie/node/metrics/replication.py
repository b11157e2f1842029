"""Metrics about publishing and delivery, most of them by topic.

Publishing waits for these methods, so they only update plain dicts. A scrape turns the dicts into metrics.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Iterable
from itertools import accumulate
from typing import Final

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric

from coterie.actors.replication.metrics import ReplicationMetrics
from coterie.node.metrics.peers import MOST_TOPICS, OTHERS, ProgressMetrics, TopicLabels
from coterie.node.metrics.series import Histogram
from coterie.node.metrics.views import counter_family, gauge_family

LATENCY_BUCKETS: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0)
OUTCOMES: Final = ("published", "refused", "unknown", "not_delivered")
MOST_REASONS: Final = 50  # The reasons are limited, because each is a series, and other nodes can send new ones.

PUBLISHED: Final = "go_cluster_repl_published"
BROADCAST: Final = "go_cluster_repl_broadcast"
APPLIED: Final = "coterie_applied"
DELIVERED: Final = "coterie_delivered"
REDELIVERED: Final = "coterie_redelivered"
DEAD_LETTERS: Final = "coterie_dead_letters"
UNDELIVERED: Final = "coterie_undelivered_dropped"
DROPPED: Final = "coterie_dropped"
REFUSED: Final = "coterie_publish_refused"
COUNTERS: Final = {  # This dict maps a counter's name to its label and its help text.
    PUBLISHED: ("topic", "Records committed while this node led"),
    BROADCAST: ("topic", "Records sent to other members while this node led, counted once for each member"),
    APPLIED: ("topic", "Records that this node's state machine has applied"),
    DELIVERED: ("topic", "Records that this node's handlers have handled, counted once for each handler"),
    REDELIVERED: ("topic", "Records that were delivered to a handler again"),
    DEAD_LETTERS: ("topic", "Records that became dead letters, because a handler of this node failed too often"),
    UNDELIVERED: ("topic", "Records removed because of a full disk, before all handlers of this node got them"),
    DROPPED: ("reason", "Messages that publishing dropped or did not understand"),
    REFUSED: ("reason", "Publishes that were refused"),
}


class ReplicationSeries(ReplicationMetrics):
    """Collects the metrics of publishing and delivery.

    Any thread may call any method. No method blocks or raises.
    """

    def __init__(self, registry: CollectorRegistry, topics: int = MOST_TOPICS) -> None:
        def histogram(name: str, text: str) -> Histogram:
            return Histogram(f"coterie_{name}", text, buckets=LATENCY_BUCKETS, registry=registry)

        self._lock = threading.Lock()
        self._leads = False
        self._subscribers = self._foreign = 0
        self._labels = TopicLabels(topics)
        self._members = ProgressMetrics(self._labels)
        self._counts: dict[str, dict[str, int]] = {name: {} for name in COUNTERS}
        self._seqs: dict[str, int] = {}  # This dict maps a topic to its last sequence number.
        # This dict maps a topic to the sequence number of the last record that the main handler has handled.
        self._positions: dict[str, int] = {}
        # This dict maps an additional handler and a topic to the sequence number of the last handled record.
        self.other_positions: dict[tuple[object, str], int] = {}
        # This dict maps an outcome to the number of publishes in each latency bucket.
        self._outcomes = {outcome: [0] * (len(LATENCY_BUCKETS) + 1) for outcome in OUTCOMES}
        self._seconds = dict.fromkeys(OUTCOMES, 0.0)
        self._commit_seconds = histogram("commit_seconds", "Time from packing a batch to its commit")
        self._delivery_seconds = histogram("delivery_seconds", "Duration of a call of the handler actor with a batch")
        self._buffer_seconds = histogram("buffer_commit_seconds", "Duration of a transaction of the replication buffer")
        self._buffer_batches = 0
        registry.register(self)

    def _count(self, name: str, label: str, n: int) -> None:
        counts = self._counts[name]
        with self._lock:
            counts[label] = counts.get(label, 0) + n

    def published(self, topic: str, n: int) -> None:
        label = self._labels.of(topic)
        self._count(APPLIED, label, n)
        if self._leads:
            self._count(PUBLISHED, label, n)
            self._count(BROADCAST, label, n * (self._subscribers + self._foreign))

    def seq(self, topic: str, seq: int) -> None:
        self._seqs[topic] = seq

    def delivered(self, topic: str, n: int) -> None:
        self._count(DELIVERED, self._labels.of(topic), n)

    def position(self, topic: str, seq: int | None) -> None:
        if seq is None:
            self._positions.pop(topic, None)
        else:
            self._positions[topic] = seq

    def additional_handler(self) -> ReplicationMetrics:
        return _AdditionalHandler(self)

    def redelivered(self, topic: str, n: int) -> None:
        self._count(REDELIVERED, self._labels.of(topic), n)

    def dead_letter(self, topic: str) -> None:
        self._count(DEAD_LETTERS, self._labels.of(topic), 1)

    def undelivered(self, topic: str, n: int) -> None:
        self._count(UNDELIVERED, self._labels.of(topic), n)

    def publish_ended(self, outcome: str, seconds: float, n: int) -> None:
        with self._lock:
            self._outcomes[outcome][bisect_left(LATENCY_BUCKETS, seconds)] += n
            self._seconds[outcome] += seconds * n

    def publish_refused(self, reason: str, n: int) -> None:
        refused = self._counts[REFUSED]
        self._count(REFUSED, reason if reason in refused or len(refused) < MOST_REASONS else "other", n)

    def dropped(self, reason: str, n: int) -> None:
        self._count(DROPPED, reason, n)

    def failed_tells(self) -> dict[str, int]:
        """Return {name of an error: number of tells that have failed with it}."""
        with self._lock:
            return {reason.removeprefix("told_"): n for reason, n in self._counts[DROPPED].items() if reason.startswith("told_")}

    def commit_seconds(self, seconds: float) -> None:
        self._commit_seconds.observe(seconds)

    def delivery_seconds(self, seconds: float) -> None:
        self._delivery_seconds.observe(seconds)

    def buffer_write_seconds(self, seconds: float, n: int) -> None:
        self._buffer_seconds.observe(seconds)
        self._buffer_batches += n

    # -- members --------------------------------------------------------------------------------------------------------------

    def acked(self, node: str, topic: str, n: int, seq: int) -> None:
        self._members.acked(node, topic, n, seq)

    def lag(self, node: str, topic: str, n: int, slow: bool = False) -> None:
        self._members.lag(node, topic, n, slow)

    def peer_gone(self, node: str) -> None:
        self._members.gone(node)

    def subscribers(self, n: int) -> None:
        self._subscribers = n

    def foreign_subscribers(self, n: int) -> None:
        self._foreign = n

    def leading(self, is_me: bool) -> None:
        self._leads = is_me
        if self._members.leading(is_me):
            self._subscribers = self._foreign = 0

    # -- a scrape -------------------------------------------------------------------------------------------------------------

    def collect(self) -> Iterable[Metric]:
        for name, (label, text) in COUNTERS.items():
            yield counter_family(name, text, [label], self._counts[name].copy())
        yield CounterMetricFamily("coterie_buffer_batches", "Batches written to the replication buffer", self._buffer_batches)
        yield from self._topics()
        subscribers = self._subscribers + self._foreign
        yield GaugeMetricFamily("go_cluster_repl_subs", "Members and gRPC subscribers that acknowledge records to this leader", subscribers)
        seconds = HistogramMetricFamily(
            "coterie_publish_seconds", "Time from a publish to its answer, on the node that received it", labels=["outcome"]
        )
        bounds = [*map(str, LATENCY_BUCKETS), "+Inf"]
        for outcome, counts in self._outcomes.items():
            seconds.add_metric([outcome], list(zip(bounds, accumulate(counts), strict=True)), self._seconds[outcome])
        yield seconds

    def _topics(self) -> Iterable[Metric]:
        """Yield the metrics of the topics.

        Topics without their own label share the sum of their sequence numbers, and their largest lag.
        """
        seqs: dict[str, int] = {}
        lags: dict[str, int] = {}
        unlabelled = 0
        for topic, seq in tuple(self._seqs.items()):
            label = self._labels.of(topic)
            unlabelled += label == OTHERS
            seqs[label] = seqs.get(label, 0) + seq
        others = [(topic, position) for (_, topic), position in tuple(self.other_positions.items())]
        for topic, position in (*tuple(self._positions.items()), *others):
            label = self._labels.of(topic)
            lags[label] = max(lags.get(label, 0), self._seqs.get(topic, position) - position)
        yield gauge_family("go_cluster_repl_seq", "Last sequence number", ["topic"], seqs)
        yield gauge_family(
            "coterie_delivery_lag", "Records that this node has stored and its slowest handler has not handled", ["topic"], lags
        )
        yield GaugeMetricFamily("coterie_topics_unlabelled", "Topics without their own series", unlabelled)
        yield from self._members.collect(seqs.get(OTHERS, 0))


class _AdditionalHandler(ReplicationMetrics):
    def __init__(self, series: ReplicationSeries) -> None:
        self._series = series

    def position(self, topic: str, seq: int | None) -> None:
        if seq is None:
            self._series.other_positions.pop((self, topic), None)
        else:
            self._series.other_positions[self, topic] = seq

    def delivered(self, topic: str, n: int) -> None:
        self._series.delivered(topic, n)

    def redelivered(self, topic: str, n: int) -> None:
        self._series.redelivered(topic, n)

    def dead_letter(self, topic: str) -> None:
        self._series.dead_letter(topic)

    def delivery_seconds(self, seconds: float) -> None:
        self._series.delivery_seconds(seconds)
