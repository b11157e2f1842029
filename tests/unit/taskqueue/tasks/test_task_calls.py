"""The worker makes exactly the call that the caller made."""

from __future__ import annotations

import copy
import enum
import functools
import inspect
import pickle
import sqlite3
import typing
from collections.abc import Awaitable, Hashable, Iterable
from dataclasses import dataclass
from datetime import UTC, date, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Literal, TypedDict, TypeVar, Unpack
from unittest import mock

import msgpack
import pydantic
import pytest

from coterie import Cluster, InvalidRequest, UndecodablePayload
from coterie.actors.errors import describe
from coterie.sdk.calls.signatures import fingerprint
from coterie.taskqueue.tasks.task_codec import TaskCodec
from coterie.transport import logs

if TYPE_CHECKING:
    from decimal import Decimal as Money

    from no_such_package import Missing

    from coterie import Record as Delivery

T = TypeVar("T")
cluster = Cluster(node_id="n1")


@dataclass
class Order:
    number: int


class Colour(enum.StrEnum):
    RED = "red"


class Options(TypedDict, total=False):
    order: Order
    colour: Colour


def forwarding(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def session_first(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def session_by_name(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.setdefault("db", "session")
        return function(*args, **kwargs)

    return wrapper


def for_tenant(function):
    @functools.wraps(function)
    def wrapper(*args, tenant, **kwargs):
        return tenant, function(*args, **kwargs)

    return wrapper


def loading(function):
    @functools.wraps(function)
    def wrapper(number):
        return function(Order(number))

    return wrapper


def usual(order: Order, note: str = "none", copy_to: str = None, *more: Order, urgent: bool = False, **rest: bytes): ...  # noqa: RUF013
def needs_session(db: sqlite3.Connection, order: Order, colour: Colour = Colour.RED): ...
def untyped_session(db, colour: Colour = Colour.RED): ...
def one(order: Order): ...
def implicit(note: str = None): ...  # noqa: RUF013
def unpacking(**options: Unpack[Options]): ...
def quoted(orders: list["Order"], last: typing.Optional["Order"] = None): ...  # noqa: UP037, UP045
def iterating(orders: Iterable[Order] | None): ...
def checkers_only(price: Money, log: Missing | None = None, ids: Missing[int] = ()) -> Missing: ...


def codec(function):
    return TaskCodec("work", function, {})


def arrives(function, *args, **kwargs):
    got = codec(function).decode(codec(function).encode(args, kwargs))
    assert repr(got) == repr((args, kwargs))  # the text also shows classes, and the order of keywords


def test_a_wrapper_gets_the_arguments_where_the_caller_put_them():
    for wrap in (forwarding, functools.cache, mock.patch("os.getcwd", str)):
        arrives(wrap(usual), Order(1))
        arrives(wrap(usual), urgent=True, order=Order(1), raw=b"\xff", note="a")
        arrives(wrap(usual), Order(1), "a", None, Order(2), Order(3))
        arrives(wrap(usual), Order(1), copy_to=None)
        arrives(wrap(implicit), None)
        arrives(wrap(implicit))


def test_a_wrapper_may_supply_take_or_convert_arguments():
    arrives(session_first(needs_session), Order(1))
    arrives(session_first(needs_session), Order(1), Colour.RED)
    arrives(session_first(needs_session), order=Order(1))
    arrives(session_first(untyped_session), Colour.RED)
    arrives(mock.patch("os.getcwd")(lambda number, getcwd: None), 1)
    arrives(for_tenant(one), Order(1), tenant="acme")
    arrives(loading(one), 7)
    arrives(loading(one), number=7)
    arrives(pydantic.validate_call(one), {"number": "7"})
    arrives(functools.partial(session_first(needs_session), colour=Colour.RED), Order(1))


def test_a_value_is_not_converted_by_the_annotation_of_its_neighbour():
    def resize(db, ratio: float = 1, count: int = 1): ...

    arrives(session_first(resize), 0.5, 3)
    # A worker of 0.2.0 still finds the parameters that it knows.
    assert msgpack.unpackb(codec(functools.cache(resize)).encode(("a", 3), {})) == {"db": b'"a"', "ratio": b"3"}


def test_a_value_keeps_its_member_of_a_union():
    def work(value: str | Path | date | datetime | dict[str, int] | Order) -> str | Path | date | datetime | dict[str, int] | Order: ...

    for value in ("a", Path("a"), date(2030, 1, 2), datetime(2030, 1, 2, tzinfo=UTC), {"number": 1}, Order(1)):
        arrives(work, value)
        arrives(session_first(work), value=value)
        assert repr(codec(work).decode_result(codec(work).encode_result(value))) == repr(value)
    with pytest.raises(InvalidRequest, match="argument 'value'"):
        codec(work).encode(({1},), {})


def test_the_first_conversion_inside_a_plain_container_logs_a_warning(caplog):
    def count(totals: dict, orders: list[Order] = ()): ...

    own = codec(count)
    for totals, warnings in (({"a": [1.5]}, 0), ({7: 1}, 1), ({"a": date(2030, 1, 2)}, 1)):
        own.encode((totals, [Order(1)]), {})
        logs.backlog.drain(60)
        assert caplog.text.count("argument 'totals'") == warnings


def test_a_wrong_call_is_refused_whenever_the_function_shows_it():
    for function, args in ((forwarding(one), ()), (for_tenant(one), (Order(1),)), (loading(one), (1, 2))):
        with pytest.raises(TypeError, match="task 'work'"):
            codec(function).encode(args, {})
    with pytest.raises(InvalidRequest, match=r"argument 'order' of tests\.unit\.taskqueue\.tasks\.test_task_calls\.one"):
        codec(forwarding(one)).encode(("1",), {})
    with pytest.raises(InvalidRequest, match="annotate its type"):
        codec(session_first(untyped_session)).encode((Order(1),), {})

    def generic(value: T): ...

    with pytest.raises(InvalidRequest, match="would arrive as plain JSON"):
        codec(generic).encode((Order(1),), {})


def test_other_signatures_and_annotations():
    class Service:
        @dataclass
        class Job:
            number: int

        def method(self, job: Job): ...
        def __call__(self, order: Order, /): ...
        @classmethod
        def of_class(cls, order: Order): ...
        @staticmethod
        def static(order: Order): ...

    arrives(Service().method, Service.Job(1))
    for function in (Service(), Service.of_class, Service.static, vars(Service)["static"], functools.partial(needs_session, None)):
        arrives(function, Order(1))

    def classify(cls: Hashable):
        return cls

    arrives(classify, "spam")
    arrives(unpacking, order=Order(1))
    arrives(unpacking, colour=Colour.RED)
    arrives(quoted, [Order(1)], Order(2))
    arrives(iterating, [Order(1)])


def test_an_annotation_is_resolved_only_for_a_value_that_needs_it():
    from decimal import Decimal

    arrives(checkers_only, Decimal("1.50"))
    arrives(checkers_only, Decimal("1.50"), None, [1, 2])
    with pytest.raises(InvalidRequest, match=r"'Missing' is not defined, and its import raises ModuleNotFoundError"):
        codec(checkers_only).encode((Decimal(1), Order(1)), {})
    assert codec(checkers_only).decode_result(codec(checkers_only).encode_result([1])) == [1]
    with pytest.raises(InvalidRequest, match=r"result of .*checkers_only.*'Missing'"):
        codec(checkers_only).encode_result(Order(1))


def test_a_result_is_that_of_the_call():
    def later() -> Awaitable[Order]: ...
    def raw() -> bytes: ...
    def counted() -> int: ...

    for function, value in ((later, Order(1)), (raw, b" 1"), (for_tenant(counted), ["acme", 1])):
        assert codec(function).decode_result(codec(function).encode_result(value)) == value


def test_version_020_and_this_one_read_each_other():
    stored = msgpack.packb({"order": b'{"number":1}', "more": [b'{"number":2}'], "rest": {"raw": b"\xff"}})
    assert codec(forwarding(usual)).decode(stored) == ((Order(1), "none", None, Order(2)), {"raw": b"\xff"})
    assert codec(usual).decode(msgpack.packb({"order": b'{"number":1}', "copy_to": b'"a"'})) == ((Order(1),), {"copy_to": "a"})
    assert msgpack.unpackb(codec(forwarding(usual)).encode((), {"order": Order(1)})) == {"order": b'{"number":1}'}
    (name,) = msgpack.unpackb(codec(session_first(needs_session)).encode((Order(1),), {}))
    assert not name.isidentifier()  # so 0.2.0 finds no such parameter, and makes no call


def test_another_version_of_the_function_gets_its_parameters_or_no_call():
    def old(order: Order, note: str): ...
    def new(order: Order, copies: int = 1, note: str = ""): ...

    data = codec(forwarding(old)).encode((Order(1), "a"), {})
    assert codec(forwarding(new)).decode(data) == ((Order(1),), {"note": "a"})
    with pytest.raises(UndecodablePayload, match="has no parameter 'note'"):
        codec(one).decode(data)
    with pytest.raises(UndecodablePayload, match="needs the argument 'note'"):
        codec(old).decode(codec(new).encode((Order(1),), {}))


class Account(pydantic.BaseModel):
    pin: int


@pytest.mark.parametrize("hint", [int, Colour, Literal["a"], Order, Account, list[int], dict[int, int], bytes, sqlite3.Connection])
def test_no_error_quotes_a_value(hint):
    def work(value): ...

    work.__annotations__ = {"value": hint, "return": hint}
    for value in ("s3cret", {"number": "s3cret", "pin": "s3cret"}, ["s3cret"], Order("s3cret"), {"number": {"s3cret"}, "pin": object()}):
        for attempt in (
            lambda value=value: codec(work).encode((value,), {}),
            lambda value=value: codec(work).encode_result(value),
            lambda value=value: codec(work).decode(codec(lambda value: None).encode((value,), {})),
        ):
            try:
                attempt()
            except (InvalidRequest, UndecodablePayload) as error:
                assert "s3cret" not in str(error)


@cluster.task
async def greet(name: str, punctuation: str = "!") -> str:
    return name + punctuation


renamed = cluster.task(name="renamed")(one)


def test_the_pickle_of_a_task_from_0_6_loads():
    module = "coterie.actors.service.runners.definitions.task"
    stored = f"c{module}\n_at\n(V{__name__}\nVgreet\nc{module}\n_Using\n(V\nVk\ntRtR.".encode()
    assert vars(pickle.loads(stored)) == vars(greet.using(key="k"))


def test_libraries_take_a_task_for_its_function():
    assert inspect.iscoroutinefunction(greet) and not inspect.iscoroutinefunction(renamed)
    assert list(inspect.signature(greet).parameters) == ["name", "punctuation"]
    assert typing.get_type_hints(renamed) == {"order": Order}
    for task in (greet, renamed):
        assert pickle.loads(pickle.dumps(task)) is copy.deepcopy(task) is copy.copy(task) is task
    assert vars(pickle.loads(pickle.dumps(greet.using(key="k", delay=5)))) == vars(greet.using(key="k", delay=5))
    with mock.patch(f"{__name__}.greet", autospec=True) as fake:
        fake.enqueue("a")
        fake.enqueue.assert_called_once_with("a")
    cached = cluster.task(name="cached")(functools.cache(lambda self=0, /, **kwargs: kwargs))
    assert cached(self=1) == {"self": 1}
    assert cached.cache_info().misses == 1
    with pytest.raises(pickle.PicklingError, match="top level"):
        pickle.dumps(cached)


def test_a_job_gets_its_run_unless_a_decorator_fills_the_parameter():
    own = Cluster(node_id="n1")
    for name, function in {
        "injected": session_first(lambda db: db),
        "patched": mock.patch("os.getcwd")(lambda getcwd: None),
        "forwarded": forwarding(lambda context: context),
        "both": session_first(lambda db, run: (db, run)),
        "renamed": session_by_name(lambda context, db: (db, context)),
    }.items():
        own.job(every="1h", name=name)(function)
    jobs = own._functions.jobs
    assert [name for name, job in jobs.items() if job.wants_run] == ["forwarded", "both", "renamed"]
    assert jobs["both"].function("the run") == jobs["renamed"].function("the run") == ("session", "the run")
    own.stop()


def test_a_topic_function_gets_its_record_beside_what_a_decorator_supplies():
    own, got = Cluster(node_id="n1"), []

    def typed(db: str, order: Order):
        got.append((db, order))

    for name, function in {
        "first": session_first(typed),
        "keyword": session_by_name(typed),
        "untyped": session_by_name(lambda body, db: got.append((db, body))),
        "nothing": session_first(lambda db: got.append((db,))),
    }.items():
        own.on("orders", each="node", name=name)(function)
        own._functions.receivers.topics[name].handle_sync("orders", b'{"number":1}', mock.Mock(headers={}, _class_name=""))
    assert got == [("session", Order(1)), ("session", Order(1)), ("session", b'{"number":1}'), ("session",)]
    own.stop()


def test_a_topic_function_may_import_its_types_for_type_checkers_only():
    own, got = Cluster(node_id="n1"), []

    @own.on("prices", each="node", name="note")
    def note(about: Delivery, price: Money, log: Missing | None = None):
        got.append((about.topic, repr(price)))

    own._functions.receivers.topics["note"].handle_sync("prices", b'"1.50"', mock.Mock(topic="prices", headers={}, _class_name=""))
    assert got == [("prices", "Decimal('1.50')")]
    own.stop()


def test_a_task_in_a_class_is_called_like_a_method():
    class Mailer:
        @cluster.task
        def send(self, copies: int = 1):
            return copies

    assert Mailer().send(5) == Mailer.send(None, 5) == 5
    with pytest.raises(InvalidRequest, match=r"apply the decorator to `Class\.method`"):
        cluster.task(classmethod(one))


def test_messages_name_the_module_and_the_real_cause():
    with pytest.raises(
        InvalidRequest,
        match=r"the task tests\.unit\.taskqueue\.tasks\.test_task_calls\.usual and the task tests\.unit\.taskqueue\.tasks\.test_task_calls\.greet",
    ):
        cluster.task(name="greet")(usual)
    nested = ExceptionGroup("outer", [ExceptionGroup("inner", [KeyError("k")])])
    assert describe(nested).endswith("KeyError: 'k'")
    assert fingerprint(forwarding(usual)) == "tests.unit.taskqueue.tasks.test_task_calls.usual(order)"


def test_lazy_annotations():
    source = """
@cluster.job(every="1h")
def report(context: Run | None = None): ...
@cluster.on("parcels", each="node", name="receive on parcels")
def receive(parcel: Parcel, record: Record): ...
@cluster.task
def ship[T](parcels: list[Parcel], tag: T, log: Logger = None) -> Parcel: ...
@dataclass
class Parcel:
    weight: int
"""
    own = Cluster(node_id="n1")
    names = {"cluster": own, "dataclass": dataclass, "__name__": __name__}
    exec(compile(source, "lazy.py", "exec", dont_inherit=True), names)
    call = ([names["Parcel"](1)], "tag"), {}
    assert names["ship"].codec().decode(names["ship"].codec().encode(*call)) == call
    assert own._functions.jobs["report"].wants_run
    own.stop()
