"""A history stays within its age and its budget, wherever its rows are."""

from types import SimpleNamespace

import pytest

from coterie.actors.runtime.futures import succeeded
from coterie.state.commands import Counted, Done, Stepped
from coterie.state.durable import deletion, history_queries
from coterie.state.durable.commands import DeleteActor, ExpireRows
from coterie.state.durable.history import TRIM_STEP
from coterie.state.durable.journal_values import KEPT_STEPS, Notes, Run, Step
from coterie.state.durable.operations import AWAITS_OUTBOX
from coterie.state.durable.repairs import EraseMentions, EraseTraces
from coterie.state.durable.upkeep import TimerFiring
from coterie.state.table_kinds import Scope
from tests.support.cores.keys import Replica

DAY = 86_400_000


class Recording(Replica):
    def __init__(self, rows="overlay"):
        super().__init__(rows)
        self.join("w", history=DAY)

    def finish(self, *keys, findings=(), **options):
        for key in keys:
            self.send(key)
            seq = self.state.actors.numbered
            commit = self.step(key, runs=(Run("succeeded", "", seq, seq, 1, 0.1, findings=findings),))
            assert isinstance(self.work("w", commit, **{"history": DAY} | options), Done)

    def page(self, **filters):
        return history_queries.answer(
            self.state.actors, history_queries.HistoryQuery("cart", oldest_first=True, **filters), self.now / 1000
        )

    def recorded(self, **filters):
        return [(each.key, each.has_values) for each in self.page(**filters).records]


@pytest.fixture(params=["overlay", "snapshot", "restart"])
def carts(request):
    return Recording(request.param)


def test_a_suspect_record_loses_its_values_with_age_and_goes_later(carts):
    carts.finish("a", findings=("twice",))
    carts.finish("b")
    assert carts.recorded() == [("a", True), ("b", True)]
    carts.now += DAY
    assert carts.recorded() == carts.recorded(key="a") == carts.recorded(only_suspects=True) == [("a", False)]
    carts.now += 29 * DAY
    carts.do(ExpireRows())
    assert carts.page().size == 0 and not carts.state.actors.histories["cart"].index


@pytest.mark.parametrize("is_full", [False, True])
def test_the_oldest_records_make_room_but_suspects_stay(carts, is_full):
    carts.finish("a", findings=("twice",))
    carts.finish("b", "c")
    size = carts.page().size
    carts.finish(*"defgh", **({"lacks_space": True} if is_full else {"history_budget": size}))
    assert carts.recorded() == [("a", False), ("f", True), ("g", True), ("h", True)]
    assert carts.page().size <= size


def test_suspects_stop_growing_on_a_full_disk():
    carts = Recording()
    carts.finish(*map(str, range(400)), findings=("x" * 1000,), lacks_space=True)
    assert carts.page().size <= 256 << 10
    assert (carts.recorded(key="0"), carts.recorded(key="399")) == ([], [("399", False)])


def test_an_idle_leader_removes_a_history_once_no_worker_wants_it():
    carts = Recording()
    carts.finish(*["a"] * 300)
    carts.join("without")
    ports = SimpleNamespace(now=lambda: now, wall=lambda: carts.now / 1000, when_done=lambda answer, then: then(answer))
    leader = TimerFiring(ports, lambda command, timeout: succeeded(carts.do(command)))
    leader.set_topology(SimpleNamespace(leads=True))
    now = 0
    leader.check(carts.state.actors, now)
    assert len(carts.recorded(most=1000)) == 300
    carts.leave("w")
    for now in (10, 11):
        leader.check(carts.state.actors, now)
    assert carts.page().size == 0


def test_a_scan_ends_early_but_a_key_is_found_at_once(carts, monkeypatch):
    monkeypatch.setattr(history_queries, "PAGE_RECORDS", 2)
    carts.finish(*"abc")
    page = carts.page(outcome="letter")
    assert (page.records, page.next) == ([], (carts.now, 2))
    assert carts.recorded(key="c") == [("c", True)]


def test_a_worker_that_reports_nothing_leaves_a_record_without_guesses(carts):
    carts.send("a")
    carts.work("w", carts.step("a", state=b"1"), reads=0)
    (record,) = carts.page().records
    assert (record.outcome, record.attempts, record.rows, record.sender) == ("succeeded", (), None, None)


def test_an_erasure_takes_steps_and_a_deleted_class_leaves_nothing(carts):
    carts.finish(*"aab", findings=("twice",))
    erase = EraseTraces("cart", "a", AWAITS_OUTBOX + 1, most=3)
    assert carts.do(erase).next is not None and carts.recorded(key="a")
    carts.do(erase)
    assert carts.recorded() == [("b", True)]
    carts.leave("w")
    assert isinstance(carts.do(DeleteActor("cart")), Done)
    assert carts.state.tables.with_rows(Scope.ACTOR) == []


@pytest.mark.parametrize("letters", [b"yd", b"yi", b"yr", b"ys"])
def test_a_lost_row_of_a_history_changes_no_other_decision(letters, monkeypatch):
    monkeypatch.setattr(deletion, "DELETE_STEP", 2)
    intact, damaged = replicas = Recording("restart"), Recording("restart")
    for carts in replicas:
        carts.finish(*"abc", findings=("twice",))
        carts.send("d")
        seq = carts.state.actors.numbered
        carts.work("w", carts.step("d", runs=(Run("stopped", "", seq, seq, 1, 0.1),), handled=0, ending=""), history=DAY)
    storage = damaged.state.tables.storage
    storage.change([(key, None) for key, _ in storage.range(letters, letters + b"\xff", 3)])
    for carts in replicas:
        carts.handle("d")
        assert carts.do(EraseTraces("cart", "a", AWAITS_OUTBOX + 1)).counts == carts.do(EraseMentions("cart", "a")).counts == {}
        assert "a" not in dict(carts.recorded()) and not carts.recorded(key="a")
        carts.leave("w")
    step = DeleteActor("cart", history="some")
    while isinstance(result := damaged.do(step), Counted):
        intact.do(step)
    intact.do(step)
    assert result == Stepped({})
    assert intact.do(step._replace(history="rest")) == damaged.do(step._replace(history="rest")) == Done(intact.state.revision)
    assert intact.state.digest() == damaged.state.digest()


def test_steps_that_never_ran_displace_no_repeat():
    carts = Recording()
    carts.send("a")
    seq = carts.state.actors.numbered
    charge, refund = (Step(name.encode().ljust(16), "", seq, name) for name in ("charge", "refund"))
    unrun = [Step(number.to_bytes(16), "", seq, f"book {number}") for number in range(KEPT_STEPS)]
    stopped = Run("stopped", "", seq, seq, 1, 0.1, unrun=tuple(step.id for step in unrun))
    for steps, runs in ([charge, charge, *unrun], ()), ([refund, refund, *unrun], (stopped,)):
        carts.work("w", carts.step("a", notes=Notes(steps=steps), runs=runs, handled=0, ending=""), history=DAY)
    carts.work("w", carts.step("a", runs=(Run("succeeded", "", seq, seq, 1, 0.1),)), history=DAY)
    assert list(carts.page().records[0].findings) == ["the step 'charge' began 2 times", "the step 'refund' began 2 times"]


@pytest.mark.parametrize("count", [KEPT_STEPS, KEPT_STEPS + 50])
def test_a_message_with_too_many_repeats_to_count_stays_suspect_and_hides_no_first_start(count):
    carts = Recording()
    carts.send("a")
    seq = carts.state.actors.numbered
    charge = Step(b"charge".ljust(16), "", seq, "charge")
    books = [Step(number.to_bytes(16), "", seq, f"book {number}") for number in range(count)]
    for steps, runs in ([charge, charge, *books], ()), (books, (Run("retried", "", seq, seq, 1, 0.1),)):
        carts.work("w", carts.step("a", notes=Notes(steps=steps), runs=runs, handled=0, ending=""), history=DAY)
    unrun = tuple(step.id for step in books[:KEPT_STEPS])
    carts.work("w", carts.step("a", runs=(Run("succeeded", "", seq, seq, 2, 0.1, unrun=unrun),)), history=DAY)
    (record,) = carts.page().records
    assert min(step.starts for step in record.steps) == 1
    assert "over 100 steps began again, so some counts of starts are too low" in record.findings


def test_the_findings_of_a_lost_attempt_leave_room_for_that_about_low_counts():
    carts = Recording()
    carts.send("a")
    seq = carts.state.actors.numbered
    books = [Step(number.to_bytes(16), "", seq, f"book {number}") for number in range(KEPT_STEPS + 1)]
    for runs in (), (Run("resumed", "", seq, attempt=1),):
        carts.work("w", carts.step("a", notes=Notes(steps=books), runs=runs, handled=0, ending=""), history=DAY)
    carts.work("w", carts.step("a", runs=(Run("succeeded", "", seq, seq, 1, 0.1),)), history=DAY)
    first, *_, last = carts.page().records[0].findings
    assert first == "the step 'book 0' had no outcome when its attempt was lost"
    assert last == "over 100 steps began again, so some counts of starts are too low"


def test_a_suspect_record_keeps_only_the_classes_of_its_errors(carts):
    carts.send("a")
    seq = carts.state.actors.numbered
    charge = Step(b"charge".ljust(16), "", seq, "charge")
    failed = Run("retried", "", seq, seq, 1, 0.1, error="OSError: card 4111", errors=((charge.id, "KeyError: card 4111"),))
    carts.work("w", carts.step("a", notes=Notes(steps=[charge]), runs=(failed,), handled=0, ending=""), history=DAY)
    last = Run("letter", "", seq, seq, 2, 0.1, error="ValueError: card 4111", findings=("twice",))
    carts.work("w", carts.step("a", runs=(last,)), history=DAY)

    def errors():
        (record,) = carts.page().records
        return [each.error for each in (record, *record.attempts, *record.steps)]

    classes = ["ValueError", "OSError", "ValueError", "KeyError"]
    assert errors() == [f"{name}: card 4111" for name in classes]
    carts.now += DAY
    assert errors() == classes
    assert "card 4111" not in repr(carts.page())
    assert carts.recorded(contains="card 4111") == []


@pytest.mark.parametrize("order", [("long", "large"), ("large", "long")])
def test_a_deploy_uses_the_largest_age_and_the_largest_budget_of_its_workers(order):
    options = {"long": {"history": 7 * DAY, "history_budget": 1 << 20}, "large": {"history": DAY, "history_budget": 8 << 20}}
    carts = Recording()
    for worker in order:
        carts.join(worker, **options[worker])
    for worker in order:
        carts.work(worker, **options[worker])
        assert (carts.page().age, carts.page().budget) == (7 * DAY, 8 << 20)
    carts.leave("large")
    carts.work("long", **options["long"])
    assert (carts.page().age, carts.page().budget) == (7 * DAY, 1 << 20)


def test_a_command_removes_old_records_in_proportion_to_those_that_it_adds():
    carts = Recording()
    carts.finish(*"a" * (2 * TRIM_STEP + 3))
    carts.now += DAY
    carts.send("b", "c")
    carts.work("w", carts.step("b"), carts.step("c"), history=DAY)
    assert len(carts.state.actors.histories["cart"].records) == 3 + 2
