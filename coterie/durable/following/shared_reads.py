"""Lets the followers of one process share their reads. Pure code.

Waking many followers is costly, so a pause follows, and the next page is larger. The reads of one subject then leave together.
They end at the same row, so followers that began apart soon share one read.
"""

from __future__ import annotations

import contextlib
import heapq
import math
import queue
from functools import partial
from typing import Final

import attrs
import msgspec

from coterie.actors.runtime import LightFuture
from coterie.durable.following.positions import NextRead, SharedNews
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.news import News

# After an answer, the next read of the same state or rows waits this many seconds for each follower that has got the answer.
PAUSE: Final = 0.001
MAX_PAUSE: Final = 0.25  # A pause between reads lasts at most this many seconds. The pause after an error always lasts this long.
_decode: Final = msgspec.msgpack.Decoder(SharedNews).decode

Outcome = News | BaseException | None  # The outcome of a read is None if the follower or its link has ended.
_Subject = tuple[str, str, str]
_Reads = dict[NextRead, list[LightFuture[Outcome]]]


@attrs.define
class _Pause:
    since: float
    # The pause lasts this many seconds. It grows with each answer, so that many small groups of followers pause like one large group.
    seconds: float = 0.0
    holds_all: bool = False  # After an error, the pause holds back all reads. Otherwise it holds back only the reads that wait for changes.
    reads: _Reads = attrs.Factory(dict)


def resolve(reply: LightFuture[Outcome], outcome: Outcome) -> None:
    """Wake a follower, which another thread may be closing."""
    with contextlib.suppress(queue.Full):
        reply.set(outcome)


def _resolve_all(replies: list[LightFuture[Outcome]], outcome: Outcome) -> None:
    for reply in replies:
        resolve(reply, outcome)


def _subject_of(read: NextRead) -> _Subject:
    return read.query.actor, read.query.key, read.query.name


class SharedReads:
    """Call `flush` after other calls, after each callback, and at `wake_at`.

    It knows a follower only during one read, so an abandoned follower needs no cleanup.
    """

    def __init__(self, ports: HolderPorts) -> None:
        self._ports = ports
        self._unsent: _Reads = {}
        self._joinable: _Reads = {}  # These reads have been sent, and further followers may still join them.
        # This dict lists the followers that wait for each sent read, by the future of the read's answer.
        self._sent: dict[LightFuture, list[LightFuture[Outcome]]] = {}
        self._paused: dict[_Subject, _Pause] = {}
        # This heap has one entry for each paused subject, which is an (actor, key, name of rows).
        self._pause_ends: list[tuple[float, _Subject]] = []

    @property
    def wake_at(self) -> float:
        return self._pause_ends[0][0] if self._pause_ends else math.inf

    def add(self, read: NextRead, reply: LightFuture[Outcome]) -> None:
        pause = self._paused.get(_subject_of(read))
        if read in self._joinable:
            self._joinable[read].append(reply)
        elif pause is not None and (read.query.wait or pause.holds_all):
            pause.reads.setdefault(read, []).append(reply)
        else:
            self._unsent.setdefault(read, []).append(reply)

    def flush(self) -> None:
        while self.wake_at <= self._ports.now():
            end, subject = heapq.heappop(self._pause_ends)
            pause = self._paused[subject]
            if end < pause.since + pause.seconds:
                heapq.heappush(self._pause_ends, (pause.since + pause.seconds, subject))
                continue
            for read, replies in self._paused.pop(subject).reads.items():
                for reply in replies:
                    self.add(read, reply)
        for read in tuple(self._unsent):
            answer = self._ports.ask(read.request)
            self._sent[answer] = self._unsent.pop(read)
            if not read.is_fresh:
                self._joinable[read] = self._sent[answer]
            self._ports.when_done(answer, partial(self._answered, read))

    def _answered(self, read: NextRead, answer: LightFuture) -> None:
        outcome = _decode(answer.get()) if answer.error is None else answer.error
        replies = self._sent.pop(answer)
        self._joinable.pop(read, None)
        subject = _subject_of(read)
        if answer.error is not None:
            self._pause(subject, MAX_PAUSE).holds_all = True
        elif read.query.wait:
            self._pause(subject, PAUSE * len(replies))
        _resolve_all(replies, outcome)

    def _pause(self, subject: _Subject, seconds: float) -> _Pause:
        if (pause := self._paused.get(subject)) is None:
            pause = self._paused[subject] = _Pause(self._ports.now())
            heapq.heappush(self._pause_ends, (pause.since, subject))
        pause.seconds = min(MAX_PAUSE, pause.seconds + seconds)
        return pause

    def stop(self) -> None:
        for reads in (self._unsent, *(pause.reads for pause in self._paused.values())):
            for replies in reads.values():
                _resolve_all(replies, None)
        for replies in self._sent.values():
            _resolve_all(replies, None)
