"""The actor that runs the `Mailer` of a link. It starts with the first message."""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import socket
import weakref
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import pykka

from coterie.actors.errors import Indeterminate, NoQuorum
from coterie.actors.host_process import forks
from coterie.actors.runtime import LATER, Actor, LightFuture, Ref, clock
from coterie.actors.runtime.futures import refused
from coterie.durable.caller import direct_sends
from coterie.durable.caller.mailer import Call, Mailer, settle
from coterie.sdk.holder import HolderPorts
from coterie.sdk.link import Link, in_thread, innermost
from coterie.sdk.link.reference import SharedRef, prompt_asker
from coterie.state.durable.commands import RegisterActor
from coterie.state.durable.messages import Mail, Output

_actors: Final[weakref.WeakKeyDictionary[Link, Ref[Call]]] = weakref.WeakKeyDictionary()
_expected: Final[weakref.WeakKeyDictionary[Link, list[str]]] = weakref.WeakKeyDictionary()
_declared: Final[weakref.WeakKeyDictionary[Link, dict[str, RegisterActor]]] = weakref.WeakKeyDictionary()
_offers: Final[weakref.WeakKeyDictionary[Link, dict[str, LightFuture[None]]]] = weakref.WeakKeyDictionary()
_starting: Final = forks.ProcessLock()
forks.reset_after_fork(_expected.clear)
forks.reset_after_fork(_offers.clear)


class Calls(Actor[Call | Callable[[], object]]):
    """Takes calls, and the mailer's callbacks.

    The reader of a connection lends its thread for the callbacks. It must run no code of the application, which may wait for that reader.
    """

    concern = "calls"

    def __init__(self, link: Link) -> None:
        super().__init__()
        self._mailer = Mailer(HolderPorts(clock.now, prompt_asker(link), self._when_answered), self._settle)
        # The threads of a node in this process keep deadlines, so they don't run the mailer's callbacks, and only send them to this actor.
        self._hand_over = self.ref.send if in_thread(link) else partial(self.ref.run, may_block=False)
        # These outcomes wait for this actor's own thread, which gives them to their callers.
        self._unsettled: deque[tuple[Call, Output | BaseException | None]] = deque()
        self._timer_at = math.inf
        self._mailer.process = f"{os.getpid()}@{socket.gethostname()}".encode(errors="replace").decode()
        self._mailer.expected = _expected.setdefault(link, [])
        self._mailer.declared = _declared.setdefault(link, {})
        self._mailer.offers = _offers.setdefault(link, {})
        self._origin = os.urandom(10)  # Each ticket is this prefix plus a counter, so that the tickets of a process share pages on disk.
        self._numbers = itertools.count()
        inner = innermost(link)
        self._shared = inner if isinstance(inner, SharedRef) else None
        self._arriving: set[Call] = set()  # These calls are in the inbox, so the mailer doesn't know them yet.
        # While one caller sends from its own thread, the others share commands. A lock could stay held after a KeyboardInterrupt.
        self._has_lone_caller = False

    def _actor_registry_entry(self) -> None:
        """Stay out of `stop_all`, since other actors send until the link ends."""

    def _when_answered(self, answer: LightFuture, then: Callable[[LightFuture], object]) -> None:
        answer.on_done(partial(self._hand_over, partial(then, answer)))

    def on_receive(self, message: Call | Callable[[], object]) -> object:
        if not isinstance(message, Call):
            return message()
        self._give_ticket(message)
        self._mailer.add(message)
        self._arriving.discard(message)
        return LATER

    def _give_ticket(self, call: Call) -> None:
        data, headers, ticket, keep, asks = call.mail
        call.mail = Mail(data, headers, ticket or self._origin + next(self._numbers).to_bytes(6), keep, asks)

    def begin(self, call: Call, blocks: bool) -> None:
        """Begin a call in the caller's thread. See `submit`."""
        # A call leaves `_arriving` only after the mailer has it. So with checks in this order, no message overtakes an earlier one.
        is_idle = blocks and not self._arriving and self._mailer.is_idle_for(call.actor)
        if is_idle and self._shared is not None and direct_sends.may_go_alone(call, now := clock.now()) and not self._has_lone_caller:
            try:
                self._has_lone_caller = True
                self._send_alone(self._shared, call, now)
            finally:
                self._has_lone_caller = False
        else:
            self._hand_in(call, call, call.reply)

    def _hand_in(self, call: Call, message: Call | Callable[[], object], reply: LightFuture[Any]) -> None:
        """Send this actor the message that gives `call` to the mailer."""
        try:
            self._arriving.add(call)
            self.ref.ask_for(message, reply)
        except BaseException:
            # An interruption may have come before the message reached the inbox, or after.
            self.ref.send(partial(self._arriving.discard, call))
            raise

    def _send_alone(self, link: SharedRef, call: Call, now: float) -> None:
        self._give_ticket(call)
        try:
            answer = direct_sends.attempt(link, call, self._mailer.process, now, partial(self._send_in_own_thread, link))
        except BaseException:
            # An interrupted call goes on like any other, so the caller's next message can't overtake it.
            self._pass_on(call, refused(Indeterminate("the caller was interrupted")))
            raise
        if direct_sends.settle_if_done(call, answer):
            self._mailer.note_quorum(now)
        else:
            self._pass_on(call, answer)

    def _send_in_own_thread(self, link: SharedRef, message: object, answer: LightFuture) -> None:
        sent: LightFuture[None] = LightFuture()
        sent.on_done(partial(_fail_unless_sent, sent, answer))
        self.ref.ask_for(lambda: link.ask_promptly(message).pass_to(answer), sent)

    def _pass_on(self, call: Call, answer: LightFuture) -> None:
        """Give the mailer a call whose first attempt has ended with `answer`."""
        adopted: LightFuture[None] = LightFuture()
        adopted.on_done(partial(_fail_unless_adopted, call, answer, adopted))
        self._hand_in(call, partial(self._adopt, call, answer), adopted)

    def _adopt(self, call: Call, answer: LightFuture) -> None:
        self._mailer.adopt(call, answer)
        self._arriving.discard(call)

    def _settle(self, call: Call, outcome: Output | BaseException | None) -> None:
        # Building an error may run code of the application, since the error's class may be the application's.
        builds_error = isinstance(outcome, Output) and outcome.kind == "error"
        # An outcome also waits if earlier outcomes are still unsettled, so that callers get them in order.
        if call.waits and not builds_error and not self._unsettled:
            settle(call, outcome)
        else:
            self._unsettled.append((call, outcome))

    def flush(self) -> None:
        self._mailer.flush()
        if self._unsettled:
            self._settle_the_rest() if self.may_block else self.finish_later()
        # The timer is set only if the time has changed. Each conversion by `for_timer` differs a little, and an earlier time wakes this
        # actor's thread.
        if self._mailer.wake_at != self._timer_at:
            self._timer_at = self._mailer.wake_at
            self.wake_at(clock.for_timer(self._timer_at))

    def _settle_the_rest(self) -> None:
        while self._unsettled:
            settle(*self._unsettled.popleft())

    def on_wake(self, now: float) -> None:
        self._timer_at = math.inf

    def on_stop(self) -> None:
        self._mailer.stop()
        self._settle_the_rest()


def _fail_unless_sent(sent: LightFuture[None], answer: LightFuture) -> None:
    if sent.error is not None:
        answer.fail(sent.error)


def _fail_unless_adopted(call: Call, answer: LightFuture, adopted: LightFuture[None]) -> None:
    if adopted.error is None:
        return
    if isinstance(answer.error, NoQuorum | pykka.ActorDeadError):
        call.reply.fail(NoQuorum("the node has stopped", reason="stopping"))
    else:
        call.reply.fail(Indeterminate(f"the actor {call.actor!r} may or may not handle the message: the node has stopped"))


def submit(link: Link, call: Call, blocks: bool = False) -> None:
    """Begin a call. Raises `pykka.ActorDeadError` if the node has stopped.

    Args:
        blocks: The calling thread does nothing but wait for the outcome. It may then wait here already.
    """
    ref = _actors.get(link)
    if ref is None or ref.started_before_fork or ref.actor_stopped.happened:
        with _starting():
            if _actors.get(link) is ref:
                if not link.process or link.ended.done:  # Reading `link.process` also gives a forked child its own session with the node.
                    raise pykka.ActorDeadError(f"the node {link.node} is stopped")
                _actors[link] = Calls.start(link)
                link.ended.on_done(partial(_actors[link].stop, block=False))
            ref = _actors[link]
    calls: Calls | None = ref.actor
    if calls is None:
        raise pykka.ActorDeadError(f"the node {link.node} is stopped")
    calls.begin(call, blocks)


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


def declaration(link: Link, name: str) -> RegisterActor | None:
    """Return the command that creates the mailbox of a decorated class."""
    return _declared.get(link, {}).get(name)


def is_declared(link: Link, name: str) -> bool:
    return name in _declared.get(link, ())


def is_known(link: Link, name: str) -> bool:
    """Return whether this process has the class, which the cluster may still lack."""
    return is_declared(link, name) or name in _offers.get(link, ()) or name in _expected.get(link, ())
