"""Replies with and without a `message_id` have separate budgets from format 12 on."""

from __future__ import annotations

import msgspec
import pytest

from coterie.proto.formats import FORMAT_11, NEWEST_FORMAT
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.durable.commands import BEGIN_FORMAT, ExpireRows, SendMail
from coterie.state.durable.messages import ID_MARGIN, ID_TIME, Mail, Output
from coterie.state.durable.repairs import EraseTraces
from coterie.state.limit_warnings import evicted_replies
from tests.support.cores.journals import ADA, TILL, Calls
from tests.support.cores.keys import Replica

WITH_ID = ID_TIME + ID_MARGIN
WITHOUT_ID = WITH_ID - 1  # the longest time that a sender asks for
BUDGET = 2500  # the fourth reply evicts the first


class Shop(Replica):
    def __init__(self, rows: str, form: int) -> None:
        super().__init__(rows, form)
        self.join("w")

    def answer(self, tickets: str, keep: int, key: str = "ada") -> None:
        """Answer an ask for each letter, which is its ticket."""
        for ticket in tickets:
            self.do(SendMail("cart", [Mail(b"m", {KEY_HEADER: key}, ticket.encode(), keep, True)]))
            replies = {self.held("w")[key].messages[0].seq: Output("reply", "", bytes(1000))}
            self.work("w", self.step(key, replies=replies, ending="done"), reply_bytes=BUDGET)

    @property
    def stored(self) -> str:
        return "".join(ticket for ticket in "ABCDEabcde" if self.state.actors.receipts.reply(ticket.encode()))

    def warnings(self, after: float = 0) -> list[str]:
        return [each.facts.code for each in evicted_replies(self.state, self.now / 1000 + after)]


@pytest.fixture(params=["overlay", "snapshot", "restart"])
def rows(request: pytest.FixtureRequest) -> str:
    return request.param


def test_replies_without_an_id_evict_only_each_other(rows: str) -> None:
    shop = Shop(rows, NEWEST_FORMAT)
    shop.answer("A", WITH_ID)
    shop.answer("abcde", WITHOUT_ID)
    assert (shop.stored, shop.warnings()) == ("Acde", [])


def test_an_evicted_reply_with_an_id_warns_for_ten_minutes(rows: str) -> None:
    shop = Shop(rows, NEWEST_FORMAT)
    shop.answer("a", WITHOUT_ID)
    shop.answer("ABC", WITH_ID)
    assert shop.warnings() == []
    shop.now += 599_000
    shop.answer("D", WITH_ID)
    assert (shop.stored, shop.state.actors.receipts.knows(b"A")) == ("BCDa", True)
    assert [shop.warnings(after) for after in (0, 599, 600)] == [["actor_replies_evicted"]] * 2 + [[]]


def test_a_reply_that_has_had_its_time_on_a_quiet_cluster_goes_silently(rows: str) -> None:
    shop = Shop(rows, NEWEST_FORMAT)
    shop.answer("ABC", WITH_ID)
    shop.now += 660_000
    shop.answer("DE", WITH_ID)
    assert (shop.stored, shop.warnings()) == ("CDE", [])


def test_format_11_keeps_one_budget_and_its_counters(rows: str) -> None:
    shop = Shop(rows, FORMAT_11)
    shop.answer("A", WITH_ID)
    shop.answer("abc", WITHOUT_ID)
    assert (shop.stored, shop.warnings()) == ("abc", [])
    assert len(msgspec.msgpack.decode(shop.state.actor_snapshots.rows_beside_tables()[0][2])) == 5


def test_a_reply_of_format_11_outlasts_new_ones_without_an_id(rows: str) -> None:
    shop = Shop(rows, FORMAT_11)
    shop.answer("a", WITHOUT_ID)
    shop.answer("AB", WITH_ID)
    shop.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    shop.answer("bcde", WITHOUT_ID)
    assert shop.stored == "ABacde"
    shop.answer("C", WITH_ID)
    assert (shop.stored, shop.warnings()) == ("ABCcde", [])
    shop.answer("D", WITH_ID)
    assert (shop.stored, shop.warnings()) == ("BCDcde", ["actor_replies_evicted"])


def test_both_kinds_expire_and_free_their_budgets() -> None:
    shop = Shop("mixed", NEWEST_FORMAT)
    shop.answer("A", WITH_ID)
    shop.answer("a", WITHOUT_ID)
    for _ in range(WITH_ID // 5):
        shop.now += 5000
        shop.do(ExpireRows())
    counters = shop.state.actors.receipts.counters
    assert (shop.stored, counters.size, counters.plain_size) == ("", 0, 0)


def test_an_erasure_finds_both_kinds_in_small_steps(rows: str) -> None:
    shop = Shop(rows, NEWEST_FORMAT)
    for ticket, key in zip("aAbBcC", ["ada", "ada", "bob", "bob", "ada", "ada"], strict=True):
        shop.answer(ticket, WITH_ID if ticket.isupper() else WITHOUT_ID, key)
    after = 0
    for _ in range(4):
        after = shop.do(EraseTraces("cart", "ada", after=after, most=2)).next
    assert (shop.stored, shop.warnings()) == ("Bb", [])


@pytest.mark.parametrize("party", [ADA, TILL], ids=["key", "named"])
def test_each_replica_forgets_the_same_number_of_old_tickets_with_a_commit(party):
    calls = Calls(Replica())
    tickets = [bytes([number]) for number in range(30)]
    calls.carts.do(SendMail("till", [Mail(b"m", None, ticket, 1) for ticket in tickets]))
    calls.commit(TILL, len(tickets))
    for _ in range(3):
        calls.send(party)
    calls.carts.now += 2000
    calls.carts.do(ExpireRows(1))
    calls.commit(party, 3)
    assert sum(not calls.actors.receipts.knows(ticket) for ticket in tickets) == 1 + 16 + 2 * 3
