"""The transport of kombu behind `coterie://`.

A connection is only a set of channels. All of a process's connections share its one link to the cluster, which survives elections and
restarts of its node.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
import weakref
from typing import Any, Final

from kombu.transport import virtual

import coterie
from coterie.actors.host_process.patches import patching, replace
from coterie.celery import continuing, outages, process
from coterie.celery.channel import Channel
from coterie.celery.options import Options

TURN: Final = 0.005  # seconds for which messages are delivered in a row, before the event loop serves timers and signals


class Bell:
    """Lets any thread wake the one that waits for messages, also in an event loop."""

    def __init__(self) -> None:
        self._sockets: tuple[socket.socket, socket.socket] | None = None  # a connection that only publishes needs none
        self._pid = 0  # of the process that has opened them
        self._rung = False

    def open(self) -> socket.socket:
        """Return the socket that is readable after `ring`."""
        if self._sockets is None or self._pid != os.getpid():  # forked processes would take each other's signals
            self._pid = os.getpid()
            self._rung = False
            self._sockets = socket.socketpair()
            for each in self._sockets:
                weakref.finalize(self, each.close).atexit = False  # a daemon thread may still wait
        return self._sockets[0]

    def ring(self) -> None:
        if not self._rung and (sockets := self._sockets) is not None:
            self._rung = True
            with contextlib.suppress(OSError):  # it is closed
                sockets[1].send(b".")

    def wait(self, timeout: float | None) -> None:
        """Wait for `ring` or the timeout. The caller must then look for messages."""
        reader = self.open()
        reader.settimeout(timeout)
        with contextlib.suppress(BlockingIOError, TimeoutError):
            reader.recv(64)
        self._rung = False

    def close(self) -> None:
        for each in self._sockets or ():
            each.close()
        self._sockets = None
        self._rung = False


class Transport(virtual.Transport):
    """See kombu's `virtual.Transport`."""

    Channel = Channel
    driver_name = "coterie"
    # Celery chooses its behaviour by this name: events as a fanout, mingle, gossip and `worker_disable_prefetch`.
    driver_type = "redis"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, batch_publish=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )
    recoverable_connection_errors = (*virtual.Transport.connection_errors, *process.UNAVAILABLE)
    connection_errors = (*recoverable_connection_errors, outages.GivenUp)

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.options = Options.of(client)
        self.bell = Bell()
        self._loop: Any = None
        self._pid = os.getpid()

    @property
    def default_connection_params(self) -> dict[str, object]:
        return {}  # with a default host, kombu warns of each URL that has none

    def driver_version(self) -> str:
        return coterie.__version__

    def establish_connection(self) -> Any:
        continuing.call(process.cluster().start, outages.connect)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        super().close_connection(connection)
        loop, self._loop = self._loop, None
        if loop is not None and self._pid == os.getpid():  # a forked child shares its parent's poller
            loop.on_tick.discard(self._adjust_prefetch)
            loop.remove(self.bell.open())
        self.bell.close()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        until = None if timeout is None else time.monotonic() + timeout
        self.bell.open()
        self._adjust_prefetch()
        while not self._deliver_one():
            left = None if until is None else until - time.monotonic()
            if left is not None and left <= 0:
                raise TimeoutError
            self.bell.wait(left)

    def _deliver_one(self) -> bool:
        """Deliver a message, if one waits. Remote control comes first."""
        channels: list[Channel] = self.channels
        return any(channel.deliver_live() for channel in channels) or any(channel.deliver_stored() for channel in channels)

    def _adjust_prefetch(self) -> None:
        for channel in self.channels:
            channel.adjust_prefetch()

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._loop = loop
        loop.add_reader(self.bell.open(), self._on_readable)
        loop.on_tick.add(self._adjust_prefetch)
        if not hasattr(loop, "_waker"):
            self._wake_for_threads(loop)
        self.bell.ring()

    def _wake_for_threads(self, loop: Any) -> None:
        """Let the acknowledgements of threads wake the loop of an older kombu."""
        own_thread = threading.get_ident()

        def call_soon(*args: Any) -> Any:
            promise = type(loop).call_soon(loop, *args)
            if threading.get_ident() != own_thread:
                self.bell.ring()
            return promise

        with patching("kombu.Hub.call_soon", "a pool of threads may acknowledge its tasks late"):
            replace(loop, "call_soon", call_soon)

    def _on_readable(self) -> None:
        self.bell.wait(0)
        until = time.monotonic() + TURN
        waiting = True
        try:
            while waiting and time.monotonic() < until:
                waiting = self._deliver_one()
        finally:
            if waiting:
                self.bell.ring()
