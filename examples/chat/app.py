"""The web server of a chat with the agent in `agent.py`.

Run it with `uvicorn examples.chat.app:app --workers 2`.
"""

import asyncio
import json
import pathlib
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass
from typing import Annotated

from fastapi import Body, FastAPI, Header, Path, Request, WebSocket, WebSocketDisconnect
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse

from coterie import CoterieError, IdConflict, InvalidRequest, RowsReset

from .agent import LONGEST, Conversation, Draft, Exchange, cluster

STREAM_TIME = 15  # seconds, after which the browser connects again. So no proxy closes a stream as idle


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
    return JSONResponse({"detail": str(error)}, 400 if isinstance(error, InvalidRequest | IdConflict) else 503)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(pathlib.Path(__file__).with_name("page.html"))


@app.post("/chats/{key}", status_code=202)
async def ask(key: Key, question: Question, request_id: RequestId = None) -> None:
    message_id = request_id or str(uuid.uuid4())
    conversation = cluster.actor_named("chat", Conversation, key=key).using(message_id=message_id)
    await conversation.tell(Conversation.answer, message_id, question)


@app.post("/chats/{key}/decision", status_code=202)
async def decide(key: Key, exchange_id: Annotated[uuid.UUID, Body()], approved: Annotated[bool, Body()]) -> None:
    message_id = str(uuid.uuid4())  # the actor itself ignores a second decision, however late it comes
    conversation = cluster.actor_named("chat", Conversation, key=key).using(message_id=message_id)
    await conversation.tell(Conversation.decide, message_id, str(exchange_id), approved)


@app.post("/chats/{key}/stop", status_code=202)
async def stop(key: Key, message_id: Annotated[str, Body(embed=True)]) -> None:
    await cluster.actor_named("chat", Conversation, key=key).cancel(message_id=message_id)  # doesn't wait in the mailbox


@app.get("/chats/{key}")
async def history(key: Key) -> list[Exchange]:
    rows = cluster.actor_named("chat", Conversation, key=key).rows(Conversation.exchanges)
    return [exchange for _, exchange in await rows.items()]  # doesn't wait for the running answer


@dataclass
class Running:
    message_id: str  # for the stop button
    question: str


@dataclass
class Progress:
    running: Running | None = None
    open_proposal: str | None = None  # the id of the exchange that a person can still approve or decline


@app.get("/chats/{key}/progress")
async def progress(key: Key) -> Progress:
    """Read the mailbox, which has each message until its exchange is stored.

    Drafts can't tell a new page about a slow tool, a retry, or a message that waits for a worker.
    """
    # This read comes first, so that no decision can finish unnoticed between the two.
    if messages := (await cluster.actor_operator("chat").show(key=key))["messages"]:
        message_id, *_, last = (argument["value"] for argument in messages[0]["arguments"])
        if messages[0]["method"] == "decide":
            return Progress(Running(message_id, "Approved." if last else "Declined."))
        return Progress(Running(message_id, last))
    rows = await cluster.actor_named("chat", Conversation, key=key).rows(Conversation.exchanges).items(reverse=True, limit=1)
    return Progress(open_proposal=next((exchange.id for _, exchange in rows if exchange.proposal), None))


@app.get("/chats/{key}/events")
async def follow(key: Key, last_event_id: Annotated[str | None, Header()] = None) -> StreamingResponse:
    headers = {"Cache-Control": "no-store", "X-Accel-Buffering": "no"}  # nginx would hold the events back
    return StreamingResponse(events(key, last_event_id), media_type="text/event-stream", headers=headers)


async def events(key: str, cursor: str | None) -> AsyncIterator[str]:
    """Send each stored exchange once. When this ends, the browser resumes on any host."""
    yield "retry: 250\n"  # a blank line would end an event without an id, which clears the browser's last id
    end = time.monotonic() + STREAM_TIME
    with suppress(TimeoutError, CoterieError):
        try:
            follower = cluster.actor_named("chat", Conversation, key=key).rows(Conversation.exchanges).follow(after=cursor)
            while (left := end - time.monotonic()) > 0:
                row = await follower.get(timeout=left)
                yield f"id: {row.cursor}\ndata: {json.dumps(asdict(row.value))}\n\n"
        except RowsReset, InvalidRequest:  # the cursor is outdated or wrong, and an empty id makes the browser forget it
            yield "id:\nevent: reset\ndata: null\n\n"


@app.websocket("/chats/{key}")
async def show_drafts(socket: WebSocket, key: Key) -> None:
    async with asyncio.TaskGroup() as tasks:
        await socket.accept()
        forwarding = tasks.create_task(forward(socket, key))
        await socket.receive()  # the page sends nothing, so this returns when it leaves
        forwarding.cancel()


async def forward(socket: WebSocket, key: str) -> None:
    with suppress(WebSocketDisconnect):
        with suppress(CoterieError):
            async with cluster.listen(f"chat.{key}", Draft) as drafts:
                async for draft in drafts:
                    await socket.send_json(asdict(draft))
        await socket.close()  # the page connects again
