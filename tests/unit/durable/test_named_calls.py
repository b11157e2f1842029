"""The turn of a named actor runs against a node whose log and clock the test controls."""

import math

import pytest

from coterie import CallCancelled, GaveUp
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import RETRY_PAUSE, Asked
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.named_turn import HUNG, NamedTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.proto.record_batch import CLASS_HEADER, IDENTITY_HEADER, KEY_HEADER
from coterie.sdk.holder import HolderPorts
from coterie.state.commands import Acquire, BreakLock
from coterie.state.durable.asks import Party
from coterie.state.durable.commands import RegisterActor, SendMail
from coterie.state.durable.messages import OVERHEAD, Ask, Identity, Mail, Message, Output, Page, TimerChange
from coterie.state.durable.repairs import PauseActor, RetryActor
from coterie.state.messages import DeliveryRules, FetchMessages, StateRead
from coterie.state.positions import PREFIX
from coterie.state.tables import pack
from tests.support.cores.keys import Carts
from tests.support.cores.state_cores import Driven, resolved

LOCK = PREFIX + "till"


class Till:
    """The process of "till", whose `on_start` has ended.

    Attributes:
        failing: The next read with each of these names fails.
        reads: The name and the time of each read.
        records: The next fetch of an actor with topics gets these.
    """

    def __init__(self, topics="", **around):
        self.node = Driven()
        self.failing = set()
        self.reads = []
        self.records = []
        self.alerts = []
        self._topics = topics
        ports = HolderPorts(self.node.now, self._ask, lambda future, then: future.on_done(lambda: then(future)))
        self._around = Surroundings("till", "n1", DeliveryRules(), ports, alert=lambda text, key: self.alerts.append(text), **around)
        self.node.do(RegisterActor("till"))
        self._requests = iter(range(1, 10))
        self.begin_turn()
        self.end_call()

    def begin_turn(self):
        self.node.do(BreakLock(LOCK))
        self.node.do(Acquire(LOCK, "n1", "p", next(self._requests), 1000))
        self.turn = NamedTurn(self._around, self.record, self.node.state.locks.holder(LOCK).token, self._topics)
        self.turn.begin()

    def _ask(self, message):
        if isinstance(message, FetchMessages):
            records, self.records = self.records, []
            return resolved(pack(Page(records))) if records else LightFuture()
        if isinstance(message, StateRead):
            self.reads.append((message.op, self.node.time))
            if message.op in self.failing:
                self.failing.remove(message.op)
                (failed := LightFuture()).fail(OSError())
                return failed
        return self.node.ask(message)

    @property
    def record(self):
        return self.node.state.actors["till"]

    def run(self, seconds=0.1):
        end = self.node.time + seconds
        while self.turn.flush() or self.turn.wake_at <= end:
            self.node.run(max(1e-6, self.turn.wake_at - self.node.time))
        self.node.run(end - self.node.time)

    def send(self, *mail):
        self.node.do(SendMail("till", list(mail)))
        self.run()

    def end_call(self, **effects):
        self.turn.succeeded(Effects(**effects))
        self.run()

    def order(self, command):
        self.node.do(command)
        self.turn.obey(self.record)
        self.run()

    def pause_before_repeat(self, op):
        first, second = [time for name, time in self.reads if name == op][:2]
        return round(second - first, 3)


@pytest.fixture
def till():
    return Till()


def requeued(is_kept, **fields):
    return Mail(b"again", {IDENTITY_HEADER: str(Identity("", 77, 1.0, is_kept))}, **fields)


def test_a_turn_starts_until_the_effects_of_on_start_are_stored(till):
    till.begin_turn()
    seen = [(till.turn.is_starting, till.turn.settled, till.turn.has_unstored_work)]
    for step in (lambda: till.turn.succeeded(Effects()), till.run):
        step()
        seen.append((till.turn.is_starting, till.turn.settled, till.turn.has_unstored_work))
    assert seen == [(True, True, False), (True, False, False), (False, True, False)]


@pytest.mark.parametrize(
    "effects",
    [{"state": b""}, {"timers": [TimerChange("t")]}, {"outputs": [Output("publish", "orders", b"1")]}, {"broadcasts": [int]}],
    ids=lambda effects: next(iter(effects)),
)
def test_each_kind_of_effect_is_work_to_store(till, effects):
    till.turn.begin()
    till.turn.succeeded(Effects(**effects))
    assert till.turn.has_unstored_work
    till.run()
    assert not till.turn.has_unstored_work


def test_a_turn_ends_with_the_first_checkpoint_that_the_cluster_refuses(till):
    till.node.do(BreakLock(LOCK))
    till.turn.begin()
    till.end_call(state=b"1")
    assert (till.turn.lost, till.turn.wake_at) == ("another process has the turn, or an operator has ended it", math.inf)
    assert (till.turn.settled, till.turn.is_starting, till.record.state_bytes) == (True, False, None)


def test_a_call_hangs_once_it_has_outlasted_its_timeout_for_a_while():
    till = Till(timeout=5.0)
    till.turn.begin()
    till.run(5 + HUNG - 0.1)
    assert till.record.condition == "running"
    till.run(0.2)
    assert till.record.condition == "hung"
    till.end_call()
    assert till.record.condition == "running"


def test_a_paused_actor_says_when_its_last_call_has_ended(till):
    till.turn.begin()
    till.order(PauseActor("till", True))
    assert till.record.rests == 0
    till.end_call()
    assert (till.record.rests, till.turn.may_call) == (till.record.paused_at, False)
    till.order(PauseActor("till", False))
    assert till.turn.may_call


def test_only_a_retry_ends_the_pause_of_a_failed_message(till):
    till.send(Mail(b"1"))
    till.turn.take()
    till.turn.failed(OSError("down"))
    till.run()
    for is_paused in (True, False):
        till.order(PauseActor("till", is_paused))
    assert (till.turn.is_pausing, till.turn.has_message, till.record.condition) == (True, False, "retrying")
    till.order(RetryActor("till"))
    assert (till.turn.is_pausing, till.turn.has_message, till.turn.attempt) == (False, True, 2)


def test_outputs_without_a_call_wait_for_the_end_of_the_running_one(till):
    till.turn.begin()
    till.turn.send_alone([Output("publish", "orders", b"thread")])
    till.run()
    till.end_call(outputs=[Output("publish", "orders", b"call")])
    assert [each.output.data for each in till.node.state.actors.outbox] == [b"call", b"thread"]


def test_failed_reads_are_repeated_after_a_pause(till):
    till.node.do(RegisterActor("bank"))
    till.begin_turn()
    till.reads.clear()
    till.failing = {"mail", "adopted_journal", "answers"}
    till.end_call()
    till.send(requeued(False))
    till.run(3 * RETRY_PAUSE)
    till.turn.take()
    till.turn.ask(Asked(Ask(b"", "", 0, b"", "bank", Mail(b"1"))), has_message=True)
    till.run(2 * RETRY_PAUSE)
    assert [till.pause_before_repeat(op) for op in ("mail", "adopted_journal", "answers")] == [RETRY_PAUSE] * 3


@pytest.mark.parametrize("is_first", [True, False])
def test_only_the_first_message_waits_for_its_journal(till, is_first):
    till.failing = {"adopted_journal"}
    till.send(*[requeued(False), Mail(b"new")][:: 1 if is_first else -1])
    assert till.turn.has_message != is_first


@pytest.mark.parametrize("asks", [False, True])
def test_a_requeued_message_whose_outcomes_are_gone_never_runs(till, asks):
    till.send(requeued(True, ticket=b"t", keep=60, asks=asks), Mail(b"next"))
    assert (till.turn.take().data, till.record.handled) == (b"next", 1)
    assert ["has not run a requeued message" in each for each in till.alerts] == [True]
    reply = till.node.state.actors.receipts.reply(b"t")
    assert (reply and reply.kind) == ("error" if asks else None)


def test_missed_records_are_counted_and_named():
    till = Till("orders")
    till.begin_turn()
    till.records = [Message(9, 0, "orders", 7, 0.0, None, missed=3), Message(9, 1, "orders", 8, 0.0, b"1")]
    till.end_call()
    assert (till.record.missed, till.record.gap, till.turn.take().seq) == (3, "records 5 to 7 of 'orders'", 8)


@pytest.mark.parametrize(("entry", "following"), [(5, 3), (6, 2)], ids=["earlier", "later"])
def test_a_planned_skip_takes_one_record_that_has_arrived_before_it(entry, following):
    till = Till("orders")
    till.record.skips_before = 6  # This node applies all commands as the entry 0.
    till.begin_turn()
    till.records = [Message(entry, seq, "orders", seq, 0.0, data) for seq, data in enumerate([None, b"1", b"2"], 1)]
    till.end_call()
    assert (till.turn.take().seq, len(till.node.state.actors.open_letters["till"])) == (following, following - 2)


def test_the_history_names_the_timers_that_a_call_has_set_and_cancelled():
    till = Till(history=60_000)
    till.send(Mail(b"1"))
    till.turn.take()
    till.end_call(timers=[TimerChange("set", b"1", after=10**6), TimerChange("cancelled")])
    assert till.node.state.actors.histories["till"].records.first().timers == (("set", True), ("cancelled", False))


def ask_cart(till, key, blocks=True, give_up_after=None):
    asked = Asked(Ask(b"", "", 0, b"", "cart", Mail(b"1", {KEY_HEADER: key, CLASS_HEADER: "buy()"})))
    asked.blocks = blocks
    asked.give_up_after = give_up_after
    asked.report = lambda event: None
    till.turn.ask(asked, has_message=True)
    return asked


@pytest.fixture
def carts(till):
    """The callee of the call that "till" has just begun."""
    carts = Carts(lambda: till.node.state, till.node.do)
    carts.join("w")
    till.send(Mail(b"1"))
    till.turn.take()
    return carts


@pytest.mark.parametrize(("blocks", "lasted"), [(True, 0), (False, 3)], ids=["plain", "coroutine"])
def test_the_path_says_when_each_event_came_and_how_long_a_coroutine_has_waited(till, carts, blocks, lasted):
    till.run(0.5)
    asked = ask_cart(till, "ada", blocks)
    till.run(3)
    carts.handle("ada", replies={till.node.state.actors.numbered: Output("reply", "", b"1")})
    till.turn.message_waits.has_woken(asked)
    ask_cart(till, "bob", blocks)
    till.run()
    events = till.node.state.actors.journals.page(Party("till", ""), "", 1, 0.0).path.events
    assert [(round(each.seconds, 1), round(each.lasted, 1)) for each in events] == [(0.5, 0), (3.5, lasted), (3.5, 0)]


def test_no_pause_outlasts_the_time_at_which_a_wait_gives_up(till, carts):
    assert till.turn.longest_pause == till.turn.give_up_at == math.inf
    ask_cart(till, "ada", give_up_after=10)
    till.run(4)
    assert till.turn.longest_pause == till.turn.give_up_at - till.node.time == pytest.approx(6)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_only_the_cancel_of_its_own_message_is_an_expected_end_of_a_tell(till, carts, is_cancelled):
    asked = ask_cart(till, "ada", give_up_after=10)
    till.run()
    till.turn.cancel("", 1) if is_cancelled else till.run(10)
    till.run()
    assert (type(asked.outcome), till.turn.is_expected(asked.outcome)) == (CallCancelled if is_cancelled else GaveUp, is_cancelled)
    assert ("has not succeeded within its give_up_after," in str(asked.outcome)) != is_cancelled


def test_an_ask_and_its_event_count_towards_the_size_of_their_batch(till, carts):
    asked = ask_cart(till, "ada")
    assert till.turn.batch().size == asked.size + len("buy()") + OVERHEAD // 2 + len("buy()" + "cart")


def test_each_failed_read_of_answers_has_its_own_pause(till, carts):
    till.reads.clear()
    for key in ("ada", "bob"):
        till.failing = {"answers"}
        ask_cart(till, key, blocks=False)
        till.run(RETRY_PAUSE / 2 - 0.01)
    till.run(2 * RETRY_PAUSE)
    first, second, *repeats = [time for name, time in till.reads if name == "answers"]
    assert repeats == pytest.approx([first + RETRY_PAUSE, second + RETRY_PAUSE])


def test_operators_see_how_many_attempts_a_message_has_left(till):
    till.send(Mail(b"1"))
    till.turn.take()
    till.turn.failed(OSError("down"))
    till.run()
    assert till.node.state.actors.histories["till"].drafts.first().gives_up == (None, DeliveryRules().attempts - 1)


def test_the_history_has_the_records_of_topics_which_only_the_process_sees():
    till = Till("orders", history=60_000)
    till.begin_turn()
    till.records = [Message(9, 0, "orders", 1, 0.0, b"order")]
    till.end_call()
    till.turn.take()
    till.end_call()
    (record,) = till.node.state.actors.histories["till"].records
    assert (record.kind, record.arguments.data) == ("record", b"order")
