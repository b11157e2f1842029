"""Connects the instance of a named actor or of one key to its turns on a `LocalNode`.

It has no thread. Its user runs `create`, `call` and the hooks where they belong, and all else in one place.
"""

from __future__ import annotations

import copy
import inspect
import time
from collections import deque
from collections.abc import Callable, Iterable
from contextvars import Context
from functools import partial
from typing import Any, Never

import msgpack

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import Record
from coterie.actors.messages import Applied, Publish, PublishMany
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.actors.service.actors.definition import ActorClass
from coterie.actors.service.actors.encoding.failures import reply_for
from coterie.actors.service.actors.encoding.outputs import Sent, outputs_of
from coterie.actors.service.actors.inside.call import ActorCall
from coterie.actors.service.actors.running.instance import Instance, Work
from coterie.actors.service.actors.testing.local_node import NAME, RULES, LocalNode, without_margin
from coterie.actors.service.actors.turns.asks import Answers, Asked
from coterie.actors.service.actors.turns.commits import BATCH_TIME
from coterie.actors.service.actors.turns.key_turn import KeyTurn
from coterie.actors.service.actors.turns.named_turn import NamedTurn
from coterie.actors.service.actors.turns.turn import Effects, Surroundings, Turn
from coterie.actors.service.holder import HolderPorts
from coterie.actors.state.actors.asks import Party
from coterie.actors.state.actors.commands import MAILBOX, Identity, Message, Output, decode_actor
from coterie.actors.state.messages import FetchMessages, StateRead
from coterie.proto.record_batch import visible


class LocalRunner:
    """A call begins with `take`, `begin_start` or `turn.begin`, and ends with `commit` or `fail`.

    Args:
        route: Gets each committed output, with the value of a record or else its `Sent`. Returns whether the node gets it too.
    """

    def __init__(self, node: LocalNode, party: Party, definition: ActorClass, route: Callable[[Output, Any], bool]) -> None:
        self._node = node
        self.party = party
        self.definition = definition
        self._route = route
        self.instance: Instance | None = None
        self.turn: Turn | None = None  # a key has one only while it has mail
        self._context = Context()
        self._values: dict[int, object] = {}  # for `route`, by the id of each output of the current call
        self._now = 0.0  # the clock of its turns
        self._around = Surroundings(
            party.actor, NAME, RULES, HolderPorts(lambda: self._now, self._request, self._when_done), limits_asks=False
        )
        self._answers = Answers(party.actor, self._around.ports)  # of a key
        self._has_batch = False  # likewise
        self._fetch: LightFuture[bytes] = LightFuture()  # of a named actor
        self._callbacks: deque[Callable[[], object]] = deque()  # of answered requests. They wait for `flush`

    # -- where the actor runs ---------------------------------------------------------------------------------------------------

    @property
    def context(self) -> Context:
        """The context variables for the next call or hook."""
        return Context() if self.party.key else self._context

    def create(self, stored: bytes | None) -> Instance:
        token = self._node.tokens[self.party.actor] if self.turn is None else self.turn.token
        self.instance = Instance(self.definition, stored, token, no_node, self._send, key=self.party.key, keeper=self)
        return self.instance

    def call(self, work: Work) -> object:
        assert self.instance is not None
        self._values.clear()
        return self.instance.acall(work) if self.definition.is_async else self.instance.call(work)

    def begin_wait(self, call: ActorCall, asked: Asked) -> None:
        raise InvalidRequest(f"a LocalActor is alone, so it can't ask the actor {asked.ask.actor!r}; test both in one LocalActors")

    def identify(self) -> str:
        assert self.turn is not None and self.turn.current is not None
        return repr((self.party, Identity.of(self.turn.current)._replace(is_kept=False)))

    def _send(self, sent: Sent) -> None:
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
        if self.turn is None and (granted := self._node.take_grant(self.party)):
            self.turn = KeyTurn(self._around, self._answers, granted, self)
            if self.instance is not None:
                self.instance.actor.token = granted.token
        elif isinstance(self.turn, NamedTurn) and not self.turn.has_message:
            self._fetch.set(self._node.fetch(self.party.actor))
            self.flush()
        if self.turn is not None and self.turn.has_message and self.turn.take().entry > entry:
            self.turn.drop_call()
        return None if self.turn is None else self.turn.current

    def work_for(self, message: Message) -> Work:
        assert self.instance is not None
        topic = message.topic or MAILBOX + self.party.actor
        record = Record(topic, message.seq, message.entry, time.time() + self._node.passed, headers=visible(message.headers))
        return self.instance.work_for(message.data or b"", message.headers, bool(message.topic), record, message.asks)

    def commit(self, effects: Effects, starts: bool = False) -> None:
        effects = effects._replace(outputs=self._routed((each, self._values[id(each)]) for each in effects.outputs))
        for change in effects.timers:
            self._node.ranks[*self.party, change.name] = next(self._node.numbers)
        if isinstance(self.turn, KeyTurn) and starts:
            self.turn.started(effects)
        elif self.turn is not None:  # a `LocalActor` starts its key without a message
            if self.turn.current is not None and self.turn.current.topic:
                self._node.records[self.party.actor].popleft()
            self.turn.succeeded(effects)
        self.flush()

    def fail(self, error: BaseException) -> None:
        """End a call that has had no effect. Nothing is retried."""
        asks = self.turn is not None and self.turn.current is not None and self.turn.current.asks
        self.commit(Effects(reply=reply_for(error) if asks else None))

    def flush(self) -> None:
        """Store all that the turn has, and give it the answers of the node."""
        self._store()
        while self._callbacks:
            self._callbacks.popleft()()
            self._store()

    def _store(self) -> None:
        turn = self.turn
        if isinstance(turn, NamedTurn):
            self._now += BATCH_TIME  # so that no batch waits for further messages
            turn.flush()
        elif isinstance(turn, KeyTurn) and self._has_batch:
            self._has_batch = False
            step, _ = turn.next_commit()
            self._node.store_keys(self.party.actor, step)
            turn.stored(step)
            self.turn = None if turn.confirmed else turn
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
