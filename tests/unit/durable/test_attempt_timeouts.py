"""`attempt_timeout` limits each try of a step."""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

import pytest

from coterie import AsyncClusterActor, ClusterActor, GaveUp, InvalidRequest
from coterie.testing import LocalActor

SHORT = "20ms"  # Only a try that hangs gets this limit, so a slow machine changes no outcome.
TENANT = ContextVar("tenant", default="")


class Bank:
    """Hangs until the test ends."""

    def __init__(self) -> None:
        self.released = threading.Event()
        self.entered = threading.Semaphore(0)
        self.threads: list[threading.Thread] = []
        self.seen: list[object] = []

    def hang(self, items: list[str] | None = None) -> str:
        self.threads.append(threading.current_thread())
        self.entered.release()
        self.released.wait()
        self.seen.append(items)
        return "late"

    async def ahang(self) -> str:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.seen.append("cancelled")
            raise
        return "late"

    def release(self, calls: int = 0) -> None:
        for _ in range(calls):
            assert self.entered.acquire(timeout=30)
        self.released.set()
        for thread in self.threads:
            thread.join()


@pytest.fixture
def bank() -> Iterator[Bank]:
    bank = Bank()
    yield bank
    bank.release()


def outcome(is_async: bool, function: Callable[[], Any], **limits: Any) -> str:
    """Run one step, and return its result or the text of its `GaveUp`."""

    class Plain(ClusterActor[str]):
        def run(self) -> None:
            TENANT.set("acme")
            try:
                self.state = self.node.using(**limits).using().step_as(str, "charge", function)
            except GaveUp as error:
                self.state = str(error)

    class Async(AsyncClusterActor[str]):
        async def run(self) -> None:
            TENANT.set("acme")
            try:
                self.state = await self.node.using(**limits).using().step_as(str, "charge", function)
            except GaveUp as error:
                self.state = str(error)

    cls: Any = Async if is_async else Plain
    with LocalActor(cls) as actor:
        actor.tell(cls.run)
        return str(actor.state)


both_kinds = pytest.mark.parametrize("is_async", [False, True])


@both_kinds
def test_a_plain_function_is_abandoned_in_each_try(bank: Bank, is_async: bool) -> None:
    text = outcome(is_async, bank.hang, attempt_timeout=SHORT, attempts=2)
    assert "'charge' has exceeded its attempt_timeout of 0.02 s" in text
    bank.release(calls=2)
    assert len(bank.seen) == 2


@pytest.mark.parametrize("wrapped", [False, True])
def test_a_coroutine_is_cancelled_in_each_try(bank: Bank, wrapped: bool) -> None:
    function = (lambda: bank.ahang()) if wrapped else bank.ahang  # noqa: PLW0108
    assert "has exceeded its attempt_timeout" in outcome(True, function, attempt_timeout=SHORT, attempts=2)
    assert wrapped or bank.seen == ["cancelled", "cancelled"]


def test_a_coroutine_that_returns_despite_its_cancellation_keeps_its_result(bank: Bank) -> None:
    async def charge() -> str:
        with contextlib.suppress(asyncio.CancelledError):
            await bank.ahang()
        return "paid"

    assert outcome(True, charge, attempt_timeout=SHORT, attempts=1) == "paid"


@both_kinds
def test_a_try_in_time_has_the_context_of_its_call(is_async: bool) -> None:
    assert outcome(is_async, lambda: f"paid by {TENANT.get()}", attempt_timeout="1h") == "paid by acme"


@pytest.mark.parametrize("kind", ["plain", "thread", "coroutine"])
def test_a_timeout_of_the_function_itself_keeps_its_text(kind: str) -> None:
    def charge() -> str:
        raise TimeoutError("the bank is slow")

    async def acharge() -> str:
        return charge()

    text = outcome(kind != "plain", acharge if kind == "coroutine" else charge, attempt_timeout="1h", attempts=1)
    assert "the bank is slow" in text
    assert "attempt_timeout" not in text


@both_kinds
def test_a_function_with_32_abandoned_threads_fails_at_once_until_they_end(bank: Bank, is_async: bool) -> None:
    for _ in range(4):
        assert "has exceeded" in outcome(is_async, bank.hang, attempt_timeout="1ms", attempts=8)
    assert "32 abandoned tries" in outcome(is_async, bank.hang, attempt_timeout="1h", attempts=1)
    assert outcome(is_async, lambda: "other", attempt_timeout="1h") == "other"
    bank.release(calls=32)
    assert len(bank.seen) == 32
    assert outcome(is_async, bank.hang, attempt_timeout="1h") == "late"


def test_an_abandoned_try_keeps_its_inputs_when_the_method_changes_them(bank: Bank) -> None:
    class Cart(ClusterActor[str]):
        def buy(self) -> None:
            items = ["book"]
            with contextlib.suppress(GaveUp):
                self.node.using(attempt_timeout=SHORT, attempts=1).step("charge", bank.hang, items)
            items.append("pen")

    with LocalActor(Cart) as cart:
        cart.tell(Cart.buy)
    bank.release(calls=1)
    assert bank.seen == [["book"]]


@pytest.mark.parametrize("value", [0, -1, "soon"])
def test_a_wrong_timeout_is_refused(value: object) -> None:
    with pytest.raises(InvalidRequest, match="attempt_timeout="):
        outcome(False, str, attempt_timeout=value)
