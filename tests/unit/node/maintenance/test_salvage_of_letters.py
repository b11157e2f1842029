"""`check` and `recover` cover the dead letters of actors, and backups count actors."""

import json
from itertools import combinations

import pytest
from click.testing import CliRunner

from coterie.cli import maintenance
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.proto.dead_letter import LETTER_ID
from coterie.proto.formats import FORMAT_13
from coterie.state.durable import repairs
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import FireTimers, SendMail
from coterie.state.durable.letters import Fate
from coterie.state.durable.messages import Output, TimerChange
from coterie.state.durable.tombstones import PASSED
from coterie.state.state import SharedState
from tests.support.cores.journals import ADA, BOB, TILL, Calls, mail_for
from tests.support.cores.keys import Carts
from tests.support.cores.salvaging import LATER, History, remove, salvaged, state_in

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]
EVE = Party("cart", "eve")
REQUEUE_ALL = repairs.ChangeLetters("cart", "requeue", 100)


def with_timer(key, at):
    return repairs.ImportKeys("cart", [repairs.ImportedKey(key, b"1", (TimerChange("idle", b"1", at=at),))])


class Shop(History):
    """The letters of "ada" and of the timer of "eve" are open. That of "bob" is requeued."""

    def before_commit(self):
        calls = self.calls = Calls(Carts(lambda: self.state, self.do), reads=FORMAT_13, finish=True)
        calls.send(ADA)
        calls.step(ADA, "charge", b"paid")
        calls.give_up(ADA)
        calls.send(BOB)
        calls.give_up(BOB)
        self.do(with_timer("eve", 1), FireTimers())
        calls.give_up(EVE)
        letters = self.state.actors.open_letters["cart"]
        self.copies = {each.key: repairs.RequeueLetter(70 + each.id, each.data, each.headers) for each in letters}
        self.do(repairs.NumberLetters({each.number: each.headers[LETTER_ID] for each in self.copies.values()}), self.copies["bob"])

    def recover(self, path, tables):
        remove(self.store(path / "n1"), tables)
        assert bool(inspect(path / "n1").damage) == bool(tables)
        new, losses = salvaged(path / "n1")
        with state_in(new) as state:
            self.state = SharedState.restored(state.snapshot())
        return losses


@pytest.mark.parametrize("tables", [b"", b"E"])
def test_letters_and_later_repairs_outlast_a_salvage(tmp_path, tables):
    shop = Shop()
    shop.do(repairs.RequeueLetter(73), repairs.SkipMessage(*BOB), with_timer("joe", LATER), repairs.PauseActor("cart", True))
    digest = shop.state.digest()
    assert (shop.recover(tmp_path, tables), shop.state.digest()) == ([], digest)


@pytest.mark.parametrize("tables", [b"B", b"C", b"F", *map(bytes, combinations(b"BCEF", 2))])
def test_a_loss_is_reported_and_no_letter_arrives_twice(tmp_path, tables):
    shop = Shop()
    losses = shop.recover(tmp_path, tables)
    assert {loss.table for loss in losses} == {"letters"}
    assert [loss.id for loss in losses if loss.id] == (["71", "73"] if b"B" in tables and b"E" not in tables else [])
    shop.do(REQUEUE_ALL, *shop.copies.values(), *shop.copies.values())
    arrived = [len(shop.calls.carts.waiting(key)) for key in ("ada", "bob", "eve")]
    assert arrived == ([0, 1, 0] if tables == b"BC" else [1, 1, int(b"F" not in tables)])
    assert shop.calls.outcome(ADA, "charge") == b"paid"


@pytest.mark.parametrize("tables", [b"U", b"W"])
def test_a_dismissed_letter_keeps_its_outcomes(tmp_path, tables):
    class Dismissed(Shop):
        def before_commit(self):
            super().before_commit()
            self.do(REQUEUE_ALL._replace(action="dismiss"))

    shop = Dismissed()
    assert (shop.recover(tmp_path, tables), len(shop.state.actors.journals["cart"].letters)) == ([], 1)
    shop.do(shop.copies["ada"])
    assert shop.calls.outcome(ADA, "charge") == b"paid"


@pytest.mark.parametrize(
    ("tables", "command"),
    [
        (b"B", REQUEUE_ALL),
        (b"B", repairs.RequeueLetter(71)),
        (b"F", REQUEUE_ALL),
        (b"C", None),
        (b"K", repairs.SkipMessage(*BOB)),
        (b"K", repairs.CancelMessage(*BOB, b"ticket")),
        (b"I", repairs.CorrectState(*EVE, b"2", repairs.revision_of_state(b"1"))),
        (b"HI", with_timer("eve", LATER)),
    ],
)
def test_a_later_repair_that_depends_on_a_lost_row_refuses_the_salvage(tmp_path, tables, command):
    shop = Shop()
    shop.do(command or shop.copies["bob"])
    with pytest.raises(Unsalvageable, match="later command of an operator"):
        shop.recover(tmp_path, tables)


@pytest.mark.parametrize(("party", "mailbox"), [(ADA, b"K"), (TILL, b"M")])
def test_a_salvage_needs_the_tombstone_that_has_decided_a_later_commit(tmp_path, party, mailbox):
    class Cancelled(Shop):
        def before_commit(self):
            self.calls = Calls(Carts(lambda: self.state, self.do), reads=FORMAT_13, finish=True)
            self.do(SendMail(party.actor, [mail_for(party)._replace(ticket=b"7", keep=660, asks=True)]))
            self.do(repairs.CancelMessage(*party, b"7"))

    intact, damaged = Cancelled(), Cancelled()
    for shop in (intact, damaged):
        shop.calls.commit(party, 1, replies={shop.calls.first(party).seq: PASSED})
    digest = intact.state.digest()
    assert (intact.recover(tmp_path / "intact", b""), intact.state.digest()) == ([], digest)
    with pytest.raises(Unsalvageable, match="later command"):
        damaged.recover(tmp_path / "damaged", mailbox)


class Misaddressed(Shop):
    """A `tell` in the outbox will become a letter, since it has no key."""

    def before_commit(self):
        super().before_commit()
        self.calls.commit(TILL, outputs=[Output("publish", "totals", b"1"), Output("tell", "cart", b"1")])


def test_the_id_of_a_lost_outputs_letter_is_not_used_again(tmp_path):
    shop = Misaddressed()
    shop.send_outbox()
    assert shop.state.actors.open_letters.last_id == 4
    shop.recover(tmp_path, b"O")
    assert shop.state.actors.open_letters.last_id >= 4


def test_a_letter_whose_id_depends_on_a_lost_output_refuses_the_salvage(tmp_path):
    shop = Misaddressed()
    shop.send_outbox()
    shop.calls.send(TILL)
    shop.calls.give_up(TILL)
    with pytest.raises(Unsalvageable, match="ids of later dead letters"):
        shop.recover(tmp_path, b"O")


def test_check_finds_wrong_fates_ids_and_sizes(tmp_path):
    class Wrong(Shop):
        def before_commit(self):
            super().before_commit()
            self.state.actors.open_letters.set_fate(1, Fate.UNKEPT)
            self.state.actors.open_letters.last_id = 2
            self.state.actors["cart"].letter_bytes += 1

    found = " ".join(finding.what for finding in inspect(Wrong().store(tmp_path / "n1")).findings)
    for text in ("contradicts its row of the table 'C'", "the last one is 2", "1 letters are open", "another size"):
        assert text in found


def test_backup_check_and_restore_count_also_what_only_the_log_has(tmp_path):
    shop = Shop()
    shop.do(with_timer("joe", 1), with_timer("kim", LATER))
    path = shop.store(tmp_path / "n1", unapplied=1)
    file = tmp_path / "backup"
    for command, *paths in [
        (maintenance.check, path),
        (maintenance.backup, path, file),
        (maintenance.check, file),
        (maintenance.restore, file, tmp_path / "new"),
    ]:
        done = CliRunner().invoke(command, [*map(str, paths), "--output", "json"], catch_exceptions=False)
        counts = {"actors": 3, "keys": 4, "timers": 2, "due_timers": 1, "waiting_calls": 0, "due_calls": 0, "rows": 0}
        assert json.loads(done.stdout)["actors"] == counts, done.stderr
