"""`check`, `recover` and the offline deletion cover the rows of keys and timers."""

from __future__ import annotations

import random
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.delete_actor import delete_actor
from coterie.node.maintenance.pending import replayed
from coterie.node.maintenance.salvage.build import build
from coterie.node.maintenance.salvage.losses import Loss, Unsalvageable
from coterie.node.maintenance.stopped import stopped_node
from coterie.node.maintenance.stores import read_entries
from coterie.proto.formats import FORMAT_12, OLDEST_PEER
from coterie.proto.record_batch import KEY_HEADER
from coterie.state.durable.commands import BEGIN_FORMAT, BeginFormat11, ChangeKey, Checkpoint, FireTimers
from coterie.state.durable.keys import DELETE_STEP
from coterie.state.durable.messages import NO_STATE, Output
from coterie.state.state import SharedState
from tests.support.cores.keys import Carts, timer
from tests.support.cores.salvaging import History, damage, flipped, state_in
from tests.support.cores.stored import change, rows
from tests.support.cores.upkeep import Leader
from tools.earlier_formats import encode_in_earliest_format

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]

LONG = "long" * 200
HOUR = 3_600_000


class Shop(History):
    """It has a key in each condition, and a named actor with timers."""

    def before_commit(self) -> None:
        carts = self.carts = Carts(lambda: self.state, self.do)
        carts.join("w", 2)
        carts.store("idle", b'"idle-state"', timer("abandon", after=HOUR))
        carts.store(LONG, b'"long-state"')
        carts.store("ticking", b'"ticking-state"', timer("poll", b"poll-data", every=10))
        for key, ending in (("paused", "retry"), ("parked", "park")):
            carts.send(key, data=key.encode())
            carts.handle(key, handled=0, ending=ending, error="boom", pause=2 * HOUR)
        carts.send("granted", data=b"question", ticket=b"asked")
        carts.send("granted", "second", "lined")
        self.set_timers(timer("audit", after=3 * HOUR), timer("flush", b"flush-data", every=10))
        self.fire(10)

    def set_timers(self, *timers: object) -> None:
        actors = self.state.actors
        revision = actors["billing"].revision
        self.do(Checkpoint("billing", actors.holder("billing").token, revision, None, 2, {}, {}, [], "letters", timers=timers))

    def fire(self, after: int) -> None:
        self.now += after
        self.do(FireTimers())


class UpgradedShop(Shop):
    def before_commit(self) -> None:
        super().before_commit()
        self.do(BEGIN_FORMAT[OLDEST_PEER]())  # A leader proposes no upkeep in an earlier format.
        Leader(self).run(1)  # the reviews that begin format 11


def contents(state: SharedState) -> dict[tuple[str, str, str], object]:
    """Return the keys and timers, under the names that a report of losses uses."""
    actors = state.actors
    keys = actors.keyed["cart"]
    found: dict[tuple[str, str, str], object] = {}
    for head in keys.rows.heads:
        found["keys", "cart", head.key] = keys.rows.state_of(head)
        messages = [each.message for each in keys.rows.messages(head)]
        found["mailboxes", "cart", head.key] = [(each.seq, each.data, each.headers) for each in messages] or None
        found["timers", "cart", head.key] = list(keys.timers.of(head.key)) or None
        found["places", "cart", head.key] = head.line, head.place, head.retry_at, keys.grants.get(head.key)
    found["timers", "billing", ""] = list(actors.timers["billing"].rows)
    return found


def salvaged(path: Path) -> tuple[Path, list[Loss]]:
    new = path.with_name("new")
    shutil.rmtree(new, ignore_errors=True)
    new.mkdir()
    losses = build(path, path / "buffer", new)
    assert [finding for finding in inspect(new).findings if finding.damage] == []
    return new, losses


def outcome(shop: Shop, path: Path) -> tuple[set[tuple[str, str, str]], set[tuple[str, str, str]]]:
    """Return what the report names, and what differs."""
    new, losses = salvaged(path)
    before = contents(shop.state)
    with state_in(new) as state:
        after = contents(state)
    return {loss[:3] for loss in losses}, {key for key in before | after if before.get(key) != after.get(key)}


def rows_of_keys(path: Path) -> dict[bytes, bytes]:
    return {key: value for key, value in rows(path, "buffer", "rows 0") if key[0] in b"HIJKLND"}


def test_intact_keys_are_sound_and_outlast_a_salvage(tmp_path: Path) -> None:
    shop = Shop()
    path = shop.store(tmp_path / "n1")
    assert {key[0] for key in rows_of_keys(path)} == set(b"HIJKLND")
    assert not inspect(path).damage
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert (state.digest(), losses) == (shop.state.digest(), [])


@pytest.mark.parametrize("letter", "HIJKLND")
def test_the_check_follows_references_to_each_table(tmp_path: Path, letter: str) -> None:
    path = Shop().store(tmp_path / "n1")
    for key in rows_of_keys(path):
        if key[:1] == letter.encode():
            change(path, "buffer", "rows 0", key, None)
    assert f"refers to a missing row of the table {letter!r}" in str(inspect(path).findings)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 6))])
def test_each_damaged_row_costs_exactly_what_the_report_names(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    shop = Shop()
    path = shop.store(tmp_path / "n1")
    for key, value in rows_of_keys(path).items():
        change(path, "buffer", "rows 0", key, flipped(value, rng))
        named, differing = outcome(shop, path)
        if named == {("keys", "cart", "")}:  # no other row has the whole of a long key
            assert {each[2] for each in differing} == {LONG}
        else:
            assert named == differing and len(named) <= (key[0] in b"IKN"), key
        change(path, "buffer", "rows 0", key, value)


@pytest.mark.parametrize(("letter", "asks"), [(b"H", 2), (b"K", 1)])
def test_a_salvaged_key_counts_the_asks_that_it_still_has(tmp_path: Path, letter: bytes, asks: int) -> None:
    class Asked(Shop):
        def before_commit(self) -> None:
            super().before_commit()
            self.do(BEGIN_FORMAT[FORMAT_12]())
            for data in (b"first-ask", b"second-ask"):
                self.carts.send("inquirer", data=data, ticket=data)

    path = Asked().store(tmp_path / "n1")
    lost = next(key for key, value in rows_of_keys(path).items() if key[:1] == letter and (b"inquirer" in value or b"first-ask" in value))
    change(path, "buffer", "rows 0", lost, None)
    with state_in(salvaged(path)[0]) as state:
        head = state.actors.keyed["cart"].rows.head("inquirer")
        assert (head.waiting, head.asks) == (2, asks)


def test_many_damaged_rows_lose_no_state_or_timer_silently(tmp_path: Path) -> None:
    shop = Shop()
    for seed in range(8):
        path = shop.store(tmp_path / str(seed))
        for key in random.Random(seed).sample(sorted(rows_of_keys(path)), 12):
            change(path, "buffer", "rows 0", key, None)
        named, differing = outcome(shop, path)
        for table, name, key in differing:
            assert table == "places" or {(table, name, key), (table, name, "")} & named, seed


def test_a_key_without_its_state_is_stuck_until_an_operator_replaces_it(tmp_path: Path) -> None:
    path = Shop().store(tmp_path / "n1")
    damage(path, b"I", b"idle-state")
    damage(path, b"H", b"idle")
    new, losses = salvaged(path)
    assert [loss[:3] for loss in losses] == [("keys", "cart", "idle")]
    with state_in(new) as state:
        keys = state.actors.keyed["cart"].rows
        assert keys.state_of(keys.head("idle")) == NO_STATE
        assert "idle" in keys.stuck and "damage on a disk" in keys.head("idle").error
        state.apply(state.index + 1, *encode_in_earliest_format(ChangeKey("cart", "idle", b"2")))
        assert (keys.state_of(keys.head("idle")), "idle" in keys.stuck) == (b"2", False)


def test_a_lost_message_of_a_named_actors_timer_comes_back(tmp_path: Path) -> None:
    shop = Shop()
    path = shop.store(tmp_path / "n1")
    damage(path, b"M", b"flush-data")
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert (state.actors.mail("billing", 0).messages[-1].data, losses) == (b"flush-data", [])


@pytest.mark.parametrize("row", [(b"I", b"ticking-state"), (b"H", b"lined"), (b"H", b"granted"), (b"L", b"lined"), (b"K", b"poll-data")])
def test_later_steps_have_their_effects_despite_a_lost_row(tmp_path: Path, row: tuple[bytes, bytes]) -> None:
    shop = Shop()
    shop.carts.handle("granted", handled=2, state=b"1")
    shop.carts.handle("lined", state=b"2")
    shop.carts.handle("ticking", state=b"3")
    path = shop.store(tmp_path / "n1")
    damage(path, *row)
    assert outcome(shop, path) == (set(), set())


def test_the_reply_to_a_lost_message_keeps_its_place_in_the_outbox(tmp_path: Path) -> None:
    shop = Shop()
    seq = shop.carts.held("w")["granted"].messages[0].seq
    shop.carts.handle("granted", state=b"1", outputs=[Output("publish", "sold", b"1")], replies={seq: Output("reply", "", b"1")})
    path = shop.store(tmp_path / "n1")
    damage(path, b"K", b"question")
    assert outcome(shop, path) == ({("replies", "cart", "granted")}, set())
    with state_in(path.with_name("new")) as state:
        assert len(state.actors.outbox) == len(shop.state.actors.outbox)
        assert state.actors.receipts.reply(b"asked").kind == "error"


def test_the_repeat_of_a_lost_message_arrives(tmp_path: Path) -> None:
    path = Shop().store(tmp_path / "n1")
    damage(path, b"K", b"question")
    with state_in(salvaged(path)[0]) as state:
        assert not state.actors.receipts.knows(b"asked")


def test_a_lost_timer_that_has_come_due_is_named(tmp_path: Path) -> None:
    shop = Shop()
    shop.carts.handle("second")
    shop.fire(HOUR)
    path = shop.store(tmp_path / "n1")
    damage(path, b"N", b"abandon")
    assert salvaged(path)[1] == [Loss("timers", "cart", "idle", "its timer 'abandon' is lost, and never arrives")]


def test_the_expiry_of_tickets_does_not_refuse_a_salvage_with_a_lost_timer(tmp_path: Path) -> None:
    shop = UpgradedShop()
    leader = Leader(shop)
    leader.run(12)
    shop.fire(0)
    shop.carts.handle("second")
    path = shop.store(tmp_path / "n1")
    damage(path, b"N", b"abandon")
    assert leader.entries >= 2
    assert salvaged(path)[1] == [Loss("timers", "cart", "idle", "its timer 'abandon' is lost, and never arrives")]


@pytest.mark.parametrize("name", [b"abandon", b"audit"])
def test_effects_that_may_follow_from_a_lost_timer_refuse_the_salvage(tmp_path: Path, name: bytes) -> None:
    shop = Shop()
    shop.fire(3 * HOUR)
    shop.carts.handle("second")
    shop.checkpoint(None, 3)
    path = shop.store(tmp_path / "n1")
    damage(path, b"N", name)
    with pytest.raises(Unsalvageable, match="later commands may depend on it"):
        salvaged(path)


def test_a_lost_tell_to_a_key_is_named_and_causes_no_dead_letter(tmp_path: Path) -> None:
    shop = Shop(last=[Output("tell", "cart", b"for-ada", {KEY_HEADER: "ada"})])
    shop.send_outbox()
    path = shop.store(tmp_path / "n1")
    damage(path, b"O", b"for-ada")
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert ([loss.table for loss in losses], len(state.actors.outbox), state.actors.unkept) == (["outbox"], 0, {})


def test_a_stopped_host_deletes_a_class_with_workers_and_many_keys(tmp_path: Path) -> None:
    shop = Shop()
    for start in range(0, DELETE_STEP + 200, 200):
        shop.carts.send(*map(str, range(start, start + 200)))
    path = shop.store(tmp_path / "n1")
    delete_actor(path, None, "cart")
    with stopped_node(path, None) as node:
        state = replayed(node.buffer, read_entries(node.log, node.applied[0] + 1, node.last[0]))
        with closing(state.tables):
            assert list(state.actors) == ["billing"]


@pytest.mark.parametrize("table", [b"A", b"J"])
def test_a_salvage_keeps_what_format_11_has_added(tmp_path: Path, table: bytes) -> None:
    class NewShop(Shop):
        def before_commit(self) -> None:
            self.do(BeginFormat11())
            super().before_commit()

    shop = NewShop()
    path = shop.store(tmp_path / "n1")
    assert not inspect(path).damage
    damage(path, table)
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert (state.format, losses) == (11, [])
        assert list(state.actor_snapshots.rows()) == list(shop.state.actor_snapshots.rows())
