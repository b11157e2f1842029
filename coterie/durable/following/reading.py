"""The actor that runs the `SharedReads` of a link. It starts with the first read."""

from __future__ import annotations

import weakref
from functools import partial
from typing import Final

import pykka

from coterie.actors.host_process import forks
from coterie.actors.messages import Request
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock
from coterie.actors.runtime.futures import refused, succeeded
from coterie.durable.following.positions import NextRead
from coterie.durable.following.shared_reads import Outcome, SharedReads, resolve
from coterie.sdk.holder import HolderPorts
from coterie.sdk.link import Link

_actors: Final[weakref.WeakKeyDictionary[Link, Ref[NextRead]]] = weakref.WeakKeyDictionary()
_starting: Final = forks.ProcessLock()


class _Reply(LightFuture[Outcome]):
    def fail(self, error: BaseException) -> None:
        resolve(self, error)  # The `Following` actor has stopped. The follower gets the error as a value, and decides what it means.


class Following(Actor[NextRead]):
    """Runs no code of the application: each follower decodes its own values."""

    concern = "following"

    def __init__(self, link: Link) -> None:
        super().__init__()
        self._link = link
        self._reads = SharedReads(HolderPorts(clock.now, self._ask, self.when_done))

    def _actor_registry_entry(self) -> None:
        """Stay out of `stop_all`, since followers read until the link ends."""

    def _ask(self, request: Request[object]) -> LightFuture:
        try:
            return self._link.ask(request, block=False)
        except pykka.ActorDeadError as error:
            return refused(error)

    def on_receive(self, message: NextRead) -> object:
        self._reads.add(message, self.reply_to or LightFuture())
        return LATER

    def flush(self) -> None:
        self._reads.flush()
        self.wake_at(clock.for_timer(self._reads.wake_at))

    def on_wake(self, now: float) -> None:
        """Leave the work to `flush`."""

    def on_stop(self) -> None:
        self._reads.stop()


def _has_ended(link: Link) -> bool:
    try:
        return not link.process or link.ended.done  # Reading `link.process` also gives a forked child its own session with the node.
    except pykka.ActorDeadError:
        return True


def begin(link: Link, read: NextRead) -> LightFuture[Outcome]:
    """Begin or join a read. Errors are values, and the caller may resolve it too."""
    ref = _actors.get(link)
    if ref is None or ref.started_before_fork or ref.actor_stopped.happened:
        with _starting():
            if _actors.get(link) is ref:
                if _has_ended(link):
                    return succeeded()
                _actors[link] = Following.start(link)
                link.ended.on_done(partial(_actors[link].stop, block=False))
            ref = _actors[link]
    reply = _Reply()
    ref.ask_for(read, reply)
    return reply
