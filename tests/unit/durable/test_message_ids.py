"""A `message_id` stands for one call, and lasts 20 hours."""

from __future__ import annotations

from contextlib import suppress

import pytest

from coterie import AlreadyApplied, CancelOutcome, ClusterActor, HandlerFailed, IdConflict, InvalidRequest, Publish, SignalOutcome
from coterie.testing import LocalActors


class Declined(HandlerFailed):
    pass


class Bank:
    def __init__(self):
        self.is_down = False


class Account(ClusterActor[int]):
    def __init__(self, bank):
        super().__init__()
        self.bank = bank

    def credit(self, cents: int, tags: frozenset[str] = frozenset()) -> int:
        if self.bank.is_down:
            raise ConnectionError("the bank is down")
        if cents < 0:
            raise Declined("no debts")
        self.state += cents
        return self.state

    def debit(self, cents: int) -> None:
        self.state -= cents

    def hold(self, hours: int) -> None:
        self.node.sleep("hold", hours * 3600)
        self.state += 1


class News(ClusterActor[list[int]]):
    def announce(self, cents: int) -> None:
        self.node.tell(Publish("prices", cents, message_id="x"))

    def on_receive(self, message: int) -> None:
        self.state.append(message)


class Shop(ClusterActor[int]):
    def __init__(self, key):
        super().__init__()
        self.owner = key

    @property
    def account(self):
        return self.node.actor_named("account", Account, key=self.owner).using(message_id="x")

    def pay(self, cents: int) -> int | None:
        try:
            return self.account.ask(Account.credit, cents)
        except AlreadyApplied:
            return None

    def note_payment(self, cents: int) -> None:
        self.state = self.account.ask(Account.credit, cents)

    def pay_twice(self, first: int, second: int) -> int:
        self.account.ask(Account.credit, first)
        self.node.sleep("pause", 1)
        return self.account.ask(Account.credit, second)

    def send(self, cents: int) -> None:
        self.account.tell(Account.credit, cents)
        self.state += 1


class World:
    def __init__(self, actors, key):
        self.actors = actors
        self.key = key
        self.bank = Bank()

    def start(self, **options):
        self.actors.register(Account, name="account", each="key" if self.key else "cluster", args=[self.bank], **options)
        self.actors.register(Shop, name="shop", args=[self.key])
        self.shop = self.actors.actor_named("shop", Shop)
        return self.actors.actor_named("account", Account, key=self.key).using(message_id="x")


@pytest.fixture(params=["ada", None], ids=["key", "named"])
def world(request):
    with LocalActors() as actors:
        yield World(actors, request.param)


@pytest.mark.parametrize("later", ["1s", "1h"])
@pytest.mark.parametrize("verb", ["ask", "tell"])
@pytest.mark.parametrize("call", [(Account.credit, 900), (Account.debit, 500)])
def test_another_call_with_the_id_raises(world, later, verb, call):
    account = world.start()
    account.ask(Account.credit, 500)
    world.actors.advance(later)
    with pytest.raises(IdConflict, match="give each message its own message_id"):
        getattr(account, verb)(*call)
    assert account.state() == 500


def test_another_spelling_of_the_call_is_a_repeat(world):
    account = world.start()
    assert account.ask(Account.credit, 500) == account.ask(Account.credit, cents=500, tags=frozenset()) == 500


def test_an_id_lasts_20_hours_and_its_reply_ten_minutes(world, caplog):
    account = world.start()
    account.ask(Account.credit, 500)
    world.actors.advance("9m")
    assert account.ask(Account.credit, 500) == 500
    assert "has ignored a repeat" not in caplog.text
    world.actors.advance("19h")
    account.tell(Account.credit, 500)
    assert "'account' has ignored a repeat of credit()" in caplog.text
    with pytest.raises(AlreadyApplied):
        account.ask(Account.credit, 500)
    assert (account.cancel(), account.signal("go", True)) == (CancelOutcome.TOO_LATE, SignalOutcome.TOO_LATE)
    world.actors.advance("52m")
    assert account.ask(Account.credit, 900) == 1400


def test_the_id_of_a_long_message_lasts_ten_minutes_after_its_end(world):
    account = world.start()
    account.tell(Account.hold, 30)
    world.actors.advance("29h")
    with pytest.raises(IdConflict):
        account.tell(Account.hold, 1)
    world.actors.advance("69m")
    account.tell(Account.hold, 30)
    assert account.waiting_for() == []
    world.actors.advance("2m")
    assert account.ask(Account.credit, 1) == 2


def test_an_unexpected_failure_frees_the_id_after_ten_minutes(world):
    account = world.start()
    world.bank.is_down = True
    for later in ("9m", "2m"):
        with pytest.raises(HandlerFailed, match="the bank is down"):
            account.ask(Account.credit, 500)
        world.bank.is_down = False
        world.actors.advance(later)
    assert account.ask(Account.credit, 500) == 500


def test_a_removed_message_frees_the_id_after_ten_minutes(world):
    account = world.start()
    account.using(message_id="first").tell(Account.hold, 1)
    account.tell(Account.credit, 500)
    assert account.cancel() == CancelOutcome.REMOVED
    world.actors.advance("61m")
    assert account.ask(Account.credit, 500) == 501


@pytest.mark.parametrize("verb", ["ask", "tell"])
def test_a_deliberate_error_keeps_the_id(world, verb):
    account = world.start()
    with pytest.raises(Declined):
        getattr(account, verb)(Account.credit, -1)
    world.actors.advance("1h")
    with pytest.raises(AlreadyApplied):
        account.ask(Account.credit, -1)


@pytest.mark.parametrize("seconds", [2, 300, 3600, 30 * 86_400])
def test_keep_sets_the_time_of_the_id_and_the_reply(world, seconds):
    account = world.start(keep=seconds)
    account.ask(Account.credit, 500)
    world.actors.advance(seconds - 1)
    assert account.ask(Account.credit, 500) == world.shop.ask(Shop.pay, 500) == 500
    world.actors.advance(2)
    assert account.ask(Account.credit, 900) == 1400


def test_with_keep_0_only_a_waiting_message_has_the_id(world):
    account = world.start(keep=0)
    assert [account.ask(Account.credit, 1), world.shop.ask(Shop.pay, 1)] == [1, 2]
    account.tell(Account.hold, 1)
    account.tell(Account.hold, 1)
    world.actors.advance("3h")
    assert account.state() == 3


def test_keep_needs_a_time(world):
    with pytest.raises(InvalidRequest, match="keep=-1"):
        world.start(keep=-1)


@pytest.mark.parametrize("later", ["1s", "1h"])
def test_a_conflict_ends_the_message_of_an_asking_actor(world, later):
    account = world.start()
    account.ask(Account.credit, 500)
    world.actors.advance(later)
    with pytest.raises(IdConflict):
        world.shop.ask(Shop.pay, 900)
    world.shop.ask(Shop.send, 500)
    assert (account.state(), world.shop.state()) == (500, 1)


def test_an_actor_that_repeats_an_old_id_gets_already_applied(world):
    account = world.start()
    account.ask(Account.credit, 500)
    world.actors.advance("1h")
    assert world.shop.ask(Shop.pay, 500) is None
    assert account.state() == 500


def test_one_message_cannot_use_an_id_for_two_asks(world):
    account = world.start()
    same = world.shop.submit(Shop.pay_twice, 500, 500)
    other = world.shop.submit(Shop.pay_twice, 500, 900)
    world.actors.advance("5s")
    assert same.get() == account.state() == 500
    with pytest.raises(IdConflict):
        other.get()


def test_a_conflicting_tell_of_an_actor_reaches_the_test(world):
    account = world.start()
    world.shop.ask(Shop.send, 500)
    with pytest.raises(IdConflict, match="the actor 'shop' has sent a message"):
        world.shop.ask(Shop.send, 900)
    assert (account.state(), world.shop.state()) == (500, 2)


def test_the_id_of_a_publish_counts_as_in_a_cluster():
    with LocalActors() as actors:
        actors.register(News, name="news", topics="prices")
        news = actors.actor_named("news", News)
        for _ in range(2):
            news.ask(News.announce, 500)
        with pytest.raises(IdConflict, match="other data"):
            news.ask(News.announce, 900)
        assert news.state() == [500]


def test_an_ask_that_succeeds_in_a_retry_keeps_its_id(world):
    account = world.start()
    world.bank.is_down = True
    with suppress(HandlerFailed, ConnectionError):
        world.shop.tell(Shop.pay, 500)
    world.bank.is_down = False
    world.actors.advance("1h")
    assert account.state() == 500
    account.tell(Account.credit, 500)
    assert account.state() == 500


def despite_errors(call, *arguments):
    with suppress(HandlerFailed, ConnectionError):
        call(*arguments)


@pytest.mark.parametrize("other", ["caller", "actor"])
def test_a_retried_ask_does_not_run_once_another_sender_has_succeeded_with_its_id(world, other):
    account = world.start()
    world.actors.register(Shop, name="second", args=[world.key], backoff="1m", max_backoff="1m")
    world.bank.is_down = True
    despite_errors(world.shop.tell, Shop.pay, 500)
    for _ in range(45):
        despite_errors(world.actors.advance, "1m")
    if other == "actor":
        despite_errors(world.actors.actor_named("second", Shop).tell, Shop.pay, 500)
    world.bank.is_down = False
    if other == "caller":
        account.tell(Account.credit, 500)
    for _ in range(60):
        despite_errors(world.actors.advance, "1m")
    assert world.shop.ask(Shop.pay, 500) is None
    assert account.state() == 500


def test_a_retried_ask_runs_although_a_tell_with_its_id_has_failed(world):
    account = world.start(strict=False)
    world.actors.register(Shop, name="second", args=[world.key], backoff="1m", max_backoff="1m")
    world.bank.is_down = True
    despite_errors(world.actors.actor_named("second", Shop).tell, Shop.pay, 500)
    for _ in range(15):
        despite_errors(world.actors.advance, "1m")
    despite_errors(account.tell, Account.credit, 500)
    world.bank.is_down = False
    for _ in range(15):
        despite_errors(world.actors.advance, "1m")
    assert account.state() == 500


def pass_minutes(world, minutes):
    for _ in range(minutes):
        despite_errors(world.actors.advance, "1m")


def retrying_shop(world, name):
    world.actors.register(Shop, name=name, args=[world.key], strict=True, backoff="1m", max_backoff="1m")
    return world.actors.actor_named(name, Shop)


@pytest.mark.parametrize(("other", "minutes"), [("caller", 9), ("caller", 15), ("actor", 15), ("retrier", 2), ("retrier", 15)])
def test_other_senders_join_a_retry_that_waits(world, other, minutes):
    account = world.start(strict=True)
    first = retrying_shop(world, "first")
    second = retrying_shop(world, "second")
    world.bank.is_down = True
    despite_errors(first.tell, Shop.note_payment, 500)
    pass_minutes(world, minutes)
    if other == "retrier":
        despite_errors(second.tell, Shop.note_payment, 500)
        pass_minutes(world, minutes)
    account.using(message_id="hold").tell(Account.hold, 1)
    pass_minutes(world, 15)
    world.bank.is_down = False
    if other == "caller":
        account.tell(Account.credit, 500)
    elif other == "actor":
        second.tell(Shop.note_payment, 500)
    world.actors.advance("1h")
    assert (account.state(), first.state(), second.state()) == (501, 501, 0 if other == "caller" else 501)


def test_a_failed_retry_leaves_the_id_free(world):
    account = world.start(strict=True)
    shop = retrying_shop(world, "first")
    world.bank.is_down = True
    despite_errors(shop.tell, Shop.note_payment, 500)
    pass_minutes(world, 15)
    world.bank.is_down = False
    assert account.ask(Account.credit, 500) == 500
    pass_minutes(world, 3)
    assert account.state() == shop.state() == 500
