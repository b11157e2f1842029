"""Runs the membership actor's push/pulls, TCP pings and seed lookups in threads."""

from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Callable
from typing import Final

import attrs

from coterie.actors.membership.effects import StreamPing
from coterie.actors.membership.seed_source import Discovery, Found
from coterie.proto.errors import WireError
from coterie.proto.gossip_messages import PushPull
from coterie.transport.addresses import parse_address, resolve
from coterie.transport.errors import AddressError
from coterie.transport.gossip import GossipTransport
from coterie.transport.logs import Log

STREAM_THREADS: Final = 8
PING_THREADS: Final = 2
WAITING: Final = 32
CLOSE_SECONDS: Final = 1.0
LOG: Final = Log("coterie.membership")


class Workers:
    """A thread pool with a bounded queue.

    We don't use `concurrent.futures` because it waits for its threads when the interpreter exits. A host that doesn't answer would then
    delay the exit.
    """

    def __init__(self, name: str, threads: int, depth: int) -> None:
        self._name, self._limit, self._depth = name, threads, depth
        self._jobs: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._busy = 0
        self._closed = False

    def submit(self, job: Callable[[], object]) -> bool:
        """Run a job in a thread and log any exception that it raises.

        Returns:
            False if too many jobs are waiting, or after `close`.
        """
        with self._lock:
            if self._closed or self._busy >= self._depth + self._limit:
                return False
            self._busy += 1
            if len(self._threads) < min(self._busy, self._limit):
                thread = threading.Thread(target=self._work, name=self._name, daemon=True)
                self._threads.append(thread)
                thread.start()
        self._jobs.put(job)
        return True

    def close(self) -> None:
        """Drop waiting jobs, refuse new ones, and wait up to a second for running ones."""
        with self._lock:
            self._closed = True
            threads = list(self._threads)
        for _ in threads:
            self._jobs.put(None)
        deadline = time.monotonic() + CLOSE_SECONDS
        for thread in threads:
            thread.join(max(deadline - time.monotonic(), 0))

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            try:
                if not self._closed:
                    job()
            except BaseException:
                LOG.exception("a job on %s failed", self._name)
            finally:
                with self._lock:
                    self._busy -= 1


@attrs.define(frozen=True)
class PushPullDone:
    """The result of a push/pull that the core requested. `answer` is None on failure."""

    address: tuple[str, int]
    answer: PushPull | None


@attrs.define(frozen=True)
class StreamPingDone:
    seq_no: int
    answered: bool


@attrs.define(frozen=True)
class SeedDialled:
    """The result of a push/pull with a seed.

    Attributes:
        address: The address of the seed. None if the seed is this node itself, or its name can't be resolved.
        answer: The members that the seed sent. None after a failure, which `error` describes.
    """

    seed: str
    address: tuple[str, int] | None
    answer: PushPull | None
    error: str = ""


@attrs.define(frozen=True)
class SeedsFound:
    """The result of `Discovery.find`, or None if it raised an exception."""

    found: Found | None


Result = PushPullDone | StreamPingDone | SeedDialled | SeedsFound


class Dialler:
    """Opens connections for the membership actor.

    The methods that start a job return False if too many jobs are waiting.

    Args:
        tell: Sends a result to the membership actor.
    """

    def __init__(self, node: str, transport: GossipTransport, tell: Callable[[Result], object], timeout: float) -> None:
        self._node, self._transport, self._tell, self._timeout = node, transport, tell, timeout
        # There are two pools, because a push/pull can hang for ten seconds. It must not delay a ping that could save a member from
        # suspicion.
        self._dials = Workers(f"{node}/gossip-dial", STREAM_THREADS, WAITING)
        self._pings = Workers(f"{node}/gossip-ping", PING_THREADS, WAITING)

    def discover(self, discovery: Discovery) -> bool:
        def job() -> None:
            found: Found | None = None
            try:
                found = discovery.find()
            finally:
                self._tell(SeedsFound(found))

        return self._dials.submit(job)

    def dial_seed(self, seed: str, state: PushPull) -> bool:
        return self._dials.submit(lambda: self._tell(self._dial(seed, state)))

    def push_pull(self, address: tuple[str, int], state: PushPull) -> bool:
        def job() -> None:
            answer: PushPull | None = None
            with contextlib.suppress(OSError, WireError):
                answer = self._transport.push_pull(*address, state, self._timeout)
            self._tell(PushPullDone(address, answer))

        return self._dials.submit(job)

    def ping(self, wanted: StreamPing) -> bool:
        def job() -> None:
            answered = self._transport.stream_ping(wanted.ip, wanted.port, wanted.ping, wanted.timeout)
            self._tell(StreamPingDone(wanted.ping.seq_no, answered))

        return self._pings.submit(job)

    def close(self) -> None:
        self._dials.close()
        self._pings.close()

    def _dial(self, seed: str, state: PushPull) -> SeedDialled:
        address: tuple[str, int] | None = None
        try:
            address = resolve(parse_address(seed))
            if address == (self._transport.ip, self._transport.advertised_port):
                return SeedDialled(seed, None, state)
            answer = self._transport.push_pull(*address, state, self._timeout)
        except (AddressError, OSError, WireError) as error:
            return SeedDialled(seed, address, None, str(error) or type(error).__name__)
        # The first member in an answer is the node that sent it. This node may have connected to itself at another of its addresses.
        if answer.nodes and answer.nodes[0].name == self._node and answer.nodes[0][:3] == state.nodes[0][:3]:
            return SeedDialled(seed, None, answer)
        return SeedDialled(seed, address, answer)
