"""The recipes for FastAPI and WebSockets, with connections of our own instead of a web server and browsers."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest

from coterie import DiskFull, NoQuorum, Overloaded
from coterie.testing import in_memory
from tests.guides.page import blocks
from tests.guides.shell import ROOT


class Browser:
    """A WebSocket connection to an ASGI application."""

    def __init__(self, app: Any, room: int = 1, query: str = "") -> None:
        self._sent, self._received = asyncio.Queue[Any](), asyncio.Queue[Any]()
        self._updates: list[dict[str, Any]] = []
        self.cursor = ""
        scope = {"type": "websocket", "path": f"/chat/{room}", "headers": [], "query_string": query.encode(), "subprotocols": []}
        self._sent.put_nowait({"type": "websocket.connect"})
        self._connection = asyncio.ensure_future(app(scope, self._sent.get, self._received.put))

    async def accepted(self) -> Browser:
        assert (await self._received.get())["type"] == "websocket.accept"
        return self

    def send(self, text: str) -> None:
        self._sent.put_nowait({"type": "websocket.receive", "text": text})

    async def receive(self) -> str:
        return str((await self._received.get())["text"])

    async def take(self, kind: str) -> Any:
        """Return the room's next update of one kind. Presence and messages have no common order."""
        while not any(kind in each for each in self._updates):
            self._updates.append(json.loads(await self.receive()))
        update = next(each for each in self._updates if kind in each)
        self._updates.remove(update)
        self.cursor = update.get("cursor", self.cursor)
        return update[kind]

    async def texts(self, count: int) -> list[str]:
        return [(await self.take("message"))["text"] for _ in range(count)]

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


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], Any]]:
    """Yield a function that writes the files of a page, and imports one of them."""

    def load(page: str, module: str) -> Any:
        for block in blocks(ROOT / "docs/guide" / page):
            if block.title:
                (tmp_path / block.title).parent.mkdir(exist_ok=True)
                (tmp_path / block.title).write_text(block.text)
        monkeypatch.syspath_prepend(tmp_path)
        return importlib.import_module(module)

    monkeypatch.chdir(tmp_path)
    yield load
    for name in [name for name in sys.modules if name.partition(".")[0] in ("shop", "rooms")]:
        del sys.modules[name]


async def deposit(wallets: Any, cents: int, key: str) -> httpx.Response:
    async with httpx.AsyncClient(transport=httpx.ASGITransport(wallets.app), base_url="http://shop") as client:
        return await client.post(f"/wallets/1/deposits?cents={cents}", headers={"Idempotency-Key": key})


def run_app(module: Any, story: Callable[[], Any]) -> None:
    async def main() -> None:
        async with module.lifespan(module.app):
            await story()

    with in_memory(module.cluster):
        asyncio.run(asyncio.wait_for(main(), 40))


def test_a_repeated_request_deposits_once(load: Any) -> None:
    wallets = load("fastapi.md", "shop.wallets")

    async def story() -> None:
        assert [(await deposit(wallets, 500, key)).json()["balance"] for key in "aaba"] == [500, 500, 1000, 500]
        refused = await deposit(wallets, -1, "c")
        assert (refused.status_code, refused.json()) == (422, {"detail": "the amount must be positive"})
        assert (await deposit(wallets, 900, "a")).status_code == 422

    run_app(wallets, story)


def test_a_timeout_answers_504_and_the_retry_gets_the_outcome(load: Any) -> None:
    wallets = load("fastapi.md", "shop.wallets")
    released = threading.Event()

    async def on_start(self: Any) -> None:
        await asyncio.to_thread(released.wait, 30)

    wallets.Wallet.on_start = on_start

    async def story() -> None:
        wallets.TIMEOUT = 1
        assert (await deposit(wallets, 500, "a")).status_code == 504
        released.set()
        wallets.TIMEOUT = 20
        assert (await deposit(wallets, 1, "b")).json() == {"balance": 501}
        assert (await deposit(wallets, 500, "a")).json() == {"balance": 500}

    run_app(wallets, story)


@pytest.mark.parametrize("error", [Overloaded, NoQuorum, DiskFull])
def test_a_message_that_the_cluster_refuses_answers_503(load: Any, error: type[Exception]) -> None:
    wallets = load("fastapi.md", "shop.wallets")
    wallets.cluster = Mock()
    wallets.cluster.actor_named().using().ask.side_effect = error("refused")
    response = asyncio.run(deposit(wallets, 500, "a"))
    assert (response.status_code, response.headers["Retry-After"]) == (503, "5")


async def join(rooms: Any, user: str, after: str = "") -> Browser:
    return await Browser(rooms.app, query=f"user={user}&after={after}" if after else f"user={user}").accepted()


def test_a_browser_that_reconnects_catches_up(load: Any) -> None:
    rooms = load("rooms.md", "rooms")
    rooms.LATEST = 2

    async def story() -> None:
        ada = await join(rooms, "ada")
        assert await ada.take("online") == ["ada"]
        bob = await join(rooms, "bob")
        assert await ada.take("online") == await bob.take("online") == ["ada", "bob"]
        ada.send("one")
        assert await ada.texts(1) == await bob.texts(1) == ["one"]
        await bob.close()
        assert await ada.take("online") == ["ada"]
        missed = ["two", "three", "four"]
        for text in missed:
            ada.send(text)
        assert await ada.texts(3) == missed
        for after, texts in ((bob.cursor, missed), ("", missed[1:]), ("nonsense", missed[1:])):
            bob = await join(rooms, "bob", after)
            assert await bob.texts(len(texts)) == texts
            await bob.close()
        assert await bob.take("reset")
        await ada.close()

    run_app(rooms, story)


BOB = """
import asyncio, rooms

async def main():
    rooms.HEARTBEAT, rooms.EXPIRY = 0.5, 5
    async with rooms.lifespan(rooms.app):
        sent = asyncio.Queue()
        sent.put_nowait({"type": "websocket.connect"})
        scope = {"type": "websocket", "path": "/chat/1", "headers": [], "query_string": b"user=bob"}
        await rooms.app(scope, sent.get, asyncio.Queue().put)

asyncio.run(main())
"""


@pytest.mark.long
def test_the_users_of_a_killed_process_go_offline(load: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    rooms = load("rooms.md", "rooms")
    rooms.HEARTBEAT, rooms.EXPIRY = 0.5, 5

    async def main() -> None:
        async with rooms.lifespan(rooms.app):
            ada = await join(rooms, "ada")
            assert await ada.take("online") == ["ada"]
            other = await asyncio.create_subprocess_exec(sys.executable, "-c", BOB)
            try:
                assert await ada.take("online") == ["ada", "bob"]
            finally:
                other.kill()
                await other.wait()
            assert await ada.take("online") == ["ada"]
            await ada.close()

    asyncio.run(asyncio.wait_for(main(), 50))
