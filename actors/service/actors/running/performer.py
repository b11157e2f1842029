"""Performs the calls of one instance, and reports each ending to its turn.

Threads and coroutines share all of this but the waiting. The `Turn` is shared under a lock, which no call of the application holds. So
earlier effects are stored while a call hangs.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final

from opentelemetry.trace import SpanKind

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, describe
from coterie.actors.handler import Record
from coterie.actors.messages import DeadLetter
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.databases import FreshConnections, like_a_request
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.actors.encoding.failures import is_answer
from coterie.actors.service.actors.encoding.methods import MethodCall
from coterie.actors.service.actors.encoding.outputs import Enqueued, Sent, Tell, ask_of, letters_of, outputs_of
from coterie.actors.service.actors.inside.call import ActorCall
from coterie.actors.service.actors.running.engine import Engine
from coterie.actors.service.actors.running.instance import Instance, Work
from coterie.actors.service.actors.turns.asks import Aborted, Asked
from coterie.actors.service.actors.turns.turn import RETRY_PAUSE, Effects, Turn, seq_of
from coterie.actors.service.topics.function import SCOPES
from coterie.actors.state.actors.commands import MAILBOX, Message, Output
from coterie.actors.state.messages import DeliveryRules
from coterie.actors.told import Outcome, TellCollector
from coterie.actors.tracing import TRACING, attributes_of, context_of
from coterie.proto.record_batch import visible
from coterie.transport.limits import Repeats, not_logged
from coterie.transport.logs import Log

if TYPE_CHECKING:
    import asyncio

    from coterie.actors.service.actors.definition import ActorClass

LOG: Final = Log("coterie.actors")
TOLD_PAUSE: Final = 0.005  # seconds between a coroutine's checks of its publishes


class Performer:
    """Subclasses create `_turn` and `_instance`, and say what follows each change.

    Args:
        repeats: Limits the warnings of the class.
        lock: Guards the turn.
    """

    _turn: Turn

    def __init__(
        self, name: str, definition: ActorClass, engine: Engine, rules: DeliveryRules, repeats: Repeats, lock: threading.RLock
    ) -> None:
        self._name = name
        self._definition = definition
        self._engine = engine
        self._rules = rules
        self._repeats = repeats
        self._instance: Instance | None = None
        self._told = TellCollector()  # what the instance publishes through the supervisor itself
        self._lock = lock
        self._calling: asyncio.Task[object] | None = None  # during the call of a coroutine, until its cancellation is on its way
        self._cancellable = False  # during such a call. Only the event loop uses this

    # -- any thread -------------------------------------------------------------------------------------------------------------

    def _flush(self) -> None:
        """Follow a change of the turn, under the lock."""
        self._turn.flush()
        self.interrupt()

    def interrupt(self) -> None:
        """Cancel a coroutine that has lost its turn."""
        if self._turn.lost and (task := self._calling) is not None:
            self._calling = None
            with contextlib.suppress(RuntimeError):  # the loop is closed
                task.get_loop().call_soon_threadsafe(self._cancel, task)

    def _change(self, method: Callable[..., object], *args: object) -> None:
        with self._lock:
            method(*args)
            self._flush()

    def _when_done(self, future: LightFuture, then: Callable[[LightFuture], object]) -> None:
        future.on_done(partial(self._change, then, future))

    def _warn(self, kind: object, text: str, error: BaseException | None = None) -> None:
        if (held := self._repeats.held_back(kind)) is not None:
            LOG.warning("the actor %r %s%s", self._name, text, not_logged(held), exc_info=error)

    def _outputs(self, sent: Sent) -> list[Output]:
        """Encode what the actor sends, or else the dead letter for it."""
        try:
            return outputs_of(sent, self._rules)
        except (InvalidRequest, PayloadTooLarge) as error:
            if isinstance(sent, Enqueued) or (isinstance(sent, Tell) and isinstance(sent.message, MethodCall)):
                raise
            self._warn("unsendable", f"has sent something that becomes a dead letter: {describe(error)}")
            self._change(self._turn.note, describe(error))
            return letters_of(sent, error, self._name, self._engine.link.node, self._rules)

    def _ask(self, call: ActorCall, sent: Tell) -> Asked:
        asked = Asked(ask_of(sent), blocks=not self._definition.is_async)
        with self._lock:
            call.check_open("an actor's ask")  # under the lock, so the turn is still at this call
            asked.give_up = partial(self._change, self._turn.stop_waiting, asked)
            self._change(self._turn.ask, asked, call.has_message)
        return asked

    # -- calls ------------------------------------------------------------------------------------------------------------------

    def _call(self, instance: Instance, work: Work) -> tuple[object, Effects]:
        with FreshConnections():
            return instance.call(work)

    async def _acall(self, instance: Instance, work: Work) -> tuple[object, Effects]:
        """Call a coroutine. Raises `Aborted` if the turn or the event loop ends."""
        import asyncio

        task = asyncio.current_task()
        assert task is not None
        self._cancellable = True
        self._calling = task
        try:
            self._check_turn()  # after the assignment, since `_flush` reads it in another thread
            return await like_a_request(instance.acall(work, self._check_turn))
        except GeneratorExit:
            raise
        except BaseException:
            self._check_turn()
            raise
        finally:
            self._calling = None
            self._cancellable = False
            while task.uncancel():  # the task serves further calls
                pass

    def _cancel(self, task: asyncio.Task[object]) -> None:
        if self._cancellable:
            task.cancel()

    def _check_turn(self) -> None:
        if self._turn.lost or self._engine.loop.coroutines().is_closing():
            raise Aborted

    def _handle_stored(self, instance: Instance, message: Message) -> None:
        with self._failing(message), contextlib.ExitStack() as stack:
            stack.callback(self._await_told)
            record = self._enter(stack, message)
            stack.enter_context(FreshConnections(shared=bool(self._turn.key)))
            self._enter_scopes(stack, record)
            _, effects = instance.call(self._work(instance, message, record))
            stack.close()
            self._change(self._turn.succeeded, effects)

    async def _ahandle_stored(self, instance: Instance, message: Message) -> None:
        with self._failing(message):
            try:
                with contextlib.ExitStack() as stack:
                    record = self._enter(stack, message)
                    self._enter_scopes(stack, record)
                    _, effects = await self._acall(instance, self._work(instance, message, record))
            except Exception:
                await self._told_settled()
                raise
            await self._told_settled()
            self._change(self._turn.succeeded, effects)

    @contextlib.contextmanager
    def _failing(self, message: Message) -> Iterator[None]:
        """Report an error of the block as the failure of a message."""
        task = self._task()
        try:
            yield
        except BaseException as error:
            if isinstance(error, Aborted) or self._is_discarded(task, error):
                raise
            if not (message.asks and is_answer(error)):
                self._warn(type(error), f"failed on {message.topic or MAILBOX + self._name!r} seq {message.seq}: {describe(error)}", error)
            self._change(self._turn.failed, error)

    @contextlib.contextmanager
    def _stopping(self) -> Iterator[None]:
        task = self._task()
        try:
            yield
        except BaseException as error:
            if self._is_discarded(task, error):
                raise
            self._warn("hook", f"failed while it stopped: {describe(error)}", error)

    def _task(self) -> object:
        """Return the task that runs, if the actor has coroutines."""
        if not self._definition.is_async:
            return None
        import asyncio

        try:
            return asyncio.current_task()
        except RuntimeError:
            return None

    def _is_discarded(self, task: object, error: BaseException) -> bool:
        """Return whether a task's coroutine is being closed from outside.

        Otherwise a `GeneratorExit` is an error of the application, like any other.
        """
        return isinstance(error, GeneratorExit) and self._task() is not task

    def _enter(self, stack: contextlib.ExitStack, message: Message) -> Record:
        stack.enter_context(self._told)
        topic = message.topic or MAILBOX + self._name
        return Record(topic, seq_of(message), message.entry, message.time, self._turn.attempt, visible(message.headers))

    def _enter_scopes(self, stack: contextlib.ExitStack, record: Record) -> None:
        if TRACING.on:
            stack.enter_context(self._span(record))
        for scope in SCOPES:
            stack.enter_context(scope(self._name, record))

    def _await_told(self) -> None:
        while self._told_waits(RETRY_PAUSE):
            pass

    async def _told_settled(self) -> None:
        import asyncio

        try:
            while self._told_waits(0):
                await asyncio.sleep(TOLD_PAUSE)
        except asyncio.CancelledError:
            raise Aborted from None

    def _told_waits(self, seconds: float) -> bool:
        outcome = self._told.wait(seconds)
        if outcome is Outcome.LOST:
            self._change(self._turn.lose, "its node has stopped before a quorum had its publishes")
        return outcome is Outcome.WAITING and not self._turn.lost

    def _work(self, instance: Instance, message: Message, record: Record) -> Work:
        if message.topic == self._rules.letters:
            with IMPORTING:
                from coterie.actors.delivery.dead_letters import read_letter
            if (letter := read_letter(message.seq, message.time, [message.data, None, message.headers])) is not None:
                takes_it = self._definition.messages.lists(DeadLetter)
                return Work(partial(instance.actor.on_receive, letter) if takes_it else lambda: None, record)
        return instance.work_for(message.data or b"", message.headers, bool(message.topic), record, message.asks)

    def _span(self, record: Record) -> contextlib.AbstractContextManager[object]:
        parent = context_of(record.headers)
        place = {"coterie.actor": self._name, "coterie.seq": record.seq, "coterie.index": record.index, "coterie.attempt": record.attempt}
        attributes = attributes_of(self._engine.link.node, "receive", record.topic, "process", place)
        return TRACING.current(TRACING.start(f"actor {self._name}", SpanKind.CONSUMER, [parent] if parent else [], attributes))
