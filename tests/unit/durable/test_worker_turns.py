"""A worker runs the keys of a node whose log and clock the test controls."""

import gc
import math
import weakref

import pytest

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime import LightFuture
from coterie.durable.turns import idling, key_worker, lingering
from coterie.durable.turns.asks import RUN, Abandoned, Asked, NodeWaitStart, StepResult, StepStart
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.key_memory import MIN_LOADED, RETURN_AFTER
from coterie.durable.turns.key_turn import READ_PAUSE
from coterie.durable.turns.key_worker import MAX_RETURNS, RESUME_AFTER, KeyWorker, Terms
from coterie.durable.turns.path_recorder import RESULT_PATIENCE
from coterie.durable.turns.surroundings import Surroundings
from coterie.proto.record_batch import CLASS_HEADER, KEY_HEADER
from coterie.sdk.holder import HolderPorts
from coterie.state.commands import Acquire
from coterie.state.durable import pending
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import RegisterActor, SendMail
from coterie.state.durable.journal_values import EventKind, NodeWait
from coterie.state.durable.keys import SMALL_STATE
from coterie.state.durable.messages import KEYS, Ask, Mail, Output, ticket_of
from coterie.state.durable.repairs import CancelMessage, ImportedKey, ImportKeys, PauseActor, SkipMessage, decode_orders
from coterie.state.durable.row_queries import RowRange
from coterie.state.messages import DeliveryRules, StateRead
from coterie.state.tables import pack
from tests.sim.waiting import signal_for
from tests.support.cores.keys import Carts
from tests.support.cores.state_cores import Driven

LOCK = KEYS + "w"
LARGE = b"1" * (SMALL_STATE + 1)


class Site:
    """The worker of "cart". Another worker, which the test plays, has the class "bank".

    Attributes:
        held: The reads with these names get no answer from the node, and the latest one of each is kept here. "command" holds commands.
    """

    def __init__(self, concurrency=1, instances=()):
        self.node = node = Driven()
        self.carts = Carts(lambda: node.state, node.do)
        self.held = {}
        self.interrupted = []
        node.do(Acquire(LOCK, "n1", "p", 1, 1000))
        ports = HolderPorts(node.now, self._ask, lambda future, then: future.on_done(lambda: then(future)))
        terms = Terms(LOCK, node.state.locks.holder(LOCK).token, concurrency)
        around = Surroundings("cart", "n1", DeliveryRules(), ports)
        self.worker = KeyWorker(around, terms, lambda key, version: key in instances, lambda turn: self.interrupted.append(turn.key))
        self.run()

    def _ask(self, message):
        name = message.op if isinstance(message, StateRead) else "command"
        if name in self.held:
            self.held[name] = LightFuture()
            return self.held[name]
        return self.node.ask(message)

    def run(self, seconds=0.05):
        end = self.node.time + seconds
        while self.worker.flush() or self.worker.wake_at <= end:
            self.node.run(max(0.001, self.worker.wake_at - self.node.time))
        self.node.run(end - self.node.time)

    def send(self, *keys, label="buy()", data=b"m"):
        self.node.do(SendMail("cart", [Mail(data, {KEY_HEADER: key, CLASS_HEADER: label}) for key in keys]))
        self.run()

    def store(self, key, state):
        self.node.do(ImportKeys("cart", [ImportedKey(key, state)]))

    def begin(self, *keys, **fields):
        """Send messages, and begin the call for the first."""
        self.send(*keys, **fields)
        turn = self.worker.take()
        turn.take()
        return turn

    def finish(self, turn, **effects):
        turn.succeeded(Effects(**effects))
        self.worker.done(turn)
        self.run()

    def order(self, command):
        self.node.do(command)
        self.worker.obey(decode_orders(self.node.ask(StateRead("orders", pack(("cart", LOCK, 0, 0)), 1, "local")).get(timeout=0)))
        self.run()

    def ask(self, turn, key):
        asked = Asked(Ask(b"", "", 0, b"", "cart", Mail(b"1", {KEY_HEADER: key, CLASS_HEADER: "pay()"})))
        asked.blocks = False  # A coroutine stays in its process while its callee fails.
        turn.ask(asked, has_message=True)
        self.run()
        return asked

    @property
    def offer(self):
        return self.carts.keys.grants.workers[LOCK]


@pytest.fixture(autouse=True)
def few_waiting_calls(monkeypatch):
    monkeypatch.setattr(key_worker, "MIN_ASKING", 0)
    monkeypatch.setattr(key_worker, "ASKING_PER_CALL", 2)


@pytest.fixture
def site():
    return Site()


# -- states -----------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("instances", "state"), [((), LARGE), (("ada",), None)], ids=["read", "still here"])
def test_a_large_state_is_read_unless_its_instance_is_still_here(instances, state):
    site = Site(instances=instances)
    site.store("ada", LARGE)
    assert site.begin("ada").state == state


@pytest.mark.parametrize("obstacle", ["fails", "finds another version", "finds no key"])
def test_a_key_goes_back_if_the_read_of_its_state(site, obstacle):
    site.store("ada", LARGE)
    site.held["key"] = None
    site.send("ada")
    assert not site.worker.has_work
    read = site.held.pop("key")
    site.store("bob", b"other")
    if obstacle == "fails":
        read.fail(OSError())
    else:
        read.set(site.node.ask(StateRead("key", pack(("cart", "bob" if "version" in obstacle else "eve", False)), 1, "local")).get())
    site.run()
    turn = site.worker.take()
    assert (turn.grant, turn.state) == (2, LARGE)


def test_a_key_without_room_stays_unloaded_and_goes_back_after_a_while(monkeypatch):
    monkeypatch.setattr("coterie.durable.turns.key_memory.MIN_LOADED", 0)
    site = Site(concurrency=2)
    for key in ("ada", "bob"):
        site.store(key, b"1" * (MIN_LOADED // 512))
    site.begin("ada", "bob")
    deferred = site.worker.turns["bob"]
    assert (site.worker.has_work, deferred.first_method) == (False, "buy()")
    site.run(RETURN_AFTER)
    assert (deferred.confirmed, deferred.loaded_bytes, site.carts.waiting("bob")) == (True, 0, [b"m"])


def test_a_slow_call_with_large_messages_leaves_the_further_ones_to_the_next_grant():
    site = Site()
    site.order(PauseActor("cart", True))
    site.send("ada", "ada", "ada", data=b"m" * 5000)
    site.order(PauseActor("cart", False))
    turn = site.worker.take()
    turn.take()
    assert turn.message_bytes == 15_000
    site.run(1)
    assert (turn.message_bytes, turn.has_further_messages) == (5000, False)


# -- reads of rows ----------------------------------------------------------------------------------------------------------------------


def test_a_read_of_rows_that_outlives_its_call_fails(site):
    turn = site.begin("ada")
    turn.read_rows(RowRange("entries"), first := LightFuture())
    assert (first.get(timeout=0).rows, turn.is_at_rest) == ([], True)
    site.held["rows"] = None
    turn.read_rows(RowRange("entries"), late := LightFuture())
    assert not turn.is_at_rest
    site.finish(turn, state=b"1")
    assert isinstance(late.get(timeout=0), InvalidRequest)
    site.held["rows"].fail(OSError())
    assert (site.carts.state_of("ada"), turn.version) == (b"1", turn.token)


def test_a_call_whose_rows_cannot_be_read_has_no_effect_and_uses_no_attempt(site):
    turn = site.begin("ada")
    site.held["rows"] = None
    turn.read_rows(RowRange("entries"), first := LightFuture())
    site.held["rows"].fail(OSError("disk"))
    turn.read_rows(RowRange("entries"), second := LightFuture())
    assert [type(read.get(timeout=0)) for read in (first, second)] == [Abandoned] * 2
    site.finish(turn, state=b"1")
    head = site.carts.head("ada")
    assert (site.carts.state_of("ada"), head.waiting, head.failures, turn.version) == (None, 1, 0, -1)
    assert head.error.startswith("its rows could not be read") and site.carts.keys.timers.due.first().pause == READ_PAUSE


# -- slots ------------------------------------------------------------------------------------------------------------------------------


def test_a_waiting_call_frees_its_slot_and_resumes_after_a_while_even_without_one(site):
    caller = site.begin("ada")
    asked = site.ask(caller, "bob")
    callee = site.worker.take()
    callee.take()
    # The test stores the reply itself, so that the callee keeps the only slot.
    site.carts.handle("bob", replies={callee.current.seq: Output("reply", "", b"1")})
    site.run(RESUME_AFTER - 1)
    assert (asked.reply.done, site.worker.is_crowded) == (False, True)
    site.run(2)
    assert asked.reply.get(timeout=0).data == b"1"


def test_a_call_whose_callee_is_stuck_leaves_the_room_for_waiting_calls_to_others(site):
    stuck = site.begin("bob")
    stuck.failed(OSError("down"))
    site.worker.done(stuck)
    site.run()
    site.ask(site.begin("ada"), "bob")
    site.run(0.3)  # The first read of stuck callees comes before the ask is stored.
    assert (list(site.worker.turns), site.worker.is_running, site.worker.is_crowded) == (["ada"], False, False)


@pytest.mark.parametrize(("most_methods", "methods"), [(1, ("buy()",)), (0, ())])
def test_a_worker_at_its_limit_of_waiting_calls_names_their_methods(monkeypatch, most_methods, methods):
    monkeypatch.setattr(key_worker, "ASKING_PER_CALL", 1)
    monkeypatch.setattr(key_worker, "MAX_METHODS", most_methods)
    site = Site(concurrency=2)
    site.node.do(RegisterActor("bank"))
    seen = []
    for key in ("ada", "bob"):
        seen.append((site.worker.is_crowded, site.offer.only_awaited, site.offer.slots))
        turn = site.begin(key)
        turn.ask(Asked(Ask(b"", "", 0, b"", "bank", Mail(b"1"))), has_message=True)
        site.run()
    assert seen == [(False, False, 2), (True, False, 3)]
    assert (site.offer.only_awaited, site.offer.waiting_methods, site.offer.held_up_limit, site.offer.slots) == (True, methods, 0, 4)
    assert [site.worker.has_room_for(turn.current._replace(headers={CLASS_HEADER: each})) for each in ("buy()", "pay()")] == [False, True]


def test_a_worker_whose_call_hangs_stops_taking_keys_that_it_cannot_run(site):
    hanging = site.begin("ada")
    site.node.do(ImportKeys("cart", [ImportedKey("ada", b"1")], overwrites=True))
    site.node.do(SkipMessage("cart", "ada"))
    site.send("bob")
    site.run(2)
    assert (site.offer.slots, len(site.carts.keys.grants)) == (0, 0)
    assert site.offer.granted >= 1 + MAX_RETURNS
    site.finish(hanging)
    assert site.worker.take().key == "bob"


# -- operators --------------------------------------------------------------------------------------------------------------------------


def test_a_skipped_call_is_interrupted_and_gives_up_its_slot(site):
    skipped = site.begin("ada")
    site.order(SkipMessage("cart", "ada"))
    assert (site.interrupted, site.worker.is_running) == (["ada"], False)
    following = site.begin("ada")
    site.finish(skipped, state=b"skipped")
    site.finish(following, state=b"next")
    assert (site.carts.state_of("ada"), site.worker.turns) == (b"next", {})


def test_a_pause_lets_the_running_call_end_and_returns_the_other_keys():
    site = Site(concurrency=2)
    turn = site.begin("ada", "bob")
    site.order(PauseActor("cart", True))
    assert (list(site.carts.keys.grants), site.worker.has_room_for(turn.current), site.interrupted) == (["ada"], False, [])
    site.finish(turn, state=b"1")
    assert site.carts.state_of("ada") == b"1"


def test_a_queued_key_with_a_cancelled_message_is_fetched_again(site):
    ticket = ticket_of("cart", "1", "ada")
    site.node.do(SendMail("cart", [Mail(b"m", {KEY_HEADER: "ada"}, ticket, 600)]))
    site.run()
    turn = site.worker.turns["ada"]
    site.order(CancelMessage("cart", "ada", ticket))
    assert turn.confirmed


# -- the end ----------------------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_cut_off", [False, True])
def test_a_worker_that_leaves_returns_its_keys_without_blaming_them(is_cut_off):
    site = Site(concurrency=2)
    worker = site.worker
    turn = site.begin("ada", "bob")
    assert (worker.is_known, worker.has_finished, worker.settled) == (True, False, False)
    worker.close()
    site.run()
    assert (list(site.carts.keys.grants), worker.holds_keys, worker.is_known, worker.settled) == (["ada"], True, False, False)
    if is_cut_off:
        worker.cut_off()
        site.run(0.002)
        assert (list(site.carts.keys.grants), worker.holds_keys, worker.has_finished) == ([], False, False)
    sent = []
    site.finish(turn, state=b"1", broadcasts=[lambda: sent.append("news")])
    assert (worker.has_finished, worker.settled, worker.holds_keys) == (True, True, False)
    assert (site.carts.state_of("ada"), sent) == ((None, []) if is_cut_off else (b"1", ["news"]))
    assert site.carts.head("ada").fruitless == site.carts.head("bob").fruitless == 0


def test_a_worker_that_has_lost_its_lock_confirms_and_broadcasts_nothing():
    site = Site(concurrency=2)
    first = site.begin("ada", "bob")
    site.worker.take().take()
    site.carts.leave("w")
    results = []
    first.succeeded(Effects(b"1", broadcasts=[lambda: results.append("news")]), results.append)
    site.worker.done(first)
    site.run()
    assert (results, site.interrupted, site.carts.state_of("ada")) == ([False], ["bob"], None)
    assert (site.worker.lost, site.worker.wake_at) == ("its lease has ended, or the actor was deleted", math.inf)
    second = site.worker.turns["bob"]
    second.succeeded(Effects(), results.append)
    site.worker.done(second)
    site.worker.close()
    assert (results, site.worker.has_finished) == ([False, False], False)


def run_step(site, turn, name):
    start = StepStart(name)
    turn.ask(start, has_message=True)
    site.run()
    assert start.reply.get(timeout=0) is RUN
    turn.end_step(StepResult(start), Output("reply", "", b"1"))


def test_a_change_of_a_call_needs_a_flush_only_once_something_is_due(site):
    worker = site.worker
    turn = site.begin("a")
    assert worker.due_at(turn) == math.inf
    run_step(site, turn, "reserve")
    assert worker.due_at(turn) == site.node.now() + RESULT_PATIENCE
    turn.ask(StepStart("charge"), has_message=True)
    assert worker.due_at(turn) == -math.inf
    site.held["command"] = None
    worker.flush()
    assert worker.committer.ready_at is None
    turn.ask(StepStart("ship"), has_message=True)
    assert worker.due_at(turn) == math.inf


def test_a_call_that_frees_its_slot_needs_a_flush_even_during_a_command(site):
    worker = site.worker
    turn = site.begin("a")
    turn.note("an error")
    turn.batch().patience = 0
    site.held["command"] = None
    worker.flush()
    assert worker.committer.ready_at is None
    turn.ask(Asked(Ask(b"", "", 0, b"", "cart", Mail(b"1", {KEY_HEADER: "b"}))), has_message=True)
    assert worker.due_at(turn) == -math.inf


def test_an_ended_attempt_needs_no_garbage_collector(site):
    turn = site.begin("a")
    run_step(site, turn, "reserve")
    run_step(site, turn, "charge")
    waits = weakref.ref(turn.message_waits)
    gc.disable()
    try:
        site.finish(turn)
        assert waits() is None
    finally:
        gc.enable()


# -- calls that linger ------------------------------------------------------------------------------------------------------------------


@pytest.fixture
def eager_to_linger(monkeypatch, few_waiting_calls):
    monkeypatch.setattr(key_worker, "MIN_ASKING", 100)
    monkeypatch.setattr(idling, "MANY_WAITS", 1)
    monkeypatch.setattr(idling, "LINGER_PER_WAIT", 1e6)
    monkeypatch.setattr(idling, "LINGER_PER_AGE", 1e6)
    monkeypatch.setattr(lingering, "MAX_LINGERING", 1)


def wait_for_signals(site, key):
    site.node.do(SendMail("cart", [Mail(b"m", {KEY_HEADER: key, CLASS_HEADER: "buy()"}, ticket_of("cart", "m", key), 600, True)]))
    site.run()
    turn = site.worker.take()
    turn.take()
    site.run()
    for name in "ab":
        turn.ask(NodeWaitStart(NodeWait(b"", "", 0, EventKind.WAIT_FOR, name)), has_message=True)
    return turn


@pytest.mark.usefixtures("eager_to_linger")
def test_a_pause_ends_the_lingering_at_once(site):
    turn = wait_for_signals(site, "a")
    site.run(1)
    assert not turn.has_left
    site.order(PauseActor("cart", True))
    assert turn.has_left


@pytest.mark.usefixtures("eager_to_linger")
def test_a_turn_that_has_ended_frees_its_place_to_linger(site):
    turns = []
    for key in "ab":
        turns.append(wait_for_signals(site, key))
        site.run(1)
    first, second = turns
    assert (first.has_left, second.has_left) == (False, True)
    site.order(SkipMessage("cart", "a"))
    for turn in turns:
        turn.drop_call()
        site.worker.done(turn)
    third = wait_for_signals(site, "c")
    site.run(1)
    assert not third.has_left


@pytest.mark.usefixtures("eager_to_linger")
@pytest.mark.parametrize("has_outcome", [False, True])
def test_a_call_that_lingers_does_not_rest_with_an_outcome_that_has_overtaken_its_note(site, has_outcome):
    turn = wait_for_signals(site, "a")
    site.run(0.01)
    if has_outcome:
        turn.message_waits.answered = lambda *_: None  # The worker has yet to read it.
        assert site.node.do(signal_for(Party("cart", "a"), ticket_of("cart", "m", "a"), "a", 1)).text == "stored"
    site.run(1)
    assert not turn.has_left
    (staying,) = pending.answer(site.node.state.actors, "pending_work", b"", 0).actors["cart"].staying
    assert (turn.message_waits.idle_call.waits <= staying.waits) != has_outcome
