"""Callers that get their outcomes together share the next request. Nobody else waits."""

import math

import msgspec
import pytest

from coterie import NoQuorum
from coterie.actors.runtime import LightFuture
from coterie.durable.caller.mailer import MAX_GROUP, RETURN_TIME, Call, Mailer
from coterie.durable.encoding.outputs import mail_of
from coterie.sdk.holder import HolderPorts
from coterie.state.commands import Declined
from coterie.state.durable.messages import Output
from coterie.state.messages import AppliedBatch, StateRead


class Sender:
    """A mailer whose callers have just got their outcomes."""

    def __init__(self, callers, asks=True, waits=True):
        self.now = 0.0
        self.requests = []
        self.mailer = Mailer(HolderPorts(lambda: self.now, self.ask, lambda future, then: future.on_done(lambda: then(future))))
        calls = [Call("billing", mail_of("billing", 1, str(n), asks=asks), 60, LightFuture(), waits) for n in range(callers)]
        for call in calls:
            self.mailer.add(call)
        self.mailer.flush()
        while self.requests:
            request, answer = self.requests.pop()
            if isinstance(request, StateRead):
                answer.set(msgspec.msgpack.encode({call.mail.ticket: Output("reply", "", b"1") for call in calls}))
            else:
                answer.set(AppliedBatch(index=1, outcomes=[msgspec.msgpack.encode(Declined([]))]))
            self.mailer.flush()
        for call in calls:
            call.reply.get(timeout=0)

    def ask(self, request):
        self.requests.append((request, answer := LightFuture()))
        return answer

    def call(self, actor="billing", deadline=60):
        call = Call(actor, mail_of(actor, 1, None), deadline, LightFuture())
        self.mailer.add(call)
        self.mailer.flush()
        return call


def is_sent(call):
    return call.sent_at < math.inf


@pytest.mark.parametrize("asks", [True, False])
@pytest.mark.parametrize("callers", [1, 5, 100])
def test_the_request_leaves_with_the_last_caller_or_a_full_group(callers, asks):
    sender = Sender(callers, asks)
    calls = [sender.call() for _ in range(min(callers, MAX_GROUP))]
    assert all(map(is_sent, calls)) and len(sender.requests) == 1


def test_it_leaves_without_callers_that_do_not_return():
    sender = Sender(5)
    call = sender.call()
    assert not is_sent(call) and sender.mailer.wake_at == 5 * RETURN_TIME
    sender.now = sender.mailer.wake_at
    sender.mailer.flush()
    assert is_sent(call)


def test_another_actor_an_urgent_call_and_a_holder_of_futures_do_not_wait():
    assert is_sent(Sender(5).call("shipping"))
    assert is_sent(Sender(5).call(deadline=0.1))
    assert is_sent(Sender(5, waits=False).call())


def test_a_stop_refuses_a_waiting_call_for_certain():
    sender = Sender(5)
    call = sender.call()
    sender.mailer.stop()
    sender.now = 1.0
    sender.mailer.flush()
    assert isinstance(call.reply.error, NoQuorum) and not sender.requests
