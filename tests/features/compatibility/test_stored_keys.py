"""The keys and named actors of version 0.7.0 continue with their timers, receipts, retries and asks."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie import Cluster
from tests.support.processes.json_answers import answer
from tests.support.stored import SOURCES, cluster_from
from tests.support.waiting import eventually
from tools.make_data_dir_keys import GIFT, HERE, Basket, Cart, Journal, Shelf, SoldOut, key_and_named, register
from tools.make_data_dir_tasks import PARTS

pytestmark = pytest.mark.usefixtures("forked_nodes")
WAIT = 60


@pytest.mark.parametrize("source", SOURCES)
def test_stored_work_continues_and_repeats_nothing(directory: Path, source: str) -> None:
    with cluster_from(HERE, source, directory) as cluster:
        letters = cluster.dead_letters().letters
        assert {letter.key for letter in letters} == {f"{part} dead" for part in PARTS}
        for letter in letters:
            assert "out of paper" in letter.reason
            cluster.requeue(letter.letter)
        for part in PARTS:
            assert cluster.actor_named("cart", Cart, key=part).state() == [], "its call still waits"
        check_actors(cluster)
    with Cluster(cluster.config) as cluster:  # from what this version has stored
        check_actors(cluster)
        assert cluster.dead_letters().letters == letters
        for part in PARTS:
            for actor in (("journal", "--key", part), (f"{part}-journal",)):
                timers = answer("actors", "show", *actor, "--data", str(directory))["timers"]
                assert [timer["name"] for timer in timers] == ["distant"]


def check_actors(cluster: Cluster) -> None:
    register(cluster)
    cluster.register(Journal, name="bank", each="key")
    for part in PARTS:
        check_asks(cluster, part)
        check_receipts(cluster, part)
        for journal in key_and_named(cluster, "journal", Journal, part).values():
            check_notes(journal, ["once", "tick"])
        check_notes(cluster.actor_named("journal", Journal, key=f"{part} retrying"), ["attempt 2", "behind"])
        check_notes(cluster.actor_named("journal", Journal, key=f"{part} dead"), ["attempt 1"])
        assert f"{part} deleted" not in list(cluster.actor_keys("journal"))


def check_notes(journal, notes: list[str]) -> None:
    eventually(lambda: len(journal.state()) >= len(notes), f"the journal has {notes}", within=WAIT)
    journal.ask(Journal.cancel, "no timer")  # it queues behind any repeat
    assert journal.state() == notes


def check_asks(cluster: Cluster, part: str) -> None:
    for key, cart in key_and_named(cluster, "cart", Cart, part).items():
        eventually(cart.state, f"the call of the {key} ends", within=WAIT)
        assert cart.using(message_id="buy").ask(Cart.buy, key) == cart.state() == ["1 on the shelf", "sold out", "1 paid"]
        assert cluster.actor_named("shelf", Shelf, key=key).state() == [GIFT]
        check_notes(cluster.actor_named("journal", Journal, key=key), ["bought"])
        check_notes(cluster.actor_named("bank", Journal, key=key), ["paid"])
    for key, basket in key_and_named(cluster, "basket", Basket, part).items():
        eventually(basket.state, f"the call of the {key} ends", within=WAIT)
        assert basket.using(message_id="buy").ask(Basket.buy, key) == basket.state() == [1, 2, 1, 2]
        for name in ("journal", "bank"):
            check_notes(cluster.actor_named(name, Journal, key=key), ["first", "second"])


def check_receipts(cluster: Cluster, part: str) -> None:
    shelf = cluster.actor_named("shelf", Shelf, key=part)
    for items in (shelf.using(message_id="reply").ask(Shelf.put, GIFT), shelf.state()):
        assert repr(items) == repr([GIFT])  # equal times may differ in their zones
    with pytest.raises(SoldOut, match="out of paper"):
        cluster.actor_named("journal", Journal, key=f"{part} refused").using(message_id="error").ask(Journal.attempt, "answer")
