import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from unittest.mock import Mock, create_autospec

import pytest
from httpx import ASGITransport, AsyncClient
from pydantic_ai import ModelHTTPError
from pydantic_ai.exceptions import ModelQuotaExceededError
from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter, UserPromptPart
from pydantic_ai.models.function import AgentInfo, DeltaToolCall, DeltaToolCalls, FunctionModel
from pydantic_ai.models.test import TestModel

from coterie.testing import LocalActor, in_memory

from . import app as web
from . import model
from .agent import AFRESH, LARGEST, LONGEST, PATIENCE, REMEMBERED, Conversation, Draft, Exchange, Payment, cluster
from .app import app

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


async def next_words(drafts: AsyncIterator[Draft], shown: str = "") -> Draft:
    while (draft := await anext(drafts)).exchange.answer == shown:
        pass
    return draft


async def test_the_history_can_be_read_while_an_answer_streams(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    may_finish = asyncio.Event()

    async def generate(question: str, found: str) -> AsyncIterator[str]:
        yield "Hello"
        await may_finish.wait()
        yield "Ada"

    monkeypatch.setattr(model, "generate", generate)
    async with cluster.listen("chat.ada", Draft) as drafts:
        await client.post("/chats/ada", json={"question": "Hi"})
        assert (await anext(drafts)).exchange.answer == ""
        assert (await next_words(drafts)).exchange.answer == "Hello"
        assert (await client.get("/chats/ada")).json() == []
        may_finish.set()
        assert (await next_words(drafts, "Hello")).exchange.answer == "Hello Ada"
        stored = await first_exchange()
        assert (await client.get("/chats/ada")).json() == [{"id": stored.id, "question": "Hi", "answer": "Hello Ada", "proposal": None}]


async def test_a_history_can_be_larger_than_a_state(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def generate(question: str, found: str) -> AsyncIterator[str]:
        yield question

    monkeypatch.setattr(model, "generate", generate)
    conversation = cluster.actor_named("chat", Conversation, key="ada")
    for _ in range(45):
        await conversation.ask(Conversation.answer, "id", "\x01" * LONGEST)  # 6 bytes of JSON each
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
    assert (await client.get("/chats/ada")).json() == [{"id": stored.id, "question": "Hi", "answer": "Yes.", "proposal": None}]


async def test_the_stop_button_interrupts_the_model(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    async def generate(question: str, found: str) -> AsyncIterator[str]:
        yield "Hello"
        await asyncio.Event().wait()

    monkeypatch.setattr(model, "generate", generate)
    async with cluster.listen("chat.ada", Draft) as drafts:
        await client.post("/chats/ada", json={"question": "Pay 5 to Bob"})
        await client.post("/chats/ada/stop", json={"message_id": (await next_words(drafts)).message_id})
    stored = await first_exchange()
    assert (stored.answer, stored.proposal) == ("Stopped.", None)


@pytest.fixture
def pay(monkeypatch: pytest.MonkeyPatch) -> Mock:
    pay: Mock = create_autospec(model.pay, return_value="Paid.")
    monkeypatch.setattr(model, "pay", pay)
    return pay


async def test_a_double_click_pays_once(client: AsyncClient, pay: Mock) -> None:
    await client.post("/chats/ada", json={"question": "Pay 5 to Bob"})
    proposed = await first_exchange()
    pay.assert_not_called()
    await asyncio.gather(*(client.post("/chats/ada/decision", json={"exchange_id": proposed.id, "approved": True}) for _ in range(2)))
    await cluster.actor_named("chat", Conversation, key="ada").using(timeout="60s").ask(Conversation.answer, "id", "Bye")
    assert [exchange["question"] for exchange in (await client.get("/chats/ada")).json()] == ["Pay 5 to Bob", "Approved. Paid.", "Bye"]
    pay.assert_called_once_with("Bob", 5, idempotency_key=proposed.id)


async def test_a_new_page_learns_of_a_running_payment_and_offers_no_decision(client: AsyncClient, pay: Mock) -> None:
    assert (await client.get("/chats/ada/progress")).json() == {"running": None, "open_proposal": None}
    await client.post("/chats/ada", json={"question": "Pay 5 to Bob"})
    proposed = await first_exchange()
    assert (await client.get("/chats/ada/progress")).json() == {"running": None, "open_proposal": proposed.id}
    may_finish = threading.Event()
    pay.side_effect = lambda *_, **__: str(may_finish.wait(60))
    await client.post("/chats/ada/decision", json={"exchange_id": proposed.id, "approved": True})
    progress = (await client.get("/chats/ada/progress")).json()
    may_finish.set()
    assert (progress["running"]["question"], progress["open_proposal"]) == ("Approved.", None)


async def test_a_quiet_stream_is_not_buffered_and_keeps_the_last_id(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "STREAM_TIME", 0)
    response = await client.get("/chats/ada/events")
    assert (response.headers["X-Accel-Buffering"], response.text) == ("no", "retry: 250\n")


Chat = LocalActor[int]


@pytest.fixture
def chat(monkeypatch: pytest.MonkeyPatch) -> Iterator[Chat]:
    """A conversation that must end with a history that models accept."""
    monkeypatch.setattr(model, "PAUSE", 0)
    with LocalActor(Conversation, key="ada") as chat:
        yield chat
        rows = chat.rows(Conversation.messages).items()
        for _, row in rows:
            messages = ModelMessagesTypeAdapter.validate_json(row)
            assert [message.kind for message in messages] == ["request", "response"] * (len(messages) // 2)
            calls: list[str] = []
            for message in messages:
                assert [part.tool_call_id for part in message.parts if part.part_kind == "tool-return"] == calls
                calls = [part.tool_call_id for part in message.parts if part.part_kind == "tool-call"]
            assert not calls


def latest(chat: Chat) -> Exchange:
    return chat.rows(Conversation.exchanges).items()[-1][1]


def say(chat: Chat, question: str) -> Exchange:
    chat.tell(Conversation.answer, "id", question)
    return latest(chat)


def test_a_crash_and_a_stop_neither_repeat_nor_forget_a_payment(chat: Chat, pay: Mock) -> None:
    proposed = say(chat, "Pay 5 to Bob")
    with chat.repeat_after("pay"), chat.cancel_after("pay"):
        chat.tell(Conversation.decide, "id", proposed.id, True)
    chat.tell(Conversation.decide, "id", proposed.id, True)
    assert (latest(chat).question, latest(chat).answer) == ("Approved. Paid.", "Stopped.")
    pay.assert_called_once()


def test_a_declined_or_outdated_proposal_is_never_paid(chat: Chat, pay: Mock) -> None:
    outdated = say(chat, "Pay 5 to Bob")
    declined = say(chat, "Pay 7 to Eve")
    assert declined.proposal == Payment("Eve", 7)
    for exchange, approved in (outdated, True), (declined, False), (declined, True):
        chat.tell(Conversation.decide, "id", exchange.id, approved)
    assert latest(chat).question == "Declined. Nothing was paid."
    pay.assert_not_called()


def test_a_silent_bank_gets_one_key_and_leaves_the_outcome_open(chat: Chat, pay: Mock) -> None:
    proposed = say(chat, "Pay 5 to Bob")
    pay.side_effect = ConnectionError
    with pytest.raises(ConnectionError):
        chat.tell(Conversation.decide, "id", proposed.id, True)
    chat.advance(PATIENCE)
    assert "may have been made" in latest(chat).question
    assert {call.kwargs["idempotency_key"] for call in pay.call_args_list} == {proposed.id}


@pytest.mark.parametrize("step", ["model 0", "tool 0.0"])
def test_a_stop_leaves_no_call_without_a_result(chat: Chat, monkeypatch: pytest.MonkeyPatch, step: str) -> None:
    monkeypatch.setattr(model, "MODEL", TestModel())  # calls all tools at once
    with chat.cancel_after(step):
        assert say(chat, "Hi").answer == "Stopped."


def test_a_huge_result_of_a_tool_is_cut(chat: Chat, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "search", lambda query: "x" * 2_000_000)
    assert say(chat, "Hi").answer.split()[-1] == "x" * LONGEST


def test_a_failing_model_blocks_no_conversation(chat: Chat, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "plan", Mock(side_effect=ModelHTTPError(503, "test")))
    with pytest.raises(ModelHTTPError):
        say(chat, "Hi")
    chat.advance(PATIENCE)
    assert "Ask again later" in latest(chat).answer


@pytest.mark.parametrize(
    "output",
    [
        "",
        "x" * LARGEST,
        {0: DeltaToolCall("fly", "{}")},
        {0: DeltaToolCall("pay", "{")},
        {0: DeltaToolCall("pay", '{"to":"Bob","euros":5}')},
    ],
    ids=["empty", "too long", "unknown tool", "broken arguments", "endless calls"],
)
def test_a_confused_model_blocks_no_conversation(chat: Chat, monkeypatch: pytest.MonkeyPatch, output: str | DeltaToolCalls) -> None:
    async def respond(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str | DeltaToolCalls]:
        yield output

    monkeypatch.setattr(model, "MODEL", FunctionModel(stream_function=respond))
    stored = say(chat, "Hi")
    assert (stored.answer, stored.proposal) == ("I could not finish this answer.", None)


class NoCredit(ModelHTTPError, ModelQuotaExceededError):
    """Anthropic reports an empty account with status 400."""


@pytest.fixture
def refusals(monkeypatch: pytest.MonkeyPatch) -> dict[str, Exception]:
    """A model that repeats all questions, unless one of them has an error here."""
    refusals: dict[str, Exception] = {}

    async def respond(messages: list[ModelMessage], info: AgentInfo) -> AsyncIterator[str]:
        prompts = [str(part.content) for message in messages for part in message.parts if isinstance(part, UserPromptPart)]
        for prompt in refusals.keys() & prompts:
            raise refusals[prompt]
        yield " ".join(prompts)

    monkeypatch.setattr(model, "MODEL", FunctionModel(stream_function=respond))
    return refusals


def test_the_model_gets_the_latest_exchanges_since_it_refused_the_history(chat: Chat, refusals: dict[str, Exception]) -> None:
    questions = [str(number) for number in range(REMEMBERED + 2)]
    for question in questions:
        say(chat, question)
    assert latest(chat).answer.split() == questions[1:]
    refusals[questions[-1]] = ModelHTTPError(400, "test")
    assert [say(chat, question).answer for question in "ab"] == [f"{AFRESH}a", "a b"]


def test_a_refusal_that_the_history_has_not_caused_keeps_the_memory(chat: Chat, refusals: dict[str, Exception]) -> None:
    refusals["forbidden"] = ModelHTTPError(400, "test")
    say(chat, "a")
    assert "refused" in say(chat, "forbidden").answer
    assert say(chat, "b").answer == "a b"


def test_a_question_waits_for_new_credit_and_keeps_the_memory(chat: Chat, refusals: dict[str, Exception]) -> None:
    say(chat, "a")
    refusals["b"] = NoCredit(400, "test")
    with pytest.raises(NoCredit):
        say(chat, "b")
    refusals.clear()
    chat.advance("1m")
    assert latest(chat).answer == "a b"


def test_the_model_learns_of_a_payment_even_if_it_refuses_to_comment(chat: Chat, pay: Mock, request: pytest.FixtureRequest) -> None:
    proposed = say(chat, "Pay 5 to Bob")
    refusals = request.getfixturevalue("refusals")
    refusals["Approved. Paid."] = ModelHTTPError(400, "test")
    chat.tell(Conversation.decide, "id", proposed.id, True)
    refusals.clear()
    assert say(chat, "Done?").answer == "Pay 5 to Bob Approved. Paid. Done?"
