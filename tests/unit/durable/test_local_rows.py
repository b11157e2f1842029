"""The test helpers know rows, followers and watches."""

import contextlib
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from coterie import AsyncClusterActor, ClusterActor, InvalidRequest, Rows, RowsReset, UndecodablePayload
from coterie.testing import LocalActor, LocalActors


@dataclass
class Entry:
    cents: int


class Account(ClusterActor[int]):
    entries = Rows[int, Entry]()

    def book(self, cents: int) -> int:
        number = self.entries.append(Entry(cents))
        self.node.step_as(float, "check", lambda: 1 / cents)
        self.state += cents
        return number

    def total(self) -> int:
        with contextlib.suppress(Exception):
            return sum(entry.cents for _, entry in self.entries.items())
        return 0

    def close(self) -> None:
        self.delete_key()


class Chat(AsyncClusterActor[None]):
    lines = Rows[int, str]()

    async def on_start(self) -> None:
        self.first = await self.lines.get(1)

    async def say(self, text: str) -> list[str | None]:
        self.lines.append(text)
        return [self.first, *(line for _, line in await self.lines.items())]


def test_a_local_actor_begins_with_given_rows_and_rolls_back_its_own():
    with LocalActor(Account, 5, key="ada", rows={Account.entries: {7: {"cents": 5}}}) as account:
        with pytest.raises(ZeroDivisionError):
            account.ask(Account.book, 0)
        with account.repeat_after("check"):
            assert account.ask(Account.book, 2) == 8

        assert account.rows(Account.entries).items() == [(7, Entry(5)), (8, Entry(2))]
        assert account.ask(Account.total) == account.state == 7


@pytest.mark.parametrize("finish", [False, True])
def test_a_row_that_does_not_fit_reaches_the_test(finish):
    account = LocalActor(Account, key="ada", rows={Account.entries: {1: {"amount": 5}}}, finish=finish)
    with pytest.raises(UndecodablePayload, match="the row 1 of 'entries'"):
        account.ask(Account.total)


@dataclass
class Payment(Entry):
    tags: list[str] = field(default_factory=list)
    reference: UUID | None = field(default_factory=uuid4)


def test_a_new_field_with_a_generated_default_needs_a_migration():
    def read_with(migrate):
        class Payer(ClusterActor[None]):
            payments = Rows[int, Payment](migrate=migrate)

            def first(self) -> Payment | None:
                return self.payments.get(1)

        with LocalActor(Payer, key="ada", rows={Payer.payments: {1: {"cents": 5}}}) as payer:
            return payer.ask(Payer.first)

    with pytest.raises(UndecodablePayload, match=r"reference.*each read.*migrate"):
        read_with(None)
    assert read_with(lambda stored: stored | {"reference": None}) == Payment(5, [], None)


def test_rows_need_a_key():
    with pytest.raises(InvalidRequest, match="give its LocalActor key="):
        LocalActor(Account).ask(Account.book, 1)


def test_an_async_class_reads_rows_in_its_start():
    with LocalActor(Chat, key="lobby", rows={Chat.lines: {1: "hello"}}) as chat:
        assert chat.ask(Chat.say, "bye") == ["hello", "hello", "bye"]


def test_local_followers_end_where_real_ones_would_wait():
    with LocalActors() as actors:
        actors.register(Account, name="account", each="key", finish=True)
        ada = actors.actor_named("account", Account, key="ada")
        follower = ada.rows(Account.entries).follow()
        watch = ada.watch()
        assert (list(follower), list(watch)) == ([], [0])

        ada.tell(Account.book, 1)
        ada.tell(Account.book, 2)
        assert ([row.value for row in follower], list(watch)) == ([Entry(1), Entry(2)], [3])
        assert (ada.ask(Account.total), ada.rows(Account.entries).get(2)) == (3, Entry(2))
        with pytest.raises(TimeoutError):
            watch.get()

        ada.tell(Account.close)
        with pytest.raises(RowsReset):
            next(follower)
