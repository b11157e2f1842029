"""The mailboxes, asks and timers behind `LocalActors`.

All of it belongs to one event loop. Other threads enter only through `_send`, `_ask` and `_post_inbox`.
"""

from __future__ import annotations

import asyncio
import copy
import heapq
import inspect
import itertools
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, NamedTuple

import attrs
from pykka.messages import _ActorStop

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import Record
from coterie.actors.messages import Publish, PublishMany
from coterie.actors.runtime import LightFuture
from coterie.actors.service.actors.definition import ActorClass, Offer
from coterie.actors.service.actors.encoding.failures import reply_for
from coterie.actors.service.actors.encoding.outputs import Enqueued, Sent, Tell, ask_of, outputs_of
from coterie.actors.service.actors.inside.call import ActorCall, fail
from coterie.actors.service.actors.running.instance import Instance, Work
from coterie.actors.service.actors.testing.local_actor import no_node
from coterie.actors.service.actors.turns.asks import Asked
from coterie.actors.service.actors.turns.turn import Effects
from coterie.actors.state.actors.asks import Party, describe_circle
from coterie.actors.state.actors.commands import (
    DEADLOCK,
    DEADLOCK_AFTER_SENDING,
    ID_TIME,
    MAILBOX,
    NO_OUTCOME,
    Mail,
    Output,
    TimerChange,
    key_in,
    unknown_actor,
    wrong_address,
)
from coterie.actors.state.messages import DeliveryRules
from coterie.proto.record_batch import visible
from coterie.transport.interruptions import ignoring_errors


@attrs.define(eq=False)
class _Message:
    host: _Host
    mail: Mail | None  # None: the start of a named actor, or what its `actor_ref` has got
    topic: str = ""
    handled: float | None = None  # when, by the test's clock
    outcome: LightFuture[Output] = attrs.field(factory=LightFuture)


@attrs.define(eq=False)
class _Host:
    """A named actor or one key."""

    party: Party
    definition: ActorClass
    threads: ThreadPoolExecutor
    instance: Instance | None = None
    stored: bytes | None = None
    mailbox: deque[_Message] = attrs.field(factory=deque)
    busy: asyncio.Lock = attrs.field(factory=asyncio.Lock)
    sent: list[Sent] = attrs.field(factory=list)  # by the current call
    timers: dict[str, _Timer] = attrs.field(factory=dict)
    waits: dict[Asked, _Message] = attrs.field(factory=dict)


class _Timer(NamedTuple):
    due: float
    number: int  # orders the timers that are due together
    host: _Host
    name: str
    every: float
    mail: Mail


class Exchange:
    """Runs one tell at a time, together with the asks that it causes."""

    def __init__(self) -> None:
        self.published: list[tuple[str, Any]] = []
        self.enqueued: list[tuple[Callable[..., object], tuple[object, ...], dict[str, object]]] = []
        self.errors: list[BaseException] = []  # that no caller gets
        self._hosts: dict[Party, _Host] = {}
        self._classes: dict[str, tuple[Offer, ActorClass]] = {}
        self._told: deque[_Message] = deque()
        self._tasks: set[asyncio.Task[None]] = set()
        self._receipts: dict[bytes, _Message] = {}  # by ticket
        self._record_ids: set[tuple[str, str]] = set()
        self._timers: list[_Timer] = []  # a heap, which keeps replaced and cancelled ones
        self._numbers = itertools.count(1)
        self._began = time.time()
        self._passed = 0.0  # seconds, by `advance`
        self._key_threads = ThreadPoolExecutor(sys.maxsize, "coterie/local-keys")  # each link of a chain of asks needs one
        self._turn = asyncio.Lock()  # plain calls take turns, so that the order of their effects is always the same
        self._has_turn: _Host | None = None

    # -- for the test -----------------------------------------------------------------------------------------------------------

    def register(self, offer: Offer, definition: ActorClass) -> None:
        if offer.name in self._classes:
            raise InvalidRequest(f"an actor with the name {offer.name!r} is registered already; pass another name=…")
        self._classes[offer.name] = offer, definition
        if not offer.concurrency:
            party = Party(offer.name, "")
            self._hosts[party] = _Host(party, definition, ThreadPoolExecutor(1, "coterie/local-actor"))
            self._post(_Message(self._hosts[party], None))

    def _check_address(self, name: str, key: str) -> None:
        if refusal := wrong_address(name, bool(self._classes[name][0].concurrency), key) if name in self._classes else unknown_actor(name):
            raise InvalidRequest(refusal)

    def mail(self, name: str, mail: Mail) -> LightFuture[Output]:
        """Send a message, unless its id is known. Raises InvalidRequest."""
        return (self._known(mail) or self._post(_Message(self._host_for(name, mail), mail))).outcome

    def publish(self, message: Publish) -> None:
        self._deliver(outputs_of(message, DeliveryRules()), None)

    def state_of(self, name: str, key: str) -> bytes | None:
        self._check_address(name, key)
        host = self._hosts.get(Party(name, key))
        return None if host is None else host.stored

    def keys_of(self, name: str) -> list[str]:
        self._check_address(name, "any")
        return sorted(party.key for party, host in self._hosts.items() if party.actor == name and host.stored is not None)

    async def settle(self) -> None:
        """Handle all messages, also those that follow."""
        while self._tasks or self._told:
            if self._tasks:
                done, _ = await asyncio.wait(self._tasks)
                self._tasks -= done
                for task in done:
                    task.result()
            else:
                await self._handle_up_to(self._told.popleft())

    async def advance(self, seconds: float) -> None:
        """Fire the due timers. After an error, the clock stays at the time of its timer."""
        end = self._passed + seconds
        await self.settle()
        while not self.errors and self._timers and self._timers[0].due <= end + 1e-9:
            timer = heapq.heappop(self._timers)
            if timer.host.timers.get(timer.name) is not timer:
                continue
            self._passed = max(self._passed, timer.due)
            del timer.host.timers[timer.name]
            if timer.every:
                self._set_timer(timer._replace(due=timer.due + timer.every, number=next(self._numbers)))
            self._post(_Message(timer.host, timer.mail))
            await self.settle()
        if not self.errors:
            self._passed = end

    async def close(self) -> None:
        for host in list(self._hosts.values()):
            await self._stop(host)
        for threads in {self._key_threads, *(host.threads for host in self._hosts.values())}:
            threads.shutdown(wait=False)

    # -- mailboxes --------------------------------------------------------------------------------------------------------------

    def _host_for(self, name: str, mail: Mail) -> _Host:
        party = Party(name, key_in(mail.headers))
        self._check_address(*party)
        if party not in self._hosts:
            self._hosts[party] = _Host(party, self._classes[name][1], self._key_threads)
        return self._hosts[party]

    def _known(self, mail: Mail) -> _Message | None:
        first = self._receipts.get(mail.ticket)
        return None if first is None or (first.handled is not None and self._passed > first.handled + ID_TIME) else first

    def _post(self, message: _Message) -> _Message:
        if message.mail is not None and message.mail.ticket:
            self._receipts[message.mail.ticket] = message
        message.host.mailbox.append(message)
        self._told.append(message)
        return message

    def _post_inbox(self, loop: asyncio.AbstractEventLoop, host: _Host) -> None:
        loop.call_soon_threadsafe(self._post, _Message(host, None), context=Context())

    def _deliver(self, outputs: list[Output], values: Iterator[object] | None) -> None:
        """Send tells and records. `values` has the value of each record, for `published`."""
        for output in outputs:
            if output.kind == "tell":
                try:
                    self.mail(output.target, Mail(output.data, output.headers, output.ticket))
                except InvalidRequest as error:
                    self.errors.append(error)
            elif output.kind == "publish":
                shown = [] if values is None else [(output.target, next(values))]
                if not self._is_new(output):
                    continue
                self.published += shown
                for name, (offer, _) in self._classes.items():
                    if offer.topics and fnmatchcase(output.target, offer.topics):
                        self._post(_Message(self._hosts[Party(name, "")], Mail(output.data, output.headers), output.target))

    def _is_new(self, record: Output) -> bool:
        is_new = (record.target, record.message_id) not in self._record_ids
        if record.message_id is not None:
            self._record_ids.add((record.target, record.message_id))
        return is_new

    async def _handle_up_to(self, last: _Message) -> None:
        host = last.host
        async with host.busy:
            while last.handled is None:
                message = host.mailbox.popleft()
                outcome = await asyncio.create_task(self._handle(host, message), context=Context())
                message.handled = self._passed
                message.outcome.set(outcome or Output("error", NO_OUTCOME, b""))

    # -- calls ------------------------------------------------------------------------------------------------------------------

    async def _handle(self, host: _Host, message: _Message) -> Output | None:
        mail = message.mail
        try:
            instance = host.instance or await self._start(host)
            if mail is None:
                await self._handle_inbox(host, instance)
                return None
            seq = next(self._numbers)
            topic = message.topic or MAILBOX + host.party.actor
            record = Record(topic, seq, seq, time.time() + self._passed, headers=visible(mail.headers or {}))
            work = instance.work_for(mail.data, mail.headers, bool(message.topic), record, mail.asks)
            return (await self._call(host, instance, work))[1]
        except BaseException as error:  # noqa: BLE001 - also the `pytest.fail` of an actor must reach the test
            asks = mail is not None and mail.asks
            if not (asks and isinstance(error, Exception)):
                self._note(host, error)
            return reply_for(error) if asks else None

    def _note(self, host: _Host, error: BaseException) -> None:
        with ignoring_errors():  # its class may be frozen
            error.add_note(f"in the actor {host.party}, where no caller gets this error")
        self.errors.append(error)

    async def _start(self, host: _Host) -> Instance:
        loop = asyncio.get_running_loop()
        send = partial(self._send, loop, host)
        create = partial(Instance, host.definition, host.stored, 1, no_node, send, key=host.party.key, ask=partial(self._ask, loop, host))
        instance: Instance = await self._run(host, create)
        host.instance = instance
        if host.definition.state is not None:
            instance.actor.actor_inbox.arrived = partial(self._post_inbox, loop, host)
        try:
            await self._call(host, instance, instance.start)
        except BaseException:
            host.instance = None
            raise
        return instance

    async def _handle_inbox(self, host: _Host, instance: Instance) -> None:
        if instance.actor.actor_inbox.empty():
            return
        envelope = instance.actor.actor_inbox.get()
        result = None
        try:
            if isinstance(envelope.message, _ActorStop):
                await self._stop(host)
            else:
                result, _ = await self._call(host, instance, Work(partial(instance.actor._handle_receive, envelope.message)))
        except Exception as error:
            if envelope.reply_to is None:
                raise
            fail(envelope.reply_to, error)
        else:
            if envelope.reply_to is not None:
                envelope.reply_to.set(result)

    async def _stop(self, host: _Host) -> None:
        instance, host.instance = host.instance, None
        if instance is not None:
            instance.actor.actor_stopped.set()
            try:
                await self._run(host, instance.actor.on_stop)
            except Exception as error:  # noqa: BLE001 - the others must stop too
                self._note(host, error)

    async def _call(self, host: _Host, instance: Instance, work: Work) -> tuple[object, Output | None]:
        """Make a call, and commit it. Returns its result and its reply."""
        host.sent = []
        effects: Effects
        try:
            result, effects = await self._run(host, partial(instance.acall if host.definition.is_async else instance.call, work))
        finally:
            for asked in list(host.waits):
                self._resolve(host, asked, InvalidRequest("the call that has asked has ended; wait for an ask inside its call"))
        self._commit(host.sent, effects.outputs)
        for change in effects.timers:
            self._change_timer(host, change)
        if effects.state is not None or effects.deletes:
            host.stored = effects.state
        if effects.deletes:
            host.timers.clear()
            await self._stop(host)
        return result, effects.reply

    async def _run(self, host: _Host, function: Callable[[], object]) -> Any:
        if host.definition.is_async:
            result = function()
            return await result if inspect.isawaitable(result) else result
        await self._take_turn(host)
        try:
            return await asyncio.get_running_loop().run_in_executor(host.threads, Context().run, function)
        finally:
            self._end_turn(host)

    async def _take_turn(self, host: _Host) -> None:
        await self._turn.acquire()
        self._has_turn = host

    def _end_turn(self, host: _Host) -> None:
        if self._has_turn is host:
            self._has_turn = None
            self._turn.release()

    def _send(self, loop: asyncio.AbstractEventLoop, host: _Host, sent: Sent) -> None:
        outputs = outputs_of(sent, DeliveryRules())
        shown: list[Sent] = [] if isinstance(sent, Tell) else [copy.deepcopy(sent)]  # it may be a part of the state, which changes
        if host.instance is not None and host.instance.send(outputs):
            host.sent += shown
        elif host.party.key:
            raise InvalidRequest("a key can send only inside a call; from a thread, start it with asyncio.to_thread")
        elif host.instance is not None:  # `on_stop` sends nothing
            loop.call_soon_threadsafe(self._commit, shown, outputs, context=Context())

    def _commit(self, shown: list[Sent], outputs: list[Output]) -> None:
        values: list[object] = []
        for sent in shown:
            if isinstance(sent, Enqueued):
                self.enqueued.append(sent[1:])
            elif not isinstance(sent, Tell):
                values += sent.data if isinstance(sent, PublishMany) else [sent.data]
        self._deliver(outputs, iter(values))

    def _change_timer(self, host: _Host, change: TimerChange) -> None:
        before = host.timers.pop(change.name, None)
        if change.data is None:
            return
        every = change.every / 1000
        due = change.at / 1000 - self._began if change.at else self._passed + (change.after or change.every) / 1000
        if before is not None and every and every == before.every:
            due = before.due
        self._set_timer(_Timer(due, next(self._numbers), host, change.name, every, Mail(change.data, change.headers)))

    def _set_timer(self, timer: _Timer) -> None:
        timer.host.timers[timer.name] = timer
        heapq.heappush(self._timers, timer)

    # -- asks -------------------------------------------------------------------------------------------------------------------

    def _ask(self, loop: asyncio.AbstractEventLoop, host: _Host, call: ActorCall, sent: Tell) -> Asked:
        call.check_open("ask")
        asked = Asked(ask_of(sent))
        asked.give_up = lambda error: loop.call_soon_threadsafe(self._resolve, host, asked, error)
        loop.call_soon_threadsafe(self._begin_ask, host, asked, context=Context())
        return asked

    def _begin_ask(self, host: _Host, asked: Asked) -> None:
        mail = asked.ask.mail._replace(asks=True)
        try:
            callee = self._host_for(asked.ask.actor, mail)
        except InvalidRequest as error:
            asked.resolve(error)
            return
        known = self._known(mail)
        if (known is None or known.handled is None) and (circle := _path(callee, host)):
            asked.resolve(Output("error", DEADLOCK if known is None else DEADLOCK_AFTER_SENDING, describe_circle(circle).encode()))
            return
        host.waits[asked] = message = known or self._post(_Message(callee, mail))
        self._end_turn(host)
        self._tasks.add(asyncio.create_task(self._answer(host, asked, message)))

    async def _answer(self, host: _Host, asked: Asked, message: _Message) -> None:
        if message.handled is None:
            await self._handle_up_to(message)
        if not host.definition.is_async and list(host.waits) == [asked]:
            await self._take_turn(host)
            if list(host.waits) != [asked]:  # it has given up meanwhile, or another of its threads has asked
                self._end_turn(host)
        self._resolve(host, asked, message.outcome.get())

    def _resolve(self, host: _Host, asked: Asked, outcome: Output | BaseException) -> None:
        if host.waits.pop(asked, None) is not None:
            asked.resolve(outcome)


def _path(start: _Host, goal: _Host) -> list[Party]:
    """Return a shortest chain of waiting actors from one to the other, or []."""
    paths = {start: [start.party]}
    line = deque([start])
    while line and goal not in paths:
        host = line.popleft()
        for message in host.waits.values():
            if message.handled is None and message.host not in paths:
                paths[message.host] = [*paths[host], message.host.party]
                line.append(message.host)
    return paths.get(goal, [])
