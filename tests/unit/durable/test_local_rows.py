"""The test helpers know rows, followers and watches."""

import contextlib
import sys
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pytest

from coterie import AsyncClusterActor, ClusterActor, GaveUp, InvalidRequest, Rows, RowsReset, UndecodablePayload
from coterie.testing import LocalActor, LocalActors


@dataclass
class Entry:
    cents: int


class Account(ClusterActor[int]):
    entries = Rows[int, Entry]()

    def book(self, cents: int) -> int:
        number = self.entries.append(Entry(cents))
        self.node.using(attempts=1).step_as(float, "check", lambda: 1 / cents)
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
        with pytest.raises(GaveUp, match="ZeroDivisionError"):
            account.ask(Account.book, 0)
        with account.repeat_after("check"):
            assert account.ask(Account.book, 2) == 8

        assert account.rows(Account.entries).items() == [(7, Entry(5)), (8, Entry(2))]
        assert account.ask(Account.total) == account.state == 7


def test_a_row_that_does_not_fit_reaches_the_test():
    account = LocalActor(Account, key="ada", rows={Account.entries: {1: {"amount": 5}}})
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
        actors.register(Account, name="account", each="key")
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


def _set_state(link):
    link.state = ["expired"]


WRITES = {
    "self.state": [_set_state, lambda link: link.state.append("expired")],
    "self.visits": [lambda link: link.visits.append("expired"), lambda link: link.visits.put(7, "expired")],
    "self.timers": [lambda link: link.timers.set("again", type(link).expire, after=60)],
    "": [lambda link: link.state, lambda link: link.state.clear(), lambda link: link.visits.clear(), lambda link: link.timers.cancel("a")],
}


@pytest.mark.parametrize(("dropped", "write"), [(name, write) for name, writes in WRITES.items() for write in writes])
def test_a_write_after_delete_key_raises(dropped, write):
    class Link(ClusterActor[list[str]]):
        visits = Rows[int, str]()

        def expire(self) -> None:
            self.state.append("before")
            self.visits.append("before")
            self.timers.set("before", Link.expire, after=60)
            self.delete_key()
            write(self)

    with LocalActor(Link, key="ada") as link:
        with pytest.raises(InvalidRequest, match=f"Link changes {dropped} after delete_key") if dropped else contextlib.nullcontext():
            link.ask(Link.expire)
        assert link.deleted == (not dropped)


class Queue(ClusterActor[None]):
    jobs = Rows[int, int]()

    def drain(self, reverse: bool, kept: int, batch: int) -> list[int]:
        taken = []
        while found := self.jobs.items(limit=kept + batch, reverse=reverse)[kept:]:
            for number, job in found:
                self.jobs.delete(number)
                taken.append(job)
        return taken

    def rotate(self, count: int) -> list[int]:
        for _ in range(count):
            [(number, job)] = self.jobs.items(limit=1)
            self.jobs.delete(number)
            self.jobs.append(job)
        return [job for _, job in self.jobs.items()]

    def extend(self, count: int) -> list[int]:
        for _ in range(count):
            [(_, job)] = self.jobs.items(limit=1, reverse=True)
            self.jobs.append(job + 1)
        return [job for _, job in self.jobs.items()]


def lines_run_by(action):
    """Return the result of a function, and the number of Python lines that it ran."""
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += 1
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        return action(), count
    finally:
        sys.settrace(before)


LOOPS = {
    "from the front": lambda count: ((Queue.drain, False, 0, 1), range(count)),
    "from the back": lambda count: ((Queue.drain, True, 0, 1), range(count)[::-1]),
    "behind rows that stay": lambda count: ((Queue.drain, False, 2, 1), range(2, count)),
    "in batches": lambda count: ((Queue.drain, False, 0, 10), range(count)),
    "rotating": lambda count: ((Queue.rotate, 2 * count), range(count)),
    "appending": lambda count: ((Queue.extend, count), range(2 * count)),
}


@pytest.mark.parametrize("loop", LOOPS)
def test_a_loop_over_rows_does_work_in_proportion_to_their_number(loop):
    def work_per_row(count):
        call, expected = LOOPS[loop](count)
        with LocalActor(Queue, key="ada", rows={Queue.jobs: {job + 1: job for job in range(count)}}) as queue:
            result, lines = lines_run_by(lambda: queue.ask(*call))
        assert result == list(expected)
        return lines / count

    assert work_per_row(400) < 1.3 * work_per_row(50)
