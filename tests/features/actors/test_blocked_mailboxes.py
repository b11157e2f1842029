"""A failed message waits, and its actor keeps the order."""

import threading
from decimal import Decimal

import pytest

from coterie import ClusterActor, HandlerFailed, RejectRecord, RevisionConflict
from tests.support.actors import letters
from tests.support.waiting import eventually

pytestmark = pytest.mark.parametrize("key", [None, "k"], ids=["named", "key"])


class SoldOut(HandlerFailed):
    pass


class Journal(ClusterActor[list[str]]):
    def __init__(self, before=lambda actor: None):
        super().__init__()
        self.before = before

    def first(self) -> None:
        self.before(self)
        self.state.append("first")

    def second(self) -> None:
        self.state.append("second")


@pytest.fixture
def play(cluster, run, key, request):
    """Return a function that tells both methods, and returns the state after them."""

    def tell_both(before, **options):
        run(Journal, request.node.name, each=key and "key", args=(before,), backoff=0, **options)
        address = cluster.actor_named(request.node.name, Journal, key=key)
        address.tell(Journal.first)
        address.tell(Journal.second)
        eventually(lambda: "second" in address.state())
        return address.state()

    return tell_both


def raising(error):
    def before(actor):
        raise error

    return before


@pytest.mark.parametrize("fault", [raising(OSError()), lambda actor: actor.state.append(Decimal(1))], ids=["error", "wrong type"])
def test_a_message_outlasts_the_attempts_of_its_node(play, fault):
    assert play(lambda actor: actor.record.attempt < 7 and fault(actor)) == ["first", "second"]


def test_without_strict_a_message_steps_aside_after_the_attempts_of_its_node(cluster, play, request):
    assert play(raising(OSError()), strict=False) == ["second"]
    assert [letter.attempts for letter in letters(cluster, request.node.name)] == [3]


def test_without_strict_a_message_that_has_begun_work_keeps_its_place(play):
    def before(actor):
        actor.node.step("charge", charges.append, 5)
        assert actor.record.attempt == 7

    charges = []
    assert (play(before, strict=False), charges) == (["first", "second"], [5])


@pytest.mark.parametrize(
    "fault",
    [raising(RejectRecord("no")), raising(SoldOut()), lambda actor: actor.state.append("x" * (1 << 20))],
    ids=["rejected", "answer", "too large"],
)
def test_some_errors_step_aside_at_once(cluster, play, request, fault):
    assert play(fault) == ["second"]
    assert [letter.attempts for letter in letters(cluster, request.node.name)] == [1]


def test_each_retry_runs_a_failed_callee_again_and_no_other(cluster, run, play, key):
    failures = [OSError()] * 4
    run(Journal, f"callee of {key}", each="key", args=(lambda actor: actor.key == "to" and failures and raising(failures.pop())(actor),))

    def transfer(actor):
        for each in ("from", "to"):
            actor.node.actor_named(f"callee of {key}", Journal, key=each).ask(Journal.first)

    assert play(transfer) == ["first", "second"]
    assert [cluster.actor_named(f"callee of {key}", Journal, key=each).state() for each in ("from", "to")] == [["first"], ["first"]]


def test_an_ask_that_has_begun_no_work_is_not_retried(cluster, run, key):
    run(Journal, f"asked {key}", each=key and "key", args=(raising(OSError("down")),))
    with pytest.raises(HandlerFailed, match="down"):
        cluster.actor_named(f"asked {key}", Journal, key=key).ask(Journal.first)


def test_a_message_waits_through_a_deploy_that_lacks_its_method(cluster, run, key):
    class Renamed(ClusterActor[list[str]]):
        def second(self) -> None:
            self.state.append("second")

    name = f"renamed {key}"
    bad = run(Renamed, name, each=key and "key")
    address = cluster.actor_named(name, Journal, key=key)
    address.tell(Journal.first)
    address.tell(Journal.second)
    eventually(lambda: [each for each in cluster.status().actors or () if each.name == name and "no method" in each.last_error])
    bad.stop()
    run(Journal, name, each=key and "key")
    eventually(lambda: "second" in address.state())
    assert address.state() == ["first", "second"]


def test_a_correction_waits_for_the_step_of_a_retry_even_in_a_pause(cluster, run, key):
    charges = []
    release = threading.Event()

    def charge() -> None:
        charges.append(1)
        release.wait()

    def before(actor):
        if actor.record.attempt > 1:
            actor.node.step("charge", charge)
        if "corrected" not in actor.state:
            raise OSError

    def correct():
        try:
            return operator.replace(["corrected"], key=key, if_revision=operator.show(key=key)["revision"])["replaced"]
        except RevisionConflict:
            return False

    run(Journal, f"corrected {key}", each=key and "key", args=(before,))
    operator = cluster.actor_operator(f"corrected {key}")
    address = cluster.actor_named(f"corrected {key}", Journal, key=key)
    address.ask(Journal.second)
    address.tell(Journal.first)
    eventually(lambda: charges)
    operator.pause()
    was_replaced = correct()
    release.set()
    eventually(correct)
    operator.resume()
    eventually(lambda: "first" in address.state())
    assert (was_replaced, charges, address.state()) == (False, [1], ["corrected", "first"])
