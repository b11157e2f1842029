"""A key keeps rows, which commit with its messages."""

import asyncio
import random
import threading
from dataclasses import dataclass

import pytest

from coterie import AsyncCluster, AsyncClusterActor, ClusterActor, HandlerFailed, InvalidRequest, Rows, UndecodablePayload
from tests.support.waiting import TIMEOUT, eventually


@dataclass
class Entry:
    cents: int


@dataclass
class Payment:
    amount: int


class Refused(HandlerFailed):
    pass


class Account(ClusterActor[int]):
    entries = Rows[int, Entry]()
    booked = Rows[str, int]()

    def book(self, request: str, cents: int) -> int:
        number = self.booked.get(request)
        if number is None:
            self.state += cents
            number = self.entries.append(Entry(cents))
            self.booked.put(request, number)
        if self.state < 0:
            raise Refused
        return number

    def fill(self, count: int) -> None:
        for cents in range(count):
            self.entries.append(Entry(cents))

    def total(self) -> int:
        return sum(entry.cents for _, entry in self.entries.items())

    def correct(self, puts: bool, again: bool) -> None:
        entry = self.entries.get(1)
        entry.cents += 1
        if puts:
            self.entries.put(1, entry)
        entry.cents += again

    def correct_other_copy(self, is_early: bool) -> None:
        entry = self.entries.get(1)
        entry.cents += is_early
        self.correct(True, False)
        entry.cents += not is_early

    def forget(self) -> None:
        self.entries.clear()
        self.booked.delete("a")

    def close(self) -> None:
        self.delete_key()


@pytest.fixture(scope="module")
def accounts(cluster):
    cluster.register(Account, name="account", each="key")


@pytest.fixture
def account(cluster, accounts, request):
    return cluster.actor_named("account", Account, key=request.node.name)


@pytest.mark.smoke
def test_rows_commit_with_their_message_or_not_at_all(account):
    assert [account.ask(Account.book, request, 5) for request in "aba"] == [1, 2, 1]
    with pytest.raises(Refused):
        account.ask(Account.book, "c", -99)

    assert account.ask(Account.book, "d", 1) == 3
    assert account.rows(Account.booked).items() == [("a", 1), ("b", 2), ("d", 3)]
    assert [account.rows(Account.entries).get(number) for number in (3, 4)] == [Entry(1), None]
    assert account.state() == account.ask(Account.total) == 11


def test_reads_continue_across_pages(account):
    account.ask(Account.fill, 2500)

    assert account.ask(Account.total) == sum(range(2500))
    found = account.rows(Account.entries).items(after=10, before=2400, limit=2100, reverse=True)
    assert found == [(number, Entry(number - 1)) for number in range(2399, 299, -1)]


def test_numbers_outlast_a_clear_but_not_their_key(account):
    account.ask(Account.book, "a", 5)
    account.ask(Account.forget)
    assert account.ask(Account.book, "a", 6) == 2
    assert account.rows(Account.entries).items() == [(2, Entry(6))]

    account.ask(Account.close)
    assert account.rows(Account.booked).items() == []
    assert account.ask(Account.book, "b", 7) == 1


def test_only_a_new_row_creates_a_key(cluster, account):
    account.ask(Account.total)
    account.ask(Account.forget)
    assert account.key not in list(cluster.actor_keys("account"))

    account.ask(Account.fill, 1)
    assert account.key in list(cluster.actor_keys("account"))


def test_a_changed_copy_needs_a_put(account):
    account.ask(Account.book, "a", 5)
    for puts, again in [(False, False), (True, True)]:
        with pytest.raises(HandlerFailed, match=r"changed its copy of a row of 'entries'.*put"):
            account.ask(Account.correct, puts, again)

    account.ask(Account.correct, True, False)
    assert account.rows(Account.entries).get(1) == Entry(6)


@pytest.mark.parametrize("is_early", [False, True])
def test_the_put_of_one_copy_does_not_hide_the_change_of_another(account, is_early):
    account.ask(Account.book, "a", 5)
    with pytest.raises(HandlerFailed, match="changed its copy"):
        account.ask(Account.correct_other_copy, is_early)


class Scripted(AsyncClusterActor[None]):
    numbers = Rows[int, int]()
    texts = Rows[str, str]()

    async def play(self, script: list, fails: bool = False, rows: str = "numbers") -> list:
        results = []
        for method, args, options in script:
            result = getattr(getattr(self, rows), method)(*args, **options)
            result = await result if method in ("get", "items") else result
            results.append([list(each) for each in result] if method == "items" else result)
        if fails:
            raise Refused
        return results

    async def careless(self, refuses: bool) -> None:
        if self.numbers.get(1) is not None and refuses:
            raise Refused
        self.numbers.put(1, 1)

    async def both(self) -> list:
        return list(await asyncio.gather(self.numbers.get(1), self.numbers.get(2)))

    async def fill(self, count: int, size: int) -> None:
        for number in range(count):
            self.texts.put(str(number), "x" * size)


@pytest.fixture(scope="module")
def scripts(cluster):
    cluster.register(Scripted, name="scripted", each="key")


@pytest.fixture
def scripted(cluster, scripts, request):
    return cluster.actor_named("scripted", Scripted, key=request.node.name)


class Model:
    def __init__(self):
        self.rows = {}
        self.last = 0
        self.get = self.rows.get
        self.clear = self.rows.clear

    def put(self, number, value):
        self.rows[number] = value
        self.last = max(self.last, number)

    def append(self, value):
        self.put(self.last + 1, value)
        return self.last

    def delete(self, number):
        self.rows.pop(number, None)

    def items(self, after, before, limit, reverse):
        return sorted(([number, value] for number, value in self.rows.items() if after < number < before), reverse=reverse)[:limit]


def random_operation(rng):
    number = rng.randint(-3, 12)
    bounds = {"after": number - 5, "before": rng.choice([9, 999]), "limit": rng.choice([0, 1, 3, None]), "reverse": rng.random() < 0.5}
    value = rng.randrange(1000)
    usual = [["put", [number, value], {}], ["append", [value], {}], ["delete", [number], {}], ["get", [number], {}], ["items", [], bounds]]
    return rng.choice([*usual * 8, ["clear", [], {}]])


def test_calls_see_the_same_rows_as_a_dictionary(scripted):
    rng = random.Random(1)
    model = Model()
    for _ in range(40):
        calls = [([random_operation(rng) for _ in range(6)], rng.random() < 0.2) for _ in range(5)]
        replies = [scripted.submit(Scripted.play, *call) for call in calls]  # so that some share a turn
        for (script, fails), reply in zip(calls, replies, strict=True):
            if fails:
                with pytest.raises(Refused):
                    reply.get()
            else:
                assert reply.get() == [getattr(model, method)(*args, **options) for method, args, options in script]
        assert scripted.rows(Scripted.numbers).items() == sorted(model.rows.items())


@pytest.mark.parametrize("refuses", [False, True])
def test_a_forgotten_await_fails_the_call(scripted, refuses):
    with pytest.raises(HandlerFailed, match=r"write `await self\.numbers\.get"):
        scripted.ask(Scripted.careless, refuses)
    assert scripted.rows(Scripted.numbers).items() == []


def test_coroutines_read_inside_and_outside(config, scripted):
    async def main():
        async with AsyncCluster(config) as cluster:
            address = cluster.actor_named("scripted", Scripted, key=scripted.key)
            await address.ask(Scripted.play, [["append", [7], {}]])
            rows = address.rows(Scripted.numbers)
            return await address.ask(Scripted.both), await rows.get(1), await rows.items()

    assert asyncio.run(main()) == ([7, None], 7, [(1, 7)])


@pytest.mark.parametrize(
    ("rows", "method", "args", "cause"),
    [
        ("numbers", "get", ["1"], "type int, not str"),
        ("numbers", "put", [True, 1], "type int, not bool"),
        ("numbers", "put", [1 << 63, 1], "64 bits"),
        ("numbers", "put", [1, "one"], "can't store this value"),
        ("texts", "append", ["a"], "no next one"),
        ("texts", "put", ["ä" * 201, "a"], "402 bytes"),
    ],
)
def test_bad_input_names_its_cause(scripted, rows, method, args, cause):
    with pytest.raises(HandlerFailed, match=cause):
        scripted.ask(Scripted.play, [[method, args, {}]], rows=rows)


def test_the_limits_of_a_row_and_a_call(scripted):
    with pytest.raises(HandlerFailed, match="divide it among several rows"):
        scripted.ask(Scripted.fill, 1, 1 << 20)
    with pytest.raises(HandlerFailed, match="divide the work among messages"):
        scripted.ask(Scripted.fill, 11, 1_000_000)

    scripted.ask(Scripted.fill, 10, 1_000_000)
    scripted.ask(Scripted.play, [["put", ["ä" * 200, ""], {}], ["put", ["", "x"], {}]], rows="texts")
    assert [len(text) for _, text in scripted.rows(Scripted.texts).items()] == [1, *[1_000_000] * 10, 0]


def later_version(rows):
    class Later(ClusterActor[int]):
        payments = rows
        booked = Rows[str, int]()

        def total(self) -> int:
            try:
                return sum(each.amount for _, each in self.payments.items())
            except BaseException:  # noqa: BLE001 - even this must not count
                self.state = -1
                return 0

    return Later


def as_payment(stored):
    return {"amount": stored["cents"]}


@pytest.mark.parametrize(
    ("name", "rows", "cause"),
    [
        ("renamed", Rows[int, Payment](), "pass name='entries'"),
        ("retyped", Rows[str, Payment](name="entries"), "ids of the type int"),
        ("reshaped", Rows[int, Payment](name="entries"), "the row 1 of 'entries' can't be read"),
    ],
)
def test_rows_that_a_deploy_cannot_read_stop_their_key(cluster, run, name, rows, cause):
    with run(Account, name, each="key"):
        cluster.actor_named(name, Account, key="k").ask(Account.book, "a", 5)
    bad = later_version(rows)
    run(bad, name, each="key")
    address = cluster.actor_named(name, bad, key="k")
    reply = address.submit(bad.total)

    eventually(lambda: cause in str(cluster.actor_operator(name).show(key="k")["reason"]))
    with pytest.raises(UndecodablePayload, match=cause):
        address.rows(bad.payments).items()

    run(later_version(Rows[int, Payment](name="entries", migrate=as_payment)), name, each="key")
    assert (reply.get(), address.state()) == (5, 5)


def test_an_unreadable_row_lets_a_running_step_finish(cluster, run):
    charges = []
    has_met_row = threading.Event()

    def charge() -> int:
        charges.append(5)
        assert has_met_row.wait(TIMEOUT)
        return 1

    def version(migrate):
        class Payer(AsyncClusterActor[int]):
            entries = Rows[int, Payment](migrate=migrate)
            booked = Rows[str, int]()

            async def pay(self) -> int:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self.node.step("charge", charge))
                    await asyncio.to_thread(eventually, lambda: charges)
                    return (await self.entries.get(1)).amount

        return Payer

    with run(Account, "payer", each="key"):
        cluster.actor_named("payer", Account, key="k").ask(Account.book, "a", 5)
    bad = version(lambda stored: has_met_row.set())
    run(bad, "payer", each="key")
    reply = cluster.actor_named("payer", bad, key="k").submit(bad.pay)
    eventually(lambda: "can't be read" in str(cluster.actor_operator("payer").show(key="k")["reason"]))

    run(version(as_payment), "payer", each="key")
    assert (reply.get(), charges) == (5, [5])


@pytest.mark.parametrize(
    ("attributes", "each", "cause"),
    [
        ({"a": Rows[int, int]()}, None, "only keys have"),
        ({"a": Rows()}, "key", r"write `a = Rows\[int, Entry\]"),
        ({"a": Rows[float, int]()}, "key", "ids of the type int or str"),
        ({"a": Rows[int, int](), "b": Rows[int, int](name="a")}, "key", "the rows 'a' twice"),
    ],
)
def test_a_wrong_declaration_is_refused(cluster, attributes, each, cause):
    class Base(ClusterActor[None]):
        pass

    with pytest.raises(InvalidRequest, match=cause):
        cluster.register(type("Wrong", (Base,), attributes), name="wrong", each=each)


def test_an_address_reads_only_the_rows_of_its_class(cluster, account):
    with pytest.raises(InvalidRequest, match="doesn't belong to Account"):
        account.rows(Scripted.numbers)
    with pytest.raises(InvalidRequest, match="pass key="):
        cluster.actor_named("account", Account).rows(Account.entries)
