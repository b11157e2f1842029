"""A process loads only some large states and messages at a time."""

import asyncio
import threading

import pytest

from coterie import AsyncClusterActor
from coterie.durable.turns import key_memory
from tests.support.waiting import eventually

SIZE = 10_000
FITTING = 3
KEYS = 20


class Calls:
    def __init__(self):
        self.begun = []
        self.ended = []
        self.most = 0
        self.gate = threading.Event()

    def begin(self, key):
        self.begun.append(key)
        self.most = max(self.most, len(self.begun) - len(self.ended))


class Chat(AsyncClusterActor[str]):
    calls: Calls

    def _other(self, key):
        return self.node.actor_named(self.record.topic.rpartition("/")[2], Chat, key=key)

    async def fill(self) -> None:
        self.state = "x" * SIZE

    async def size(self) -> int:
        return len(self.state)

    async def size_of(self, key: str) -> int:
        return await self._other(key).ask(Chat.size)

    async def wait(self) -> None:
        while not self.calls.gate.is_set():  # another thread sets it
            await asyncio.sleep(0.01)

    async def hold(self, text: str) -> None:
        self.calls.begin(self.key)
        await self.wait()
        self.calls.ended.append(self.key)

    async def plan(self, letters: str) -> None:
        for letter in letters:
            self._other(self.key).tell(Chat.append, letter * 1000)

    async def append(self, text: str) -> None:
        await self.hold(text)
        self.state += text[0]

    async def text(self) -> str:
        return self.state

    async def relay(self, is_first: bool) -> None:
        if not is_first:
            await self._other("gate").ask(Chat.wait)
            return
        self.calls.begin(self.key)
        await self._other(f"callee {self.key}").ask(Chat.relay, False)
        self.calls.ended.append(self.key)


@pytest.fixture
def calls(monkeypatch):
    monkeypatch.setattr(key_memory, "MIN_LOADED", FITTING * SIZE)
    monkeypatch.setattr(key_memory, "LOADED_PER_CALL", 0)
    monkeypatch.setattr(Chat, "calls", Calls(), raising=False)
    return Chat.calls


@pytest.fixture
def chat(cluster, run, calls, request):
    name = request.node.name[-30:]
    run(Chat, name, each="key")
    yield lambda key: cluster.actor_named(name, Chat, key=key)
    calls.gate.set()


def fill(chat, keys):
    for reply in [chat(key).submit(Chat.fill) for key in keys]:
        reply.get()


def finish(calls):
    calls.gate.set()
    eventually(lambda: len(calls.ended) == KEYS, "all calls end")
    assert sorted(map(int, calls.begun)) == list(range(KEYS))


def test_large_states_wait_for_room_while_small_and_awaited_keys_pass(chat, calls):
    fill(chat, [*range(KEYS), "awaited"])
    for key in range(KEYS):
        chat(key).tell(Chat.hold, "")
    eventually(lambda: len(calls.begun) >= FITTING, "the room is in use")
    assert chat("small").ask(Chat.size_of, "awaited") == SIZE
    finish(calls)
    assert calls.most == FITTING


def test_large_messages_wait_for_room(chat, calls):
    for key in range(KEYS):
        chat(key).tell(Chat.hold, "x" * SIZE)
    eventually(lambda: len(calls.begun) >= FITTING, "the room is in use")
    finish(calls)
    assert calls.most == FITTING


def test_large_callers_are_limited_and_never_block_their_large_callees(chat, calls):
    fill(chat, [*range(KEYS), *(f"callee {key}" for key in range(KEYS)), "other"])
    for key in range(KEYS):
        chat(key).tell(Chat.relay, True)
    assert chat("other").ask(Chat.size) == SIZE
    finish(calls)
    assert calls.most <= 2 * FITTING


def test_a_backlog_of_small_messages_does_not_lower_the_concurrency(chat, calls):
    for key in range(KEYS):
        chat(key).tell(Chat.plan, "abcdefgh")
    eventually(lambda: len(calls.begun) == KEYS, "all keys run")
    calls.gate.set()
    assert {chat(key).ask(Chat.text) for key in range(KEYS)} == {"abcdefgh"}


def test_asks_pass_the_large_messages_that_wait_for_room(chat, calls, monkeypatch):
    monkeypatch.setattr(key_memory, "RETURN_AFTER", 3600.0)
    fill(chat, ["awaited"])
    for key in range(KEYS):
        chat(key).tell(Chat.hold, "x" * SIZE)
    eventually(lambda: len(calls.begun) >= FITTING, "the room is in use")
    for _ in range(3):
        assert chat("small").ask(Chat.size_of, "awaited") == SIZE
    finish(calls)
    assert calls.most == FITTING
