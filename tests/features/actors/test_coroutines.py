"""`AsyncClusterActor`, and to which call a send belongs."""

import asyncio
import queue
import subprocess
import sys
import threading

import pytest

from coterie import AsyncCluster, AsyncClusterActor, Cluster, ClusterActor, DeadlineExceeded, HandlerFailed, InvalidRequest
from coterie.testing import LocalActor
from tests.support.waiting import TIMEOUT, eventually


class Notes(ClusterActor[list[str]]):
    def add(self, text: str) -> list[str]:
        self.state += [text] if text else []
        return self.state


class Sender(AsyncClusterActor[int]):
    def __init__(self, notes="", events=None):
        super().__init__()
        self.notes = notes
        self.events = events or queue.SimpleQueue()

    async def on_start(self):
        await asyncio.sleep(0)
        self.events.put(asyncio.get_running_loop())

    async def on_stop(self):
        await asyncio.sleep(0)
        self.events.put("stopped")

    def _note(self, text):
        self.node.actor_named(self.notes, Notes).tell(Notes.add, text)

    async def _later(self, text, after=None):
        await (after or asyncio.sleep(0))
        try:
            self._note(text)
        except InvalidRequest as error:
            self.events.put(error)

    async def count(self) -> int:
        before = self.state
        await asyncio.sleep(0.001)
        self.state = before + 1
        return self.state

    async def send(self, text: str, fails: bool) -> None:
        await asyncio.create_task(self._later(f"{text} from a task"))
        await asyncio.to_thread(self._note, f"{text} from a thread")
        self._go = asyncio.Event()
        self._child = asyncio.create_task(self._later(f"{text} afterwards", self._go.wait()))
        if fails:
            raise ValueError(text)

    async def let_child_end(self) -> None:
        self._go.set()
        await self._child
        raise ValueError("its child's tell is none of this call's")

    async def hang(self, swallows: bool) -> None:
        self.state = -1
        self.events.put("hangs")
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.events.put("cancelled")
            if not swallows:
                raise

    async def misbehave(self, how: str) -> None:
        self.state = -1
        if how == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(self.misbehave("error"))
        raise {"exit": SystemExit, "cancel": asyncio.CancelledError, "error": ValueError}[how]

    def on_receive(self, message: int) -> int:
        return self.state + message


@pytest.mark.smoke
def test_it_runs_on_the_applications_loop_and_handles_one_message_at_a_time(config, cluster):
    events = queue.SimpleQueue()

    async def main():
        app = AsyncCluster(config)
        app.actor(name="counter", kwargs={"events": events})(Sender)
        async with app:
            counter = app.actor_named("counter", Sender)
            assert await asyncio.gather(*(counter.ask(Sender.count) for _ in range(20))) == list(range(1, 21))
            assert (await counter.ask(2), await counter.state()) == (22, 20)
        assert (events.get_nowait(), events.get_nowait()) == (asyncio.get_running_loop(), "stopped")

    asyncio.run(main())


def test_what_child_tasks_and_threads_send_belongs_to_their_call(cluster, run):
    events = queue.SimpleQueue()
    run(Notes, "notes").register(Sender, name="sender", args=("notes", events))
    sender = cluster.actor_named("sender", Sender)
    for text, fails in (("failed", True), ("good", False)):
        for call in [(Sender.send, text, fails), (Sender.let_child_end,)]:
            try:
                sender.ask(*call)
            except HandlerFailed as error:
                assert "ValueError" in str(error)
    sender.ask(0)
    assert cluster.actor_named("notes", Notes).ask(Notes.add, "") == ["good from a task", "good from a thread", "good afterwards"]
    events.get()
    assert "has failed, so nothing is sent" in str(events.get_nowait())


@pytest.mark.parametrize("swallows", [False, True])
def test_a_call_past_its_timeout_fails(cluster, run, swallows):
    run(Sender, "impatient", timeout="50ms")
    actor = cluster.actor_named("impatient", Sender)
    with pytest.raises(HandlerFailed, match=r"timeout of 0\.05 s"):
        actor.ask(Sender.hang, swallows)
    assert actor.ask(0) == 0


def test_a_forgotten_await_of_an_own_method_fails_the_call(cluster, run):
    class Order(AsyncClusterActor[int]):
        async def _charge(self) -> None:
            self.state += await self.node.step_as(int, "charge", int, "5")

        async def pay(self, forgets: bool) -> int:
            if forgets:
                self._charge()
            else:
                await self._charge()
            return self.state

    run(Order, "forgetful")
    order = cluster.actor_named("forgetful", Order)
    with pytest.raises(HandlerFailed, match=r"has not awaited its Order\._charge"):
        order.ask(Order.pay, True)
    assert order.ask(Order.pay, False) == 5


@pytest.mark.parametrize("how", ["exit", "cancel", "group"])
def test_a_misbehaving_call_fails_alone(cluster, run, how):
    run(Sender, "odd")
    actor = cluster.actor_named("odd", Sender)
    with pytest.raises(HandlerFailed):
        actor.ask(Sender.misbehave, how)
    assert actor.ask(0) == 0


@pytest.mark.parametrize("swallows", [False, True])
def test_a_call_that_has_lost_its_turn_is_cancelled_and_uses_no_attempt(cluster, run, swallows):
    class Successor(AsyncClusterActor[int]):
        def hang(self, swallows: bool) -> None:
            self.state += self.record.attempt

    name = f"losing-{swallows}"
    events = queue.SimpleQueue()
    run(Sender, name, kwargs={"events": events})
    cluster.actor_named(name, Sender).tell(Sender.hang, swallows)
    events.get(timeout=TIMEOUT)
    assert events.get(timeout=TIMEOUT) == "hangs"
    run(Successor, name)
    eventually(lambda: any(each.name == name and each.processes == 2 for each in cluster.status().actors))
    subprocess.run([sys.executable, "-m", "coterie", "locks", "break", f"coterie.on/{name}", "--data", cluster.config.data_dir], check=True)
    assert [events.get(timeout=TIMEOUT) for _ in range(2)] == ["cancelled", "stopped"]
    eventually(lambda: cluster.actor_named(name).state() == 1)


def test_a_thread_outside_any_call_sends_by_itself_even_during_a_stop(cluster, run):
    began, may_end = threading.Event(), threading.Event()

    class Background(ClusterActor[None]):
        def work(self) -> None:
            thread = threading.Thread(target=self.node.actor_named("late", Notes).tell, args=(Notes.add, "from a thread"))
            thread.start()
            thread.join()
            began.set()
            may_end.wait(TIMEOUT)

    run(Notes, "late")
    host = run(Background, "background")
    cluster.actor_named("background", Background).tell(Background.work)
    assert began.wait(TIMEOUT)
    stopped = host.ref.stop(block=False)
    may_end.set()
    stopped.get()
    assert cluster.actor_named("late", Notes).ask(Notes.add, "") == ["from a thread"]


def test_awaiting_a_future_leaves_the_loop_free(cluster, run):
    may_end = threading.Event()

    class Waiting(ClusterActor[None]):
        def on_receive(self, message: int) -> bool:
            return may_end.wait(TIMEOUT)

    async def main():
        future = cluster.actor_named("waiting", Waiting).ask(0, block=False)
        for each in (future, future.map(str)):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(each, 0.01)
        may_end.set()
        assert await future is True

    run(Waiting, "waiting")
    asyncio.run(main())


def test_a_coroutine_on_a_plain_class_names_the_right_one(cluster):
    class Plain(ClusterActor[None]):
        async def on_receive(self, message: int) -> None: ...

    with pytest.raises(InvalidRequest, match="AsyncClusterActor"):
        cluster.register(Plain, name="plain")


@pytest.mark.parametrize("how", ["item", "whole", "thread", "class attribute"])
def test_a_task_that_outlives_its_failed_call_cannot_change_the_state(how):
    class Bank(AsyncClusterActor[dict[str, int]]):
        if how == "class attribute":
            state = {"bob": 1}

        def _credit(self):
            if how == "whole":
                self.state = {"ann": 10}
            else:
                self.state["ann"] = 10

        async def _credit_later(self):
            await self._go.wait()
            await asyncio.to_thread(self._credit) if how == "thread" else self._credit()

        async def _debit(self):
            raise ConnectionError

        async def transfer(self) -> None:
            self._go = asyncio.Event()
            self._crediting = asyncio.create_task(self._credit_later())
            await asyncio.gather(self._crediting, self._debit())

        async def audit(self) -> str:
            self._go.set()
            return repr(await asyncio.gather(self._crediting, return_exceptions=True))

    with LocalActor(Bank) as bank:
        with pytest.raises(ConnectionError):
            bank.ask(Bank.transfer)
        outcome = bank.ask(Bank.audit)
        assert bank.state == ({"bob": 1} if how == "class attribute" else {})
        assert "has failed, so its changes of the state are undone" in outcome


def test_an_ask_that_blocks_the_actors_loop_names_its_remedy(config, cluster):
    async def main():
        with Cluster(config) as app:
            app.register(Sender, name="blocked", grace="50ms")
            actor = app.actor_named("blocked", Sender)
            assert await actor.submit(Sender.count) == 1
            with pytest.raises(DeadlineExceeded, match=r"blocked an event loop.*await submit"):
                actor.using(timeout=1).ask(Sender.count)
            assert await actor.submit(Sender.count) == 3

    asyncio.run(main())
