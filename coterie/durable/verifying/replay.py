"""Runs one attempt at a stored message, beside the worker that may have it.

The call has its own thread or task. The thread of `run` makes the reads and keeps the time, so it can give up on a call that hangs.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextvars import Context, ContextVar
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, Never, cast

from coterie.actors.deliberate import is_deliberate
from coterie.actors.errors import InvalidRequest, describe
from coterie.actors.host_process import forks
from coterie.actors.runtime import LightFuture, clock
from coterie.durable.call.call import ActorCall, WaitControls
from coterie.durable.call.call_rows import CallRows
from coterie.durable.definition import ActorClass, Offer
from coterie.durable.encoding.outputs import Sent
from coterie.durable.running.call_clock import CallClock
from coterie.durable.running.instance import Instance, Work
from coterie.durable.running.performer import Performer
from coterie.durable.turns.asks import Answers, Beginning
from coterie.durable.turns.dry_turn import DryTurn
from coterie.durable.turns.key_turn import Obstacle, RowRead
from coterie.durable.turns.surroundings import Surroundings
from coterie.sdk.holder import HolderPorts
from coterie.sdk.shared.number_checks import Numbers
from coterie.state.durable.journal_values import InputChanges
from coterie.state.durable.replies import GrantedKey
from coterie.state.durable.row_queries import RowRange
from coterie.state.messages import DeliveryRules, StateRead

UNWINDING: Final = 1.0  # A call that has its result gets this many seconds for its `finally` blocks and `on_stop`.
_CURRENT: Final[ContextVar[Replay | None]] = ContextVar("coterie_replay", default=None)

Read = Callable[[str, bytes], bytes]  # This function answers a query of the shared state.


class Result(NamedTuple):
    """The call would continue, unless one of the texts is set."""

    error: str = ""  # The call would stop with this error.
    unchecked: str = ""  # The replay could not tell, for this reason.
    changes: InputChanges | None = None  # A worker would store these changed inputs, and replay the call after `pause` seconds.
    pause: float = 0.0
    signals: frozenset[tuple[str, str]] = frozenset()  # See `DryTurn.checked_signals`.


def refuse_request() -> Never:
    """Keep the application from the cluster. Its current call can't be checked."""
    if (replay := _CURRENT.get()) is not None:
        replay.end(Result(unchecked="it uses the cluster outside a step"))
    raise InvalidRequest("`coterie actors verify` lets no cluster object start or send; start it in a function, and not at the import")


class _ClosedLink:
    """Takes the place of the link behind `self.node`."""

    node = "verify"

    def tell(self, message: object) -> None:
        """Drop a request whose answer the call doesn't need."""

    def ask(self, message: object, **_: object) -> Never:
        refuse_request()


class _DryTenure:
    """The part of a `Tenure` that a `Performer` needs for the waits of a call."""

    def __init__(self, offer: Offer, definition: ActorClass) -> None:
        self.offer = offer
        self.definition = definition
        self.rules = definition.options.applied_to(DeliveryRules())
        self.clock = CallClock()
        self.engine = SimpleNamespace(link=_ClosedLink())
        self.mutex = threading.Condition()

    def change(self, function: Callable[..., object], *args: object) -> None:
        with self.mutex:
            function(*args)
            self.mutex.notify_all()

    def change_call(self, _: object, function: Callable[..., object], *args: object) -> None:
        self.change(function, *args)

    def follow_loss(self) -> None:
        """Do nothing, since there is no lock to lose."""

    def warn(self, *_: object) -> None:
        """Do nothing, since only the result of a replay counts."""


class Replay(Performer):
    """Call `run` once.

    Args:
        stored: The state, and the message.
        loop: A running event loop, for an async class.
    """

    _turn: DryTurn

    def __init__(self, offer: Offer, definition: ActorClass, stored: GrantedKey, read: Read, loop: asyncio.AbstractEventLoop) -> None:
        self._dry = _DryTenure(offer, definition)
        super().__init__(cast(Any, self._dry))
        self._read = read
        self._loop = loop
        self._reads: deque[tuple[StateRead, LightFuture[bytes]]] = deque()
        self._result: Result | None = None
        self._has_ended = threading.Event()
        ports = HolderPorts(clock.now, self._request, lambda answer, then: answer.on_done(partial(then, answer)))
        options = definition.options
        around = Surroundings(offer.name, _ClosedLink.node, self._dry.rules, ports, timeout=options.timeout or 0.0, unfit=options.unfit)
        self._answers = Answers(offer.name, ports)
        self._turn = DryTurn(around, self._answers, stored)

    # -- the thread of `run` ----------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> Result:
        """Replay the call for up to so long. Raises the errors of `read`."""
        until = clock.now() + seconds
        turn = self._turn
        try:
            self._serve(lambda: turn.has_message or bool(turn.ending), until)
            if not turn.has_message:
                return Result(unchecked="its journal could not be read")
            self._dry.change(turn.take)
            if self._definition.is_async:
                asyncio.run_coroutine_threadsafe(self._arun(), self._loop)
            else:
                forks.own_thread("coterie/verify", partial(Context().run, self._run)).start()
            self._serve(lambda: self._result is not None, until)
            self.end(Result(unchecked=f"its replay has not ended within {seconds:g} s"))
        finally:
            self._dry.change(turn.lose, "its replay has ended")
            if self._task is not None:
                self._loop.call_soon_threadsafe(self._cancel, self._task)
        self._has_ended.wait(UNWINDING)
        assert self._result is not None
        return self._result

    def _serve(self, is_done: Callable[[], bool], until: float) -> None:
        turn = self._turn
        while clock.now() < until:
            with self._dry.mutex:
                turn.flush()
                self._answers.flush()
                if turn.must_drop_call:
                    self.end(Result())
                if is_done():
                    return
                if not self._reads:
                    self._dry.mutex.wait(max(0.0, min(turn.wake_at, self._answers.wake_at, until) - clock.now()))
                    continue
                query, answer = self._reads.popleft()
            self._dry.change(answer.set, self._read(query.op, query.data))

    def _request(self, query: object) -> LightFuture[bytes]:
        assert isinstance(query, StateRead)
        answer: LightFuture[bytes] = LightFuture()
        self._reads.append((query, answer))
        return answer

    def end(self, result: Result) -> None:
        """Set the result, unless there is one. Any thread may call this."""
        with self._dry.mutex:
            self._result = self._result or result._replace(signals=frozenset(self._turn.checked_signals))
            self._dry.mutex.notify_all()

    # -- the call ---------------------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        with self._judged():
            instance = self._create()
            instance.call(instance.start)
            with self._message_work(instance) as work:
                instance.call(work, self._turn.check_attempt)
        with self._unwinding():
            if self._instance is not None:
                self._instance.stop()

    async def _arun(self) -> None:
        self._task = asyncio.current_task()
        self._cancellable = True
        with self._judged():
            instance = self._create()
            await instance.acall(instance.start)
            with self._message_work(instance) as work:
                await instance.acall(work, self._turn.check_attempt)
        self._cancellable = False
        with self._unwinding():
            if self._instance is not None:
                await cast(Any, self._instance.stop())

    def _create(self) -> Instance:
        _CURRENT.set(self)
        turn = self._turn
        link = self._tenure.engine.link
        self._instance = Instance(self._definition, turn.state, 0, lambda: link, self._send, turn.key, self, self if turn.key else None)
        return self._instance

    @contextlib.contextmanager
    def _message_work(self, instance: Instance) -> Iterator[Work]:
        message = self._turn.current
        assert message is not None
        with self._attempt_at(message):
            yield self._work(instance, message, self._record_of(message))

    @contextlib.contextmanager
    def _judged(self) -> Iterator[None]:
        try:
            yield
        except BaseException as error:  # noqa: BLE001 - Even a `SystemExit` fails only its message.
            with self._dry.mutex:
                self.end(self._result_for(error))
        else:
            self.end(Result())

    def _result_for(self, error: BaseException) -> Result:
        turn = self._turn
        if (waits := turn.message_waits) is not None and waits.must_replay:
            return Result(changes=turn.unconfirmed_changes, pause=waits.replay_pause)
        if turn.must_drop_call:
            return Result()
        error = turn.failure_for(error)
        # A deliberate error after the whole path ends the message, as its method wants.
        return Result() if is_deliberate(error) else Result(error=describe(error))

    @contextlib.contextmanager
    def _unwinding(self) -> Iterator[None]:
        with contextlib.suppress(Exception):  # A worker only logs the error of `on_stop`.
            yield
        self._has_ended.set()

    # -- what differs from a worker ---------------------------------------------------------------------------------------------

    def begin_wait(self, call: ActorCall, wait: Beginning) -> WaitControls:
        if not call.has_message:
            self.end(Result(unchecked="its on_start asks another actor"))
            refuse_request()
        return super().begin_wait(call, wait)

    @property
    def _is_loop_closing(self) -> bool:
        return False

    @property
    def has_format_15(self) -> bool:
        return True

    @property
    def runs_tasks(self) -> bool:
        return True  # No step begins here, and a worker stores the inputs of a task in this form.

    def _send(self, sent: Sent) -> None:
        if self._instance is not None:
            self._instance.send(self._outputs(sent))

    def prepare_broadcast(self, name: str, data: bytes, message: object) -> Callable[[], object]:
        return lambda: None

    def check_numbers(self, numbers: Numbers) -> None:
        """Do nothing, since that check may store the numbers."""

    @property
    def stored_rows(self) -> DryTurn:
        return self._turn

    def read_rows(self, call: CallRows, wanted: RowRange) -> RowRead:
        read: RowRead = LightFuture()
        self._dry.change(self._turn.read_rows, wanted, read)
        return read

    def stop_for_row(self, call: CallRows, error: Exception) -> RowRead:
        self.end(Result(error=describe(error)))
        read: RowRead = LightFuture()
        self._dry.change(self._turn.obstruct, Obstacle("park", describe(error)), read)
        return read
