"""Limits publishing by the members' acknowledgements, and implements acks="all".

`Window` bounds how far publishing may run ahead of the members' handlers. All members send their acknowledgements to the leader only. So
with acks="all", the node that published holds the publish in `AllAcks` and asks the leader how far the members are. `AckReports` answers
these questions on the leader.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from typing import Final, NamedTuple

from coterie.actors.errors import InvalidRequest, NotLeader, Overloaded
from coterie.actors.replication.chunks import BatchPosition, Chunk
from coterie.actors.replication.messages import ForwardedBatch
from coterie.proto.errors import WireError
from coterie.proto.forwarding import MAX_MEMBERS, decode_acked, decode_question, encode_acked, encode_question

NEAR: Final = 2  # A member limits a topic once it has been within this many windows of the topic's end.
PAUSE: Final = 0.05  # A failed question is repeated after this many seconds. A question also gives the leader at least this long.
PATIENCE: Final = 1.0  # After this many seconds, the leader answers even if members are missing, so that an error can name them.
MOST_QUESTIONS: Final = 4096  # A leader holds at most this many unanswered questions.
ITSELF: Final = (
    ". One of them is this node itself. If a handler publishes with acks='all' while it handles a record, it waits for itself. Publish there with tell, or with "
    "acks='quorum'"
)

Acked = Callable[[str], Mapping[str, int]]  # This function returns {member: last acknowledged seq} for a topic, as known to the leader.


class _Member:
    """What the leader knows about one member.

    Attributes:
        acked: The last acknowledged seq, by topic.
        near: The topics whose end the member has been close to. It limits publishing there, unless the topic is in `stalled`.
        stalled: The topics on which its handler makes no progress.
    """

    __slots__ = ("acked", "near", "stalled")

    def __init__(self) -> None:
        self.acked: dict[str, int] = {}
        self.near: set[str] = set()
        self.stalled: Collection[str] = ()


class Window:
    """Calculates how many more records of a topic may be published.

    Publishing may be `limit` records ahead of the slowest member. The window ignores a member that gossip or Raft does not hear from, or
    that is still far behind after its return. It also ignores a member whose handler makes no progress (see `subscriber`). So no member can
    stop publishing for long.

    Args:
        limit: How many records of a topic may lack an acknowledgement.
        last_seq: Returns the last sequence number of a topic.
    """

    def __init__(self, limit: int, last_seq: Callable[[str], int]) -> None:
        self.limit, self._last_seq = limit, last_seq
        self._members: dict[str, _Member] = {}
        self._silent: frozenset[str] = frozenset()

    def update(self, member: str, acks: Mapping[str, int], announce: bool = False, stalled: Collection[str] | None = None) -> bool:
        """Apply a member's acknowledgements.

        Args:
            announce: Whether `acks` is complete, with all topics.

        Returns:
            False if the member is ignored, because it has not sent a complete report yet.
        """
        found = self._members.get(member)
        if found is None:
            if not announce:
                return False
            found = self._members[member] = _Member()
        for topic, seq in acks.items():
            if seq < found.acked.get(topic, 0):
                found.near.discard(topic)  # A lower position means that the member has lost its disk.
            found.acked[topic] = seq
        if stalled is not None:
            found.stalled = stalled
        return True

    def keep(self, members: Collection[str]) -> None:
        """Forget all other members."""
        for member in [member for member in self._members if member not in members]:
            del self._members[member]

    def set_silent(self, silent: frozenset[str]) -> None:
        """Ignore these members, which Raft does not hear from.

        After its return, a member limits publishing again once it is near the end of the topic.
        """
        self._silent = silent
        for member in silent & self._members.keys():
            self._members[member].near.clear()

    def heard(self) -> frozenset[str]:
        """Return the members that have reported their progress and are not silent."""
        return frozenset(self._members) - self._silent

    def room(self, topic: str, in_flight: int = 0) -> int:
        """Return how many more records may be proposed.

        Args:
            in_flight: The number of proposed records that have no sequence number yet.
        """
        last = self._last_seq(topic)
        least = last
        for name, member in self._members.items():
            seq = member.acked.get(topic, 0)
            if seq < least and self._counts(name, member, topic, last - seq):
                least = seq
        return max(0, self.limit - (last + in_flight - least))

    def slowest(self, topic: str) -> tuple[str, int] | None:
        """Return (member, acked seq) of the slowest member limiting the topic, or None."""
        last = self._last_seq(topic)
        rows = [(member.acked.get(topic, 0), name, member) for name, member in self._members.items()]
        counting = [(seq, name) for seq, name, member in rows if self._counts(name, member, topic, last - seq)]
        if not counting:
            return None
        seq, name = min(counting)
        return name, seq

    def acked(self, topic: str) -> dict[str, int]:
        """Return the last seq that each member has acknowledged."""
        return {name: member.acked.get(topic, 0) for name, member in self._members.items()}

    def _counts(self, name: str, member: _Member, topic: str, behind: int) -> bool:
        if name in self._silent or topic in member.stalled:
            return False
        if topic not in member.near and behind <= NEAR * self.limit:
            member.near.add(topic)
        return topic in member.near


class _Held(NamedTuple):
    """A publish that waits for members."""

    seq: int
    number: int  # This number makes the order unique among equal seqs.
    deadline: float
    chunk: Chunk
    place: BatchPosition


class _Group:
    """Chunks of one topic that wait for the same members, lowest seq first.

    Attributes:
        began: The members that were live when the first chunk was added.
        members: The members of `began` that are still live.
        question: The number of the unanswered question to the leader, 0 if there is none. It asks about `asked_seq`, and the leader answers
            by `answer_by`.
        trouble: Why this node does not know the members' progress. "" if it does.
    """

    __slots__ = ("acked", "answer_by", "ask_after", "asked_seq", "began", "held", "members", "question", "topic", "trouble")

    def __init__(self, topic: str, began: frozenset[str]) -> None:
        self.topic, self.began, self.members = topic, began, began
        self.held: list[_Held] = []
        self.acked: dict[str, int] = {}
        self.question = self.asked_seq = 0
        self.answer_by = self.ask_after = 0.0
        self.trouble = "no leader has reported which members have the record"

    def heard(self, acked: Mapping[str, int]) -> None:
        self.trouble = ""
        for member in self.members:
            self.acked[member] = max(self.acked.get(member, 0), acked.get(member, 0))

    def missing(self, seq: int) -> tuple[str, ...]:
        return tuple(sorted(member for member in self.members if self.acked.get(member, 0) < seq))


class AllAcks:
    """Holds committed acks="all" publishes until all live members deliver them.

    The node that published waits for the members that are live when the record is committed, except go-cluster nodes. Members that fail in
    the meantime are dropped, and members that join later are not added. The leader only reports how far the members are, so the wait
    continues after a change of leadership. One question to the leader covers all records of a topic that wait for the same members, since
    acknowledgements are cumulative.

    Args:
        most: How many records may wait.
    """

    def __init__(self, node: str, most: int) -> None:
        self._node, self._most = node, most
        self._live = frozenset({node})
        self._groups: dict[str, list[_Group]] = {}  # This maps each topic to its groups. The group with the current live members is last.
        self._questions: dict[int, tuple[_Group, tuple[str, ...]]] = {}
        self._unasked: dict[_Group, None] = {}
        self._number = 0
        self.records = 0

    def check_room(self) -> None:
        """Raise Overloaded if too many records wait."""
        if self.records >= self._most:
            raise Overloaded(
                f"{self.records} records published with acks='all' already wait for members, and the limit is {self._most}. This one was not published: publish "
                "more slowly or with acks='quorum', and look in the status for members that are behind",
                reason="too_many_acks_all",
            )

    def hold(self, chunk: Chunk, place: BatchPosition) -> None:
        """Answer a committed chunk once the live members have delivered it."""
        if chunk.unheard:
            chunk.answer(place)
            return
        groups = self._groups.setdefault(place.topic, [])
        if not groups or groups[-1].began is not self._live:
            groups.append(_Group(place.topic, self._live))
            self._unasked[groups[-1]] = None
        group = groups[-1]
        self._number += 1
        chunk.records = []  # The log has the records, so their memory can be freed.
        heapq.heappush(group.held, _Held(place.last_seq, self._number, chunk.deadline, chunk, place))
        self.records += place.count
        if group.acked:
            self._settle([group])  # All members may already have the record, if it is a duplicate.
        if place.last_seq < group.asked_seq or chunk.deadline < group.answer_by:
            self._ask_again(group)  # The answer to the open question would arrive too late for this chunk.

    def set_live(self, live: frozenset[str]) -> None:
        """Set the live members that acknowledge records, and stop waiting for others."""
        if live == self._live:
            return
        self._live = live
        for group in self._all_groups():
            if not group.members <= live:
                group.members &= live
                self._ask_again(group)
        self._settle(self._all_groups())

    def look(self, acked: Acked, topics: Iterable[str] | None = None) -> None:
        """Answer the publishes that all members have delivered.

        Only a leader calls this, since it receives the acknowledgements.

        Args:
            topics: The topics to check. None: all.
        """
        for topic in list(self._groups) if topics is None else topics:
            groups = self._groups.get(topic)
            if groups:
                heard = acked(topic)
                for group in groups:
                    group.heard(heard)
                self._settle(groups)

    def ask(self, send: Callable[[bytes, float], int], now: float) -> None:
        """Send the open questions to the leader.

        Args:
            send: Takes the question and `now`. Returns the number of the question, or 0 if the leader cannot be reached now.
        """
        for group in list(self._unasked):
            if now < group.ask_after:
                continue
            members = tuple(sorted(group.members))[:MAX_MEMBERS]
            remaining = min(held.deadline for held in group.held) - now
            wait = max(PAUSE, min(PATIENCE, remaining / 2))
            group.asked_seq, group.answer_by = group.held[0].seq, now + wait
            group.question = send(encode_question(group.topic, group.asked_seq, members, wait), now)
            if not group.question:
                return
            self._questions[group.question] = group, members
            del self._unasked[group]

    def answered(self, number: int, payload: bytes | None, error: Exception | None, leader: str, now: float) -> bool:
        """Process the leader's answer. Return False if no question has this `number`."""
        asked = self._questions.pop(number, None)
        if asked is None:
            return False
        group, members = asked
        if group.question == number:
            self._ask_again(group)
        try:
            if error is not None:
                raise error
            group.heard(dict(zip(members, decode_acked(payload or b"", len(members)), strict=True)))
            self._settle([group])
        except Exception as failure:  # noqa: BLE001
            # Any failure is retried until the deadline, whose error then names the failure.
            group.ask_after = now + PAUSE
            group.trouble = f"the leader {leader} did not report which members have the record: {failure}"
        return True

    def link_lost(self) -> None:
        """Repeat all questions, since the connection to the leader has ended."""
        self._questions.clear()
        for group in self._all_groups():
            self._ask_again(group)

    def expire(self, now: float) -> None:
        """Fail publishes past their deadline."""
        for group in self._all_groups():
            late = [held for held in group.held if held.deadline <= now]
            if late:
                group.held = [held for held in group.held if held.deadline > now]
                heapq.heapify(group.held)
                why = f"the deadline has passed; {group.trouble or 'a handler is slow, or fails on an earlier record'}"
                self._fail(group, late, why, not group.trouble)
                self._tidy(group)

    def stop(self) -> None:
        for group in self._all_groups():
            self._give_up(group, "the publishing node stopped before all members had acknowledged the record")

    def _ask_again(self, group: _Group) -> None:
        if group.held:
            group.question = group.asked_seq = 0
            group.answer_by = 0.0
            self._unasked[group] = None

    def _give_up(self, group: _Group, why: str) -> None:
        held, group.held = group.held, []
        self._fail(group, held, why)
        self._tidy(group)

    def _fail(self, group: _Group, late: list[_Held], why: str, heard: bool = False) -> None:
        """Fail the publishes `late`.

        Args:
            heard: Whether the members' progress is known. Only then can the error say that this node's own handler is missing.
        """
        for held in late:
            missing = group.missing(held.seq)
            held.chunk.not_delivered(held.place, missing, why + (ITSELF if heard and self._node in missing else ""))
            self.records -= held.place.count

    def _settle(self, groups: Iterable[_Group]) -> None:
        for group in list(groups):
            least = min((group.acked.get(member, 0) for member in group.members), default=math.inf)
            while group.held and group.held[0].seq <= least:
                held = heapq.heappop(group.held)
                self.records -= held.place.count
                held.chunk.answer(held.place)
            self._tidy(group)

    def _tidy(self, group: _Group) -> None:
        if not group.held:
            self._unasked.pop(group, None)
            groups = self._groups.get(group.topic, [])
            if group in groups:
                groups.remove(group)
            if not groups:
                self._groups.pop(group.topic, None)

    def _all_groups(self) -> list[_Group]:
        return [group for groups in self._groups.values() for group in groups]


class _Question(NamedTuple):
    seq: int
    members: tuple[str, ...]
    until: float
    message: ForwardedBatch


class AckReports:
    """Answers the questions of other nodes' `AllAcks`, on the leader.

    It answers once all members have the record, or when the question times out.
    """

    def __init__(self, acked: Acked) -> None:
        self._acked = acked
        self._open: dict[str, list[_Question]] = {}
        self.count = 0

    def asked(self, message: ForwardedBatch, refusal: NotLeader | None, now: float) -> None:
        """Accept a question, or answer with `refusal` if this node does not lead."""
        try:
            asked = decode_question(message.data)
        except WireError as error:
            message.reply(message.forward_id, None, InvalidRequest(str(error)))
            return
        if refusal is None and self.count < MOST_QUESTIONS:
            self._open.setdefault(asked.topic, []).append(_Question(asked.seq, asked.members, now + asked.wait, message))
            self.count += 1
            self.heard([asked.topic])
        else:
            full = Overloaded(f"{self.count} questions about acknowledgements are open, and the limit is {MOST_QUESTIONS}: ask later")
            message.reply(message.forward_id, None, refusal or full)

    def heard(self, topics: Iterable[str]) -> None:
        """Answer the questions that new acknowledgements in these topics complete."""
        for topic in topics:
            if topic in self._open:
                self._end(topic, self._complete)

    def expire(self, now: float) -> None:
        """Answer the questions that have timed out, with the acknowledgements so far."""
        for topic in list(self._open):
            self._end(topic, lambda question, _: question.until <= now)

    def refuse(self, error: NotLeader) -> None:
        """Answer all questions with `error`, since this node no longer leads."""
        for questions in self._open.values():
            for question in questions:
                question.message.reply(question.message.forward_id, None, error)
        self._open.clear()
        self.count = 0

    def closed(self, session: Hashable) -> None:
        """Drop the questions of a session that has ended."""
        for topic in list(self._open):
            self._end(topic, lambda question, _: question.message.session == session, answer=False)

    def _complete(self, question: _Question, acked: Mapping[str, int]) -> bool:
        return all(acked.get(member, 0) >= question.seq for member in question.members)

    def _end(self, topic: str, ended: Callable[[_Question, Mapping[str, int]], bool], answer: bool = True) -> None:
        acked, kept = self._acked(topic), []
        for question in self._open[topic]:
            if not ended(question, acked):
                kept.append(question)
            elif answer:
                known = encode_acked([acked.get(member, 0) for member in question.members])
                question.message.reply(question.message.forward_id, known, None)
        self.count += len(kept) - len(self._open[topic])
        if kept:
            self._open[topic] = kept
        else:
            del self._open[topic]
