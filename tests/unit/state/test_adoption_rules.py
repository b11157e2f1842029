"""A journal that 0.11.0 has written with `finish=True` gets a path that keeps its failures and their order."""

import pytest

from coterie.state.durable import paths
from coterie.state.durable.journal_values import Got, Mark, MarkedAsk, MarkKind, Notes, Step
from coterie.state.durable.messages import Output
from coterie.state.tables import text_key
from tests.support.cores.journals import ADA, BOB, TILL, Calls, left_in
from tests.support.cores.keys import Replica

PAY, UNDO, ASK = text_key("pay"), text_key("undo"), text_key(*BOB)
NAMES = {PAY: "pay", paths.numbered(PAY, 1): "pay again", UNDO: "undo", ASK: "ask", paths.numbered(ASK, 1): "ask again"}


class EarlierCall(Calls):
    """One message in a process of 0.11.0."""

    def __init__(self, party):
        super().__init__(Replica(), finish=True)
        self.party = party
        self.send(party)

    def note(self, **notes):
        self.commit(self.party, notes=Notes(**notes))
        self.carts.now += 1000

    def get(self, *ids, is_final=False):
        self.note(got=[Got(*self.place(self.party), list(ids), is_final)])

    def fail(self, wait, kind, **fields):
        mark = text_key(wait.hex(), "failure", "0")
        self.note(marks=[Mark(mark, *self.place(self.party), kind, wait, "", Output("error", "", b"no"), **fields)])
        self.get(mark)

    def page(self):
        return self.actors.journals.page(self.party, *self.place(self.party), self.carts.now / 1000)

    def adopt(self):
        self.note(adopted=[self.place(self.party)])
        self.path = self.page().path
        return [(event.kind.value, NAMES[event.wait]) for event in self.path.events]


@pytest.fixture(params=[ADA, TILL], ids=["key", "named"])
def call(request):
    call = EarlierCall(request.param)
    yield call
    call.reply(call.party)
    assert left_in(call.actors) == []


@pytest.mark.parametrize(("kind", "seconds"), [(MarkKind.RAISED, 0), (MarkKind.INTERRUPTED, 7)])
def test_a_failure_ends_its_step_before_the_undo_begins(call, kind, seconds):
    call.step(call.party, "pay")
    call.fail(PAY, kind, seconds=7)
    call.step(call.party, "undo")
    assert call.adopt() == [("step", "pay"), ("ended", "pay"), ("step", "undo")]
    assert (call.path.events[1].seconds, call.path.outcomes) == (seconds, {paths.failure_id(PAY): Output("error", kind.value, b"no")})


@pytest.mark.parametrize(
    ("kind", "begins_again", "is_got", "ending"),
    [
        (MarkKind.RAISED, True, True, "ended"),
        (MarkKind.RAISED, True, False, "waived"),
        (MarkKind.INTERRUPTED, True, True, "ended"),
        (MarkKind.INTERRUPTED, False, True, "waived"),
    ],
)
def test_a_result_after_a_failure_is_demanded_only_if_a_further_try_has_got_it(call, kind, begins_again, is_got, ending):
    call.step(call.party, "pay")
    call.carts.now += 2000
    call.fail(PAY, kind, seconds=2)
    if begins_again:
        call.step(call.party, "pay")
    call.note(results=[(Step(PAY, *call.place(call.party), "pay"), Output("reply", "", b"paid"))])
    if is_got:
        call.get(PAY)
    assert call.adopt() == [("step", "pay"), ("ended", "pay"), ("step", "pay again"), (ending, "pay again")]
    assert (call.path.outcomes[paths.numbered(PAY, 1)].data, PAY in call.path.outcomes) == (b"paid", False)


def test_the_late_answer_of_a_stopped_ask_keeps_its_id(call):
    call.ask(call.party, BOB)
    call.fail(ASK, MarkKind.INTERRUPTED, ask=MarkedAsk(*BOB, b"", b"meaning"))
    assert (call.page().late, call.page().age) == ({ASK: None}, 2)
    call.reply(BOB)
    call.get(ASK)
    assert call.adopt() == [("ask", "ask"), ("ended", "ask"), ("ask", "ask again"), ("ended", "ask again")]
    assert call.path.outcomes[ASK].data == b"answer"


def test_an_ask_without_an_answer_ends_before_the_work_that_has_followed_it(call):
    call.ask(call.party, BOB)
    call.get(ASK, is_final=True)
    call.step(call.party, "undo", b"undone")
    call.get(UNDO)
    assert call.adopt() == [("ask", "ask"), ("ended", "ask"), ("step", "undo"), ("ended", "undo")]
    assert call.path.events[1].label == paths.UNANSWERED


def test_a_stopped_ask_stays_open_if_the_work_after_it_was_never_stored(call):
    call.ask(call.party, BOB)
    call.get(ASK, is_final=True)
    call.reply(BOB, "error")
    assert call.adopt() == [("ask", "ask")]
    assert [entry.is_final for entry in call.page().entries if entry.id == ASK] == [False]


@pytest.mark.parametrize("is_final", [False, True])
def test_the_error_of_a_callee_is_part_of_the_path_only_if_work_has_followed(call, is_final):
    call.ask(call.party, BOB)
    call.reply(BOB, "error")
    call.get(ASK)
    call.get(ASK, is_final=is_final)
    assert {wait: error.data for wait, error in call.page().late.items()} == ({ASK: b"answer"} if is_final else {})
    assert call.adopt() == [("ask", "ask"), ("ended", "ask")][: 1 + is_final]


def test_work_that_began_before_an_outcome_arrived_precedes_that_outcome(call):
    call.step(call.party, "pay")
    call.step(call.party, "undo")
    call.carts.now += 3000
    call.note(results=[(Step(PAY, *call.place(call.party), "pay"), Output("reply", "", b"paid"))])
    call.get(PAY)
    assert call.adopt() == [("step", "pay"), ("step", "undo"), ("ended", "pay")]
    assert (call.path.events[2].label, call.path.events[2].lasted) == (paths.PACED, 3)


def test_a_mark_alone_keeps_a_message_from_a_process_that_reads_no_journals(call):
    call.fail(PAY, MarkKind.GAVE_UP)
    assert call.actors.journals.needs_format_11(call.party, call.first(call.party))


@pytest.mark.parametrize("is_own", [False, True], ids=["with the id of a step", "without a stored message"])
def test_a_misplaced_mark_changes_nothing(call, is_own):
    call.step(call.party, "pay", b"paid")
    topic, seq = call.place(call.party)
    before = left_in(call.actors)
    call.note(marks=[Mark(text_key("mark") if is_own else PAY, topic, 0 if is_own else seq, MarkKind.RAISED, UNDO)])
    assert left_in(call.actors) == before
