"""The instance of one key in this process, for one grant after the other."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial
from time import perf_counter

import pykka

from coterie.actors.errors import InvalidRequest, describe
from coterie.actors.runtime import LightFuture
from coterie.durable.call.attributes import has_own_attributes
from coterie.durable.call.call_rows import CallRows
from coterie.durable.encoding.outputs import Sent
from coterie.durable.encoding.state import NoFirstState
from coterie.durable.running.call_names import of_key
from coterie.durable.running.contexts import in_context
from coterie.durable.running.instance import Instance, UnreadableState
from coterie.durable.running.performer import Performer
from coterie.durable.running.tenure import Tenure
from coterie.durable.turns.asks import Abandoned, Aborted
from coterie.durable.turns.key_turn import KeyTurn, Obstacle, RowRead
from coterie.state.durable.messages import Message
from coterie.state.durable.row_queries import RowRange


class _Declined(Aborted):
    """This process can't handle the key's next message, and has ended the turn."""


class Activation(Performer):
    """Call `begin` for each turn, and then `run` or `arun`.

    Each call and each hook gets context variables of its own, since the next one may run in another process.
    """

    _turn: KeyTurn

    def __init__(self, tenure: Tenure) -> None:
        super().__init__(tenure)
        # This field holds a retired instance whose `on_stop` must run before the next instance starts.
        self._outdated: Instance | None = None

    def has_state(self, version: int) -> bool:
        """Return whether its instance has exactly this stored state."""
        turn = self._turn
        return self._instance is not None and turn.confirmed and turn.version == version and turn.ending != "delete"

    @property
    def has_own_attributes(self) -> bool:
        """Whether its instance has more than a new one would, such as a cached client."""
        return self._instance is not None and has_own_attributes(self._instance.actor)

    def begin(self, turn: KeyTurn) -> None:
        if self._instance is not None and not self.has_state(turn.version):
            self.retire_instance()
        self._turn = turn

    def _send(self, sent: Sent) -> None:
        if self._instance is None or not self._instance.send(self._outputs(sent)):
            raise InvalidRequest(
                f"a key of {self._name!r} sends only inside a call, since another process may run it at any other time; "
                "await the sender in the call, start a thread with asyncio.to_thread, or set a timer"
            )

    # -- rows, in any thread ----------------------------------------------------------------------------------------------------

    @property
    def stored_rows(self) -> KeyTurn:
        return self._turn

    def read_rows(self, call: CallRows, wanted: RowRange) -> RowRead:
        return self._begin_read(call, partial(self._turn.read_rows, wanted))

    def stop_for_row(self, call: CallRows, error: Exception) -> RowRead:
        """Leave the key to another process, or let it wait for a deploy."""
        obstacle = Obstacle("decline", "")
        if self._turn.is_last_resort:
            obstacle = Obstacle("park", describe(error))
            self._keep_for_test(error, self._turn.current, perf_counter())
            self._warn("row", f"can't read a row{of_key(self._turn.key)}, whose messages wait: {error}", error.__cause__)
        return self._begin_read(call, partial(self._turn.obstruct, obstacle))

    def _begin_read(self, call: CallRows, begin: Callable[[RowRead], object]) -> RowRead:
        read: RowRead = LightFuture()
        with self._tenure.mutex:
            call.check_open()  # The check runs under the mutex, so the turn can't move on to another call before the read begins.
            self._tenure.change(begin, read)
        return read

    # -- threads ----------------------------------------------------------------------------------------------------------------

    def run(self) -> None:
        try:
            self._stop_outdated()
            while (message := self._next()) is not None:
                if self._instance is None:
                    Context().run(self._start, message)
                if self._instance is not None:
                    Context().run(self._handle_stored, self._instance, message)
        except _Declined, Abandoned:  # The message stays in the mailbox, and `KeyWorker.done` gives the key back to the cluster.
            self._stop_outdated()

    def _start(self, message: Message) -> None:
        began = perf_counter()
        try:
            with self._scope():
                instance = self._create()
                if self._has_hook("on_start"):
                    self._tenure.change(self._turn.started, instance.call(instance.start)[1])
        except BaseException as error:  # noqa: BLE001 - Any error during the start fails the message.
            self._failed_to_start(message, error, began)
            self._stop_outdated()

    def stop(self) -> None:
        self.retire_instance()
        self._stop_outdated()

    def _stop_outdated(self) -> None:
        if self._outdated is not None:
            Context().run(self._call_on_stop, self._outdated)

    def _call_on_stop(self, instance: Instance) -> None:
        self._outdated = None
        with self._stopping(), self._scope():
            instance.stop()

    # -- coroutines. The task's own context has only coterie's variables ----------------------------------------------------------

    async def arun(self) -> None:
        self._task = asyncio.current_task()
        try:
            if self._outdated is not None:
                await self._astop_outdated()
            while (message := self._next()) is not None:
                if self._instance is None:
                    await in_context(copy_context(), self._astart(message))
                if self._instance is not None:
                    await in_context(copy_context(), self._ahandle_stored(self._instance, message))
        except _Declined, Abandoned:
            await self._astop_outdated()
        self._task = None

    async def _astart(self, message: Message) -> None:
        began = perf_counter()
        try:
            with self._scope():
                instance = self._create()
                if self._has_hook("on_start"):
                    self._tenure.change(self._turn.started, (await self._acall(instance, instance.start))[1])
        except BaseException as error:  # noqa: BLE001 - Any error during the start fails the message.
            self._failed_to_start(message, error, began)
            await self._astop_outdated()

    async def astop(self) -> None:
        self._task = asyncio.current_task()
        self.retire_instance()
        await self._astop_outdated()

    async def _astop_outdated(self) -> None:
        if self._outdated is not None:
            await in_context(copy_context(), self._acall_on_stop(self._outdated))

    async def _acall_on_stop(self, instance: Instance) -> None:
        self._outdated = None
        with self._stopping(), self._scope():
            if inspect.isawaitable(result := instance.stop()):
                await result

    # -- both -------------------------------------------------------------------------------------------------------------------

    def _has_hook(self, name: str) -> bool:
        return getattr(self._definition.cls, name) is not getattr(pykka.Actor, name)

    def retire_instance(self) -> None:
        if self._instance is not None and self._has_hook("on_stop"):
            self._outdated = self._instance
        self._instance = None

    def _next(self) -> Message | None:
        with self._tenure.mutex:
            self._tenure.follow_loss()
            turn = self._turn
            if not (turn.accepts and turn.has_message):
                return None
            if self._instance is not None:
                self._definition.assign(self._instance.actor, "token", turn.token)
            return turn.take()

    def _create(self) -> Instance:
        turn = self._turn
        self._instance = Instance(self._definition, turn.state, turn.token, self._tenure.get_link, self._send, turn.key, self, self)
        return self._instance

    def _failed_to_start(self, message: Message, error: BaseException, began: float) -> None:
        # A state that can't be loaded or created is no fault of the message, so the message waits instead of failing.
        if self._instance is None and isinstance(error, (UnreadableState, NoFirstState)):
            self._turn.needs_state = isinstance(error, NoFirstState)
            self._decline()
            self._keep_for_test(error, message, began)
            # The log shows why the state is unreadable, for example a bug in `migrate_state`.
            cause = None if self._turn.needs_state else error.__cause__
            self._warn("state", f"can't read the state{of_key(self._turn.key)}, whose messages wait: {error}", cause)
            self._tenure.change(self._turn.give_back, "park", describe(error))
            raise _Declined from None
        self.retire_instance()
        self._failed(message, error, began)

    def _decline(self) -> None:
        if not self._turn.is_last_resort:
            self._tenure.change(self._turn.give_back, "decline")
            raise _Declined from None
