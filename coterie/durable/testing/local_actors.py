"""Runs several actors together without a cluster, for tests."""

from __future__ import annotations

import inspect
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Literal, Protocol, Self, Unpack, cast, overload

import attrs
import pykka

from coterie.actors.errors import InvalidRequest
from coterie.actors.messages import Publish, RegisterHandler
from coterie.actors.messages.requests import RegisterOptions
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.durations import Duration, seconds
from coterie.actors.runtime.futures import refused, succeeded, then
from coterie.durable.actor import StatefulActor
from coterie.durable.call.rows import K, V
from coterie.durable.caller.address import ActorAddress
from coterie.durable.caller.followers import Follower
from coterie.durable.caller.mailer import no_reply
from coterie.durable.caller.rows import RowReader
from coterie.durable.definition import ActorClass, Offer, read_state
from coterie.durable.encoding.call_waits import CallWait
from coterie.durable.encoding.failures import error_of
from coterie.durable.encoding.names import check_actor_name
from coterie.durable.encoding.outputs import mail_of, outputs_of
from coterie.durable.encoding.signals import ticket_for
from coterie.durable.hints import A, Awaited, Implements, Key, M, M_contra, R_co, Receives, S, S_co, T
from coterie.durable.rows import Rows
from coterie.durable.testing.local_node import RULES
from coterie.durable.testing.local_rows import LocalFollower, LocalKeyPages, LocalRowReader
from coterie.durable.testing.local_runner import cancel_other_tasks, no_node
from coterie.durable.testing.scheduler import Scheduler, too_late
from coterie.durable.testing.waiting import raise_all
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.calls.loop import EventLoop
from coterie.state.durable.asks import Party
from coterie.state.durable.messages import Mail, Output
from coterie.state.durable.repairs import CancelMessage, CancelOutcome, SignalOutcome
from coterie.state.durable.replies import decode_outcomes
from coterie.state.tables import number_key, pack

if TYPE_CHECKING:
    from uuid import UUID

    from coterie.sdk.calls.hooks import Hooks


class _Functions(Protocol):
    actors: dict[str, RegisterHandler]

    @cached_property  # `Functions.hooks` is a cached property, and pyright would not match it with a plain property here.
    def hooks(self) -> Hooks: ...


class AnyCluster(Protocol):
    """An object with `@cluster.actor`, such as a `Cluster` or an `AsyncCluster`."""

    @property
    def _functions(self) -> _Functions: ...

    def _expect_no_start(self) -> None: ...


class LocalActors:
    """Several actors that tell and ask each other, without a cluster.

    Each method, and each message to an address, returns once all messages that follow from it are handled. An `ask` raises as in a
    cluster. The error of a tell, a timer or a hook reaches the test unchanged. The end of a `with` block calls `on_stop`.

    A failed message runs again at once. After ten attempts, the test gets the error, and the message keeps its place, unless `strict=False`
    makes it a dead letter. An `ask` then raises `DeadlineExceeded`. The actor's next message, or `advance`, begins further attempts.

    A call that sleeps, waits for a signal, or asks such a call leaves, and runs again after `advance` or `signal`. A `tell` then returns,
    and an `ask` raises `DeadlineExceeded`. The future of `submit` gets the reply once the call has ended.

    Args:
        cluster: Registers the classes that have its `@cluster.actor`, with their options. The cluster doesn't start.

    Attributes:
        published: (topic, value) of each record that the actors have published.
        broadcasts: (name, message) of each broadcast through `self.node`.
        enqueued: (task, args, kwargs) of each task that they have enqueued. None of them runs.
    """

    def __init__(self, cluster: AnyCluster | None = None) -> None:
        self._scheduler = Scheduler()
        self._node = self._scheduler.node
        self._loop = EventLoop()
        self._lock = threading.Lock()
        self._stopped = False
        self._registered: dict[str, RegisterHandler] = {}  # This dict holds the current version of each class, by the actor's name.
        self.published = self._scheduler.published
        self.broadcasts = self._node.broadcasts
        self.enqueued = self._scheduler.enqueued
        self._hooks = [] if cluster is None else cluster._functions.hooks.around_actor
        if cluster is not None:
            cluster._expect_no_start()
            self._register(*cluster._functions.actors.values())

    def register(
        self,
        cls: type[pykka.Actor | StatefulActor[Any]],
        *,
        name: str | int | UUID,
        each: Literal["cluster", "key"] | None = None,
        **options: Unpack[RegisterOptions],
    ) -> None:
        """Register a class, and start it unless it has keys.

        The arguments are those of `RegisterHandler`. `start_at`, `grace`, `concurrency` and the backoffs are only checked.
        """
        self._register(RegisterHandler(cls, name, each, **options))

    def deploy(self, cls: type[pykka.Actor | StatefulActor[Any]], *, name: str | int | UUID, strict: bool | None = None) -> None:
        """Replace a registered class by its next version, which keeps the other options.

        The old instances stop. A stuck or waiting message keeps its place and its outcomes. It continues with `advance(0)`, or before
        the actor's next message.

        Args:
            strict: None keeps the option as it is.
        """

        async def replace() -> None:
            if (old := self._registered.get(check_actor_name(name))) is None:
                raise InvalidRequest(f"no actor with the name {name!r} is registered; call register for its first version")
            new = attrs.evolve(old, ref=cls, strict=old.strict if strict is None else strict)
            offer, definition = self._define(new)
            self._node.clock.begin_message()
            self._registered[offer.name] = new
            await self._scheduler.deploy(offer, definition)

        self._do(replace)

    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Implements[M, Awaited[T], S, A]], *, key: Key | None = None
    ) -> ActorAddress[M | StatefulActor[S], T, S, A]: ...
    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Implements[M, T, S, A]], *, key: Key | None = None
    ) -> ActorAddress[M | StatefulActor[S], T, S, A]: ...
    @overload
    def actor_named(
        self, name: str | int | UUID, cls: type[Receives[M, T]], *, key: Key | None = None
    ) -> ActorAddress[M | pykka.Actor, T]: ...
    @overload
    def actor_named(self, name: str | int | UUID, *, key: Key | None = None) -> ActorAddress[object, Any]: ...

    def actor_named(self, name: str | int | UUID, cls: type | None = None, *, key: Key | None = None) -> ActorAddress[Any, Any]:
        """Return the address of an actor. Its `timeout` has no effect."""
        return _LocalAddress(self, name, cls, key)

    def actor_keys(
        self, name: str | int | UUID, prefix: str = "", *, labels: Mapping[str, str] | None = None, after: Key | None = None
    ) -> Iterator[str]:
        """Iterate over the stored keys of a class. See `Cluster.actor_keys`."""
        return iter(list(LocalKeyPages(self._read, name, prefix, labels, after)))

    def count_actor_keys(self, name: str | int | UUID, prefix: str = "", *, labels: Mapping[str, str] | None = None) -> int:
        """Count the keys that `actor_keys` would yield."""
        return sum(1 for _ in self.actor_keys(name, prefix, labels=labels))

    def _read(self, op: str, data: bytes) -> LightFuture[bytes]:
        return succeeded(self._do(lambda: self._node.read(op, data).get(timeout=0)))

    def publish(self, topic: str, value: object) -> None:
        """Send a record to the actors whose `topics` match."""

        def send() -> None:
            self._node.clock.begin_message()
            self._node.entry += 1
            self._node.publish(outputs_of(Publish(topic, value), RULES)[0])
            for name in self._node.subscribers(topic):
                self._scheduler.expect(name)

        self._do(send)

    def advance(self, duration: Duration) -> None:
        """Let time pass for timers and waits, and handle what is due, in order."""
        self._do(partial(self._scheduler.advance, seconds(duration)))

    def repeat_after(self, point: str | int | Callable[..., object]) -> AbstractContextManager[None]:
        """Run a message of the `with` block again, as after a takeover.

        The first call that passes the point loses its turn before its next ask or step, or else before its commit. A new instance then
        handles the message, with the stored state and outcomes.

        Args:
            point: The name of a step, a method that an actor asks, or a number. That counts the completed asks and steps of all actors
                in the block, from 1.

        Raises:
            AssertionError: At the end of the block, if no message has reached the point.
            PathChanged: The repeat has not asked for the same steps and asks.
        """
        return self._node.repeats.after(point)

    def cancel_after(self, point: str | int | Callable[..., object]) -> AbstractContextManager[None]:
        """Cancel the first message of the `with` block that completes a step or an ask.

        Its next wait raises `CallCancelled`, unless that is too late.

        Args:
            point: As in `repeat_after`, but the records of topics don't count.

        Raises:
            AssertionError: At the end of the block, if no message has reached the point.
        """
        return self._node.cancels.after(point)

    def stop(self) -> None:
        """Call each `on_stop`, and end the threads."""
        if not self._stopped:
            try:
                self._do(self._scheduler.close)
            finally:
                self._stopped = True
                self._loop.coroutines().run(cancel_other_tasks(), lambda cancel: None)
                self._loop.end_thread()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *details: object) -> None:
        self.stop()

    def _register(self, *messages: RegisterHandler) -> None:
        def register_all() -> None:  # All classes are registered before any actor starts, since an `on_start` may ask the other actors.
            self._node.clock.begin_message()
            for message in messages:
                offer, definition = self._define(message)
                self._scheduler.register(offer, definition)
                self._registered[offer.name] = message

        self._do(register_all)

    def _define(self, message: RegisterHandler) -> tuple[Offer, ActorClass]:
        if not (isinstance(message.ref, type) and issubclass(message.ref, pykka.Actor)):
            raise InvalidRequest(f"{message.ref!r:.80} is no class of an actor; derive it from ClusterActor or AsyncClusterActor")
        offer = Offer.of(message)
        definition = ActorClass(message.ref, message.args, message.kwargs, message.type, offer.calls)
        definition.use_hooks(offer.name, self._hooks)
        if error := definition.without_first_state():
            raise error
        return offer, definition

    def _do(self, step: Callable[[], object]) -> Any:
        """Run a step on the event loop, and then all that follows from it."""

        async def settled() -> object:
            self._scheduler.stuck.clear()
            result = step()
            if inspect.iscoroutine(result):
                result = await result
            await self._scheduler.settle()
            return result

        if (call := CURRENT_CALL.get()) is not None and call.is_open:
            raise InvalidRequest(f"{call.actor_class.__name__} uses the test's LocalActors in a call; use self.node.actor_named")
        with self._lock:
            if self._stopped:
                raise InvalidRequest("these LocalActors have stopped; use them inside their `with` block")
            result = self._loop.coroutines().run(settled(), lambda cancel: None)
            errors, self._node.errors = self._node.errors, []
        raise_all(errors)
        return result


class _Reply(LightFuture[T]):
    """The future of an ask. Only the test can resolve it, so `get` never blocks."""

    def __init__(self, source: LightFuture[T], explain: Callable[[], BaseException]) -> None:
        super().__init__()
        self._explain = explain
        source.pass_to(self)

    def get(self, *, timeout: float | None = None) -> T:
        if not self.done:
            raise self._explain()
        return super().get()


class _LocalAddress(ActorAddress[M_contra, R_co, S_co]):
    def __init__(self, actors: LocalActors, name: str | int | UUID, cls: type | None, key: Key | None) -> None:
        super().__init__(no_node, name, cls, 1.0, key)
        self._actors = actors

    def _begin(self, content: object, asks: bool, timeout: Any = None, message_id: object = None) -> LightFuture[Output]:
        mail = mail_of(self.name, content, self._message_id if message_id is None else message_id, self._cls, self.key)
        outcomes = self._actors._do(partial(self._post, mail._replace(asks=asks)))
        return _Reply(then(outcomes, self._reply_in), self._still_waits) if asks else succeeded()

    def _reply_in(self, outcomes: bytes) -> Output:
        (outcome,) = decode_outcomes(outcomes).values()
        if outcome is None:
            raise no_reply(self.name)
        if outcome.kind == "error":
            raise error_of(self.name, outcome)
        return outcome

    def _still_waits(self) -> BaseException:
        advice = "send the message with tell or submit, and call signal or advance before you read its reply"
        error: BaseException = self._actors._do(partial(self._actors._node.still_waits, Party(self.name, self.key), advice))
        return error

    def ask(self, /, *args: Any, **kwargs: Any) -> Any:
        reply = super().ask(*args, **kwargs)
        return _Reply(reply, self._still_waits) if isinstance(reply, LightFuture) else reply

    def submit(self, /, *args: Any, **kwargs: Any) -> Any:
        return _Reply(super().submit(*args, **kwargs), self._still_waits)

    async def _post(self, mail: Mail) -> LightFuture[bytes]:
        scheduler = self._actors._scheduler
        node = scheduler.node
        ticket = mail.ticket or number_key(next(node.numbers))
        node.send(self.name, mail._replace(ticket=ticket))
        scheduler.expect(self.name, self.key)
        outcomes = node.read("outcomes", pack(([ticket], 1)))
        await scheduler.settle()
        party = Party(self.name, self.key)
        if mail.asks and not outcomes.done and party in scheduler.stuck:
            # The test gets only the ask's timeout, since the ask may wait for several stuck callees, each with an error of its own.
            scheduler.forget_stuck_errors()
            return refused(too_late(party, scheduler.stuck[party]))
        return outcomes

    def cancel(self, *, message_id: str | UUID | None = None) -> CancelOutcome:
        command = CancelMessage(self.name, self.key, self._ticket_to_cancel(message_id))
        outcome: CancelOutcome = self._actors._do(partial(self._actors._scheduler.cancel, command))
        return outcome

    def signal(self, name: str, value: object, *, message_id: str | UUID | None = None, id: str | UUID = "") -> SignalOutcome:  # noqa: A002
        command = self._signal_command(name, value, message_id, id)
        outcome: SignalOutcome = self._actors._do(partial(self._actors._scheduler.signal, command))
        return outcome

    def waiting_for(self, *, message_id: str | UUID | None = None) -> list[CallWait]:
        message_id = self._message_id if message_id is None else message_id
        ticket = b"" if message_id is None else ticket_for("waiting_for", self.name, self.key, message_id)
        waits: list[CallWait] = self._actors._do(partial(self._actors._node.waits_of, Party(self.name, self.key), ticket))
        return waits

    def watch(self) -> Follower[Any]:
        return LocalFollower(self._actors._read, self._position())

    def shown(self, returns: object) -> Any:
        return next(self.watch_shown(returns))

    def watch_shown(self, returns: object) -> Follower[Any]:
        return LocalFollower(self._actors._read, self._shown_position(returns))

    def rows(self, rows: Rows[K, V]) -> RowReader[K, V]:
        return LocalRowReader(self._actors._read, Party(self.name, self.key), self._cls, rows)

    def state(self) -> S_co:
        return cast(S_co, read_state(self._cls, self._actors._do(partial(self._actors._node.state_of, Party(self.name, self.key)))))
