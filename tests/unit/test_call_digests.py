"""Two calls with one id conflict only if they mean something else."""

import inspect
from dataclasses import dataclass
from decimal import Decimal

import pydantic
import pytest

from coterie.actors.sender import Attempt, current_sender, digest_of_caller
from coterie.proto.call_digests import UNKNOWN, conflicts
from coterie.sdk.payloads.meaning import meaning_of_call, meaning_of_value


class Change(pydantic.BaseModel):
    name: str | None = None
    age: int | None = None


@dataclass
class Order:
    cents: int


@dataclass
class Refund:
    cents: int


def charge(order: int, cents: float, currency: str = "EUR") -> None: ...


def call(*args, name="charge", **kwargs):
    return meaning_of_call(name, inspect.signature(charge), args, kwargs, b"")


def value(content):
    return meaning_of_value(content, b"")


@pytest.mark.parametrize(
    ("first", "second", "conflict"),
    [
        (call(42, 500), call(cents=500.0, order=42, currency="EUR"), False),
        (call(42, 500), call(42, 900), True),
        (call(42, 500), call(42, 500, name="refund"), True),
        (value({"a": {0, 8}, "b": 1}), value({"b": 1, "a": {8, 0}}), False),
        (value(Decimal("10.5")), value(Decimal("10.50")), False),
        (value(Decimal(10**40)), value(Decimal(10**40 + 1)), True),
        (value([0, 8]), value([8, 0]), True),
        (value(Order(5)), value(Refund(5)), True),
        (value(Change(age=3)), value(Change(age=3)), False),
        (value(Change(age=3)), value(Change(age=3, name=None)), True),
    ],
)
def test_only_another_meaning_conflicts(first, second, conflict):
    assert conflicts(digest_of_caller(first), digest_of_caller(second)) is conflict


def test_a_call_without_a_digest_matches_anything():
    assert not conflicts(UNKNOWN, digest_of_caller(b"a"))
    assert not conflicts(digest_of_caller(b"a"), UNKNOWN)


def test_only_another_attempt_of_the_same_sender_may_change_its_call():
    attempt = Attempt(lambda: "task 1")
    with attempt:
        assert current_sender() == "task 1"
        first, in_the_same_attempt = digest_of_caller(b"a"), digest_of_caller(b"b")
    with attempt:
        in_a_later_attempt = digest_of_caller(b"b")
    with Attempt(lambda: "task 2"):
        of_another_task = digest_of_caller(b"b")
    assert current_sender() == ""
    assert not conflicts(first, in_a_later_attempt)
    assert conflicts(first, in_the_same_attempt)
    assert conflicts(first, of_another_task)
    assert conflicts(first, digest_of_caller(b"b"))


def test_a_retry_of_a_celery_task_is_another_attempt(monkeypatch):
    celery = pytest.importorskip("celery")
    monkeypatch.setattr("coterie.celery.continuing._has_worker", lambda: True)

    @celery.Celery(set_as_current=False).task
    def send():
        return digest_of_caller(b"a"), digest_of_caller(b"b")

    (first, in_the_same_attempt), (_, in_a_retry), (_, of_another_task) = (send.apply(task_id=each).result for each in "112")
    assert [conflicts(first, each) for each in (in_the_same_attempt, in_a_retry, of_another_task)] == [True, False, True]
