"""The actor that runs the `Mailer` of a link. It starts with the first message."""

from __future__ import annotations

import contextlib
import itertools
import os
import weakref
from functools import partial
from typing import Final

import pykka

from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock, forks
from coterie.actors.service.actors.calling.mailer import Call, Mailer
from coterie.actors.service.holder import HolderPorts
from coterie.actors.service.link import Link
from coterie.actors.state.actors.commands import RegisterActor

_actors: Final[weakref.WeakKeyDictionary[Link, Ref[Call]]] = weakref.WeakKeyDictionary()
_expected: Final[weakref.WeakKeyDictionary[Link, list[str]]] = weakref.WeakKeyDictionary()
_declared: Final[weakref.WeakKeyDictionary[Link, dict[str, RegisterActor]]] = weakref.WeakKeyDictionary()
_offers: Final[weakref.WeakKeyDictionary[Link, dict[str, LightFuture[None]]]] = weakref.WeakKeyDictionary()
_starting: Final = forks.ProcessLock()
forks.reset_after_fork(_expected.clear)
forks.reset_after_fork(_offers.clear)


class Calls(Actor[Call]):
    concern = "calls"

    def __init__(self, link: Link) -> None:
        super().__init__()
        self._mailer = Mailer(HolderPorts(clock.now, lambda message: link.ask(message, block=False), self.when_done))
        self._mailer.expected = _expected.setdefault(link, [])
        self._mailer.declared = _declared.setdefault(link, {})
        self._mailer.offers = _offers.setdefault(link, {})
        self._origin = os.urandom(10)  # with a counter, so that the tickets of a process share pages on disk
        self._numbers = itertools.count()

    def _actor_registry_entry(self) -> None:
        """Stay out of `stop_all`, since other actors send until the link ends."""

    def on_receive(self, message: Call) -> object:
        if not message.mail.ticket:
            message.mail = message.mail._replace(ticket=self._origin + next(self._numbers).to_bytes(6))
        self._mailer.add(message)
        return LATER

    def flush(self) -> None:
        self._mailer.flush()
        self.wake_at(clock.for_timer(self._mailer.wake_at))

    def on_stop(self) -> None:
        self._mailer.stop()


def submit(link: Link, call: Call) -> None:
    """Begin a call. Raises `pykka.ActorDeadError` if the node has stopped."""
    ref = _actors.get(link)
    if ref is None or ref.started_before_fork or not ref.is_alive():
        with _starting():
            if _actors.get(link) is ref:
                if not link.process or link.ended.done:  # reading `process` gives a forked child its own session
                    raise pykka.ActorDeadError(f"the node {link.node} is stopped")
                _actors[link] = Calls.start(link)
                link.ended.on_done(partial(_actors[link].stop, block=False))
            ref = _actors[link]
    ref.ask_for(call, call.reply)


def expect(link: Link, name: str) -> contextlib.ExitStack:
    """Let this process's messages to an actor wait, until the result is closed."""
    names = _expected.setdefault(link, [])
    names.append(name)
    expecting = contextlib.ExitStack()
    expecting.callback(names.remove, name)
    return expecting


def hold_back(link: Link, name: str, offered: LightFuture[None]) -> None:
    """Let this process's messages to keys wait until it has offered to run them."""
    _offers.setdefault(link, {})[name] = offered


def declare(link: Link, command: RegisterActor) -> None:
    """Let this process's first message create a mailbox, if no worker has done that."""
    _declared.setdefault(link, {})[command.actor] = command


def is_declared(link: Link, name: str) -> bool:
    return name in _declared.get(link, ())
