"""A message that leaves from its caller's thread skips no rule of the mailer."""

from types import SimpleNamespace

import msgspec

from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.actors.runtime.long_waits import LONG_WAITS
from coterie.durable.caller import direct_sends
from coterie.durable.caller.mailer import Call, Mailer
from coterie.durable.encoding.outputs import mail_of
from coterie.proto.record_batch import ORIGIN_HEADER
from coterie.sdk.holder import HolderPorts
from coterie.state import work_origin
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from coterie.state.durable.commands import SendMail
from coterie.state.durable.wire import decode_for_actor
from coterie.state.messages import StateRead


def an_ask() -> Call:
    return Call("billing", mail_of("billing", 1, "id", asks=True), 10.0, LightFuture())


def mailer_of_silent_actor(clock) -> Mailer:
    def ask(message):
        return LightFuture() if isinstance(message, StateRead) else succeeded(Applied(0, encode_result(Done(1))))

    return Mailer(HolderPorts(clock, ask, lambda future, then: future.on_done(lambda: then(future))))


def test_after_a_timeout_the_asks_of_that_actor_pass_the_limits_for_overload():
    now = 0.0
    mailer = mailer_of_silent_actor(lambda: now)
    mailer.add(call := an_ask())
    for now in 0.0, 1.0, 10.0:  # noqa: B007 - the mailer's clock reads it
        mailer.flush()
    assert call.reply.done
    assert mailer.is_idle_for("shipping")
    assert not mailer.is_idle_for("billing")


def test_a_message_waits_while_its_process_registers_or_offers_the_class():
    mailer = mailer_of_silent_actor(lambda: 0.0)
    mailer.expected.append("billing")
    mailer.offers["carts"] = offered = LightFuture()
    assert not mailer.is_idle_for("billing")
    assert not mailer.is_idle_for("carts")
    offered.set(None)
    assert mailer.is_idle_for("carts")


def test_a_thread_whose_owner_must_learn_of_long_waits_uses_the_mailer(monkeypatch):
    assert direct_sends.may_go_alone(an_ask(), 0.0)
    monkeypatch.setattr(LONG_WAITS, "notify", lambda: True)
    assert not direct_sends.may_go_alone(an_ask(), 0.0)


def test_the_message_is_new_work_and_names_its_sender():
    sent = []
    link = SimpleNamespace(attempt=lambda message, *_: sent.append(message))
    with work_origin.continuing():
        direct_sends.attempt(link, an_ask(), "4711@web-1", 0.0, lambda *_: None)
    (message,) = sent
    assert not message.continues
    command = decode_for_actor(SendMail, msgspec.msgpack.decode(message.data)[0][1])
    assert command.mail[0].headers[ORIGIN_HEADER].startswith("4711@web-1")
