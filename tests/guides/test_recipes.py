"""The recipe for WebSockets, with connections of our own instead of a web server and browsers."""

from __future__ import annotations

import asyncio
import importlib.util
from pathlib import Path
from typing import Any

from coterie.testing import in_memory
from tests.guides.page import blocks
from tests.guides.shell import ROOT


class Browser:
    """A WebSocket connection to an ASGI application."""

    def __init__(self, app: Any, room: int = 1) -> None:
        self._sent, self._received = asyncio.Queue[Any](), asyncio.Queue[Any]()
        scope = {"type": "websocket", "path": f"/chat/{room}", "headers": [], "query_string": b"", "subprotocols": []}
        self._sent.put_nowait({"type": "websocket.connect"})
        self._connection = asyncio.ensure_future(app(scope, self._sent.get, self._received.put))

    async def accepted(self) -> Browser:
        assert (await self._received.get())["type"] == "websocket.accept"
        return self

    def send(self, text: str) -> None:
        self._sent.put_nowait({"type": "websocket.receive", "text": text})

    async def receive(self) -> str:
        return str((await self._received.get())["text"])

    async def close(self) -> None:
        self._sent.put_nowait({"type": "websocket.disconnect", "code": 1000})
        await self._connection


def test_all_websockets_get_a_message(tmp_path: Path) -> None:
    program = blocks(ROOT / "docs/guide/websockets.md")[0]
    (tmp_path / program.title).write_text(program.text)
    spec = importlib.util.spec_from_file_location("chat", tmp_path / program.title)
    assert spec is not None and spec.loader is not None
    chat: Any = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(chat)

    async def main() -> None:
        async with chat.lifespan(chat.app):
            alice, bob = await Browser(chat.app).accepted(), await Browser(chat.app).accepted()
            carol = await Browser(chat.app, room=2).accepted()
            alice.send("hello")
            assert (await alice.receive(), await bob.receive()) == ("hello", "hello")
            await bob.close()
            alice.send("still there?")
            assert await alice.receive() == "still there?"
            carol.send("alone")
            assert await carol.receive() == "alone"
            await carol.close()
            await alice.close()

    with in_memory(chat.cluster):
        asyncio.run(asyncio.wait_for(main(), 60))
