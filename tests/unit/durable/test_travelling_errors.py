"""A deliberate error keeps its class and attributes, for callers and later attempts."""

import enum
import threading
from dataclasses import dataclass
from decimal import Decimal
from typing import NamedTuple

import pytest

from coterie import ClusterActor, Deadlock, HandlerFailed, RejectRecord, UndecodablePayload
from coterie.actors.deliberate import is_deliberate
from coterie.durable.encoding.failures import DETAILS, error_of, reply_for
from coterie.durable.encoding.step_errors import decode_step_error, encode_step_error
from coterie.state.durable.messages import size_of
from coterie.testing import LocalActors


class Why(enum.StrEnum):
    NO_FUNDS = "no funds"


class Check(enum.Flag):
    PIN = 1
    NAME = 2


@dataclass(frozen=True)
class Price:
    amount: Decimal
    why: Why


class Seat(NamedTuple):
    row: int


@dataclass
class Declined(HandlerFailed):
    why: object

    def __str__(self):
        return f"declined: {self.why}"


class Malformed(RejectRecord):
    pass


class Several(HandlerFailed, ExceptionGroup):
    def __new__(cls, text, errors):
        return ExceptionGroup.__new__(cls, text, errors)


def asked(error):
    class Wallet(ClusterActor[None]):
        def pay(self) -> None:
            raise error

    with LocalActors() as actors, pytest.raises(HandlerFailed) as raised:
        actors.register(Wallet, name="wallet")
        actors.actor_named("wallet", Wallet).ask(Wallet.pay)
    return raised.value


def replayed(error):
    return decode_step_error("pay", encode_step_error(error))


def renamed(outcome, name):
    return outcome._replace(headers={DETAILS: outcome.headers[DETAILS].replace(f'"{name}"', '"Gone"')})


@pytest.mark.parametrize("travel", [asked, replayed])
@pytest.mark.parametrize("value", [Why.NO_FUNDS, Check.PIN | Check.NAME, Price(Decimal("1.50"), Why.NO_FUNDS), {Why.NO_FUNDS: [Seat(7)]}])
def test_an_error_keeps_enums_and_instances(travel, value, caplog):
    error = travel(Declined(value))
    assert (type(error), repr(error.why), error.args) == (Declined, repr(value), (value,))
    assert not caplog.text


@pytest.mark.parametrize("travel", [asked, replayed])
@pytest.mark.parametrize("value", [threading.Lock(), "x" * 100_000], ids=["lock", "large"])
def test_an_error_keeps_its_class_and_text_without_an_attribute(travel, value, caplog):
    cls = type(f"Declined_{travel.__name__}_{type(value).__name__}", (Declined,), {})
    error = travel(travel(cls(value)))
    assert isinstance(error, cls)
    assert str(error)[:100] == str(cls(value))[:100]
    assert "declined" in repr(error)
    assert not hasattr(error, "why")
    assert caplog.text.count(f"{cls.__name__} travels without why, args") == 1
    assert type(travel(cls("text"))) is cls


@pytest.mark.parametrize("travel", [asked, replayed])
def test_an_error_keeps_many_attributes_and_its_members(travel):
    sent = Several("two", [ValueError(1), Declined(2)])
    vars(sent).update({f"field{number}": number for number in range(40)})
    error = travel(sent)
    assert (type(error), repr(error.exceptions), vars(error)) == (Several, repr(sent.exceptions), vars(sent))


@pytest.mark.parametrize(
    "sent",
    [
        RejectRecord("no"),
        Malformed(Why.NO_FUNDS, reason="bad"),
        Deadlock("a cycle", sent=True),
        error_of("callee", reply_for(RejectRecord("no"))),
        ExceptionGroup("outer", [Declined(1), ExceptionGroup("inner", [Malformed("no"), Deadlock()])]),
    ],
)
def test_each_deliberate_error_of_a_step_replays_as_itself(sent):
    error = replayed(sent)
    assert (type(error), repr(error), vars(error)) == (type(sent), repr(sent), vars(sent))
    assert is_deliberate(error)


def test_a_huge_group_stays_small_and_keeps_each_class():
    deep = Malformed("no")
    for _ in range(100):
        deep = ExceptionGroup("deep", [deep])
    outcome = encode_step_error(ExceptionGroup("many", [*(Declined("\0" * 5000) for _ in range(1000)), deep, Deadlock()]))
    assert size_of(outcome) < 512 << 10
    assert all(decode_step_error("pay", outcome).subgroup(cls) for cls in (Declined, Malformed, Deadlock))


@pytest.mark.parametrize("name", ["Declined", "Why", "NO_FUNDS"])
def test_a_step_error_that_this_process_cannot_rebuild_is_unexpected(name):
    error = decode_step_error("pay", renamed(encode_step_error(ExceptionGroup("", [Declined(Why.NO_FUNDS)])), name))
    assert type(error) is UndecodablePayload
    assert "Gone" in str(error)


@pytest.mark.parametrize(("name", "cls"), [("Declined", HandlerFailed), ("Why", Declined)])
def test_a_caller_warns_of_a_class_that_it_lacks(name, cls, caplog):
    error = error_of("wallet", renamed(reply_for(Declined(Why.NO_FUNDS)), name))
    assert isinstance(error, cls)
    assert is_deliberate(error)
    assert "import" in caplog.text
