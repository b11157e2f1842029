"""A node holds the reads of processes until it has an answer, and looks after silent workers."""

import logging
import math
from types import SimpleNamespace

import pytest

from coterie.actors.errors import DiskFull
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.proto.record_batch import CLASS_HEADER, KEY_HEADER
from coterie.state.commands import Acquire, Done
from coterie.state.durable import keys, letter_log, news, node, upkeep
from coterie.state.durable.commands import FireTimers, FireWaits, RecallKeys, RegisterActor, SendMail
from coterie.state.durable.messages import KEYS, Mail, Output, size_of
from coterie.state.durable.news import NewsQuery, decode_news
from coterie.state.durable.outputs import LetterMade
from coterie.state.durable.repairs import PauseActor, decode_orders
from coterie.state.durable.replies import decode_grants, decode_outcomes, decode_page
from coterie.state.durable.row_values import RowChanges
from coterie.state.durable.upkeep import SILENCE, SilentWorkers, TimerFiring
from coterie.state.durable.user_rows import number_id
from coterie.state.messages import StateRead
from coterie.state.remembered_ids import Remembered
from coterie.state.tables import pack
from tests.support.cores.keys import START, Carts, Replica, timer
from tests.support.cores.state_cores import Driven

LOCK = KEYS + "w"


class Site(Carts):
    def __init__(self):
        self.node = Driven()
        super().__init__(lambda: self.node.state, self.node.do)
        self.do(RegisterActor("till"))
        self.join("w")

    def read(self, op, *fields):
        return self.node.ask(StateRead(op, pack(fields), 60, "local"))

    def granted(self, after=0):
        return decode_grants(self.read("grants", "cart", LOCK, after, 0).get(timeout=0))


@pytest.fixture
def site():
    return Site()


@pytest.mark.parametrize(
    ("op", "fields", "command", "content"),
    [
        ("mail", ("till", 0), SendMail("till", [Mail(b"1")]), lambda data: decode_page(data).messages),
        ("orders", ("till", "", 0), PauseActor("till", True), lambda data: decode_orders(data).record),
        ("orders", ("cart", LOCK, 0), PauseActor("cart", True), lambda data: decode_orders(data).record),
        ("grants", ("cart", KEYS + "unknown", 0), None, lambda data: decode_grants(data).slots),
    ],
)
def test_a_read_waits_for_its_answer_or_its_deadline(site, op, fields, command, content):
    short, long = (site.read(op, *fields, wait) for wait in (1, 5))
    site.node.run(0.9)
    assert not short.done
    site.node.run(0.1)
    assert not content(short.get(timeout=0)) and not long.done
    site.do(command) if command else site.node.run(4)
    assert bool(content(long.get(timeout=0))) == bool(command)


@pytest.mark.parametrize(
    ("op", "fields"), [("orders", ("a", "", 0)), ("grants", ("a", "", 0)), ("mail", ("a", 0)), ("outcomes", ([],)), ("answers", ("a", []))]
)
def test_a_node_that_has_applied_nothing_answers_too(op, fields):
    assert Driven().ask(StateRead(op, pack((*fields, 0)), 60, "local")).get(timeout=0)


def test_a_grant_and_a_page_of_grants_end_by_their_size(site, monkeypatch):
    site.send("a", "a", "a", "a", "b", "c")
    size = size_of(site.granted().grants[0].messages[0])
    monkeypatch.setattr(keys, "GRANT_BYTES", 2 * size)
    monkeypatch.setattr(node, "PAGE_BYTES", 4 * size)
    assert [[(each.key, len(each.messages)) for each in site.granted(after).grants] for after in (0, 2)] == [
        [("a", 3), ("b", 1)],
        [("c", 1)],
    ]


def test_a_page_of_replies_ends_by_their_size(site, monkeypatch):
    monkeypatch.setattr(node, "PAGE_BYTES", 2000)
    tickets = [b"a", b"b", b"c"]
    for ticket in tickets:
        site.send("ada", ticket=ticket)
        site.handle("ada", replies={site.node.state.actors.numbered: Output("reply", "", b"1" * 1000)})
    assert list(decode_outcomes(site.read("outcomes", tickets, 0).get(timeout=0))) == tickets[:2]


@pytest.mark.parametrize(("slow", "other", "rests"), [("n1", "n2", True), ("n1", "n1", False), ("n1", None, False), ("n3", "n2", False)])
def test_a_worker_on_a_slow_node_rests_only_if_a_fast_one_can_take_its_keys(site, slow, other, rests):
    if other:
        site.do(Acquire(KEYS + "other", other, "other", 1, 10))
        site.work("other", slots=1)
    live = frozenset({"n1", "n2", "n3"})
    voters = tuple(SimpleNamespace(id=name) for name in live)
    site.node.ask(Topology(term=1, leader_id="n2", live=live, voters=voters, slow=frozenset({slow}), fast=live - {slow}))
    assert site.granted().rests == rests


def test_a_follower_gets_new_rows_in_pages(site, monkeypatch):
    monkeypatch.setattr(news, "PAGE_ROWS", 2)
    first = site.node.ask(StateRead("news", pack(NewsQuery("cart", "ada", "entries", wait=5)), 60, "local"))
    site.send("ada")
    assert not first.done
    site.handle("ada", state=b"1", rows=(RowChanges("entries", False, {number_id(each): b"1" for each in (1, 2, 3)}, 3),))
    second = site.node.ask(StateRead("news", pack(NewsQuery("cart", "ada", "entries", after=2)), 60, "local"))
    pages = [decode_news(each.get(timeout=0)) for each in (first, second)]
    assert [(list(dict(page.rows)), page.more) for page in pages] == [([1, 2], True), ([3], False)]


def test_a_letter_is_logged_with_its_key_and_a_late_repeat_once_a_minute(site, caplog):
    site.node.state.actors.receipts.remembered.remember(b"same id", Remembered(1 << 60))
    for seconds, lines in ((1, 1), (59, 1), (0, 2)):
        site.do(SendMail("till", [Mail(b"1", {CLASS_HEADER: "pay()"}, b"same id", 660)]))
        assert caplog.text.count("the actor 'till' has ignored a repeat of pay()") == lines
        site.node.run(seconds + 0.1)
    log = letter_log.LetterLog(SimpleNamespace(now=float, wall=float, log=logging.getLogger("test")))
    for headers in ({KEY_HEADER: "ada", CLASS_HEADER: "buy()"}, {}):
        log.add(LetterMade("cart", 1.0, headers))
    assert "a dead letter for buy() of the key 'ada': " in caplog.text and "a dead letter for on_receive: " in caplog.text


@pytest.mark.parametrize("count", [letter_log.MOST_LINES, letter_log.MOST_LINES + 2])
def test_a_flood_of_letters_is_logged_as_a_count(count):
    lines = []
    ports = SimpleNamespace(
        now=lambda: 5.0, wall=lambda: 100.0, log=SimpleNamespace(error=lambda text, *values: lines.append(text % values))
    )
    log = letter_log.LetterLog(ports)
    for time in (99.0, *[100.0] * count):
        log.add(LetterMade("till", time, {}))
    assert (len(lines), log.wake_at) == (letter_log.MOST_LINES, 5 + letter_log.PERIOD)
    log.end_period()
    assert ["more dead letters (2)" in line for line in lines[letter_log.MOST_LINES :]] == [True] * (count > letter_log.MOST_LINES)


@pytest.mark.parametrize(("slots", "has_heir", "wake_at"), [(1, True, 2 * SILENCE), (1, False, 2 * SILENCE), (0, True, math.inf)])
def test_a_silent_worker_loses_its_unconfirmed_grants_only_to_another_one(slots, has_heir, wake_at):
    carts = Replica()
    for worker, offer in (("w", slots), ("heir", int(has_heir))):
        carts.join(worker, offer)
    proposed = []
    silent = SilentWorkers(lambda command, session: proposed.append(command))
    for lock in (KEYS + "gone", LOCK, KEYS + "heir"):
        silent.answered("cart", lock, 7, 0.0)
    silent.asked(KEYS + "heir")
    silent.check(carts.state.actors, SILENCE - 0.1)
    assert (proposed, silent.wake_at) == ([], SILENCE)
    silent.check(carts.state.actors, SILENCE)
    assert (proposed, silent.wake_at) == ([RecallKeys("cart", LOCK, 7)] * (slots and has_heir), wake_at)


class Firing:
    """A leader whose commands end when the test says so. Both its clocks show the time of the replica."""

    def __init__(self):
        self.carts = carts = Replica()
        carts.join("w")
        carts.store("ada", b"1", timer("t", after=200))
        self.proposed = []
        ports = SimpleNamespace(now=self.now, wall=self.now, when_done=lambda answer, then: answer.on_done(lambda: then(answer)))
        self._firing = TimerFiring(ports, self._propose)
        self._firing.set_topology(Topology(term=1, leader_id="n1", leads=True))

    def now(self):
        return self.carts.now / 1000

    def _propose(self, command, session):
        self.answer = LightFuture()
        self.proposed.append((type(command), self.carts.now - START))
        return self.answer

    def run(self, milliseconds):
        for _ in range(milliseconds):
            self.carts.now += 1
            self._firing.check(self.carts.state.actors, self.now())


@pytest.mark.parametrize(("took", "error", "pause"), [(1, None, 5), (30, None, 30), (150, None, 100), (30, OSError(), 200)])
def test_the_pause_after_firing_timers_lasts_as_long_as_the_command_within_limits(took, error, pause):
    leader = Firing()
    leader.run(201 + took)
    ((kind, fired_at),) = leader.proposed
    assert (kind, fired_at) == (FireTimers, pytest.approx(201, abs=1))
    leader.answer.set(Done(1)) if error is None else leader.answer.fail(error)
    leader.run(pause + 2)
    assert leader.proposed[1:] == [(FireTimers, pytest.approx(201 + took + pause, abs=1))]


@pytest.mark.parametrize("has_retry", [False, True])
def test_a_leader_whose_disks_refuse_timers_still_ends_the_pauses_of_retries(has_retry):
    leader = Firing()
    if has_retry:
        leader.carts.send("bob")
        leader.carts.handle("bob", handled=0, ending="retry", pause=200)
    leader.run(202)
    leader.answer.fail(DiskFull("full"))
    leader.run(10)
    assert [kind for kind, _ in leader.proposed] == [FireTimers] + [FireWaits] * has_retry
    leader.run(round(upkeep.RETRY_PAUSE * 1000))
    assert [kind for kind, _ in leader.proposed] == [FireTimers, FireWaits if has_retry else FireTimers]
