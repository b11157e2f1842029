"""Real mailers and real rules meet callers that don't wait, on a clock that the test moves."""

from collections import Counter, deque
from random import Random

import msgspec
import pytest

from coterie import DeadlineExceeded, Indeterminate, NoQuorum, Overloaded
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.durable.caller.mailer import Call, Mailer
from coterie.durable.encoding.outputs import mail_of
from coterie.proto.formats import NEWEST_FORMAT
from coterie.proto.record_batch import KEY_HEADER
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import encode_result
from coterie.state.commands import Declined, Done
from coterie.state.durable import ask_queues
from coterie.state.durable.commands import AskLimit, SendMail
from coterie.state.durable.key_queries import KeyReport
from coterie.state.durable.messages import Mail, Output
from coterie.state.durable.wire import decode_for_actor
from coterie.state.messages import AppliedBatch, StateRead
from coterie.state.tables import pack
from tests.support.cores.keys import Replica

STEP = 0.1  # seconds
SLOTS = 4
CAPACITY = 40  # calls a second


class Site:
    """A class with keys, its worker, and the mailers of some processes."""

    def __init__(self, senders=1, steps=1):
        self.carts = Replica(form=NEWEST_FORMAT)
        self.carts.join("w", SLOTS)
        self.now = 0.0
        self.halted = set()  # the keys whose call doesn't return
        self.works = True
        self.commands = []
        self.handled = Counter()  # by ticket
        self.calls = []
        self._steps = steps  # that each call takes
        self._worked = Counter()  # steps, by key
        self._rng = Random(1)
        self._polls = []
        ports = HolderPorts(lambda: self.now, self._ask, lambda future, then: future.on_done(lambda: then(future)))
        self.mailers = deque(Mailer(ports) for _ in range(senders))

    def _ask(self, message):
        answer = LightFuture()
        if not isinstance(message, StateRead):
            self.commands.append(decode_for_actor(SendMail, msgspec.msgpack.decode(message.data)[0][1]))
            answer.set(AppliedBatch(index=1, outcomes=[encode_result(self.carts.do(self.commands[-1]))]))
        elif message.op == "outcomes":
            self._polls.append((msgspec.msgpack.decode(message.data)[0], answer))
        elif message.op == "key":
            answer.set(pack(KeyReport()))
        else:
            answer.set(pack(ask_queues.answer(self.carts.state.actors, message.data)))
        return answer

    def send(self, key, timeout=2.0, asks=True, message_id=None):
        mail = mail_of("cart", 1, message_id or str(len(self.calls)), key=str(key), asks=asks)
        self.calls.append(Call("cart", mail, self.now + timeout, LightFuture()))
        self.mailers.rotate()
        self.mailers[0].add(self.calls[-1])
        return self.calls[-1]

    def step(self):
        carts = self.carts
        for mailer in self.mailers:
            mailer.flush()
        self.now += STEP
        for key in [key for key in carts.keys.grants if self.works and key not in self.halted]:
            self._worked[key] += 1
            if self._worked[key] % self._steps:
                continue
            first = next(carts.keys.rows.messages(carts.head(key)))
            self.handled[first.ticket] += 1
            carts.handle(key, replies={first.message.seq: Output("reply", "", b"1")})
        receipts = carts.state.actors.receipts
        polls, self._polls = self._polls, []
        for tickets, answer in polls:
            found = {ticket: receipts.reply(ticket) for ticket in tickets if not receipts.waits(ticket)}
            answer.set(pack(found)) if found else self._polls.append((tickets, answer))

    def offer(self, seconds, rate, keys=10_000, **options):
        """Ask random keys at a fixed rate. Returns the calls."""
        first = len(self.calls)
        for _ in range(round(seconds / STEP)):
            for _ in range(round(rate * STEP)):
                self.send(self._rng.randrange(keys), **options)
            self.step()
        return self.calls[first:]

    def outcomes(self, calls):
        while not all(call.reply.done for call in calls):
            self.step()
        return Counter(type(call.reply.error).__name__ if call.reply.error else "answered" for call in calls)


def overloaded(keys=10_000):
    site = Site()
    site.offer(20, 30 if keys == 1 else 3 * CAPACITY, keys)
    assert isinstance(site.calls[-1].reply.error, Overloaded)
    return site


@pytest.mark.parametrize("senders", [1, 3])
@pytest.mark.parametrize(
    ("keys", "capacity"), [(10_000, CAPACITY), (50, CAPACITY), (12, CAPACITY), (6, CAPACITY), (3, 30), (2, 20), (1, 10)]
)
@pytest.mark.ci
def test_three_times_the_capacity_still_gets_answers_and_refused_asks_have_no_effect(keys, capacity, senders):
    site = Site(senders)
    site.offer(20, 3 * capacity, keys)
    outcomes = site.outcomes(site.offer(20, 3 * capacity, keys))
    assert outcomes["answered"] >= 0.8 * capacity * 20
    site.offer(5, 0)
    refused = [call for call in site.calls if isinstance(call.reply.error, Overloaded)]
    assert site.handled == Counter(call.mail.ticket for call in set(site.calls) - set(refused))
    assert {call.reply.error.reason for call in refused} == {"too_slow"}
    assert "nothing was sent" in str(refused[0].reply.error)
    record = site.carts.keys.record
    assert record.asks_refused + record.asks_refused_in_line == len(refused)
    assert (record.asks_accepted, record.asks_answered, record.asks_waiting) == (len(site.handled), len(site.handled), 0)
    assert record.asks_timed_out == sum(isinstance(call.reply.error, DeadlineExceeded) for call in site.calls)


def test_the_limit_ends_by_itself():
    site = overloaded()
    site.offer(15, 20)
    site.offer(3, 0)
    assert site.commands[-1].ask_limits is None
    assert site.mailers[0].wake_at > site.now + 1  # it has stopped reading


@pytest.mark.parametrize("keys", [10_000, 1])
def test_the_limit_begins_with_the_first_timeout(keys):
    site = overloaded(keys)
    late = next(call for call in site.calls if isinstance(call.reply.error, DeadlineExceeded))
    refused = next(call for call in site.calls if isinstance(call.reply.error, Overloaded))
    assert late.deadline - STEP <= refused.began_at <= late.deadline + 3 * STEP


@pytest.mark.parametrize("timeout", [2, 10, 30])
@pytest.mark.parametrize("keys", [10_000, 1])
def test_processes_with_one_thread_get_limits_too(keys, timeout):
    site = Site(senders=12 if keys == 1 else 30, steps=3 * timeout if keys == 1 else 4 * timeout)
    latest = [None] * len(site.mailers)
    while not any(call and isinstance(call.reply.error, Overloaded) for call in latest):
        assert site.now < 3 * timeout
        for place, call in enumerate(latest):
            if call is None or call.reply.done:
                latest[place] = site.send(len(site.calls) % keys, timeout)
            else:
                site.mailers.rotate()
        site.step()


@pytest.mark.parametrize(("keys", "gap"), [(10_000, 0.3), (1, 1.2)])
def test_calls_of_several_seconds_get_limits_too(keys, gap):
    site = Site(steps=30)
    for number in range(round(120 / gap)):  # 2.5 times the capacity
        site.send(number % keys, timeout=15)
        site.offer(gap, 0)
    latest = [call for call in site.calls if call.began_at >= 90]
    assert site.outcomes(latest)["answered"] >= 0.8 * len(latest) / 2.5


@pytest.mark.parametrize("timeout", [2, 30])
def test_a_single_burst_is_not_refused(timeout):
    site = Site()
    burst = site.offer(0.5, 1000)
    site.offer(9, 10, timeout=timeout)
    assert site.outcomes(burst)["DeadlineExceeded"] > 300
    assert "Overloaded" not in site.outcomes(site.calls)


@pytest.mark.parametrize("rate", [10, 20, 30])
@pytest.mark.ci
def test_a_standstill_and_its_backlog_are_no_overload(rate):
    site = Site()
    site.works = False
    site.offer(8, rate)
    site.works = True
    site.offer(25, rate)
    assert site.outcomes(site.calls).keys() == {"answered", "DeadlineExceeded"}


@pytest.mark.parametrize("rate", [CAPACITY, 2 * CAPACITY])
def test_a_backlog_that_does_not_shrink_is_overload(rate):
    site = Site()
    site.works = False
    site.offer(8, rate)
    site.works = True
    site.offer(25, rate)
    assert site.outcomes(site.offer(5, rate))["answered"] >= 0.8 * CAPACITY * 5


@pytest.mark.parametrize("keys", [10_000, 1])
def test_a_standstill_ends_a_limit(keys):
    site = overloaded(keys)
    site.works = False
    site.offer(1.5, 100, keys)
    assert site.outcomes(site.offer(3, 100, keys)) == {"DeadlineExceeded": 300}


@pytest.mark.parametrize("is_stuck", [False, True])
def test_a_hot_or_stuck_key_causes_no_refusal_for_others(is_stuck):
    site = Site()
    site.halted = {"0"} if is_stuck else set()
    others = []
    for _ in range(10):
        others += [site.send(f"other {len(others) + number}") for number in range(25)]
        site.offer(1, 50, keys=1)
    assert site.outcomes(others) == {"answered": 250}
    assert ("Overloaded" in site.outcomes(site.calls)) is not is_stuck


@pytest.mark.parametrize("keys", [10_000, 1])
def test_tells_repeats_and_patient_asks_pass_a_limit(keys):
    site = overloaded(keys)
    site.send(0, timeout=60, message_id="known")
    calls = [site.send(0, asks=False), site.send(0, timeout=60), site.send(0, timeout=0.5, message_id="known")]
    hasty = site.send(0, timeout=0.5)
    assert site.outcomes(calls) == {"answered": 2, "DeadlineExceeded": 1}
    assert isinstance(hasty.reply.error, Overloaded)


def test_the_rule_counts_and_refuses_only_asks():
    carts = Site().carts
    tell = Mail(b"", {KEY_HEADER: "ada"})
    ask = tell._replace(asks=True)
    mail = [tell, tell, ask, ask, ask, tell]
    result = carts.do(SendMail("cart", mail, ask_limits=dict.fromkeys(range(len(mail)), AskLimit(mailbox=2))))
    assert result == Declined([4], {}, {4: "mailbox"})


@pytest.mark.parametrize(("has_quorum", "error"), [(True, Overloaded), (False, NoQuorum)])
def test_a_call_behind_earlier_messages_blames_the_quorum_only_if_there_is_none(has_quorum, error):
    now = 0.0
    answers = [LightFuture(), succeeded(AppliedBatch(index=1, outcomes=[encode_result(Done(1))])) if has_quorum else LightFuture()]

    def ask(message):
        return LightFuture() if isinstance(message, StateRead) else answers.pop()

    mailer = Mailer(HolderPorts(lambda: now, ask, lambda future, then: future.on_done(lambda: then(future))))
    calls = [Call("billing", mail_of("billing", 1, str(number)), 0.5, LightFuture()) for number in range(3)]
    for call in calls:
        mailer.add(call)
        mailer.flush()
    now = 0.5
    mailer.flush()
    assert isinstance(calls[has_quorum].reply.error, Indeterminate)
    with pytest.raises(error, match="not sent"):
        calls[2].reply.get(timeout=0)
