"""Runs an actor's class in the caller's thread, for tests."""

from __future__ import annotations

import builtins
import copy
import inspect
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Concatenate, Generic, NamedTuple, Never, cast, overload

import pykka

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import Record
from coterie.actors.messages import PublishMany
from coterie.actors.runtime.durations import Duration, seconds
from coterie.actors.service.actors.actor import S, StatefulActor
from coterie.actors.service.actors.definition import ActorClass
from coterie.actors.service.actors.encoding.methods import encode_content, read_call
from coterie.actors.service.actors.encoding.names import check_key
from coterie.actors.service.actors.encoding.outputs import Enqueued, Sent, Tell, outputs_of
from coterie.actors.service.actors.encoding.state import encode_given
from coterie.actors.service.actors.hints import Awaited, Key, P, T
from coterie.actors.service.actors.running.instance import Instance, Work
from coterie.actors.service.actors.turns.turn import Effects
from coterie.actors.service.calls.loop import EventLoop
from coterie.actors.state.actors.commands import MAILBOX, TimerChange
from coterie.actors.state.messages import DeliveryRules


class LocalTimer(NamedTuple):
    """A timer of a `LocalActor`.

    Attributes:
        message: A value, or (method, args, kwargs).
        due: Seconds from the actor's start, as `advance` counts them.
        every: Seconds between its ticks, if it has several.
    """

    message: object
    due: float
    every: float | None


class LocalActor(Generic[S]):
    """A `ClusterActor` or `AsyncClusterActor` without a cluster.

    Messages, replies and the state pass through JSON, as in a cluster. An error undoes its call, and reaches the test unchanged. So does
    the error of a tell that would become a dead letter. The constructor calls `on_start`, and the end of a `with` block calls `on_stop`.
    Plain methods run in the caller's thread, and coroutines on an event loop of this object. So a test awaits nothing.

    Args:
        state: The stored state, as a value or as the plain JSON of an earlier version. None: there is none.
        key: The key of a class that is registered with `each="key"`.
        args, kwargs, type: As in `RegisterHandler`.

    Attributes:
        published: (topic, value) of each record that the actor has published.
        told: (name, message) of each message that it has sent to an actor. The call of a method is (method, args, kwargs).
            For a key, (name, key) stands in place of the name.
        enqueued: (task, args, kwargs) of each task that it has enqueued.
        timers: Its timers by name. Only `advance` moves their clock.
        deleted: Whether the latest call has deleted its key.
    """

    def __init__(
        self,
        cls: type[StatefulActor[S]],
        state: object = None,
        *,
        key: Key | None = None,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
        type: object = None,  # noqa: A002 - as in `RegisterHandler`
    ) -> None:
        self.published: list[tuple[str, Any]] = []
        self.told: list[tuple[str | tuple[str, str], Any]] = []
        self.enqueued: list[tuple[Callable[..., object], tuple[object, ...], dict[str, object]]] = []
        self._sent: list[Sent] = []  # by the current call
        self._seq = 0
        self._loop = EventLoop()
        self._definition = ActorClass(cast("builtins.type[pykka.Actor]", cls), args, kwargs, type)
        stored = None if state is None else encode_given(self._definition.state, state)
        self._key = check_key(key)
        self.timers: dict[str, LocalTimer] = {}
        self.deleted = False
        self._began = time.time()
        self._passed = 0.0  # seconds, by `advance`
        self._start(stored)

    def _start(self, stored: bytes | None) -> None:
        create = partial(Instance, self._definition, stored, 1, no_node, self._send, key=self._key)
        self._instance: Instance = self._where_it_runs(create)
        self._run(self._instance.start)

    @property
    def state(self) -> S:
        """The actor's current state."""
        state: S = self._instance.actor.state
        return state

    @overload
    def ask(self, method: Callable[Concatenate[Any, P], Awaited[T]], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(self, method: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    @overload
    def ask(self, /, message: object) -> Any: ...

    def ask(self, /, *args: Any, **kwargs: Any) -> Any:
        """Handle a message or call a method, and return the reply."""
        work = self._work(read_call(args, kwargs, ())[0], None, asks=True)
        reply = self._run(work)[1].reply
        assert work.replies is not None
        assert reply is not None
        return work.replies.decode_reply(reply.data, reply.headers)

    @overload
    def tell(self, method: Callable[Concatenate[Any, P], object], /, *args: P.args, **kwargs: P.kwargs) -> None: ...
    @overload
    def tell(self, /, message: object, *, topic: str | None = None) -> None: ...

    def tell(self, /, *args: Any, **kwargs: Any) -> None:
        """Handle a message or call a method. With `topic`, a message is its record."""
        content, options = read_call(args, kwargs, ("topic",))
        self._run(self._work(content, str(options.get("topic") or ""), asks=False))

    def advance(self, duration: Duration) -> None:
        """Let time pass for the timers, and handle the messages of those that become due."""
        end = self._passed + seconds(duration)
        while self.timers and (first := min(self.timers.items(), key=lambda each: each[1].due))[1].due <= end + 1e-9:
            name, timer = first
            self._passed = max(self._passed, timer.due)
            if timer.every:
                self.timers[name] = timer._replace(due=timer.due + timer.every)
            else:
                del self.timers[name]
            self._run(self._work(timer.message, None, asks=False))
        self._passed = end

    def run_inbox(self) -> None:
        """Handle the messages that have been sent to `actor_ref` so far."""
        actor = self._instance.actor
        for _ in range(actor.actor_inbox.qsize()):
            envelope = actor.actor_inbox.get()
            result, _ = self._run(Work(partial(actor._handle_receive, envelope.message)))
            if envelope.reply_to is not None:
                envelope.reply_to.set(result)

    def stop(self) -> None:
        """Call `on_stop`. Its tells are dropped, as in a cluster."""
        actor = self._instance.actor
        if not actor.actor_stopped.is_set():
            actor.actor_stopped.set()
            try:
                self._where_it_runs(actor.on_stop)
            finally:
                self._loop.end_thread()

    def __enter__(self) -> LocalActor[S]:
        return self

    def __exit__(self, *details: object) -> None:
        self.stop()

    def _work(self, content: object, topic: str | None, asks: bool) -> Work:
        data, headers = (content, None) if topic and isinstance(content, bytes) else encode_content(self._definition.cls, content)
        self._seq += 1
        record = Record(topic or MAILBOX + self._definition.cls.__name__, self._seq, self._seq, time.time() + self._passed)
        return self._instance.work_for(data, headers, bool(topic), record, asks)

    def _send(self, sent: Sent) -> None:
        outputs = outputs_of(sent, DeliveryRules())
        sent = copy.deepcopy(sent)  # it may be a part of the state, which changes later
        if self._instance.send(outputs):
            self._sent.append(sent)
        elif not self._instance.actor.actor_stopped.is_set():
            self._show(sent)

    def _run(self, work: Work) -> tuple[object, Effects]:
        self._sent = []
        instance = self._instance
        ending: tuple[object, Effects] = self._where_it_runs(partial(instance.acall if self._definition.is_async else instance.call, work))
        for sent in self._sent:
            self._show(sent)
        for change in ending[1].timers:
            self._change_timer(change)
        if ending[1].deletes:
            self.timers.clear()
            self._where_it_runs(instance.actor.on_stop)
            self._start(None)
        self.deleted = ending[1].deletes
        return ending

    def _change_timer(self, change: TimerChange) -> None:
        before = self.timers.pop(change.name, None)
        if change.data is None:
            return
        every = change.every / 1000 or None
        due = change.at / 1000 - self._began if change.at else self._passed + (change.after or change.every) / 1000
        if before is not None and every and every == before.every:
            due = before.due
        self.timers[change.name] = LocalTimer(self._definition.reader.read(change.data, change.headers).content, due, every)

    def _where_it_runs(self, function: Callable[[], object]) -> Any:
        if not self._definition.is_async:
            return function()
        return self._loop.coroutines().run(_on_loop(function), lambda cancel: None)

    def _show(self, sent: Sent) -> None:
        if isinstance(sent, Tell):
            self.told.append(((sent.name, sent.key) if sent.key else sent.name, sent.message))
        elif isinstance(sent, Enqueued):
            self.enqueued.append(sent[1:])
        else:
            self.published += [(sent.topic, value) for value in (sent.data if isinstance(sent, PublishMany) else [sent.data])]


async def _on_loop(function: Callable[[], object]) -> object:
    result = function()
    return await result if inspect.isawaitable(result) else result


def no_node() -> Never:
    raise InvalidRequest(
        "a LocalActor has no node, and can only publish, tell and enqueue; for other requests, register the class with a LocalCluster"
    )
