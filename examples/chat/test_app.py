import asyncio
from collections.abc import AsyncIterator

import pytest
from httpx import ASGITransport, AsyncClient

from coterie.testing import in_memory

from . import model
from .app import LONGEST, Conversation, Draft, Exchange, app, cluster

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
async def client(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    monkeypatch.setattr(model, "PAUSE", 0)
    with in_memory(cluster):
        async with cluster, AsyncClient(transport=ASGITransport(app), base_url="http://chat") as client:
            yield client


async def first_exchange() -> Exchange:
    follower = cluster.actor_named("chat", Conversation, key="ada").rows(Conversation.exchanges).follow()
    return (await follower.get(timeout="60s")).value


async def test_the_history_can_be_read_while_an_answer_streams(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    may_finish = asyncio.Event()

    async def generate(question: str, found: str) -> AsyncIterator[str]:
        yield "Hello"
        await may_finish.wait()
        yield "Ada"

    monkeypatch.setattr(model, "generate", generate)
    async with cluster.listen("chat.ada", Draft) as drafts:
        await client.post("/chats/ada", json={"question": "Hi"})
        assert [(await anext(drafts)).exchange.answer for _ in range(2)] == ["", "Hello"]
        assert (await client.get("/chats/ada")).json() == []
        may_finish.set()
        assert (await anext(drafts)).exchange.answer == "Hello Ada"
        stored = await first_exchange()
        assert (await client.get("/chats/ada")).json() == [{"id": stored.id, "question": "Hi", "answer": "Hello Ada"}]


async def test_a_history_can_be_larger_than_a_state(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def generate(question: str, found: str) -> AsyncIterator[str]:
        yield question * 2

    monkeypatch.setattr(model, "generate", generate)
    conversation = cluster.actor_named("chat", Conversation, key="ada")
    for _ in range(45):
        await conversation.ask(Conversation.answer, "\x01" * LONGEST)  # 6 bytes of JSON each
    assert [number for number, _ in await conversation.rows(Conversation.exchanges).items()] == list(range(1, 46))


async def test_a_retry_repeats_only_the_step_that_has_failed(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def search(query: str) -> str:
        calls.append("search")
        return "Yes."

    async def generate(question: str, found: str) -> AsyncIterator[str]:
        calls.append("generate")
        yield found
        if calls.count("generate") == 1:
            raise ConnectionError

    monkeypatch.setattr(model, "search", search)
    monkeypatch.setattr(model, "generate", generate)
    await client.post("/chats/ada", json={"question": "Hi"})
    stored = await first_exchange()
    assert calls == ["search", "generate", "generate"]
    assert (await client.get("/chats/ada")).json() == [{"id": stored.id, "question": "Hi", "answer": "Yes."}]
