"""An agent with one actor for each conversation. Each request to the model is a step, and so is each call of a tool."""

from dataclasses import dataclass, replace
from typing import Annotated

from pydantic import Field, TypeAdapter, ValidationError
from pydantic_ai import ModelHTTPError, ToolDefinition
from pydantic_ai.direct import model_request_stream
from pydantic_ai.exceptions import ModelQuotaExceededError
from pydantic_ai.messages import ModelMessage, ModelRequest, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.messages import ModelMessagesTypeAdapter as Messages
from pydantic_ai.models import ModelRequestParameters

from coterie import AsyncCluster, AsyncClusterActor, CallCancelled, GaveUp, HandlerFailed, Rows

from . import model

INSTRUCTIONS = "Answer briefly."
PROPOSED = "Nothing is paid yet. Press Approve to pay. Any other message drops this proposal."
AFRESH = "The model has refused the earlier conversation, so it begins afresh.\n\n"
LONGEST = 2000  # characters of a question, of a draft, and of a tool's result
LARGEST = 40_000  # bytes of the messages of one exchange
REMEMBERED = 10  # exchanges that the model gets. That many of the largest size must fit into its context
ROUNDS = 5  # requests to the model for one answer
PATIENCE = "2m"  # for each step, with its retries

cluster = AsyncCluster.from_env()


class Refused(HandlerFailed):
    """The model refuses a request, so a retry would not help."""


@dataclass
class Search:
    query: str


@dataclass
class Payment:
    to: Annotated[str, Field(max_length=100)]
    euros: Annotated[int, Field(gt=0, le=1000)]


TOOLS = [
    ToolDefinition(name="search", description="Search the web.", parameters_json_schema=TypeAdapter(Search).json_schema()),
    ToolDefinition(name="pay", description="Propose a payment.", parameters_json_schema=TypeAdapter(Payment).json_schema()),
]


@dataclass
class Exchange:
    id: str  # lets the page match a draft with its stored exchange
    question: str
    answer: str = ""
    proposal: Payment | None = None  # can be approved while this exchange is the latest


@dataclass
class Draft:
    """The answer so far. Each draft replaces the one before it, so a lost one does no harm."""

    message_id: str  # for the stop button
    exchange: Exchange
    token: int = 0  # higher after a takeover


@cluster.actor(name="chat", each="key", timeout="10m", grace="30s", history="7d")
class Conversation(AsyncClusterActor[int]):
    """The model gets only the rows of `messages` after the number in the state."""

    exchanges = Rows[int, Exchange]()  # for people
    messages = Rows[int, str]()  # for the model: pydantic-ai's JSON of each exchange

    async def answer(self, message_id: str, question: str) -> None:
        await self._answer(message_id, question, is_outcome=False)

    async def _answer(self, message_id: str, question: str, is_outcome: bool) -> None:
        exchange = Exchange(str(self.node.uuid("exchange")), question[:LONGEST])
        messages: list[ModelMessage] = [ModelRequest.user_text_prompt(exchange.question, instructions=INSTRUCTIONS)]
        failure = "I could not finish this answer."
        is_refused = False
        first = self.state
        try:
            exchange.answer = await self._run(Draft(message_id, exchange), messages)
        except CallCancelled:
            failure = "Stopped."
        except GaveUp:
            failure = "A service is not available. Ask again later."
        except Refused:
            failure = "The model has refused this request."
            is_refused = True
        if not exchange.answer:
            exchange = replace(exchange, answer=failure, proposal=None)
            messages.append(ModelResponse([TextPart(failure)]))
        if self.state != first:
            exchange = replace(exchange, answer=AFRESH + exchange.answer)
        self.exchanges.append(exchange)
        # A refused question would fail the next ones too. But the model must learn of a payment, or it proposes that again.
        if is_outcome or not is_refused:
            self.messages.append(Messages.dump_json(messages).decode())

    async def decide(self, message_id: str, exchange_id: str, approved: bool) -> None:
        latest = {exchange.id: exchange.proposal for _, exchange in await self.exchanges.items(reverse=True, limit=1)}
        payment = latest.get(exchange_id)
        if payment is None:  # a second click, or the conversation has moved on
            return
        outcome = "Declined. Nothing was paid."
        if approved:
            try:
                node = self.node.using(give_up_after=PATIENCE)
                outcome = "Approved. " + await node.step("pay", model.pay, payment.to, payment.euros, idempotency_key=exchange_id)
            except GaveUp, CallCancelled:
                outcome = f"Approved. The payment {exchange_id} may have been made. Ask the bank before paying again."
        await self._answer(message_id, outcome, is_outcome=True)  # stores the outcome, even if the model fails

    async def _run(self, draft: Draft, messages: list[ModelMessage]) -> str:
        """Add whole rounds to `messages`. Returns the answer, or "" if there is none."""
        rows = await self.messages.items(after=self.state, reverse=True, limit=REMEMBERED)
        earlier = [message for _, row in reversed(rows) for message in Messages.validate_json(row)]
        node = self.node.using(give_up_after=PATIENCE)
        for number in range(ROUNDS):
            # A retry or a takeover gets the results of the finished steps, so it takes the same path.
            try:
                stored = await node.step(f"model {number}", self._request, draft, earlier + messages)
            except Refused:
                if not earlier:
                    raise
                # The history is the cause only if the model accepts the same request without it.
                stored = await node.step(f"model {number} afresh", self._request, draft, messages)
                earlier = []
                self.state = rows[0][0]
            (response,) = added = Messages.validate_json(stored)
            assert isinstance(response, ModelResponse)
            results = []
            for index, call in enumerate(response.tool_calls):
                result = await self._use_tool(f"tool {number}.{index}", call, draft.exchange)
                results.append(ToolReturnPart(call.tool_name, result[:LONGEST], call.tool_call_id))
            if results:
                added.append(ModelRequest(results, instructions=INSTRUCTIONS))
            if not (results or response.text) or len(Messages.dump_json(messages + added)) > LARGEST:
                break
            messages += added  # only now, because models refuse a history in which a call has no result
            if not results:
                return response.text or ""
        return ""

    async def _use_tool(self, step: str, call: ToolCallPart, exchange: Exchange) -> str:
        """Return the model's mistakes as text too, because no retry would cure them."""
        try:
            if call.tool_name == "search":
                search = TypeAdapter(Search).validate_python(call.args_as_dict())
                # Cut inside the step, because a result of over 1 MiB can't be stored.
                return await self.node.using(give_up_after=PATIENCE).step(step, lambda: model.search(search.query)[:LONGEST])
            if call.tool_name == "pay":
                if exchange.proposal:
                    return "Refused. Propose one payment at a time."
                exchange.proposal = TypeAdapter(Payment).validate_python(call.args_as_dict())
                return PROPOSED
        except ValidationError as error:
            return str(error)
        return f"There is no tool {call.tool_name}."

    async def _request(self, draft: Draft, messages: list[ModelMessage]) -> str:
        self._show(draft, "")  # after a takeover, this empties the unfinished answer
        tools = ModelRequestParameters(function_tools=TOOLS)
        try:
            request = model_request_stream(model.MODEL, messages, model_settings={"max_tokens": 1000}, model_request_parameters=tools)
            async with request as stream:
                async for _ in stream:
                    self._show(draft, stream.get().text or "")
                return Messages.dump_json([stream.get()]).decode()
        except ModelHTTPError as error:
            # Some providers report an empty account with status 400, which a later retry can cure.
            if error.status_code in (400, 413, 422) and not isinstance(error, ModelQuotaExceededError):
                raise Refused(str(error)) from error
            raise

    def _show(self, draft: Draft, answer: str) -> None:
        exchange = replace(draft.exchange, answer=answer[:LONGEST])
        # The token differs in each attempt, so it must not be an input of the step.
        self.node.broadcast(f"chat.{self.key}", replace(draft, exchange=exchange, token=self.token), on_commit=False)
