"""The rules for keys, at moments that are hard to hit in a cluster."""

from coterie.proto.record_batch import KEY_HEADER
from coterie.state.codec import decode_result
from coterie.state.commands import Acquire
from coterie.state.durable.commands import FireTimers, KeyCommit, KeyCommits, RegisterActor, SendMail
from coterie.state.durable.messages import KEYS, Mail, Tick, TimerChange
from coterie.state.limits import SetLimits
from coterie.state.state import SharedState
from tools.earlier_formats import encode_in_earliest_format


class Carts:
    """A state with one class, of which only the key "ada" gets mail."""

    def __init__(self):
        self.state = SharedState()
        self.state.actors.clock.time = 1_700_000_000.0
        self.do(SetLimits())
        self.do(RegisterActor("cart", keyed=True))

    def do(self, command):
        return decode_result(self.state.apply(self.state.index + 1, *encode_in_earliest_format(command)))

    def join(self, worker):
        self.do(Acquire(KEYS + worker, "n1", worker, 1, 10.0, True))
        self.work(worker)

    def work(self, worker, *steps):
        self.do(KeyCommits("cart", KEYS + worker, self.state.locks.holder(KEYS + worker).token, 4, list(steps), "dead-letters"))

    def send(self):
        self.do(SendMail("cart", [Mail(b"1", {KEY_HEADER: "ada"})]))

    def grants(self, worker):
        return list(self.state.actors.keyed["cart"].granted_keys(KEYS + worker, 0))

    def step(self, worker, handled, **fields):
        (grant,) = self.grants(worker)
        self.work(worker, KeyCommit("ada", grant.grant, 1, handled, None, {}, [], **fields))

    def wait(self, seconds):
        self.state.actors.clock.time += seconds
        self.do(FireTimers())


def test_a_process_that_comes_while_the_others_fail_to_read_a_state_gets_its_turn():
    carts = Carts()
    carts.join("old")
    carts.send()
    carts.join("new")
    carts.step("old", 0, ending="park", error="unreadable")
    assert [grant.last for grant in carts.grants("new")] == [True]

    carts.step("new", 0, ending="park", error="unreadable")
    assert carts.grants("old") == carts.grants("new") == []


def test_timers_that_are_late_together_arrive_in_the_order_of_their_times():
    carts = Carts()
    carts.join("one")
    for timers in ({"expire": 30}, {"warn": 50, "expire": 60}):
        carts.send()
        carts.step("one", 1, timers=tuple(TimerChange(name, b"1", after=1000 * after) for name, after in timers.items()))
    carts.wait(100)
    (grant,) = carts.grants("one")
    assert [Tick.of(message.headers).name for message in grant.messages] == ["warn", "expire"]
