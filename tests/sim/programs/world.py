"""Runs one program until its message has ended, with at most one fault."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from functools import cache
from types import CodeType
from typing import Any, ClassVar, Final, NamedTuple
from unittest import mock

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed
from coterie.actors.runtime import LightFuture
from coterie.durable.call.branches import CallBranches
from coterie.durable.definition import ActorClass, CallOptions
from coterie.durable.encoding.outputs import mail_of
from coterie.durable.running.failure_log import FAILURE_LOGS
from coterie.durable.testing.local_node import RULES, LocalNode
from coterie.durable.turns import asks
from coterie.proto.formats import NEWEST_FORMAT
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT, KeyCommit, KeyCommits, RegisterActor
from coterie.state.durable.messages import KEYS, Identity, key_in
from coterie.state.durable.repairs import ChangeLetters, RetryActor
from coterie.state.durable.replies import decode_grants
from coterie.state.limits import SetLimits
from tests.sim.programs.grammar import LATENCY, LIMIT, SERVICES, SLOW, Program, Service
from tests.sim.programs.history import Attempt, Span
from tests.sim.programs.loop import VirtualLoop
from tests.sim.programs.process import Process

ORDER: Final = Party("order", "1")
CALLEE: Final = "callee"
CALLEE_SLEEP: Final = 100.0  # The callee "sleeps" answers after so many seconds.
MAX_ATTEMPTS: Final = 12  # after which a message counts as endless
HORIZON: Final = 1000.0  # the same in seconds
EPOCH: Final = 1_800_000_000
PAUSE: Final = 1.0  # before the first retry. Later ones wait longer
ROLLBACK_AFTER: Final = 2  # An operator goes back to the earlier code after so many attempts have left their path.


class Fault(NamedTuple):
    """Happens at the commit of the method's key with this number.

    - crash: the process dies after the commit, and another one continues at once.
    - loss: it dies before the commit, and another one continues when all callees have answered.
    - two crashes: it dies after the commit, and its successor dies three commits later.
    - stop: the process begins to stop.
    - cancel: somebody cancels the message. With "cancel and crash", the process dies two commits later.
    - timeout: the class has a `timeout`, which is the number.
    - bug: the method raises at its end, outside any wait. Here the number says how often.
    - inspection: the call is inspected at each pass of its event loop. A busy process may do that at any of them.
    - blind inspection: likewise, but each inspection finds at once that the call only waits, even if a task has just ended.

    `waiting_world` adds signals and a cancel that arrive just before the commit.

    The deploy of a program happens together with the fault.
    """

    kind: str = "none"
    number: int = 0


BLIND_INSPECTION: Final = Fault("blind inspection")
INSPECTIONS: Final = (Fault("inspection"), BLIND_INSPECTION)


class Refused(HandlerFailed):
    """The deliberate error."""


_CONSTANTS: Final = {"LIMIT": LIMIT, "Refused": Refused, "asyncio": asyncio}


class Plain(ClusterActor[int]):
    state = 0

    def on_receive(self, message: str) -> None:
        with World.current.calls(World.current, self.node).attempting() as method:
            method()


class Async(AsyncClusterActor[int]):
    state = 0

    async def on_receive(self, message: str) -> None:
        with World.current.async_calls(World.current, self.node).attempting() as method:
            await method()


class Callee(AsyncClusterActor[int]):
    state = 0

    async def on_receive(self, message: str) -> int:
        if message == "sleeps":
            await self.node.sleep("callee", CALLEE_SLEEP)
            return 1
        return await World.current.aserve(self.key, message)


@cache
def _definition(cls: Any, timeout: float | None) -> ActorClass:
    return ActorClass(cls, options=CallOptions(timeout=timeout))


@cache
def _compiled(program: Program) -> CodeType:
    return compile(program.source, "<program>", "exec")


class _Reply(LightFuture[Any]):
    """Lets the world go on while a plain method waits."""

    def get(self, *, timeout: float | None = None) -> Any:
        if not self.done:
            World.current.loop.run_until(lambda: self.done, timeout)
        return super().get(timeout=0)


class Calls:
    """The functions that a plain program uses in one attempt."""

    def __init__(self, world: World, node: Any) -> None:
        self._world = world
        self._node = node
        self._turn = world.process.turn
        self._attempt = world.attempts[-1]
        self._is_over = False

    @contextlib.contextmanager
    def attempting(self) -> Iterator[Callable[[], Any]]:
        names = {name: getattr(self, name) for name in dir(self) if name[0] != "_"} | _CONSTANTS
        exec(_compiled(self._world.code), names)
        try:
            yield names["method"]
            self._world.meet_bug()
        except BaseException as error:
            self._attempt.error = error
            raise
        finally:
            self._is_over = True

    @contextlib.contextmanager
    def watch(self, name: str, kind: str = "block", service: str = "") -> Iterator[Span]:
        spans = self._attempt.spans
        occurrence = sum(each.place[:2] == (kind, name) for each in spans)
        span = Span(kind, name, occurrence, next(self._world.events), began_at=self._world.loop.time())
        span.service = service
        if not (self._is_over or self._turn.lost):
            spans.append(span)
        try:
            yield span
        except BaseException as error:
            span.error = error
            raise
        finally:
            if not (self._is_over or self._turn.lost or self._turn.has_left or isinstance(span.error, asks.Aborted | asks.AttemptEnded)):
                span.ended = next(self._world.events)
                span.now = self._time()

    def _time(self) -> int:
        return 0

    def refuse_cancel(self) -> None:
        with self.watch("refuse_cancel", "guard"):
            self._node.refuse_cancel()

    def allow_cancel(self) -> None:
        with self.watch("allow_cancel"):
            self._node.allow_cancel()

    def patched(self, name: str, retired: bool = False) -> object:
        with self.watch(name, "patch", "retired" * retired) as span:
            span.result = self._node.patched(name, retired=retired)
        return span.result

    def coin(self) -> bool:
        return len(self._world.attempts) % 2 == 1

    def sleep(self, seconds: float) -> Any:
        self._world.loop.block(seconds, lambda: self._turn.lost)

    def step(self, name: str, service: str, **options: float) -> Any:
        with self.watch(name, "step", service) as span:
            span.attempts = int(options.get("attempts", 0))
            span.result = self._using(options).step(name, self._serve, span, service)

    def ask(self, name: str, service: str, **options: float) -> Any:
        with self.watch(name, "ask", service) as span:
            span.result = self._ask(span, service, options)

    def _ask(self, span: Span, service: str, options: dict[str, float]) -> Any:
        self._world.asked[span.name] = span
        return self._node.actor_named(CALLEE, Callee, key=span.name).using(**options).ask(service)

    def _using(self, options: dict[str, float]) -> Any:
        return self._node.using(**options) if options else self._node

    def _serve(self, span: Span, service: str) -> int:
        with self._working(span):
            run, behaviour = self._world.begin_run(span.name, service)
            self._world.loop.block(behaviour.seconds, lambda: self._turn.lost)
            return _result_of(run, behaviour)

    @contextlib.contextmanager
    def _working(self, span: Span) -> Iterator[None]:
        span.has_worked = True
        self._attempt.work.append((next(self._world.events), span))
        try:
            yield
        except ConnectionError:
            span.failures += 1
            raise


class AsyncCalls(Calls):
    """The same for a coroutine."""

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def step(self, name: str, service: str, **options: float) -> str:
        with self.watch(name, "step", service) as span:
            span.attempts = int(options.get("attempts", 0))
            span.result = await self._using(options).step(name, self._aserve, span, service)
        return name

    async def refuse_cancel(self) -> None:
        with self.watch("refuse_cancel", "guard"):
            await self._node.refuse_cancel()

    async def thread(self, name: str, service: str) -> None:
        with self.watch(name, "step", service) as span:
            span.result = await self._node.step(name, self._serve, span, service)

    async def ask(self, name: str, service: str, **options: float) -> str:
        with self.watch(name, "ask", service) as span:
            span.result = await self._ask(span, service, options)
        return name

    async def _aserve(self, span: Span, service: str) -> int:
        with self._working(span):
            return await self._world.aserve(span.name, service)

    @contextlib.asynccontextmanager
    async def timeout(self, name: str, seconds: float = LIMIT) -> AsyncIterator[None]:
        with self.watch(f"timeout of {name}"):
            async with asyncio.timeout(seconds):
                yield

    async def wait_for(self, wait: Awaitable[None]) -> None:
        with self.watch("wait_for"):
            await asyncio.wait_for(wait, LIMIT)

    async def gather(self, *waits: Awaitable[None]) -> None:
        with self.watch("gather"):
            await asyncio.gather(*waits)

    async def group(self, *waits: Coroutine[None, None, None]) -> None:
        with self.watch("group"):
            async with asyncio.TaskGroup() as tasks:
                for wait in waits:
                    tasks.create_task(wait)


def _result_of(run: int, behaviour: Service) -> int:
    if behaviour.error:
        raise Refused("no") if behaviour.error == "Refused" else ConnectionError("down")
    return run


class World:
    """One run. An operator requeues its first dead letter.

    Args:
        seconds, events: The time and the number of its first event.

    Attributes:
        earlier: The attempts that an earlier version has made before this run.
        code: The version of the program that the next attempt runs.
        commits: How many the method's key has sent.
        endings: Of the message: "done" or "letter", and after a letter that of the requeue.
    """

    current: ClassVar[World]
    max_attempts: ClassVar[int] = MAX_ATTEMPTS
    unfit = "wait"  # This is the option of the classes.
    calls: ClassVar[type[Calls]] = Calls
    async_calls: ClassVar[type[AsyncCalls]] = AsyncCalls

    def __init__(self, program: Program, fault: Fault, seconds: float = 0.0, events: int = 1) -> None:
        self.program = self.code = program
        self.fault = fault
        self.loop = VirtualLoop(seconds)
        self.node = LocalNode()
        self.node.clock.now = self.node.clock.began = EPOCH * 1000
        self.node._reads._ports.wall = lambda: EPOCH + self.loop.time()
        self.events = itertools.count(events)
        self.earlier: list[Attempt] = []
        self.attempts: list[Attempt] = []
        self.endings: list[str] = []
        self.commits = 0
        self.asked: dict[str, Span] = {}  # the latest ask to each callee
        self.blocking: list[Callable[[], None]] = []  # plain calls, which must begin outside the loop
        self.tasks: list[asyncio.Task[None]] = []
        self.mistakes: list[BaseException] = []
        self._processes: list[Process] = []
        self._runs: Counter[str] = Counter()
        self._granted: Counter[str] = Counter()
        self._bugs = fault.number if fault.kind == "bug" else 0
        self._is_over = False

    def run(self) -> World:
        World.current = self
        self.loop.set_exception_handler(self._note_mistake)
        no_failure_logs = mock.patch.object(FAILURE_LOGS, "is_on", False)  # other tests turn them on, and they need a real link
        with contextlib.closing(self.loop), mock.patch.object(asks, "LightFuture", _Reply), no_failure_logs, self._inspecting():
            self._begin()
            while not self._is_over:
                self.loop.run_until(lambda: self._is_over or self.blocking)
                while self.blocking:
                    self.blocking.pop()()
            while tasks := asyncio.all_tasks(self.loop):
                for task in tasks:
                    task.cancel()
                self.loop.run_until(lambda: True)
        self.mistakes += filter(None, (task.exception() for task in self.tasks if not task.cancelled()))
        if self.mistakes:
            raise AssertionError(f"{self.program.id} with {self.fault}:\n{self.program.source}") from self.mistakes[0]
        return self

    def _inspecting(self) -> contextlib.AbstractContextManager[object]:
        if self.fault in INSPECTIONS:
            self.loop.on_pass = self._inspect
        if self.fault == BLIND_INSPECTION:
            return mock.patch.multiple(CallBranches, find_work=lambda _: asks.BranchWork.NONE, _is_handing_over=lambda *_: False)
        return contextlib.nullcontext()

    def _inspect(self) -> None:
        self.process.inspect()

    def _note_mistake(self, loop: object, context: dict[str, Any]) -> None:
        if "handle" in context:  # the others are errors of tasks that a program has left behind
            self.mistakes.append(context["exception"])

    def _begin(self) -> None:
        self.node.do(SetLimits())
        self.node.do(BEGIN_FORMAT[NEWEST_FORMAT]())
        for name in (ORDER.actor, CALLEE):
            self.node.do(RegisterActor(name, most=2, keyed=True))
            self._start_worker(name)
        self.node.send(ORDER.actor, mail_of(ORDER.actor, "go", "order-1", Plain, ORDER.key, asks=self.program.is_ask))
        self._take_grants()
        self.loop.after(HORIZON, self._end)

    def _end(self) -> None:
        self._is_over = True
        for process in self._processes:
            process.crash()

    @property
    def result(self) -> str:
        """A word for a run that has broken no rule."""
        return "passed"

    def violations(self) -> Iterator[str]:
        """Yield the breaches of the rules that only this kind of world has."""
        return iter(())

    # -- for the programs -------------------------------------------------------------------------------------------------------

    def begin_run(self, name: str, service: str) -> tuple[int, Service]:
        self._runs[name] += 1
        return self._runs[name], SERVICES[service if self._runs[name] <= SERVICES[service].runs else "works"]

    async def aserve(self, name: str, service: str) -> int:
        run, behaviour = self.begin_run(name, service)
        await asyncio.sleep(behaviour.seconds)
        return _result_of(run, behaviour)

    def meet_bug(self) -> None:
        if self._bugs:
            self._bugs -= 1
            self._deploy()
            raise ZeroDivisionError

    def _deploy(self) -> None:
        has_rolled_back = sum(attempt.has_departed for attempt in self.attempts) >= ROLLBACK_AFTER
        self.code = self.program if has_rolled_back and self.program.may_depart else self.program.after_deploy

    def note_error(self, process: Process, error: BaseException | None) -> None:
        if isinstance(error, AssertionError | AttributeError | LookupError | NameError | TypeError):  # no program raises these
            self.mistakes.append(error)
        elif (
            process.name != CALLEE and process is self.process and error is not None
        ):  # a hidden error or the class's timeout may replace the method's
            self.attempts[-1].error = error

    def alert(self, text: str, key: str) -> None:
        self.attempts[-1].alerts.append(text)

    # -- the node ---------------------------------------------------------------------------------------------------------------

    def _do(self, command: Any) -> Any:
        self.node.clock.now = self.node.clock.began + round(self.loop.time() * 1000)
        self.node.entry += 1
        result = self.node.do(command)
        self._take_grants()
        return result

    def _start_worker(self, name: str) -> None:
        self.node.lock(name, KEYS)
        self._granted[name] = 0
        self._store(name)

    def _store(self, name: str, *commits: KeyCommit) -> None:
        command = KeyCommits(name, KEYS + name, self.node.tokens[name], 10, list(commits), RULES.letters, keeps_outcomes=True)
        self._do(command._replace(reads=NEWEST_FORMAT, finish=True))

    def _take_grants(self) -> None:
        for name in () if self._is_over else self.node.tokens:
            for granted in decode_grants(self.node.query("grants", name, KEYS + name, self._granted[name], 0)).grants:
                self._granted[name] = granted.grant
                cls = Callee if name == CALLEE else Async if self.program.is_async else Plain
                timeout = self.fault.number if self.fault.kind == "timeout" and cls is Async else None
                self._processes.append(Process(self, name, _definition(cls, timeout), granted))
                if name == CALLEE:
                    self.asked[granted.key].has_worked = True
                else:
                    self._identity = Identity.of(granted.messages[0])
                    self.process = self._processes[-1]
                    self.attempts.append(Attempt())

    def commit(self, process: Process, commit: KeyCommit) -> None:
        if process.name == CALLEE:
            self._store(CALLEE, commit)
            return
        self.commits += 1
        fault = self.fault.kind if self.commits == self.fault.number else ""
        if fault or self.attempts[-1].has_departed:
            self._deploy()
        if fault == "loss":
            self._crash(2 * SLOW)
            return
        attempt = self.attempts[-1]
        attempt.work += [(next(self.events), self.asked[key_in(ask.mail.headers)]) for ask in commit.asks]
        self._store(ORDER.actor, commit)
        if commit.handled:
            attempt.ending = "letter" if commit.outputs else "done"
            self._message_ended(attempt.ending)
        elif commit.ending == "retry":
            attempt.ending = "retry"
            self._plan_retry()
        if len(self.attempts) >= self.max_attempts and commit.ending:
            self._end()
        is_late_crash = self.fault in (("cancel and crash", self.commits - 2), ("two crashes", self.commits - 3))
        if fault in ("crash", "two crashes") or is_late_crash:
            self._crash(LATENCY)
        elif fault == "stop":
            process.stop()
        elif fault.startswith("cancel"):
            self._cancel()

    def _plan_retry(self) -> None:
        self.loop.after(PAUSE * len(self.attempts), self._do, RetryActor(*ORDER))

    def _message_ended(self, ending: str) -> None:
        self.endings.append(ending)
        if self.endings == ["letter"]:
            self.loop.after(PAUSE, self._requeue)
        else:
            self._end()

    def _requeue(self) -> None:
        self._do(ChangeLetters(ORDER.actor, "requeue", 1 << 30))

    def _cancel(self) -> None:
        journals = self.node.table.journals
        if not self.endings and journals.find(ORDER, *self._identity[:2]) and journals.request_cancel(ORDER, self._identity):
            self.loop.after(LATENCY / 2, self.process.change, self.process.turn.cancel, *self._identity[:2])
            self.attempts[-1].cancelled_at = next(self.events)

    def _crash(self, takeover: float) -> None:
        self.process.crash()
        self.loop.after(takeover, self._start_worker, ORDER.actor)
