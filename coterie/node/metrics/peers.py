"""Metrics about the progress of each member, and the labels for topics.

As in go-cluster, `go_cluster_repl_ack_seq` of a topic is the last sequence number that every member has acknowledged, and
`go_cluster_repl_lag` is the largest lag.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Final

from prometheus_client.core import CounterMetricFamily, Metric

from coterie.node.metrics.views import counter_family, gauge_family
from coterie.transport.logs import Log

OTHERS: Final = "(other topics)"
MOST_TOPICS: Final = 256  # By default, this many topics get their own label.
# The entries are limited, because any client may acknowledge under any name. A member has up to two entries per topic.
MOST_ENTRIES: Final = 32_768
LOG: Final = Log("coterie.metrics")


class TopicLabels:
    """Gives the first `most` topics their own label, and all others `OTHERS`.

    Each topic with its own label has about twenty series. A topic keeps its label, because a counter must not decrease. Any thread may call
    `of`.
    """

    def __init__(self, most: int = MOST_TOPICS) -> None:
        self._most, self._own = most, set[str]()
        self._warned = False

    def of(self, topic: str) -> str:
        if topic in self._own:
            return topic
        if topic == OTHERS:  # A topic with this name must not get its own series, which would clash with the sum of the other topics.
            return OTHERS
        if len(self._own) < self._most:  # Two threads at once may add one topic too many, which does no harm.
            self._own.add(topic)
            return topic
        if not self._warned:
            self._warned = True
            LOG.warning(
                "there are more than metric_topics=%d topics: the metrics show %r and all later topics together as %r; raise metric_topics to show more",
                self._most,
                topic,
                OTHERS,
            )
        return OTHERS


class _Member:
    """The progress of one member."""

    __slots__ = ("acked", "acks", "behind", "lag", "slow")

    def __init__(self) -> None:
        self.acks: dict[str, int] = {}  # This dict maps a label to the number of acknowledged records.
        self.acked: dict[str, int] = {}  # This dict holds the last acknowledged sequence number of each topic with its own label.
        self.lag: dict[str, int] = {}  # This dict holds the lag, in records, of each topic with its own label.
        self.behind: dict[str, int] = {}  # This dict holds the lag, in records, of each other topic whose lag is not 0.
        self.slow: dict[str, set[str]] = {}  # This dict maps a label to the topics on which the leader no longer waits for the member.


class ProgressMetrics:
    """The metrics that only a leader has. Any thread may call any method.

    The series end when this node steps down or the member leaves. Otherwise they would trigger alerts forever. Reports that arrive after
    this node has stepped down are ignored.
    """

    def __init__(self, labels: TopicLabels) -> None:
        self._labels = labels
        self._lock = threading.Lock()
        self._leads = False
        self._acks: dict[str, int] = {}  # This dict maps a label to the number of acknowledged records, summed over all members.
        self._members: dict[str, _Member] = {}
        self._entries = self._dropped = 0

    def acked(self, node: str, topic: str, n: int, seq: int) -> None:
        """Record that `node` has acknowledged `n` more records, up to `seq`."""
        label = self._labels.of(topic)
        with self._lock:
            if not self._leads:
                return
            self._acks[label] = self._acks.get(label, 0) + n
            member = self._member(node)
            if member is not None and (label == OTHERS or self._put(member.acked, topic, seq)):
                member.acks[label] = member.acks.get(label, 0) + n

    def lag(self, node: str, topic: str, n: int, slow: bool = False) -> None:
        """Record that `node` lacks `n` records of `topic`.

        Args:
            slow: Whether the leader no longer waits for the node.
        """
        label = self._labels.of(topic)
        with self._lock:
            member = self._member(node) if self._leads else None
            if member is None:
                return
            if slow:
                member.slow.setdefault(label, set()).add(topic)
            elif member.slow:
                member.slow.get(label, set()).discard(topic)
            if label != OTHERS:
                self._put(member.lag, topic, n)
                return
            member.acks.setdefault(OTHERS, 0)
            if n:
                self._put(member.behind, topic, n)
            elif member.behind.pop(topic, None) is not None:
                self._entries -= 1

    def leading(self, is_me: bool) -> bool:
        """Set whether this node leads. Returns whether its leadership has just ended."""
        with self._lock:
            ended, self._leads = self._leads and not is_me, is_me
            if ended:
                self._members.clear()
                self._entries = 0
            return ended

    def gone(self, node: str) -> None:
        """End all series of `node`."""
        with self._lock:
            member = self._members.pop(node, None)
            if member is not None:
                self._entries -= 1 + len(member.acked) + len(member.lag) + len(member.behind)

    def _member(self, node: str) -> _Member | None:
        member = self._members.get(node)
        if member is None and self._add_entry():
            member = self._members[node] = _Member()
        return member

    def _put(self, table: dict[str, int], topic: str, value: int) -> bool:
        if topic not in table and not self._add_entry():
            return False
        table[topic] = value
        return True

    def _add_entry(self) -> bool:
        if self._entries >= MOST_ENTRIES:
            self._dropped += 1
            return False
        self._entries += 1
        return True

    def collect(self, last: int) -> Iterable[Metric]:
        """Yield the metrics.

        Args:
            last: The sum of the last sequence numbers of all topics without their own label.
        """
        acks: dict[tuple[str, str], int] = {}
        acked: dict[tuple[str, str], int] = {}
        lag: dict[tuple[str, str], int] = {}
        slow: dict[tuple[str, str], int] = {}
        lowest: dict[str, int] = {}  # This dict maps a label to the last sequence number that every member has acknowledged.
        largest: dict[str, int] = {}  # This dict maps a label to its largest lag.
        others: dict[str, int] = {}  # This dict holds the largest lag of each topic without its own label.
        with self._lock:
            total = dict(self._acks)
            for node, member in self._members.items():
                acks |= {(label, node): n for label, n in member.acks.items()}
                slow |= {(label, node): len(topics) for label, topics in member.slow.items() if topics}
                for topic, seq in member.acked.items():
                    acked[topic, node] = seq
                    lowest[topic] = min(seq, lowest.get(topic, seq))
                for topic, n in member.lag.items():
                    lag[topic, node] = n
                    largest[topic] = max(n, largest.get(topic, 0))
                if OTHERS in member.acks:
                    # The series shows the largest lag, because a sum would reach thresholds when many topics lack one record each.
                    lag[OTHERS, node] = max(member.behind.values(), default=0)
                    acked[OTHERS, node] = max(0, last - sum(member.behind.values()))
                    for topic, n in member.behind.items():
                        others[topic] = max(n, others.get(topic, 0))
                    largest[OTHERS] = max(others.values(), default=0)
                    lowest[OTHERS] = max(0, last - sum(others.values()))
        both = ["topic", "node"]
        yield counter_family("go_cluster_repl_acks", "Records acknowledged, summed over all members", ["topic"], total)
        yield counter_family("go_cluster_repl_acks_per_node", "Records acknowledged by a member", both, acks)
        yield gauge_family("go_cluster_repl_ack_seq", "Last sequence number that every member has acknowledged", ["topic"], lowest)
        yield gauge_family("go_cluster_repl_lag", "Records that the slowest member still lacks", ["topic"], largest)
        yield gauge_family("go_cluster_repl_ack_seq_per_node", "Last sequence number that a member has acknowledged", both, acked)
        yield gauge_family("go_cluster_repl_lag_per_node", "Records that a member still lacks", both, lag)
        text = "Topics on which the leader no longer waits for a member, because its handler makes no progress"
        yield gauge_family("coterie_slow_member", text, both, slow)
        text = "Updates of members dropped because the series limit was reached"
        yield CounterMetricFamily("coterie_metrics_unshown", text, self._dropped)
