"""Offers a class to the cluster, and runs it whenever this process has the turn."""

from __future__ import annotations

import contextlib
import contextvars
import math
import queue
import time
from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any, Final, TypeVar

import msgpack
import pykka
from pykka.messages import _ActorStop

from coterie.actors.errors import AccessDenied, CoterieError, InvalidRequest, describe
from coterie.actors.handler import HandlerActor
from coterie.actors.handler_messages import GetTurn
from coterie.actors.messages import RegisterHandler, Request
from coterie.actors.runtime import LightFuture, clock
from coterie.durable.caller.sending import expect, hold_back
from coterie.durable.definition import ActorClass, Offer
from coterie.durable.running.engine import Engine
from coterie.durable.running.key_runner import KeyRunner
from coterie.durable.running.named_runner import GrantedTurn, NamedRunner
from coterie.durable.running.tenure import LOG, Tenure
from coterie.proto.packing import pack
from coterie.sdk.shared.keeper import LeaveLock, Take, TaskLock
from coterie.sdk.shared.number_checks import Numbers
from coterie.state.codec import decode_result
from coterie.state.commands import Refused
from coterie.state.durable.key_queries import MAX_PAGE, decode_key_page, needs_retry
from coterie.state.durable.messages import KEYS, UNTIL_RETRY
from coterie.state.durable.repairs import RetryActor
from coterie.state.durable.replies import ActorRecord, decode_actor
from coterie.state.messages import GetDeliveryRules, StateRead, random_id, request
from coterie.state.positions import BEGUN, PREFIX
from coterie.topics.cluster_wide import POLL_PAUSE, RETRY_PAUSE, TTL

# The caller of a registration waits this many seconds for the cluster. The registration then continues in the background.
REGISTRATION_WAIT: Final = 5.0
# After an instance has given up, the next instance starts this many seconds later. The pause doubles, up to `LONGEST_PAUSE`.
PAUSE: Final = 1.0
LONGEST_PAUSE: Final = 8.0
STEADY: Final = 60.0  # If an instance has run for this many seconds before it gives up, the pause before a restart goes back to `PAUSE`.
# A registration, and this process's messages to the actor, wait up to this many seconds until the process has offered to run keys.
OFFER_WAIT: Final = 2.0
RELEASE_WAIT: Final = 2.0  # A host waits this many seconds for the cluster to confirm the release of its lock.

T = TypeVar("T")
# A routine is a generator that yields while it waits. The engine resumes the routine whenever something may have changed.
Routine = Generator[None, None, T]


class _Leaving(Exception):
    """Ends a wait, because this process no longer offers the class."""


class _Answering:
    """An inbox that lets the sender's thread answer each message."""

    answer: Callable[[object, LightFuture[object]], None]

    def put(self, item: tuple[object, LightFuture[object] | None]) -> None:
        self.answer(item[0], item[1] or LightFuture())

    def get_nowait(self) -> None:
        raise queue.Empty


class ClassHost(HandlerActor):
    """A registered class in one process. It has no thread, so a standby costs none.

    To the node, it is a handler with `each="cluster"` that never has the turn. So the node keeps the records, and the `Turn` fetches them.

    Args:
        peers: Resolved when the classes that are registered with this one have mailboxes. Its instance may tell them at once.

    Attributes:
        created: Resolved when it has a mailbox, or won't get one soon.
        registered: The answer to the `RegisterHandler`.
        ended: Resolved when the turn has passed on for good.
    """

    takes_turns = True

    def __init__(self, offer: Offer, definition: ActorClass, engine: Engine, peers: LightFuture[None]) -> None:
        self.handler_name = offer.name
        self.handler_topics = offer.topics
        self.handler_function = definition.cls.__qualname__
        self.each = "cluster"  # type: ignore[assignment]
        self.start_at = offer.start_at
        self.grace = offer.grace
        super().__init__()
        self.actor_inbox.answer = self._answer_message  # type: ignore[attr-defined]
        self.created: LightFuture[None] = LightFuture()
        self.registered: LightFuture[bool] = LightFuture()
        self.ended: LightFuture[None] = LightFuture()
        self._offer = offer
        self._peers = peers
        self._definition = definition
        self._numbers = Numbers("actor", offer.name, definition.numbering())
        self._engine = engine
        self._left_at = math.inf
        self._ends_pauses = offer.ends_pauses  # If true, the next turn retries failed messages at once. The first turn clears this flag.
        self._runner: Tenure | None = None
        self._offered: LightFuture[None] = LightFuture()
        # This process delays its own messages to the actor until it has offered to run keys. During a deploy, only processes with older
        # code could otherwise get these messages, and would fail on them.
        if offer.concurrency:
            hold_back(engine.link, offer.name, self._offered)
            engine.at(clock.now() + OFFER_WAIT, self._note_offer)
        self._routine = self._live(expect(engine.link, offer.name))

    # -- any thread -------------------------------------------------------------------------------------------------------------

    @staticmethod
    def _create_actor_inbox() -> Any:
        return _Answering()

    def _start_actor_loop(self) -> None:
        self._wake()

    def _finish_records(self, until: float | None = None) -> None:
        """Do nothing, because `drain` waits for the instance."""

    def _answer_message(self, message: object, reply: LightFuture[object]) -> None:
        if isinstance(message, _ActorStop):
            self._unregister()
            self.leave()
            self.ended.pass_to(reply)
        else:
            reply.set(0 if isinstance(message, GetTurn) else None)

    def _unregister(self) -> None:
        if not self.actor_stopped.happened:
            self.actor_stopped.set()
            pykka.ActorRegistry.unregister(self.actor_ref)

    def leave(self) -> None:
        """Take no further message or turn, and begin the grace period."""
        self._left_at = min(self._left_at, clock.now())
        if (runner := self._runner) is not None:
            runner.leave()
        self._wake()

    def drain(self) -> None:
        """Leave, and wait until the turn has passed on."""
        self.leave()
        with contextlib.suppress(pykka.Timeout):
            self.ended.get(timeout=self._offer.grace + RELEASE_WAIT)

    def _wake(self) -> None:
        self._engine.soon(self._resume)

    # -- the engine's thread: waiting -------------------------------------------------------------------------------------------

    def _resume(self) -> None:
        next(self._routine, None)

    def _check_staying(self) -> None:
        if self._left_at < math.inf:
            raise _Leaving

    def _wait(self, future: LightFuture[T]) -> Routine[T]:
        """Return the result of a future. Raises its error, or `_Leaving`."""
        future.on_done(self._wake)
        while not future.done and self._left_at == math.inf:
            yield
        self._check_staying()
        return future.get()

    def _ask(self, message: Request[T]) -> Routine[T]:
        return self._wait(self._engine.link.ask(message, block=False))

    def _pause(self, seconds: float, unless: LightFuture[None] | None = None) -> Routine[None]:
        until = clock.now() + seconds
        if seconds > 0:
            self._engine.at(until, self._resume)
        while clock.now() < until and self._left_at == math.inf and not (unless is not None and unless.done):
            yield
        self._check_staying()

    def _outlast(self, future: LightFuture[Any], seconds: float = math.inf) -> Routine[None]:
        """Wait for a future, even while this process leaves."""
        until = clock.now() + seconds
        future.on_done(self._wake)
        if until < math.inf:
            self._engine.at(until, self._resume)
        while not future.done and clock.now() < until:
            yield

    # -- the engine's thread: the life of a registration ------------------------------------------------------------------------

    def _live(self, expecting: contextlib.ExitStack) -> Routine[None]:
        try:
            with expecting:
                yield from self._register()
            yield from self._check_numbers()
            yield from self._take_turns()
        except _Leaving, pykka.ActorDeadError:
            self._answer(pykka.ActorDeadError(f"the registration of the actor {self.handler_name!r} has ended"))
        except CoterieError as error:
            if self.registered.done:
                LOG.error("this process can't run the actor %r: %s", self.handler_name, describe(error))
            self._answer(error)
        finally:
            self._unregister()
            self._release_peers()
            self._note_offer()
            self._runner = None
            self.ended.set(None)

    @property
    def is_starting(self) -> bool:
        """Whether its registration or `on_start` may be under way. Any thread may ask."""
        runner = self._runner
        return not self.registered.done or (isinstance(runner, NamedRunner) and runner.is_starting)

    @property
    def tenure(self) -> Tenure | None:
        """Its current turn, or its worker of keys. Any thread may ask."""
        return self._runner

    def _answer(self, error: BaseException | None = None) -> None:
        if not self.registered.done:
            self.registered.set(True) if error is None else self.registered.fail(error)

    def _note_offer(self) -> None:
        if not self._offered.done:
            self._offered.set(None)

    def _release_peers(self) -> None:
        if not self.created.done:
            self.created.set(None)

    def _register(self) -> Routine[None]:
        if (problem := self._definition.without_first_state()) is not None:
            stored: bytes | None = b""
            with contextlib.suppress(CoterieError):  # If this read fails, the instance reports the missing state later.
                _, stored = yield from self._stored()
            if stored is None:
                LOG.warning("the actor %r waits until `coterie actors replace` gives it a state: %s", self.handler_name, problem)
        if self.handler_topics:
            yield from self._ask(RegisterHandler(self.actor_ref))
        yield from self._create()
        self._release_peers()
        # In a new cluster, this wait activates the newest format, so that the very first message is handled by the current rules.
        with contextlib.suppress(CoterieError):
            yield from self._wait(self._engine.learn_format())
        until = clock.now() + REGISTRATION_WAIT
        while self.handler_topics and not self.registered.done and (left := until - clock.now()) > 0:
            # The registration waits until the actor has stored its positions in the topics, since any host can then continue from there.
            with contextlib.suppress(CoterieError):
                if msgpack.unpackb((yield from self._ask(StateRead("get", pack((PREFIX + self.handler_name, BEGUN)), left, "local")))):
                    return
            yield from self._pause(POLL_PAUSE)

    def _create(self) -> Routine[None]:
        """Create the mailbox, however long that takes. Raises a permanent refusal."""
        warned = False
        while True:
            try:
                result = decode_result((yield from self._ask(request(self._offer.command, REGISTRATION_WAIT))).result)
            except AccessDenied:
                raise
            except CoterieError as error:
                if not warned:
                    LOG.warning("the actor %r waits until the cluster answers: %s", self.handler_name, describe(error))
                warned = True
                self._answer()  # The registration returns now, because a rolling upgrade may wait for this process to be ready.
                yield from self._pause(PAUSE)
                continue
            if isinstance(result, Refused):
                raise InvalidRequest(result.text)
            return

    def _check_numbers(self) -> Routine[None]:
        """Wait until the numbers of the class agree with the recorded ones.

        Meanwhile this process takes no turn, so the messages stay in the mailbox, or go to processes with other code.
        """
        logged = ""
        while (verdict := self._numbers.pending(lambda: self._engine.link, REGISTRATION_WAIT)) is not None:
            try:
                return (yield from self._wait(verdict))
            except InvalidRequest as error:
                if not (self.registered.done or self._offer.is_decorated):
                    raise
                if logged != str(error):
                    LOG.error("this process can't run the actor %r: %s", self.handler_name, logged := str(error))
            except CoterieError:  # The node logs and shows why the cluster doesn't answer.
                pass
            self._answer()
            yield from self._pause(PAUSE)

    def _take_turns(self) -> Routine[None]:
        item, granted = self._queue()
        self._offered.on_done(self._answer) if self._offer.concurrency else self._answer()
        pause = 0.0
        start_at = 0.0
        try:
            while True:
                runner = None
                # If the cluster refuses, this loop tries again. The node logs and shows the reason.
                with contextlib.suppress(CoterieError):
                    yield from self._wait(granted)
                    yield from self._wait(self._peers)
                    yield from self._pause(start_at - clock.now())
                    began = clock.now()
                    runner = yield from self._run(item)
                if runner is None:
                    yield from self._pause(RETRY_PAUSE)
                elif runner.gave_up:
                    pause = PAUSE if clock.now() > began + STEADY else min(max(PAUSE, 2 * pause), LONGEST_PAUSE)
                    start_at = clock.now() + pause
                if runner is not None and not runner.ended.done:  # The turn is over, but the instance hangs in a call.
                    _release(item)
                    yield from self._await_instance(runner, item.token)
                self._runner = runner = None
                self._check_staying()
                before = item
                # The new request for the lock precedes the release of the old one, so that the cluster knows throughout that a process
                # hosts the actor.
                item, granted = self._queue()
                _release(before)
        except Exception:
            yield from self._outlast(_release(item), RELEASE_WAIT)
            raise

    def _await_instance(self, runner: Tenure, token: int) -> Routine[None]:
        """Keep one instance in this process, unless an operator has ended its call."""
        runner.ended.on_done(self._wake)
        while True:
            yield from self._pause(PAUSE, runner.ended)
            if runner.ended.done:
                return
            with contextlib.suppress(CoterieError):
                record, _ = yield from self._stored()
                if record is not None and record.fenced > token:
                    return

    def _queue(self) -> tuple[TaskLock, LightFuture[None]]:
        # For a class with keys, each process takes a lock of its own, so that no process waits for another's keys.
        lock = KEYS + random_id() if self._offer.concurrency else PREFIX + self.handler_name
        ask_for = partial(self._engine.locks.request, lock, None, TTL, object())
        # A request adds its lock to the context variable `taken_here`. This thread requests the locks of all actors, so that variable
        # would grow for ever. An empty context avoids that.
        item = contextvars.Context().run(ask_for)
        # If this process's node can't serve, the request fails instead of waiting for the node's repair. A lock that the cluster has
        # granted through that node is then released.
        item.awaits_repair = False
        return item, item.keeper.ask(Take(item), block=False)

    def _run(self, item: TaskLock) -> Routine[Tenure | None]:
        """Run an instance until the end of the turn. Returns None if none began."""
        rules = self._engine.link.ask(GetDeliveryRules(), block=False)
        record, state = yield from self._stored()
        # The actor is registered again, since it may have been deleted while this process was cut off, or be missing in a restored backup.
        if record is None or self._offer.concurrency:
            yield from self._create()
        # While the actor is lost or paused, this process keeps the lock, so that waiting writes nothing to the log.
        while record is not None and (record.lost or (record.paused_at and not self._offer.concurrency)) and item.valid:
            yield from self._pause(PAUSE)
            record, state = yield from self._stored()
        yield from self._wait(self._engine.learn_format())
        paused = (yield from self._paused_keys(record)) if self._ends_pauses and record is not None else []
        if record is None or not item.valid:
            return None
        own_rules = self._definition.options.applied_to((yield from self._wait(rules)))
        if self._offer.concurrency:
            self._runner = KeyRunner(self._offer, self._definition, self._engine, item, own_rules)
            self._runner.offered.on_done(partial(self._engine.soon, self._note_offer))
        else:
            self._runner = NamedRunner(
                self._offer, self._definition, self._engine, GrantedTurn(item, record, state, own_rules, time.time())
            )
        runner = self._runner
        self._check_staying()  # This check must follow the assignment of `_runner`, since `leave` reads `_runner` in another thread.
        runner.start()
        self._ends_pauses = False
        # The retries wait until this process has offered to run keys. Before that, only a process with the old code could get the keys.
        if isinstance(runner, KeyRunner):
            runner.offered.on_done(partial(self._retry, iter(paused)))
        else:
            self._retry(iter(paused))
        yield from self._outlast(runner.over)
        return runner

    def _paused_keys(self, record: ActorRecord) -> Routine[list[str]]:
        """Return the keys that pause after a failure. A named actor has the key "".

        It omits those that wait for an operator, since each of their retries repeats the effect of a step.
        """
        if not self._offer.concurrency:
            return [""] if record.retry is not None and record.retry.pause < UNTIL_RETRY else []
        keys: list[str] = []
        after = ""
        with contextlib.suppress(CoterieError):  # If a read fails, the keys that were not listed just wait for the end of their pauses.
            while True:
                query = StateRead("key_page", pack((self.handler_name, "", after, MAX_PAGE, "stuck", False)))
                page = decode_key_page((yield from self._ask(query)))
                keys += [head.key for each in page.keys if (head := each.head) and head.retry_at and not needs_retry(head)]
                if not (after := page.next):
                    break
        return keys

    def _retry(self, keys: Iterator[str]) -> None:
        """End the pauses of keys in the background, one after the other."""
        if self._left_at == math.inf and (key := next(keys, None)) is not None:
            self._engine.ask_node(request(RetryActor(self.handler_name, key), REGISTRATION_WAIT), lambda _: self._retry(keys))

    def _stored(self) -> Routine[tuple[ActorRecord | None, bytes | None]]:
        return decode_actor((yield from self._ask(StateRead("actor", pack([self.handler_name])))))


def _release(item: TaskLock) -> LightFuture[bool]:
    item.over = True
    released: LightFuture[bool] = item.keeper.ask(LeaveLock(item), block=False)
    return released
