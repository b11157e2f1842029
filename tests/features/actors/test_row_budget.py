"""At its budget, a class refuses new rows from outside, and can still delete."""

import contextlib
import threading

import pytest

from coterie import ClusterActor, InvalidRequest, Overloaded, Rows, StateFull
from coterie.testing import LocalActors
from tests.support.waiting import TIMEOUT, eventually

TEXT = "x" * 25  # its row counts 100 bytes
CHARGED = []
MAY_FINISH = threading.Event()


class Notes(ClusterActor[int]):
    notes = Rows[int, str]()

    def add(self, count: int = 1) -> None:
        self.state += count
        for _ in range(count):
            self.notes.append(TEXT)

    def count(self) -> int:
        return len(self.notes.items())

    def rotate(self, tries_first: bool) -> None:
        with contextlib.suppress(StateFull):
            self.add(int(tries_first))
        self.notes.delete(1)
        self.add()

    def buy(self, closes: bool) -> None:
        if closes:
            self.delete_key()
        self.node.step("charge", CHARGED.append, self.key)
        if not closes:
            self.add()

    def fill_and_pass_on(self, name: str) -> None:
        assert MAY_FINISH.wait(TIMEOUT)
        self.add(10)
        self.node.actor_named(name, Notes, key=self.key).tell(Notes.add)
        self.timers.set("later", Notes.add, after=0.01)

    def forget(self) -> None:
        self.notes.clear()


class Plain(ClusterActor[int]):
    def count(self) -> int:
        return self.state


def notes_in(cluster, name):
    cluster.register(Notes, name=name, each="key", row_budget=1000)
    return cluster.actor_named(name, Notes, key=name)


def totals(cluster, name):
    return [(each.rows, each.row_bytes, each.row_budget, each.problems) for each in cluster.status().actors or () if each.name == name]


def test_a_class_warns_then_refuses_until_rows_are_deleted(cluster):
    notes = notes_in(cluster, "full")
    notes.ask(Notes.add, 9)
    eventually(lambda: totals(cluster, "full") == [(9, 900, 1000, ("many_rows",))])
    notes.using(message_id="accepted").tell(Notes.add)
    eventually(lambda: totals(cluster, "full") == [(10, 1000, 1000, ("rows_full",))])

    notes.using(message_id="accepted").tell(Notes.add)
    with pytest.raises(Overloaded, match="row_budget") as told:
        notes.using(message_id="told").tell(Notes.add)
    with pytest.raises(StateFull, match="budget of 1000 bytes") as asked:
        notes.using(message_id="asked").ask(Notes.add)
    assert told.value.reason == asked.value.reason == "rows_full"
    assert notes.ask(Notes.count) == notes.state() == 10

    notes.ask(Notes.forget)
    notes.using(message_id="told").tell(Notes.add)
    with pytest.raises(StateFull):
        notes.using(message_id="asked").ask(Notes.add)
    eventually(lambda: totals(cluster, "full") == [(1, 100, 1000, ())])


def test_only_a_call_that_deletes_first_may_add_rows_or_begin_steps(cluster):
    notes = notes_in(cluster, "deleting")
    notes.ask(Notes.add, 10)
    with pytest.raises(StateFull):
        notes.ask(Notes.rotate, tries_first=True)
    notes.ask(Notes.rotate, tries_first=False)
    assert [number for number, _ in notes.rows(Notes.notes).items()] == list(range(2, 12))

    with pytest.raises(StateFull):
        notes.ask(Notes.buy, closes=False)
    notes.ask(Notes.buy, closes=True)
    assert CHARGED == ["deleting"]


def test_accepted_mail_timers_and_messages_of_actors_finish(cluster):
    notes = notes_in(cluster, "accepted")
    notes.tell(Notes.fill_and_pass_on, "accepted")
    notes.tell(Notes.add)
    MAY_FINISH.set()
    eventually(lambda: notes.ask(Notes.count) == 13)


def test_local_actors_have_the_budget_too():
    with LocalActors() as actors:
        notes = notes_in(actors, "local")
        notes.ask(Notes.add, 10)
        with pytest.raises(Overloaded, match="row_budget"):
            notes.tell(Notes.add)
        with pytest.raises(StateFull):
            notes.ask(Notes.add)
        notes.ask(Notes.forget)
        notes.tell(Notes.add)
        assert notes.ask(Notes.count) == 1


@pytest.mark.parametrize(("cls", "budget"), [(Notes, 0), (Notes, "much"), (Notes, True), (Notes, 1 << 70), (Plain, "1GiB")])
def test_a_budget_needs_a_size_and_rows(cluster, cls, budget):
    with pytest.raises(InvalidRequest, match="row_budget"):
        cluster.register(cls, name="invalid", each="key", row_budget=budget)
