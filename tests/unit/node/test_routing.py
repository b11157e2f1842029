"""Routing requests: destinations, retries and deadlines."""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from coterie.actors.errors import CoterieError, HandlerFailed, Indeterminate, NoQuorum, NotLeader, Unreachable
from coterie.actors.replication.messages import Topology
from coterie.actors.runtime import LightFuture
from coterie.node.requests import LAST_TRY, RETRY_PAUSE, RoutedRequest, Router

LEADS = Topology(1, "n1", True, True, {"n1": "n1:3"}, {"n1": "n1:2"})
FOLLOWS = Topology(1, "n2", False, True, {"n1": "n1:3", "n2": "n2:3"}, {"n2": "n2:2"})
NOBODY = Topology(1, "", False, True)
SOON = 60.0


class Setup:
    """A router with a list as its inbox.

    Requests store the futures of their attempts in `here` and `there`.
    """

    def __init__(self, topology: Topology = NOBODY) -> None:
        self.inbox: list[Callable[[], None]] = []
        self.router = Router("n1", self.when_done)
        self.router.topology_changed(topology)
        self.here: list[LightFuture] = []
        self.there: list[tuple[str, float, LightFuture]] = []

    def when_done(self, future: LightFuture, then: Callable[[LightFuture], object]) -> None:
        future.on_done(lambda: self.inbox.append(lambda: then(future)))

    def ask(self, left: float = SOON, forwarded: bool = False, refuse: CoterieError | None = None) -> LightFuture:
        def here() -> LightFuture:
            if refuse is not None:
                raise refuse
            self.here.append(LightFuture())
            return self.here[-1]

        def there(address: str, seconds: float) -> LightFuture:
            self.there.append((address, seconds, LightFuture()))
            return self.there[-1][2]

        reply = LightFuture()
        self.router.place(RoutedRequest("write 'op'", reply, time.monotonic() + left, here, there, forwarded))
        return reply

    def work(self) -> None:
        while self.inbox:
            self.inbox.pop(0)()


def test_leader_carries_out_the_request_itself() -> None:
    setup = Setup(LEADS)
    reply = setup.ask()
    setup.here[0].set(b"done")
    setup.work()
    assert reply.get(timeout=0) == b"done"
    assert setup.there == []


def test_follower_sends_the_request_to_the_leader_with_the_remaining_time() -> None:
    setup = Setup(FOLLOWS)
    reply = setup.ask(left=5.0)
    address, left, future = setup.there[0]
    assert address == "n2:3"
    assert 4.5 < left <= 5.0
    future.set(b"done")
    setup.work()
    assert reply.get(timeout=0) == b"done"


def test_request_waits_for_a_leader() -> None:
    setup = Setup()
    reply = setup.ask()
    assert not setup.here and not setup.there
    setup.router.topology_changed(LEADS)
    setup.here[0].set(b"done")
    setup.work()
    assert reply.get(timeout=0) == b"done"


def test_request_waits_for_the_address_of_the_leader() -> None:
    setup = Setup(Topology(1, "n2", False, True, {}))
    setup.ask()
    assert not setup.there
    setup.router.topology_changed(FOLLOWS)
    assert len(setup.there) == 1


@pytest.mark.parametrize("error", [NotLeader("n3"), Unreachable("n2:3: refused")])
def test_request_that_was_certainly_not_carried_out_is_retried_after_a_pause(error: CoterieError) -> None:
    setup = Setup(FOLLOWS)
    reply = setup.ask()
    setup.there[0][2].fail(error)
    setup.work()
    assert not reply.done
    assert len(setup.there) == 1
    again = setup.router.next_time()
    assert again is not None
    assert again - time.monotonic() <= RETRY_PAUSE
    setup.router.expire(again)
    assert len(setup.there) == 2
    setup.there[1][2].set(b"done")
    setup.work()
    assert reply.get(timeout=0) == b"done"


@pytest.mark.parametrize("error", [Indeterminate("lost"), HandlerFailed("it raised")])
def test_request_that_may_have_been_carried_out_is_never_retried(error: CoterieError) -> None:
    setup = Setup(FOLLOWS)
    reply = setup.ask()
    setup.there[0][2].fail(error)
    setup.work()
    with pytest.raises(type(error)):
        reply.get(timeout=0)
    setup.router.topology_changed(LEADS)
    assert len(setup.there) == 1 and not setup.here


def test_forwarded_request_is_carried_out_here_or_refused_with_the_leader() -> None:
    setup = Setup(FOLLOWS)
    with pytest.raises(NotLeader) as refused:
        setup.ask(forwarded=True).get(timeout=0)
    assert (refused.value.leader_id, refused.value.leader_addr) == ("n2", "n2:2")
    assert not setup.there
    setup.router.topology_changed(LEADS)
    reply = setup.ask(forwarded=True)
    setup.here[0].fail(NotLeader("n2"))
    setup.work()
    with pytest.raises(NotLeader):
        reply.get(timeout=0)


def test_deadline_without_a_leader_raises_no_quorum_with_the_last_reason() -> None:
    setup = Setup(FOLLOWS)
    reply = setup.ask(left=1.0)
    setup.there[0][2].fail(Unreachable("n2:3: refused"))
    setup.work()
    setup.router.topology_changed(NOBODY)
    setup.router.expire(time.monotonic() + 2)
    with pytest.raises(NoQuorum, match=r"write 'op'.*n2:3: refused.*not carried out"):
        reply.get(timeout=0)
    assert setup.router.next_time() is None


def test_refused_request_is_not_retried_shortly_before_its_deadline() -> None:
    setup = Setup(FOLLOWS)
    reply = setup.ask(left=0.9 * RETRY_PAUSE)
    setup.there[0][2].fail(NotLeader("n3"))
    setup.work()
    (request,) = setup.router._waiting
    request.retry_at = 0.0  # the pause is over
    setup.router.topology_changed(FOLLOWS)
    assert len(setup.there) == 1
    setup.router.expire(time.monotonic() + RETRY_PAUSE)
    with pytest.raises(NoQuorum, match="not carried out"):
        reply.get(timeout=0)


@pytest.mark.parametrize(("took", "last"), [(0.0, RETRY_PAUSE), (0.1, 0.2), (5.0, LAST_TRY)])
def test_time_needed_for_the_last_retry_depends_on_the_time_of_the_refusal(took: float, last: float) -> None:
    request = RoutedRequest("write 'op'", LightFuture(), 10.0, LightFuture, lambda _, __: LightFuture())
    assert request.may_be_sent(9.999)  # it was never refused
    request.refusal, request.took = NotLeader("n3"), took
    assert request.may_be_sent(10.0 - last - 0.001)
    assert not request.may_be_sent(10.0 - last + 0.001)


def test_deadline_during_an_attempt_is_indeterminate_and_a_late_response_ignored() -> None:
    setup = Setup(LEADS)
    reply = setup.ask(left=1.0)
    setup.router.expire(time.monotonic() + 2)
    with pytest.raises(Indeterminate, match="may still be carried out"):
        reply.get(timeout=0)
    setup.here[0].set(b"late")
    setup.work()
    assert setup.router.next_time() is None


def test_only_overdue_requests_expire() -> None:
    setup = Setup()
    early, late = setup.ask(left=1.0), setup.ask(left=30.0)
    setup.router.expire(time.monotonic() + 2)
    assert early.done
    assert not late.done
    next_time = setup.router.next_time()
    assert next_time is not None and next_time > time.monotonic() + 20


def test_request_refused_before_its_start_fails_at_once() -> None:
    setup = Setup(LEADS)
    with pytest.raises(HandlerFailed):
        setup.ask(refuse=HandlerFailed("no")).get(timeout=0)


def test_close_answers_all_requests() -> None:
    setup = Setup(LEADS)
    under_way = setup.ask()
    setup.router.topology_changed(NOBODY)
    waiting = setup.ask()
    setup.router.close()
    with pytest.raises(Indeterminate):
        under_way.get(timeout=0)
    with pytest.raises(NoQuorum):
        waiting.get(timeout=0)
    setup.here[0].set(b"late")
    setup.work()
