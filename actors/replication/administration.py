"""Handles operator requests: publishing status, topic deletion and retention."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from heapq import nsmallest
from typing import Any, NamedTuple

from coterie.actors.buffer.contract import ReplicationBuffer, RetentionPolicy, TopicLimits, as_rule
from coterie.actors.buffer.held import Verdict
from coterie.actors.errors import CoterieError, InvalidRequest, VersionMismatch
from coterie.actors.messages import DeleteTopics, Retention, RosterMember, SetRetention, TopicStatus
from coterie.actors.raft.messages import Propose
from coterie.actors.replication.messages import (
    DeliveryView,
    GetDeliveryView,
    GetReplicationView,
    GetStalled,
    GetTopicEnds,
    ReplicationView,
    StoreSettings,
    Topology,
)
from coterie.actors.replication.publish_checks import check_name, check_timeout, check_topic
from coterie.actors.replication.state_machine import StateMachine
from coterie.actors.replication.subscriber import MOST_SAID
from coterie.actors.runtime import LightFuture, Ref, gather
from coterie.actors.runtime.durations import LONGEST, Seconds
from coterie.proto import warning_kinds
from coterie.proto.errors import brief
from coterie.proto.formats import FORMAT_15
from coterie.proto.status_warnings import StatusWarning
from coterie.proto.topic_command import MAX_RULES, MAX_TOPICS, TopicCommand, encode_topics

AdminMessage = GetReplicationView | GetTopicEnds | DeleteTopics | SetRetention | StoreSettings


class Administration:
    """Answers the operator's requests. It runs in the publisher's turn.

    The reply to `DeleteTopics` and `SetRetention` is the index in the log.

    Args:
        timeout: The timeout in seconds for commands without one.
    """

    def __init__(
        self, raft: Ref[Propose], machine: StateMachine, timeout: float, report: Report, part: Callable[[], PublisherPart]
    ) -> None:
        self._raft, self._machine, self._timeout, self._report, self._part = raft, machine, timeout, report, part
        self.topology = Topology()

    def receive(self, message: AdminMessage, reply: LightFuture) -> None:
        if isinstance(message, GetReplicationView):
            self._report.answer(reply, message.most, self._part())
        elif isinstance(message, GetTopicEnds):
            reply.set(dict(self._part().known))
        elif isinstance(message, StoreSettings):
            self._store_settings(message, reply)
        else:
            self._propose(message, reply)

    def _store_settings(self, message: StoreSettings, reply: LightFuture) -> None:
        topology = self.topology
        if not topology.leads:
            reply.fail(topology.not_leader())
        elif not topology.all_read(FORMAT_15, topology.leader_id):
            reply.fail(VersionMismatch("some nodes may run a version of coterie before 0.12.0; start and upgrade all nodes first"))
        else:
            entry = encode_topics(TopicCommand(settings=message.settings))
            self._raft.ask(Propose(entry, term=topology.term), block=False).pass_to(reply)

    def _propose(self, message: DeleteTopics | SetRetention, reply: LightFuture) -> None:
        topology = self.topology
        check_timeout(message.timeout, self._timeout)
        try:
            if not topology.leads:
                raise topology.not_leader()
            command = topic_command(message, self._part().known, len(self._machine.retention or ()))
        except CoterieError as error:
            reply.fail(error)
            return
        self._raft.ask(Propose(encode_topics(command), term=topology.term), block=False).pass_to(reply)


def _as_status(limits: TopicLimits) -> Retention:
    return Retention("", limits.records, limits.size, Seconds(limits.age))


def topic_command(message: DeleteTopics | SetRetention, known: Collection[str], rules: int) -> TopicCommand:
    """Return the command for the log.

    Args:
        known: The existing topics.
        rules: The number of retention rules in force.

    Raises:
        InvalidRequest: The message is invalid, or there are too many rules.
    """
    if isinstance(message, DeleteTopics):
        topics = message.topics
        if isinstance(topics, str) or not isinstance(topics, Sequence) or not 1 <= len(topics) <= MAX_TOPICS:
            raise InvalidRequest(f"topics={brief(topics)}: give 1 to {MAX_TOPICS} names of topics in a list")
        unknown = [topic for topic in map(check_topic, topics) if topic not in known]
        if unknown:
            raise InvalidRequest(f"topics={brief(unknown)}: these topics do not exist; `coterie topics` lists the existing ones")
        return TopicCommand(delete=tuple(topics))
    rule = message.retention
    check_name("pattern", rule.pattern)
    for name, value in (("records", rule.records), ("bytes", rule.size)):
        if value is not None and (value.__class__ is not int or not 1 <= value <= 1 << 50):
            raise InvalidRequest(f"{name}={brief(value)}: give a whole number above zero")
    if rule.age is not None and (rule.age.__class__ not in (int, float) or not 0 <= rule.age <= LONGEST):
        raise InvalidRequest(f"age={brief(rule.age)}: give seconds, or 0 for no limit")
    made = as_rule(rule)
    if rules >= MAX_RULES and not made.empty:
        raise InvalidRequest(
            f"pattern={brief(rule.pattern)}: there are already {MAX_RULES} rules; remove some, or use patterns that match more topics"
        )
    return TopicCommand(rule=made)


class PublisherPart(NamedTuple):
    """The publisher's part of a status.

    Attributes:
        known: The next sequence number of each topic.
        waiting: The number of records in the publisher's queue.
        acked: Returns the last seq that each member has acknowledged in a topic. Only the leader knows this and `subscribers`.
    """

    known: Mapping[str, int]
    waiting: int
    counters: dict[str, int]
    acked: Callable[[str], dict[str, int]] = lambda topic: {}
    subscribers: tuple[Any, ...] = ()


class Report:
    """Builds the publishing status from publisher, subscribers, delivery and buffer."""

    def __init__(
        self, machine: StateMachine, buffer: ReplicationBuffer, retention: RetentionPolicy, delivery: Ref[GetDeliveryView], verdict: Verdict
    ) -> None:
        self._machine, self._buffer, self._retention, self._delivery = machine, buffer, retention, delivery
        self._verdict = verdict

    def answer(self, reply: LightFuture, most: int | None, part: PublisherPart) -> None:
        """Resolve `reply` with a ReplicationView of at most `most` topics."""
        names = sorted(part.known)[:most] if most != 0 else []
        rows = [(name, part.known[name] - 1, self._buffer.state(name), part.acked(name)) for name in names]
        left_out = len(part.known) - len(rows)
        roster = tuple(
            RosterMember(row.id, row.addr, None if row.meta is None else dict(row.meta)) for row in self._machine.roster.sorted()
        )
        applied = self._machine.applied[0]
        delivery: LightFuture = self._delivery.ask(GetDeliveryView(names), block=False)
        members: list[LightFuture] = [subscriber.ask(GetStalled(), block=False) for subscriber in part.subscribers]

        def complete() -> None:
            found = (
                delivery.get()
                if delivery.error is None
                else DeliveryView({}, {}, (warning_kinds.DELIVERY_SILENT(f"delivery does not answer: {delivery.error}"),))
            )
            topics = tuple(
                TopicStatus(
                    name,
                    seq,
                    found.delivered.get(name, 0),
                    stored.first_seq or 1,
                    acked,
                    stored.size,
                    _as_status(self._retention.of(name)),
                )
                for name, seq, stored, acked in rows
            )
            view = ReplicationView(
                topics,
                applied,
                part.waiting,
                {name: part.counters.get(name, 0) + found.counters.get(name, 0) for name in {**part.counters, **found.counters}},
                (*_stalled(members), *found.warnings, *self._verdict.warnings),
                roster,
                found.failing,
                found.dead_letters,
                left_out,
            )
            with contextlib.suppress(Exception):  # The caller may have given up and resolved the future itself.
                reply.set(view)

        gather([delivery, *members]).on_done(complete)


def _stalled(members: list[LightFuture]) -> list[StatusWarning]:
    """Return warnings about stalled handlers, for the first topics by name."""
    found = [member.get() for member in members if member.error is None]
    warnings = [
        warning_kinds.HANDLER_BEHIND(text)
        for _, _, text in nsmallest(MOST_SAID, (warning for stalled in found for warning in stalled.warnings))
    ]
    more = sum(stalled.topics for stalled in found) - len(warnings)
    return [*warnings, warning_kinds.HANDLER_BEHIND(f"{more:,} more topics have a member whose handler is behind")] if more else warnings
