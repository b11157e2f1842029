"""An actor's class is an ordinary class, and its usual mistakes warn."""

import asyncio
import contextlib
import gc
import weakref
from abc import ABC, ABCMeta, abstractmethod
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import datetime, time
from typing import ClassVar, Generic, NamedTuple, Protocol, TypeVar, get_type_hints
from unittest import mock
from zoneinfo import ZoneInfo

import attrs
import pydantic
import pykka
import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed, InvalidRequest
from coterie.actors.pending_publishes import TellCollector
from coterie.durable.definition import ActorClass
from coterie.durable.running.instance import Instance, Work
from coterie.testing import LocalActor, LocalActors

S = TypeVar("S")
M = TypeVar("M")
BASES = pytest.mark.parametrize("base", [ClusterActor, AsyncClusterActor])


class AbstractFirst(ABC, Generic[M]): ...


class GenericFirst(Generic[M], ABC): ...


class OfPykka(pykka.ThreadingActor, Generic[M]): ...


@BASES
@pytest.mark.parametrize("others", [(), (ABC, Generic[S]), (Generic[S], ABC), (AbstractFirst[S],), (GenericFirst[S],), (OfPykka[S],)])
def test_a_class_combines_with_abstract_and_generic_ones(base, others):
    class Middle(base[list[S]], *others): ...

    class Times(Middle[time]):
        def first(self) -> int:
            return self.state[0].hour

    with LocalActor(Times, ["09:00:00"]) as times:
        assert times.ask(Times.first) == 9
    assert {"state", "node", "token", "record"} <= get_type_hints(Times).keys()


class Plain(Generic[M]): ...


class Shaped(Protocol[M]): ...


@BASES
@pytest.mark.parametrize("generic", [Generic, Plain, Shaped])
@pytest.mark.parametrize("mixin", [AbstractFirst, GenericFirst])
@pytest.mark.parametrize("order", [list, reversed])
def test_a_generic_subclass_leaves_the_order_of_abc_and_generic_open(base, generic, mixin, order):
    class Middle(*order([base[S], generic[S]])): ...

    class Total(Middle[int], mixin[int]): ...

    assert LocalActor(Total).state == 0


@BASES
def test_a_class_may_have_its_own_metaclass_and_abstract_methods(base):
    class Meta(ABCMeta): ...

    class Total(base[int], metaclass=Meta):
        @abstractmethod
        def add(self): ...

    assert issubclass(Total, ABC)
    with pytest.raises(TypeError, match="abstract"):
        Total()


def classes_with_a_state_of_five(base):
    class Five:
        state = 5

    class Stored:
        state = property(lambda self: vars(self).get("kept", 5), lambda self, value: vars(self).update(kept=value))

    class Attribute(base):
        state = 5

    class Slots(base):
        __slots__ = ("state",)

        def __init__(self):
            super().__init__()
            self.state = 5

    yield from (Attribute, Slots)
    for mixin in (Five, Stored):
        yield type("Before", (mixin, base), {})
        yield type("After", (base, mixin), {})
    hooks = dict.fromkeys(["__post_init__", "__attrs_post_init__"], lambda self: base.__init__(self))  # noqa: PLW0108
    for slots in (False, True):
        for decorate, made in ((dataclass, field(default_factory=lambda: 5)), (attrs.define, attrs.field(factory=lambda: 5))):
            for default in (5, made):
                yield decorate(slots=slots)(type("Fields", (base,), {"__annotations__": {"state": int}, "state": default, **hooks}))


@BASES
def test_the_state_is_an_ordinary_attribute(base):
    class Total(base[int]):
        def add(self) -> int:
            self.state += 1
            return self.state

        def renew(self) -> int:
            del self.state
            self.state = 1 + hasattr(self, "state")
            with mock.patch.object(self, "state", 7):
                return self.state

    total = LocalActor(Total)
    assert (total.ask(Total.renew), total.state) == (7, 1)
    for cls in classes_with_a_state_of_five(Total):
        assert LocalActor(cls).ask(Total.add) == 6
        with mock.patch.object(cls, "state", 8, create=True):
            assert LocalActor(cls, 1).ask(Total.add) == 2
        assert LocalActor(cls).ask(Total.add) == 6


def test_the_constructor_of_a_later_mixin_gets_its_arguments():
    class Seeded(pykka.ThreadingActor):
        def __init__(self, seed):
            super().__init__()
            self.state = seed

    class Total(ClusterActor[int], Seeded): ...

    assert LocalActor(Total, args=[7]).state == 7
    with pytest.raises(InvalidRequest, match="seed"):
        LocalActor(Total)


@BASES
def test_an_instance_is_freed_without_the_garbage_collector(base):
    class Total(base[int]): ...

    gc.disable()
    try:
        instance = Instance(ActorClass(Total), b"1", 1, pytest.fail, pytest.fail, key="a")
        instance.call(Work(int))
        actor = weakref.ref(instance.actor)
        del instance
        assert actor() is None
    finally:
        gc.enable()


def test_a_union_is_no_factory():
    class Names(ClusterActor[defaultdict[str, str | None]]): ...

    assert LocalActor(Names).state.default_factory is None


def test_an_annotation_may_name_a_class_that_only_type_checkers_know():
    class Row(NamedTuple):
        later: Later | None = None

    @dataclass
    class Later:
        count: int = 0

    class Lazy(ClusterActor[Row]):
        database: Unknown  # noqa: F821

        def __init__(self, database: Unknown = None):  # noqa: F821
            super().__init__()

        def on_receive(self, message: Unknown) -> Row:  # noqa: F821
            self.state = Row(Later(message))
            return self.state

    assert LocalActor(Lazy, type=int).ask(2) == Row(Later(2))
    with pytest.raises(InvalidRequest, match="Unknown"):
        LocalActor(Lazy)


def test_a_validator_in_a_mixin_of_a_state_does_not_warn(caplog):
    @dataclass
    class Tags:
        first: str = ""

    class Mixin:
        tags = Tags()

        @pydantic.model_validator(mode="after")
        def verify(self):
            return self

    class Order(Mixin, pydantic.BaseModel):
        total: int = 0

    class Shop(ClusterActor[Order]): ...

    LocalActor(Shop)
    assert [text.split()[0] for text in caplog.messages if "is no field" in text] == ["Mixin.tags"]


@pytest.mark.parametrize("function", [asyncio.gather, asyncio.get_running_loop])
def test_a_plain_step_that_needs_the_event_loop_is_advised_to_be_async(function):
    class Mailer(AsyncClusterActor[int]):
        async def send(self) -> None:
            await self.node.step("mail", lambda: function())  # noqa: PLW0108

    with pytest.raises(Exception, match=r"the step 'mail' needs the event loop.*async def"):
        LocalActor(Mailer).ask(Mailer.send)


def test_a_mutable_class_attribute_of_a_state_warns_once(caplog):
    @dataclass
    class Bids:
        highest: int = 0

    @dataclass
    class Lot:
        bids = Bids()
        steps: ClassVar[list[int]] = [1, 5]
        currency = "EUR"
        tags: list[str] = field(default_factory=list)

    for hint in (list[Lot], Lot):

        class Auction(ClusterActor[hint]): ...

        LocalActor(Auction)
        assert [text.split()[0] for text in caplog.messages] == ["Lot.bids"]


@pytest.mark.parametrize("use", ["reads", "appends", "assigns"])
def test_a_change_from_a_task_that_outlives_its_call_warns_once(use, caplog):
    class Job(AsyncClusterActor[list[int]]):
        def begin(self):
            self.state.append(0)
            return [asyncio.create_task(self._later())]

        async def _later(self):
            if use == "assigns":
                self.state = [1]
            else:
                self.state.extend([1] if use == "appends" else [])

    async def run():
        instance = Instance(ActorClass(Job), None, 1, pytest.fail, pytest.fail, key="a")
        for _ in range(2):
            tasks, _ = await instance.acall(Work(instance.actor.begin))
            await asyncio.gather(*tasks)
            assert caplog.text.count("has outlived its call") == (use != "reads")

    Job.__qualname__ += use  # each class warns once
    asyncio.run(run())


@pytest.mark.parametrize("added", [[], [1]])
def test_a_late_change_warns_during_another_call_whose_own_changes_do_not(added, caplog):
    class Job(AsyncClusterActor[list[int]]):
        def begin(self):
            self._task = asyncio.create_task(self._later())

        async def _later(self):
            self.state.extend(added)

        async def work(self):
            while not self._task.done():
                self.state.append(0)
                await asyncio.sleep(0)
                self.state.append(0)

    async def run():
        instance = Instance(ActorClass(Job), None, 1, pytest.fail, pytest.fail, key="a")
        await instance.acall(Work(instance.actor.begin))
        await instance.acall(Work(instance.actor.work))

    Job.__qualname__ += str(added)
    asyncio.run(run())
    assert caplog.text.count("has outlived its call") == len(added)


class Closed(HandlerFailed):
    pass


def test_the_times_in_an_error_keep_their_zones():
    until = datetime(2027, 10, 31, 1, 30, tzinfo=ZoneInfo("Europe/Lisbon"), fold=1)

    class Shop(ClusterActor[None]):
        def enter(self) -> None:
            error = Closed(until)
            error.hours = {"sunday": [until, until.timetz()]}
            raise error

    with LocalActors() as actors, pytest.raises(Closed) as raised:
        actors.register(Shop, name="shop")
        actors.actor_named("shop", Shop).ask(Shop.enter)
    assert repr((raised.value.args, raised.value.hours)) == repr(((until,), {"sunday": [until, until.timetz()]}))


@pytest.mark.parametrize("base", [ClusterActor[int], AsyncClusterActor[int], pykka.ThreadingActor])
def test_a_publish_that_fails_in_the_exit_of_a_hook_fails_the_call(base):
    class Total(base): ...

    told = TellCollector()

    @contextlib.contextmanager
    def announce(run):
        yield
        told.refuse(InvalidRequest("the record is unfit"))

    async def settle():
        told.raise_refusal()

    definition = ActorClass(Total)
    definition.use_hooks("total", [announce])
    instance = Instance(definition, None, 1, pytest.fail, pytest.fail)
    work = Work(lambda: setattr(instance.actor, "state", 1))
    with told, pytest.raises(InvalidRequest, match="unfit"):
        asyncio.run(instance.acall(work, settle=settle)) if definition.is_async else instance.call(work, settle=told.raise_refusal)
    assert definition.state is None or instance.actor.state == 0
