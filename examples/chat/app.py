"""A chat in which each conversation calls a slow model and a tool in steps, and streams its words to WebSockets.

Run it with `uvicorn examples.chat.app:app --workers 2`.
"""

import asyncio
import pathlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, replace
from typing import Annotated

from fastapi import Body, FastAPI, Header, Path, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import FileResponse, JSONResponse

from coterie import AsyncCluster, AsyncClusterActor, CoterieError, InvalidRequest, Publish

from . import model

# JSON needs up to 6 bytes for a character, so a history stays below the 1 MiB of a state.
KEPT = 40  # exchanges
LONGEST = 2000  # characters of a question, and of an answer

cluster = AsyncCluster.from_env()


@dataclass
class Exchange:
    number: int
    question: str = ""
    answer: str = ""


@dataclass
class Draft:
    """The answer so far. Each draft replaces the one before it, so a lost one does no harm."""

    token: int  # higher after a takeover
    exchange: Exchange


def next_number(history: list[Exchange]) -> int:
    return history[-1].number + 1 if history else 1


@cluster.actor(name="conversation", each="key", finish=True, timeout="10m", grace="30s")
class Conversation(AsyncClusterActor[list[Exchange]]):
    async def answer(self, question: str) -> None:
        exchange = Exchange(next_number(self.state), question[:LONGEST])
        self._show(exchange)  # after a takeover, this empties the unfinished answer
        # A retry or a takeover gets the results of the finished steps. A step without a stored result runs again.
        query = await self.node.step("plan", model.plan, exchange.question)
        found = await self.node.step("search", model.search, query)  # a plain function runs in a thread
        exchange.answer = await self.node.step("answer", self._stream, exchange, found)
        self.state = [*self.state, exchange][-KEPT:]
        self.node.tell(Publish("exchanges", {self.key: exchange}))  # for an archive of the older ones
        # This leaves after the commit, so it tells the readers that the answer is stored.
        self.node.broadcast(f"chat.{self.key}", Draft(self.token, Exchange(exchange.number + 1)))

    async def _stream(self, exchange: Exchange, found: str) -> str:
        answer = ""
        async for word in model.generate(exchange.question, found):
            answer = f"{answer} {word}".lstrip()[:LONGEST]
            self._show(replace(exchange, answer=answer))
        return answer

    def _show(self, exchange: Exchange) -> None:
        self.node.broadcast(f"chat.{self.key}", Draft(self.token, exchange), on_commit=False)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with cluster:
        yield


app = FastAPI(lifespan=lifespan)

Key = Annotated[str, Path(pattern=r"^[A-Za-z0-9_-]{1,64}$")]
Question = Annotated[str, Body(embed=True, min_length=1, max_length=LONGEST)]
# A request with this header is safe to repeat.
RequestId = Annotated[str | None, Header(alias="Idempotency-Key")]


@app.exception_handler(CoterieError)
async def explain(request: Request, error: CoterieError) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, 400 if isinstance(error, InvalidRequest) else 503)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(pathlib.Path(__file__).with_name("page.html"))


@app.post("/chats/{key}", status_code=202)
async def ask(key: Key, question: Question, request_id: RequestId = None) -> None:
    await cluster.actor_named("conversation", Conversation, key=key).using(message_id=request_id).tell(Conversation.answer, question)


@app.get("/chats/{key}")
async def history(key: Key) -> list[Exchange]:
    return await cluster.actor_named("conversation", Conversation, key=key).state()  # doesn't wait for the running answer


@app.websocket("/chats/{key}")
async def follow(socket: WebSocket, key: Key) -> None:
    await socket.accept()
    async with asyncio.TaskGroup() as tasks:
        forwarding = tasks.create_task(forward(socket, key))
        await socket.receive()  # the page sends nothing, so this returns when it leaves
        forwarding.cancel()


async def forward(socket: WebSocket, key: str) -> None:
    """Send the history, and the drafts of its next exchange. The draft of a later one means that the history has grown."""
    shown = None
    with suppress(WebSocketDisconnect):
        try:
            async with cluster.listen(f"chat.{key}", Draft) as drafts:
                while True:
                    stored = await history(key)
                    if stored != shown:
                        await socket.send_json({"history": [asdict(exchange) for exchange in stored]})
                        shown = stored
                    with suppress(TimeoutError):  # the announcement may get lost
                        while (draft := await drafts.get(timeout="5s")).exchange.number <= next_number(stored):
                            await socket.send_json(asdict(draft))
        except CoterieError:
            await socket.close()  # the page connects again
