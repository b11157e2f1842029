"""An address raises only the errors that it documents."""

from types import SimpleNamespace

import pykka
import pytest

from coterie import DeadlineExceeded, NoQuorum, NotLeader, StorageError
from coterie.actors.errors import Indeterminate
from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.durable.caller.mailer import Call, Mailer
from coterie.durable.encoding.outputs import mail_of
from coterie.sdk.holder import HolderPorts
from coterie.sdk.link.requests import Requests
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from coterie.state.durable.commands import MAX_MAIL
from coterie.state.durable.key_queries import KeyReport
from coterie.state.durable.key_tables import Head
from coterie.state.messages import StateRead
from coterie.state.tables import pack


@pytest.mark.parametrize("deadline", [0.1, 2.0], ids=["in its last attempt", "between two attempts"])
def test_a_call_that_ends_during_an_election_raises_no_quorum(deadline):
    refusal = LightFuture()
    refusal.fail(NotLeader("", ""))
    now = 0.0
    mailer = Mailer(HolderPorts(lambda: now, lambda _: refusal, lambda future, callback: callback(future)))
    call = Call("billing", mail_of("billing", 1, "id"), deadline, LightFuture())
    mailer.add(call)
    mailer.flush()
    now = deadline
    mailer.flush()
    with pytest.raises(NoQuorum, match="not sent"):
        call.reply.get(timeout=0)


@pytest.mark.parametrize("failure", [StorageError("the buffer is damaged"), pykka.ActorDeadError("state is stopped")])
@pytest.mark.parametrize("repaired_at", [5.0, 20.0], ids=["in time", "too late"])
def test_a_message_waits_for_the_repair_of_its_node(failure, repaired_at):
    def ask(_):
        if now >= repaired_at:
            return succeeded(Applied(0, encode_result(Done(1))))
        refusal = LightFuture()
        refusal.fail(failure)
        return refusal

    now = 0.0
    mailer = Mailer(HolderPorts(lambda: now, ask, lambda future, callback: callback(future)))
    call = Call("billing", mail_of("billing", 1, "id"), 10.0, LightFuture())
    mailer.add(call)
    for now in 0.0, 1.0, 5.0, 9.9:  # noqa: B007 - the mailer's clock reads it
        mailer.flush()
    if repaired_at < call.deadline:
        assert call.reply.get(timeout=0) is None
    else:
        with pytest.raises(NoQuorum, match=f"not sent.*{failure}"):
            call.reply.get(timeout=0)


def test_a_backlog_learns_that_the_quorum_was_lost_after_its_first_command():
    def ask(_):
        if answers:
            return answers.pop()
        refusal = LightFuture()
        refusal.fail(NoQuorum("no leader"))
        return refusal

    now = 0.0
    answers = [succeeded(Applied(0, encode_result(Done(1))))]
    mailer = Mailer(HolderPorts(lambda: now, ask, lambda future, callback: callback(future)))
    calls = [Call("billing", mail_of("billing", 1, str(n)), 10.0, LightFuture()) for n in range(3 * MAX_MAIL)]
    for call in calls:
        mailer.add(call)
    for now in 0.0, 1.0, 10.0:  # noqa: B007 - the mailer's clock reads it
        mailer.flush()
    assert {type(call.reply.error) for call in calls[MAX_MAIL:]} == {NoQuorum}


def test_each_short_timeout_has_the_latest_error_of_its_key():
    def ask(request):
        if not isinstance(request, StateRead):
            return succeeded(Applied(0, encode_result(Done(1))))
        return succeeded(pack(KeyReport(Head("ada", error=error)))) if request.op == "key" else LightFuture()

    now = 0.0
    mailer = Mailer(HolderPorts(lambda: now, ask, lambda future, callback: future.on_done(lambda: callback(future))))
    for cause in "the bank is down", "the mail is down":
        error = ""
        fails_at = now + 0.05
        call = Call("cart", mail_of("cart", 1, "id", key="ada", asks=True), now + 0.2, LightFuture())
        mailer.add(call)
        while not call.reply.done:
            mailer.flush()
            now += 0.01
            error = cause if now >= fails_at else ""
        with pytest.raises(DeadlineExceeded, match=f"this key is stuck: {cause}.*`coterie actors retry`"):
            call.reply.get(timeout=0)


@pytest.mark.parametrize("failure", [pykka.ActorDeadError("stopped"), StorageError("damaged")])
def test_a_failed_node_says_nothing_about_what_its_predecessor_has_stored(failure):
    owner = SimpleNamespace(node="n1", actor_stopped=SimpleNamespace(happened=False))
    requests = Requests(owner, SimpleNamespace(ended="the node ended", absent="no node"), 10.0, False)
    requests.traces = lambda: False
    unanswered = []
    killed = SimpleNamespace(unsent=0, ask=lambda message, answer, *_: unanswered.append((message, answer)))
    failed = SimpleNamespace(unsent=0, ask=lambda message, answer, *_: answer.fail(failure))

    def ask(message):
        requests.request(message, answer := LightFuture())
        return answer

    clock = SimpleNamespace(now=0.0)
    mailer = Mailer(HolderPorts(lambda: clock.now, ask, lambda future, then: future.on_done(lambda: then(future))))
    requests.connected(killed)
    requests.send_waiting(killed)
    mailer.add(call := Call("billing", mail_of("billing", 1, "id"), 10.0, LightFuture()))
    mailer.flush()
    requests.lost(killed, unanswered)
    requests.connected(failed)
    requests.send_waiting(failed)
    for clock.now in (1.0, 5.0, 9.9, 10.1):
        mailer.flush()
    assert isinstance(call.reply.error, (DeadlineExceeded, Indeterminate))
