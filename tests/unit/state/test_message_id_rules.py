"""The ids of messages outlast their tickets, also across restarts and damage."""

from __future__ import annotations

import pytest

from coterie.node.maintenance.check import inspect
from coterie.proto.call_digests import call_digest
from coterie.proto.formats import FORMAT_14, NEWEST_FORMAT
from coterie.proto.record_batch import CALL_HEADER, HIDDEN_HEADERS, KEY_HEADER
from coterie.state.commands import Declined, Done
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import BEGIN_FORMAT, ChangeKey, DeleteActor, ExpireRows, RegisterActor, SendMail, SentOutbox
from coterie.state.durable.journal_values import Notes
from coterie.state.durable.messages import Ask, ChosenId, Mail, Output, ticket_of
from coterie.state.durable.receipts import ID_KEEP
from coterie.state.durable.repairs import ChangeLetters, EraseTraces
from coterie.state.limit_warnings import crowded_message_ids
from coterie.state.remembered_ids import ENDS, IDS, MAX_IDS, RememberedIds
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, TILL, Calls
from tests.support.cores.keys import Carts, Replica
from tests.support.cores.salvaging import History, damage, salvaged, state_in
from tests.support.cores.upkeep import Leader

HOUR = 3_600_000


def mail(message_id="x", data=b"1", nonce=b"", key="ada"):
    headers = {KEY_HEADER: key, CALL_HEADER: str(ChosenId(call_digest(data), nonce))}
    return Mail(data, headers, ticket_of("cart", message_id, key), ID_KEEP, True)


def runs(carts, message, **options):
    """Send a message, and handle it if it arrives. Returns whether it has."""
    assert isinstance(carts.do(SendMail("cart", [message])), Done)
    if (grant := carts.held("w").get("ada")) is not None:
        carts.work("w", carts.step("ada", state=b"1", replies={grant.messages[0].seq: Output("reply", "", b"done")}), **options)
    return grant is not None


@pytest.fixture(params=["overlay", "snapshot", "restart"])
def carts(request):
    carts = Replica(request.param)
    carts.join("w")
    return carts


def pass_minutes(carts, minutes=12):
    Leader(carts).run(60 * minutes)


def test_downtime_counts_towards_the_20_hours_but_not_towards_the_ten_minutes(carts):
    assert runs(carts, mail())
    carts.now += 30 * HOUR
    pass_minutes(carts, 10)
    assert not runs(carts, mail())
    pass_minutes(carts, 2)
    assert runs(carts, mail())


def test_only_the_id_stays_until_the_leader_removes_it(carts):
    runs(carts, mail())
    pass_minutes(carts)
    receipts = carts.state.actors.receipts
    assert (len(receipts.tickets), len(receipts.replies), len(receipts.remembered)) == (0, 0, 1)
    assert not runs(carts, mail())
    assert isinstance(carts.do(SendMail("cart", [mail(data=b"2")])), Declined)
    carts.now += 20 * HOUR
    pass_minutes(carts, 1)
    assert len(carts.state.actors.receipts.remembered) == 0


def test_the_budget_forgets_the_oldest_ids_but_no_recent_ones(carts):
    for name in "abc":
        runs(carts, mail(name))
        carts.now += 1
    pass_minutes(carts)
    runs(carts, mail("recent"))
    carts.do(ExpireRows(most_ids=1))
    assert [runs(carts, mail(name)) for name in ("a", "b", "c", "recent")] == [True, True, False, False]


def test_the_status_warns_before_the_budget_is_full(monkeypatch):
    state = Replica().state
    assert not list(crowded_message_ids(state))
    monkeypatch.setattr(RememberedIds, "__len__", lambda ids: MAX_IDS * 4 // 5)
    [warning] = crowded_message_ids(state)
    assert "remembers 4,000,000 ids of messages, and forgets the oldest beyond 5,000,000" in warning


def test_a_message_that_is_transmitted_again_runs_once_despite_a_short_keep(carts):
    assert [runs(carts, mail(nonce=nonce), keep=0) for nonce in (b"a", b"a", b"b")] == [True, False, True]


def test_a_deploy_with_keep_frees_the_ids_that_are_older(carts):
    runs(carts, mail())
    pass_minutes(carts)
    carts.work("w", keep=HOUR)
    assert not runs(carts, mail())
    carts.now += HOUR
    assert runs(carts, mail())


def test_erasing_a_key_drops_its_kept_reply_and_no_repeat_brings_it_back(carts):
    runs(carts, mail(), keep=48 * HOUR)
    pass_minutes(carts)
    assert carts.state.actors.receipts.reply(mail().ticket).data == b"done"
    carts.do(ChangeKey("cart", "ada"))
    carts.do(EraseTraces("cart", "ada"))
    assert (runs(carts, mail()), carts.state.actors.receipts.reply(mail().ticket)) == (False, None)


def test_a_kept_reply_goes_with_its_id(carts):
    runs(carts, mail(), keep=HOUR)
    pass_minutes(carts)
    carts.now += HOUR
    pass_minutes(carts, 1)
    assert (len(carts.state.actors.receipts.replies), carts.state.actors.receipts.counters.size) == (0, 0)


def test_a_new_actor_does_not_inherit_the_ids_of_a_deleted_one(carts):
    runs(carts, mail())
    carts.leave("w")
    while "cart" in carts.state.actors:
        carts.do(DeleteActor("cart"))
    pass_minutes(carts)
    carts.do(RegisterActor("cart", keyed=True))
    carts.join("w")
    assert runs(carts, mail())


def test_a_conflicting_tell_becomes_a_letter_that_a_requeue_delivers(carts):
    for data in (b"1", b"1", b"2"):
        sent = mail(data=data, key="bob")
        carts.send("ada")
        carts.handle("ada", outputs=[Output("tell", "cart", data, sent.headers, None, sent.ticket, sent.keep)])
    [letter] = carts.letters()
    assert (letter.data, carts.waiting("bob")) == (b"2", [b"1"])
    assert letter.headers["dead-letter-reason"].startswith("IdConflict: the actor 'cart' has sent a message, but")
    carts.do(ChangeLetters("cart", "requeue", 100))
    assert carts.waiting("bob") == [b"1", b"2"]


@pytest.mark.parametrize("has_begun", [False, True])
def test_a_dead_letter_keeps_its_id_only_if_it_has_begun_work(has_begun):
    calls = Calls(Replica())
    message = mail()._replace(asks=False)
    calls.carts.do(SendMail("cart", [message]))
    if has_begun:
        calls.step(ADA, "charge")
    calls.give_up(ADA)
    pass_minutes(calls.carts)
    calls.carts.do(SendMail("cart", [message]))
    assert calls.carts.waiting("ada") == ([] if has_begun else [b"1"])


def test_an_ask_in_the_outbox_is_refused_if_other_arguments_take_its_id():
    calls = Calls(Replica())
    calls.send(ADA)
    ask = Ask(text_key("credit"), *calls.place(ADA), b"", "cart", mail(key="bob"))
    calls.commit(ADA, outputs=[Output("publish", "news", b"1")])
    calls.commit(ADA, asks=(ask,))
    calls.carts.do(SendMail("cart", [mail(data=b"2", key="bob")]))
    assert calls.outcome(ADA, "credit").startswith(b"IdConflict")


BOB = Party("cart", "bob")


def ask_bob(calls, caller=ADA):
    ask = Ask(text_key("credit"), *calls.place(caller), b"", "cart", mail(key="bob"))
    calls.commit(caller, asks=(ask,), notes=Notes(meanings={ask.id: b"meaning"}))


def wait_minutes(calls, minutes):
    for _ in range(12 * minutes):
        calls.carts.now += 5000
        calls.carts.do(ExpireRows())


def fail_after_a_step(calls):
    """Let an ask fail with begun work, and requeue its caller. Returns that work's place."""
    calls.send(ADA)
    ask_bob(calls)
    calls.step(BOB, "charge", b"paid")
    place = calls.place(BOB)
    calls.reply(BOB, "error")
    calls.send(ADA, **calls.give_up(ADA))
    return place


@pytest.mark.parametrize("minutes", [0, 12])
@pytest.mark.parametrize("is_queued", [False, True])
def test_a_retry_continues_begun_work_under_its_id(minutes, is_queued):
    calls = Calls(Replica("restart"))
    place = fail_after_a_step(calls)
    wait_minutes(calls, minutes)
    if is_queued:
        calls.commit(ADA, outputs=[Output("publish", "news", b"1")])
    ask_bob(calls)
    calls.carts.do(SendMail("cart", [mail(key="bob")]))
    calls.carts.do(SentOutbox(calls.actors.sent + len(calls.actors.outbox), 1, 1))
    assert (calls.carts.waiting("bob"), calls.place(BOB)) == ([b"1"], place)
    assert calls.actors.receipts.waits(mail(key="bob").ticket)
    calls.reply(BOB)
    assert calls.outcome(ADA, "credit") == calls.actors.receipts.reply(mail(key="bob").ticket).data == b"answer"


@pytest.mark.parametrize("is_retry", [False, True])
def test_an_ask_that_outlasts_the_ticket_of_its_id_in_the_outbox_does_not_run_again(is_retry):
    calls = Calls(Replica("restart"))
    calls.send(TILL)
    if is_retry:
        ask_bob(calls, TILL)
        calls.reply(BOB, "error")
        calls.send(TILL, **calls.give_up(TILL))
        wait_minutes(calls, 12)
    calls.commit(TILL, outputs=[Output("publish", "news", b"1")])
    ask_bob(calls, TILL)
    calls.carts.do(SendMail("cart", [mail(key="bob")]))
    calls.reply(BOB)
    wait_minutes(calls, 12)
    calls.carts.do(SentOutbox(calls.actors.sent + len(calls.actors.outbox), 1, 1))
    assert (calls.outcome(TILL, "credit"), calls.carts.waiting("bob")) == (b"answer", [])


def test_a_retry_continues_begun_work_beside_the_next_use_of_its_lapsed_id():
    calls = Calls(Replica(), keep=0)
    place = fail_after_a_step(calls)
    calls.carts.do(SendMail("cart", [mail(data=b"2", key="bob")]))
    ask_bob(calls)
    calls.reply(BOB, data=b"other")
    assert calls.place(BOB) == place
    calls.reply(BOB)
    assert calls.outcome(ADA, "credit") == b"answer"


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_retry_leaves_the_error_of_format_14_with_its_ticket(is_upgraded):
    calls = Calls(Replica("snapshot", FORMAT_14))
    place = fail_after_a_step(calls)
    if is_upgraded:
        calls.carts.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    ask_bob(calls)
    assert (calls.place(BOB), calls.actors.receipts.reply(mail(key="bob").ticket).kind) == (place, "error")


def test_an_id_of_format_14_matches_anything_for_ten_minutes():
    carts = Replica("snapshot", FORMAT_14)
    carts.join("w")
    assert CALL_HEADER in HIDDEN_HEADERS
    assert [runs(carts, mail(data=data)) for data in (b"1", b"2")] == [True, False]
    assert carts.state.format == FORMAT_14
    carts.do(BEGIN_FORMAT[NEWEST_FORMAT]())
    assert not runs(carts, mail(data=b"2"))
    pass_minutes(carts)
    assert runs(carts, mail())


class WithId(History):
    def before_commit(self):
        self.do(BEGIN_FORMAT[NEWEST_FORMAT]())
        carts = Carts(lambda: self.state, self.do)
        carts.join("w")
        self.do(SendMail("cart", [mail()]))
        carts.handle("ada")
        for _ in range(140):
            self.now += 5000
            self.do(ExpireRows())


@pytest.mark.usefixtures("forked_readers")
@pytest.mark.parametrize("table", [IDS, ENDS])
def test_a_salvage_keeps_an_id_that_has_lost_one_of_its_rows(tmp_path, table):
    history = WithId()
    path = history.store(tmp_path / "n1")
    assert not inspect(path).damage
    damage(path, table.letter)
    assert inspect(path).damage
    new, losses = salvaged(path)
    assert [loss[0] for loss in losses] == ["ids"]
    with state_in(new) as state:
        assert state.actors.receipts.remembered.get(mail().ticket, history.now) is not None
