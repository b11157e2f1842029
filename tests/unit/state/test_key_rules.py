"""The rules for keys and timers, with their rows in the overlay and in a storage."""

import random

import pytest

from coterie.proto.record_batch import KEY_HEADER
from coterie.state.commands import NOTHING, Acquire, Counted, Declined, Done, EndProcess, Refused, SkipRevisions, Taken
from coterie.state.durable.commands import ChangeKey, Checkpoint, DeleteActor, KeyCommit, KeyCommits, RecallKeys, RegisterActor, SendMail
from coterie.state.durable.keys import DELETE_STEP
from coterie.state.durable.messages import KEYS, Attempt, Mail, Output, TimerChange, seq_of, size_of
from coterie.state.positions import PREFIX
from coterie.state.state import SharedState
from tests.support.cores.keys import START, Replica, timer


@pytest.fixture(params=["overlay", "restart"])
def carts(request):
    return Replica(request.param)


# -- grants


def test_a_question_to_an_unknown_key_leaves_no_row(carts):
    carts.join("w")
    carts.send("ada", ticket=b"t")
    (message,) = carts.held("w")["ada"].messages
    carts.handle("ada", replies={message.seq: Output("reply", "", b"0")})
    assert (carts.state.actors.receipts.reply(b"t").data, carts.rows, carts.keys.grants) == (b"0", 0, {})


def test_a_hot_key_goes_behind_the_others(carts):
    carts.join("w", 1)
    carts.send("hot", "hot", "hot", "ada", "bob")
    order = []
    while held := list(carts.held("w")):
        order += held
        carts.handle(*held)
    assert order == ["hot", "ada", "bob", "hot", "hot"]


def test_a_new_worker_gets_waiting_keys_and_a_key_returns_to_its_worker(carts):
    carts.join("old", 2)
    carts.send(*"abcd")
    carts.join("new", 2)
    assert (list(carts.held("old")), list(carts.held("new"))) == (["a", "b"], ["c", "d"])
    for key in "abcd":
        carts.handle(key)
    holders = []
    for key in "abcdefghijkl" * 2:
        carts.send(key)
        holders.append(carts.holder(key))
        carts.handle(key)
    assert holders[:12] == holders[12:] and set(holders) == {"old", "new"}


@pytest.mark.parametrize("ending", ["", "done"])
def test_a_repeated_step_has_no_further_effect(carts, ending):
    carts.join("w")
    carts.send("ada", "ada", "ada")
    step = carts.step("ada", ending=ending, outputs=[Output("publish", "sold", b"1")])
    carts.work("w", step)
    carts.work("w", step)
    assert (len(carts.waiting("ada")), len(carts.state.actors.outbox)) == (2, 1)


def test_a_worker_without_its_lock_stores_nothing(carts):
    carts.join("w")
    carts.send("ada")
    late = carts.steps("w", carts.step("ada", state=b"1"))
    token = carts.held("w")["ada"].token
    carts.join("other")
    carts.leave("w")
    assert isinstance(carts.do(late), Taken)
    assert carts.state_of("ada") is None and carts.held("other")["ada"].token > token


def test_a_recall_takes_the_slots_and_only_the_unconfirmed_grants(carts):
    carts.join("frozen")
    carts.send("begun", "unseen")
    late = [carts.step(key, state=b"1") for key in ("begun", "unseen")]
    carts.join("healthy")
    carts.do(RecallKeys("cart", KEYS + "frozen", late[0].grant))
    carts.send(*"abc")
    assert (list(carts.held("frozen")), list(carts.held("healthy"))) == (["begun"], ["unseen", *"abc"])
    assert carts.work("frozen", *late) == Declined([1])
    assert (carts.state_of("begun"), carts.state_of("unseen")) == (b"1", None)


def test_lost_leases_make_a_key_stuck_only_after_three_stored_attempts(carts):
    carts.send("ada", "bob")
    for number in range(1, 4):
        assert carts.listed("stuck")[0] == []
        carts.join(worker := f"worker{number}")
        ada = carts.held(worker)["ada"]
        carts.work(worker, KeyCommit("ada", ada.grant, 1, 0, None, {}, [], ending="", attempt=Attempt("", ada.messages[0].seq, number)))
        carts.leave(worker)
    assert carts.listed("stuck")[0] == ["ada"]


def test_a_key_that_loses_two_workers_is_stuck_until_it_moves_on(carts):
    carts.send("ada", "ada")
    for worker, stuck in (("first", []), ("second", ["ada"])):
        carts.join(worker)
        carts.do(EndProcess("n1", worker))
        assert carts.listed("stuck")[0] == stuck
    carts.join("third")
    assert carts.held("third")["ada"].fruitless == 2
    carts.handle("ada")
    assert (carts.listed("stuck")[0], carts.held("third")["ada"].fruitless) == ([], 0)


@pytest.mark.parametrize("then", ["step", "leave"])
def test_a_grant_ends_with_the_last_message_whatever_its_step_says(carts, then):
    carts.join("w")
    carts.send("ada")
    step = carts.step("ada", ending="")
    carts.work("w", step)
    if then == "step":
        assert carts.work("w", step._replace(number=2)) == Declined([0])
    else:
        carts.leave("w")
    assert (carts.held("w"), carts.rows) == ({}, 0)


def test_a_retry_frees_its_slot_and_keeps_its_count(carts):
    carts.join("w", 1)
    carts.send("failing", "ada")
    carts.handle("failing", handled=0, ending="retry", error="boom", failures=3, pause=1000)
    carts.handle("ada")
    carts.send("failing")
    carts.fire(999)
    assert (carts.held("w"), carts.listed("stuck")[0]) == ({}, ["failing"])
    carts.fire(1)
    assert carts.held("w")["failing"].failures == 3


# -- limits


@pytest.mark.parametrize("limit", [{"most": 2}, {"most_bytes": 2 * size_of(Mail(b"m"))}])
def test_one_key_cannot_fill_its_class(carts, limit):
    assert carts.send("hot", "hot", "hot", "hot", "ada", class_most=3, **limit) == Declined([2, 3])


@pytest.mark.parametrize("limit", [{"class_most": 2}, {"class_bytes": 2 * size_of(Mail(b"m"))}])
def test_a_full_class_takes_only_the_messages_of_actors_until_it_drains(carts, limit):
    carts.join("w")
    assert carts.send(*"abc", **limit) == Declined([2])
    assert carts.head("c") is None
    carts.handle("a", handled=0, outputs=[Output("tell", "cart", b"told", {KEY_HEADER: "c"})])
    assert carts.waiting("c") == [b"told"]
    carts.handle("a")
    carts.handle("b")
    assert isinstance(carts.send("d", **limit), Done)


@pytest.mark.parametrize("limit", [{"most_keys": 1}, {"most_timers": 1}])
def test_at_the_limit_a_stored_key_gets_the_message_that_deletes_it(carts, limit):
    carts.join("w")
    carts.store("ada", b"1", timer("idle", after=5))
    assert carts.send("bob", "ada", **limit) == Declined([0])
    carts.handle("ada", ending="delete")
    assert carts.rows == 0
    assert isinstance(carts.send("bob", **limit), Done)


def test_a_timer_beyond_the_limit_becomes_a_dead_letter_with_its_key(carts):
    carts.join("w")
    carts.send("ada")
    carts.work("w", carts.step("ada", timer("a", after=1), timer("b", b"extra", after=1), timer("a", after=2)), most_timers=1)
    assert carts.due("ada") == {"a": 2}
    assert [(each.data, each.headers[KEY_HEADER]) for each in carts.letters()] == [(b"extra", "ada")]


@pytest.mark.parametrize(("actor", "key"), [("cart", ""), ("cart", "é" * 513), ("named", "ada")])
def test_a_wrong_address_is_refused_or_becomes_a_dead_letter(carts, actor, key):
    carts.do(RegisterActor("named"))
    assert isinstance(carts.do(SendMail(actor, [Mail(b"m", {KEY_HEADER: key})])), Refused)
    carts.join("w")
    carts.send("ada")
    carts.handle("ada", outputs=[Output("tell", actor, b"astray", {KEY_HEADER: key})])
    assert [each.data for each in carts.letters()] == [b"astray"]


# -- deploys


def test_a_declined_key_waits_for_a_worker_that_has_not_tried_it(carts):
    carts.join("new", 1)
    carts.send("busy")
    carts.join("old", 1)
    carts.send("ada")
    assert not carts.held("old")["ada"].last
    carts.handle("ada", handled=0, ending="decline")
    carts.send("bob")
    assert list(carts.held("old")) == ["bob"]
    carts.handle("busy")
    assert (carts.held("new")["ada"].last, carts.held("new")["ada"].failures) == (True, 0)


def test_a_declined_key_returns_as_a_last_resort_if_the_other_worker_leaves(carts):
    carts.join("new", 1)
    carts.send("busy")
    carts.join("old", 2)
    carts.send("ada")
    carts.handle("ada", handled=0, ending="decline")
    carts.leave("new")
    assert carts.held("old")["ada"].last


@pytest.mark.parametrize("heir", ["new", "old"])
def test_a_worker_that_is_silent_for_a_while_has_declined_nothing(carts, heir):
    carts.join("new")
    carts.send("ada")
    carts.join("old")
    carts.do(RecallKeys("cart", KEYS + "new", 0))
    assert not carts.held("old")["ada"].last
    carts.handle("ada", handled=0, ending="decline")
    carts.send("bob")
    assert list(carts.held("old")) == ["bob"]
    if heir == "new":
        carts.do(KeyCommits("cart", KEYS + "new", carts.state.locks.holder(KEYS + "new").token, 1, [], "letters"))
    else:
        carts.leave("new")
    assert carts.held(heir)["ada"].last


def test_a_parked_key_waits_for_the_next_worker(carts):
    carts.join("old")
    carts.send("ada")
    carts.handle("ada", handled=0, ending="park", error="unknown field")
    carts.send("ada", "bob")
    assert (list(carts.held("old")), carts.listed("stuck")[0]) == (["bob"], ["ada"])
    carts.join("new")
    assert len(carts.held("new")["ada"].messages) == 2
    carts.handle("ada")
    assert carts.listed("stuck")[0] == []


# -- operators


@pytest.mark.parametrize("state", [b"2", None])
@pytest.mark.parametrize("ending", ["", "retry", "park"])
def test_an_operators_change_fences_the_current_call_and_releases_the_key(carts, ending, state):
    carts.join("w")
    carts.store("ada", b"1", timer("idle", after=5000))
    carts.send("ada")
    late = carts.step("ada", number=9, state=b"9")
    carts.handle("ada", handled=0, ending=ending, error="boom", pause=1000)
    assert isinstance(carts.do(ChangeKey("cart", "ada", state)), Done)
    assert carts.work("w", late) == Declined([0])
    delivery = carts.held("w")["ada"]
    assert (delivery.state, len(delivery.messages), carts.listed("stuck")[0]) == (state, 1, [])
    assert len(carts.keys.timers.due) == len(carts.due("ada")) == bool(state)


def test_an_operator_creates_no_key(carts):
    assert isinstance(carts.do(ChangeKey("cart", "typo", b"1")), Refused)
    assert (carts.do(ChangeKey("cart", "typo")), carts.rows) == (NOTHING, 0)


def test_pages_list_each_stored_key_with_a_prefix_once(carts):
    carts.join("w")
    long = "a" * 450
    for key in ("a", "ab", long + "x", long + "y", "a" * 400, "b"):
        carts.store(key)
    carts.send("a-has-only-mail")
    found, after = carts.listed(prefix="a", most=2)
    while after:
        keys, after = carts.listed(prefix="a", after=after, most=2)
        found += keys
    assert sorted(found) == ["a", "a" * 400, long + "x", long + "y", "ab"]
    assert carts.listed(prefix=long + "y")[0] == [long + "y"]


def test_a_class_is_deleted_in_steps_once_its_workers_have_left(carts):
    carts.join("w")
    carts.store("ada", b"1", timer("idle", after=5))
    carts.send("paused", ticket=b"asked")
    carts.handle("paused", handled=0, ending="retry", pause=9)
    for _ in range(DELETE_STEP // 256 + 1):
        carts.send(*["hot"] * 256)
    assert isinstance(carts.do(DeleteActor("cart")), Refused)
    carts.leave("w")
    assert isinstance(carts.do(DeleteActor("cart")), Counted)
    assert isinstance(carts.do(DeleteActor("cart")), Done)
    assert carts.state.actors.receipts.reply(b"asked").kind == "error"
    carts.do(RegisterActor("cart", keyed=True))
    assert not [row for row in carts.state.actor_snapshots.rows() if row[0] == "actor_row" and row[1][0] in b"HIJKLND"]


@pytest.mark.parametrize("keyed", [True, False])
def test_no_number_of_a_message_returns_after_a_deletion_or_a_restore(keyed):
    def send(replica, key):
        if keyed:
            replica.send(key)
            return seq_of(list(replica.keys.rows.messages(replica.head(key)))[-1].message)
        replica.do(SendMail("cart", [Mail(b"m")]))
        return seq_of(replica.state.actors.mail("cart", 0).messages[-1])

    def begin_anew(replica):
        assert isinstance(replica.do(DeleteActor("cart")), Done)
        replica.do(RegisterActor("cart", keyed=keyed))

    replica = Replica()
    begin_anew(replica)
    numbers = [send(replica, "ada"), send(replica, "bob")]
    begin_anew(replica)
    numbers.append(send(replica, "ada"))
    backup = list(replica.state.snapshot())
    numbers.append(send(replica, "ada"))
    replica.state = SharedState.restored(backup)
    replica.do(SkipRevisions())
    numbers.append(send(replica, "ada"))
    begin_anew(replica)
    numbers.append(send(replica, "ada"))
    assert numbers == sorted(set(numbers))


# -- timers


def test_a_timer_arrives_once_behind_earlier_messages(carts):
    carts.join("w")
    carts.store("ada", b"1", timer("idle", after=1000))
    carts.fire(999)
    carts.send("ada")
    carts.fire(1)
    carts.fire(1)
    assert carts.waiting("ada") == [b"m", b"ring"]
    carts.handle("ada", handled=2)
    carts.fire(5000)
    assert (carts.waiting("ada"), carts.due("ada"), carts.head("ada").timers) == ([], {}, 0)


@pytest.mark.parametrize(("after", "due"), [(3000, 3000), (500, 500)])
def test_a_replaced_timer_is_due_only_at_its_new_time(carts, after, due):
    carts.join("w")
    carts.store("ada", b"1", timer("idle", after=1000))
    carts.store("ada", b"2", timer("idle", b"again", after=after))
    carts.fire(due - 1)
    assert carts.waiting("ada") == []
    carts.fire(1)
    carts.fire(5000)
    assert carts.waiting("ada") == [b"again"]


@pytest.mark.parametrize("change", [{"timers": (TimerChange("idle"),)}, {"timers": (timer("idle", after=9000),)}, {"ending": "delete"}])
def test_the_waiting_message_of_a_changed_timer_never_arrives(carts, change):
    carts.join("w")
    carts.store("ada", b"1", timer("idle", after=1000))
    carts.send("ada")
    carts.fire(1000)
    carts.work("w", carts.step("ada")._replace(**change))
    before = carts.due("ada")
    assert [each.data for each in carts.held("w")["ada"].messages] == [None]
    carts.handle("ada")
    assert carts.due("ada") == before


def test_one_tick_waits_and_missed_ones_are_not_caught_up(carts):
    carts.join("w")
    carts.store("ada", b"1", timer("poll", every=1000))
    for _ in range(3):
        carts.fire(1250)
    assert carts.waiting("ada") == [b"ring"]
    carts.handle("ada")
    assert carts.due("ada") == {"poll": 4000}


@pytest.mark.parametrize(
    ("again", "due"),
    [(timer("poll", every=1000), 1000), (timer("poll", every=2000), 2500), (timer("poll", every=1000, anew=True), 1500)],
)
def test_only_the_same_period_keeps_its_next_time(carts, again, due):
    carts.join("w")
    carts.store("ada", b"1", timer("poll", every=1000))
    carts.now += 500
    carts.store("ada", b"1", again)
    assert carts.due("ada") == {"poll": due}


@pytest.mark.parametrize(("data", "arrives"), [(b"ring", b"ring"), (b"other", None)])
def test_a_waiting_tick_outlasts_only_the_same_message(carts, data, arrives):
    carts.join("w")
    carts.store("ada", b"1", timer("poll", every=1000))
    carts.send("ada")
    carts.fire(1000)
    carts.handle("ada", timer("poll", data, every=1000))
    assert carts.waiting("ada") == [arrives]
    carts.handle("ada")
    carts.fire(1000)
    assert carts.waiting("ada") == [data]


def test_a_named_actors_timer_does_not_wait_for_those_of_many_keys(carts):
    carts.join("w")
    for key in "abcd":
        carts.store(key, b"1", timer("idle", after=1))
    carts.do(RegisterActor("named"))
    carts.do(Acquire(PREFIX + "named", "n1", "p", 1, 10))
    actors = carts.state.actors
    turn = actors.holder("named").token, actors["named"].revision
    carts.do(Checkpoint("named", *turn, b"1", 0, {}, {}, [], "letters", timers=(timer("audit", at=START + 1000),)))
    carts.fire(1000, most=2)
    assert ([each.data for each in carts.state.actors.mail("named", 0).messages], len(carts.held("w"))) == ([b"ring"], 1)


# -- snapshots and commits


def act(carts, rng, number):
    """Apply a random command."""
    workers = [lock.removeprefix(KEYS) for lock in carts.keys.grants.workers]
    key = rng.choice(["a", "b", "c", "d", "e" * 500])
    kind = rng.choice(["send"] * 4 + ["step"] * 6 + ["fire", "fire", "join", "leave", "recall", "change"])
    if kind == "step" and carts.keys.grants:
        changes = [TimerChange("t"), timer("t", after=rng.randrange(900)), timer("t", every=250), timer("u", b"%d" % number, every=500)]
        carts.handle(
            rng.choice(sorted(carts.keys.grants)),
            *rng.sample(changes, rng.randrange(3)),
            handled=rng.randrange(3),
            state=rng.choice([None, b"%d" % number]),
            ending=rng.choice(["", "done", "done", "delete", "retry", "decline", "park"]),
            pause=300,
            outputs=[Output("tell", "cart", b"told", {KEY_HEADER: key})][: rng.randrange(2)],
        )
    elif kind == "fire":
        carts.fire(250)
    elif kind == "join" and len(workers) < 3:
        carts.join(f"w{number}", rng.randint(1, 2))
    elif kind == "leave" and workers:
        carts.leave(rng.choice(workers))
    elif kind == "recall" and workers:
        carts.do(RecallKeys("cart", KEYS + rng.choice(workers), 1))
    elif kind == "change":
        carts.do(ChangeKey("cart", key, rng.choice([None, b"0"])))
    else:
        carts.send(key, ticket=b"%d" % number)


def check_counts(keys):
    heads = list(keys.rows.heads)
    for head in heads:
        assert bool(head.place) + bool(head.retry_at) + (head.key in keys.grants) == bool(head.waiting)
        assert head.timers == len(list(keys.timers.of(head.key)))
    assert keys.rows.counters.state_bytes == sum(map(len, keys.rows.states))
    assert keys.rows.counters.mail_bytes == sum(size_of(each.message) for each in keys.rows.mail)
    assert len(keys.rows.stuck) == sum(bool(head.error) for head in heads)
    assert len(keys.timers.due) == sum(not each.seq for each in keys.timers.rows) + sum(bool(head.retry_at) for head in heads)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 12))])
def test_replicas_agree_wherever_their_rows_are(seed):
    replicas = [(Replica(rows), random.Random(seed)) for rows in ("overlay", "mixed", "restart", "snapshot")]
    for number in range(150):
        for replica, rng in replicas:
            act(replica, rng, number)
        check_counts(replicas[1][0].keys)
        if number % 10 == 9:
            assert len({replica.state.digest() for replica, _ in replicas}) == 1, number


def test_the_choice_of_a_worker_never_changes_since_replicas_of_all_versions_must_agree():
    carts = Replica()
    for worker in "abc":
        carts.join(worker, 100)
    keys = [str(number) for number in range(24)]
    carts.send(*keys)
    assert "".join(map(carts.holder, keys)) == "bbacccbabcbcbabacccbccba"
