"""Connects a named actor or one key to its turns on a `LocalNode`.

It has no thread. Its user runs `create`, `call` and the hooks where they belong, and all else in one place.
"""

from __future__ import annotations

import asyncio
import copy
import inspect
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import Context
from functools import partial
from typing import Any, Final, NamedTuple, Never

import msgpack

from coterie.actors.errors import CoterieError, InvalidRequest
from coterie.actors.handler import Record
from coterie.actors.messages import Applied, Publish, PublishMany
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.durable.call.call import ActorCall, WaitControls
from coterie.durable.call.call_rows import CallRows, StoredRows
from coterie.durable.definition import ActorClass
from coterie.durable.encoding.failures import reply_for
from coterie.durable.encoding.outputs import Sent, outputs_of
from coterie.durable.running.instance import Instance, Work
from coterie.durable.testing.local_node import NAME, RULES, LocalNode, without_margin
from coterie.durable.turns.asks import Answers, Asked, AttemptEnded, Beginning, StepResult
from coterie.durable.turns.commits import BATCH_TIME
from coterie.durable.turns.key_turn import KeyTurn, RowRead
from coterie.durable.turns.named_turn import NamedTurn
from coterie.durable.turns.replay_order import ORDER_WAIT
from coterie.durable.turns.turn import CallPhase, Effects, Surroundings, Turn
from coterie.proto.record_batch import visible
from coterie.sdk.holder import HolderPorts
from coterie.state.durable.asks import Party
from coterie.state.durable.cancels import cancels_for
from coterie.state.durable.commands import KEYS, MAILBOX, UNTIL_RETRY, Identity, Message, Output, RowChanges, Shelf, decode_actor
from coterie.state.durable.key_queries import needs_retry
from coterie.state.durable.repairs import CancelMessage, CancelOutcome, RetryActor, id_of_message
from coterie.state.durable.row_queries import RowRange
from coterie.state.durable.tombstones import removed_at
from coterie.state.messages import FetchMessages, StateRead
from coterie.transport.interruptions import ignoring_errors

MAX_ATTEMPTS: Final = 10  # at one message with `finish`, after which the test gets its error
ROUNDING: Final = 1e-6  # seconds by which a sum of times may fall short
REPEAT_SLACK: Final = 0.1  # seconds that a repeat may pause, beyond twice the time of its first attempt


class _CommittedRows(NamedTuple):
    shelves: dict[str, Shelf]
    row_changes: dict[str, RowChanges]


class LocalRunner:
    """Makes the calls of one instance, and keeps their outcomes.

    A call begins with `take`, `begin_start` or `turn.begin`, and ends with `commit`, `fail` or `hand_over`.

    Args:
        route: Gets each committed output, with the value of a record or else its `Sent`. Returns whether the node gets it too.
    """

    def __init__(self, node: LocalNode, party: Party, definition: ActorClass, route: Callable[[Output, Any], bool]) -> None:
        self._node = node
        self.clock = node.clock
        self.party = party
        self.definition = definition
        self._route = route
        self.instance: Instance | None = None
        self.turn: Turn | None = None  # a key has one only while it has mail
        self._context = Context()
        self._values: dict[int, object] = {}  # for `route`, by the id of each output of the current call
        self._skipped = 0.0  # seconds by which the clock of its turns is ahead of `advance`
        ports = HolderPorts(lambda: self._now, self._request, self._when_done)
        finish = definition.options.finish
        rules = definition.options.applied_to(RULES) if finish else RULES
        self._around = Surroundings(
            party.actor,
            NAME,
            rules,
            ports,
            alert=self._alert,
            limits_asks=False,
            finish=finish,
            unfit=definition.options.unfit,
            has_format_13=lambda: True,
        )
        self._answers = Answers(party.actor, self._around.ports)  # of a key
        self._has_batch = False  # likewise
        self._fetch: LightFuture[bytes] = LightFuture()  # of a named actor
        self._callbacks: deque[Callable[[], object]] = deque()  # of answered requests. They wait for `flush`
        self._lock = threading.RLock()  # a call may run steps in several threads
        self._task: asyncio.Task[object] | None = None  # during the call of a coroutine
        self._waking: asyncio.Task[None] | None = None
        self._began = 0.0  # the latest call, in real time
        self._patience = 0.0  # the real seconds that stand for ORDER_WAIT
        self._takeovers = 0
        self._unreadable: Exception | None = None  # why a row would stop the key at its current call
        self.must_repeat = False  # `hand_over` must end the call, since it has passed the point of `repeat_after`, or its callee is stuck
        self.stuck: BaseException | None = None  # the error of the latest attempt, if no further one follows at once
        self.gives_up_at: int | None = None  # the `LocalNode.passed` at which a wait of its stuck message raises `GaveUp`
        self.needs_operator = False  # its first message must never run again
        self.stored: bytes | None = None  # the state. The node lacks the one with which a `LocalActor` starts

    @property
    def _now(self) -> float:
        return self._skipped + self._node.passed / 1e9

    # -- where the actor runs ---------------------------------------------------------------------------------------------------

    @property
    def context(self) -> Context:
        """The context variables for the next call or hook."""
        return Context() if self.party.key else self._context

    def create(self, stored: bytes | None) -> Instance:
        token = self._node.tokens[self.party.actor] if self.turn is None else self.turn.token
        self.stored = stored
        send = partial(self._send, self._takeovers)
        rows = self if self.party.key else None
        self.instance = Instance(self.definition, stored, token, no_node, send, key=self.party.key, keeper=self, rows=rows)
        return self.instance

    def call(self, work: Work) -> object:
        assert self.instance is not None
        self._values.clear()
        self._unreadable = None
        self.gives_up_at = None
        self._began = time.monotonic()
        return self._acall(self.instance, work) if self.definition.is_async else self.instance.call(work, self._check_attempt)

    def _check_attempt(self) -> None:
        if self._unreadable is not None:
            raise self._unreadable
        if self.turn is not None:
            self.turn.check_attempt()

    async def _acall(self, instance: Instance, work: Work) -> object:
        self._task = asyncio.current_task()
        try:
            return await instance.acall(work, self._check_attempt)
        finally:
            self._task = None
            self._plan_wake()

    def begin_wait(self, call: ActorCall, wait: Beginning) -> WaitControls:
        if isinstance(wait, Asked):
            self._prepare_ask(wait)
        turn = self.turn  # before the check, so that it is the turn of this call
        call.check_open(wait.description)
        assert turn is not None
        assert self.instance is not None
        self.instance.admit_work(call, turn.has_begun_work)
        self._soon(self._change, self._begin_wait, turn, call, wait)
        return WaitControls(
            give_up=partial(self._soon, self._change, turn.stop_waiting, wait),
            end_step=partial(self._soon, self._change, self._end_step, turn, call),
            report=partial(self._soon, self._change, turn.note_event, wait),
        )

    @property
    def stored_rows(self) -> StoredRows:
        if isinstance(self.turn, KeyTurn):
            return self.turn
        return _CommittedRows(self._node.read_rows(self.party, RowRange("")).shelves, {})  # a `LocalActor` starts its key without a turn

    def read_rows(self, call: CallRows, wanted: RowRange) -> RowRead:
        read: RowRead = LightFuture()
        self._soon(read.settle, partial(self._node.read_rows, self.party, wanted))
        return read

    def stop_for_row(self, call: CallRows, error: Exception) -> RowRead:
        self._unreadable = error
        return succeeded(AttemptEnded(str(error)))

    def _prepare_ask(self, asked: Asked) -> None:
        raise InvalidRequest(f"a LocalActor is alone, so it can't ask the actor {asked.ask.actor!r}; test both in one LocalActors")

    def time_of_call(self) -> int:
        return self.clock.time_of(None if self.turn is None else self.turn.current)

    def has_format_11(self) -> bool:
        return True

    def prepare_broadcast(self, name: str, data: bytes, message: object) -> Callable[[], object]:
        return partial(self._node.broadcasts.append, (name, copy.deepcopy(message)))

    def identify(self) -> str:
        assert self.turn is not None and self.turn.current is not None
        return repr((*self.party, str(Identity.of(self.turn.current)._replace(is_kept=False))))

    def _send(self, takeovers: int, sent: Sent) -> None:
        if takeovers != self._takeovers:  # a task has outlived the instance that has lost its turn
            return
        outputs = outputs_of(sent, RULES)
        sent = copy.deepcopy(sent)  # it may be a part of the state, which changes later
        values = sent.data if isinstance(sent, PublishMany) else [sent.data if isinstance(sent, Publish) else sent]
        self._values.update(zip(map(id, outputs), values, strict=True))
        if self.instance is not None and self.instance.send(outputs):
            return
        if self.party.key:
            raise InvalidRequest("a key can send only inside a call; from a thread, start it with asyncio.to_thread")
        if self.instance is not None and not self.instance.actor.actor_stopped.is_set():
            self._send_alone(zip(outputs, values, strict=True))

    def _send_alone(self, sent: Iterable[tuple[Output, object]]) -> None:
        self._routed(sent)

    def _routed(self, sent: Iterable[tuple[Output, object]]) -> list[Output]:
        self._node.entry += 1
        return [without_margin(output) for output, value in sent if self._route(output, value)]

    # -- asks and steps ---------------------------------------------------------------------------------------------------------

    def _soon(self, function: Callable[..., object], *args: object) -> None:
        """Call a function where it may use the node."""
        with self._lock:
            function(*args)

    def _change(self, function: Callable[..., object], *args: object) -> None:
        function(*args)
        if self._is_calling:  # a step may outlive its call
            self.flush()

    @property
    def _is_calling(self) -> bool:
        return self.turn is not None and self.turn.call is not CallPhase.IDLE

    def _begin_wait(self, turn: Turn, call: ActorCall, wait: Beginning) -> None:
        try:
            call.check_open(wait.description)
            assert self.instance is not None
            if self.must_repeat:
                self._lose(turn)
            generated = self.instance.take_generated()
            self.stored = generated or self.stored
            self._node.entry += 1
            turn.ask(wait, call.has_message, generated)
        except CoterieError as error:
            wait.resolve(error)

    def _end_step(self, turn: Turn, call: ActorCall, wait: StepResult, result: Output | None) -> None:
        turn.end_step(wait, result)
        if wait.is_open:  # the turn has accepted it
            self._completed(call, wait.start)

    def _completed(self, call: ActorCall, wait: Beginning) -> None:
        if call.has_message and self._is_calling and self._node.repeats.is_point(wait):
            self.must_repeat = True
        message = self.turn.current if self.turn is not None and call.has_message else None
        if message is not None and not message.topic and self._around.finish and self._node.cancels.is_point(wait):
            self._callbacks.append(partial(self._cancel_call, message))  # the turn is in the middle of a change

    def _cancel_call(self, message: Message) -> None:
        self._node.cancel(CancelMessage(*self.party, message=id_of_message(message)))
        self._pass_on_cancels()

    def _pass_on_cancels(self) -> None:
        name, key = self.party
        for cancels in cancels_for(self._node.table, name, KEYS + name, 0):
            if cancels.key == key and self.turn is not None:
                self.turn.take_cancels(cancels)

    def cancel(self, command: CancelMessage) -> tuple[CancelOutcome, bool]:
        """Cancel a message between two calls. Also returns whether it was holding up all."""
        table = self._node.table
        with self._lock:
            outcome = self._node.cancel(command)
            first = table.first_mail(self.party)
            is_freed = first is not None and (bool(removed_at(first)) or table.journals.is_cancel_pending(self.party, Identity.of(first)))
            if is_freed:
                self.needs_operator = False
                self.stuck = self.gives_up_at = None
            if isinstance(self.turn, KeyTurn):
                self.turn.give_back()
            self._pass_on_cancels()
            self.flush()
        return outcome, is_freed

    def _note_deadline(self, turn: Turn) -> None:
        """Call this before an attempt ends without ending its message."""
        if turn.longest_pause < math.inf:
            milliseconds = math.ceil(round(turn.longest_pause * 1000, 1))
            self.gives_up_at = self._node.passed + max(1, milliseconds) * 1_000_000

    def _lose(self, turn: Turn) -> None:
        if (task := self._task) is not None and not turn.lost:  # as in a cluster. The call may end before that
            task.get_loop().call_soon_threadsafe(lambda: self._task is task and task.cancel())
        self._note_deadline(turn)
        turn.lose("the test runs its message again")

    def _plan_wake(self) -> None:
        """Shorten the pauses in which a turn keeps outcomes from a coroutine."""
        if self._waking is not None:
            self._waking.cancel()
            self._waking = None
        if self._task is None or self.turn is None or (moment := self.turn.wake_at) == math.inf:
            return
        if moment == self.turn.give_up_at:
            self._waking = asyncio.create_task(self._give_up(moment), context=Context())
        elif moment <= self._now + ORDER_WAIT:
            # An extension has real seconds. In a longer pause, a call that polls a row would always earn the next one.
            seconds = moment - self._now if moment == self.turn.extended_until else self._patience
            self._waking = asyncio.create_task(self._wake(moment, seconds), context=Context())

    async def _give_up(self, moment: float) -> None:
        await asyncio.sleep(moment - self._now)  # in real seconds, since the test can't call `advance` during a call
        self._skip_to(moment)

    async def _wake(self, moment: float, seconds: float) -> None:
        cancelled = threading.Event()
        try:
            await asyncio.to_thread(cancelled.wait, seconds)  # the test may have frozen the clock of the event loop
        finally:
            cancelled.set()
        self._skip_to(moment)

    def _skip_to(self, moment: float) -> None:
        with self._lock:
            self._skipped += max(0.0, moment - self._now) + ROUNDING
            self.flush()

    # -- calls ------------------------------------------------------------------------------------------------------------------

    def begin_start(self) -> None:
        """Begin the call of `on_start`. That of a key is a part of its message's call."""
        if self.party.key:
            return
        name = self.party.actor
        if self.turn is not None:
            self._node.lock(name)
        record, _ = decode_actor(self._node.query("actor", name))
        assert record is not None
        record.fruitless = 0  # no process has died, so no message is a suspect
        self._context = Context()
        self.turn = NamedTurn(self._around, record, self._node.tokens[name], "*")  # with topics, it sends `FetchMessages`
        self.turn.begin()

    def take(self, entry: int) -> Message | None:
        """Begin the call for the first message, unless that is later than this entry."""
        while self.turn is None and (granted := self._node.take_grant(self.party)):
            self.turn = KeyTurn(self._around, self._answers, granted, self)
            if self.instance is not None:
                self.instance.actor.token = granted.token
            self.flush()  # it may have to read a journal, or end because it has only removed messages
        if isinstance(self.turn, NamedTurn) and not self.turn.has_message:
            self._fetch.set(self._node.fetch(self.party.actor))
            self.flush()
        if self.turn is not None and self.turn.has_message and self.turn.take().entry > entry:
            self.turn.drop_call()
        return None if self.turn is None else self.turn.current

    def work_for(self, message: Message) -> Work:
        assert self.instance is not None
        topic = message.topic or MAILBOX + self.party.actor
        attempt = 1 if self.turn is None else self.turn.attempt
        record = Record(topic, message.seq, message.entry, time.time() + self._node.passed / 1e9, attempt, visible(message.headers))
        return self.instance.work_for(message.data or b"", message.headers, bool(message.topic), record, message.asks)

    def commit(self, effects: Effects, starts: bool = False) -> None:
        effects = effects._replace(outputs=self._routed((each, self._values[id(each)]) for each in effects.outputs))
        if self.turn is None:  # a `LocalActor` starts its key without a turn
            for send in effects.broadcasts:
                send()
        for change in effects.timers:
            self._node.ranks[*self.party, change.name] = next(self._node.numbers)
            self._node.origins[*self.party, change.name] = self.clock.origin_of(change)
        self.stored = effects.state or self.stored
        with self._lock:
            if isinstance(self.turn, KeyTurn) and starts:
                self.turn.started(effects)
            elif self.turn is not None:  # a `LocalActor` starts its key without a message
                if self.turn.current is not None and self.turn.current.topic:
                    self._node.records[self.party.actor].popleft()
                self.turn.succeeded(effects)
            self.flush()

    def hand_over(self) -> None:
        """Drop a call and its turn. A new instance must take the message."""
        assert self.turn is not None
        with self._lock:
            self._lose(self.turn)
            self.turn.drop_call()
            if isinstance(self.turn, KeyTurn):
                self.turn.give_back()
            self.flush()
        self.must_repeat = False
        self._takeovers += 1
        self._patience = min(ORDER_WAIT, REPEAT_SLACK + 2 * (time.monotonic() - self._began))

    def failure_for(self, error: BaseException) -> BaseException:
        """Return the error with which a call fails that has raised this one."""
        unreadable, self._unreadable = self._unreadable, None
        return unreadable or (error if self.turn is None else self.turn.failure or error)

    def fail(self, error: BaseException) -> bool:
        """End a call that has had no effect. Returns whether its message keeps its place.

        That needs `finish`. The message may then run again at once, unless it is `stuck`.
        """
        turn = self.turn
        message = None if turn is None else turn.current
        if turn is None or message is None or not self._around.finish or not isinstance(error, Exception):  # such as `pytest.fail`
            self.commit(Effects(reply=reply_for(error) if message is not None and message.asks else None))
            return False
        with self._lock:
            attempt = turn.attempt
            known = len(self._node.errors)
            self._node.entry += 1
            self._note_deadline(turn)
            turn.failed(error)
            keeps_place = turn.attempt > attempt
            if message.topic and not keeps_place:
                self._node.records[self.party.actor].popleft()
            self.flush()
            del self._node.errors[known:]  # its dead letter, since the test gets the error itself
            if keeps_place:
                self._end_pause()
                self.stuck = self._explained(error, attempt) if self.needs_operator or attempt % MAX_ATTEMPTS == 0 else None
        return keeps_place

    def _end_pause(self) -> None:
        name, key = self.party
        table = self._node.table
        retry = table[name].retry
        self.needs_operator = needs_retry(table.keyed[name].rows.head(key)) if key else retry is not None and retry.pause >= UNTIL_RETRY
        self._node.do(RetryActor(name, key))
        if isinstance(self.turn, NamedTurn):
            self.turn.obey(table[name])
            self.flush()

    def _explained(self, error: Exception, attempts: int) -> Exception:
        if self.needs_operator:
            text = "in a cluster, its message would wait for `coterie actors retry`, since the result of a step can't be stored"
        else:
            text = f"its message has failed {attempts} times, and keeps its place; remove the cause, and call advance(0)"
            text += "" if self.gives_up_at is None else ", or advance to the end of its give_up_after"
        with ignoring_errors():  # its class may be frozen
            error.add_note(f"the actor {self.party} has finish=True, and is stuck: {text}")
        return error

    def flush(self) -> None:
        """Store all that the turn has, and give it the answers of the node."""
        self._store()
        while self._callbacks:
            self._callbacks.popleft()()
            self._store()
        self._plan_wake()

    def _store(self) -> None:
        turn = self.turn
        if isinstance(turn, NamedTurn) and not self._is_calling and self._now < turn.store_at < math.inf:
            self._skipped += BATCH_TIME + ROUNDING  # so that no batch waits for further messages
        if turn is not None:
            turn.flush()
        while isinstance(turn, KeyTurn) and self._has_batch:
            self._has_batch = False
            step, _ = turn.next_commit()
            self._node.store_keys(self.party.actor, step)
            turn.stored(step)
            self.turn = None if step.ending else turn
        self._answers.flush()

    # -- for the turns ----------------------------------------------------------------------------------------------------------

    def _request(self, request: Any) -> LightFuture:
        if isinstance(request, FetchMessages):
            self._fetch = LightFuture()  # `take` answers it
            return self._fetch
        if isinstance(request, StateRead):
            return self._node.read(request.op, request.data)
        (command,) = msgpack.unpackb(request.data)
        return succeeded(Applied(0, self._node.apply(*command)))

    def _when_done(self, answer: LightFuture, callback: Callable[[LightFuture], object]) -> None:
        answer.on_done(partial(self._callbacks.append, partial(callback, answer)))

    def _alert(self, text: str, key: str) -> None:
        self._node.repeats.faults.append(f"the actor {self.party} {text}")

    def collect(self, turn: KeyTurn) -> None:
        self._has_batch = True

    def follow(self, turn: KeyTurn) -> None:
        if turn.may_resume:
            turn.resume()

    def has_room_for(self, message: Message) -> bool:
        return True


async def awaited(function: Callable[[], object]) -> object:
    result = function()
    return await result if inspect.isawaitable(result) else result


def no_node() -> Never:
    raise InvalidRequest(
        "a LocalActor has no node, and can only publish, tell and enqueue; for other requests, register the class with a LocalCluster"
    )
