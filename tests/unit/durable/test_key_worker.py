"""The worker for the keys of a class, with a node that answers on demand."""

from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.asks import Asked
from coterie.durable.turns.key_worker import KeyWorker, Terms
from coterie.durable.turns.surroundings import Surroundings
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import encode_result
from coterie.state.commands import Done
from coterie.state.durable.messages import SUSPICIOUS, Ask, Mail, Message, Output
from coterie.state.durable.replies import GrantedKey, GrantPage
from coterie.state.messages import DeliveryRules, StateRead
from coterie.state.tables import pack


def test_a_suspect_gets_one_answer_although_another_never_comes():
    def answer(message):
        future = LightFuture()
        if isinstance(message, StateRead):
            reads[message.op] = future
        else:
            future.set(Applied(7, encode_result(Done(7))))
        return future

    def flush():
        for _ in range(5):
            worker.flush()

    reads, times = {}, [0.0]
    ports = HolderPorts(lambda: times[-1], answer, lambda future, then: future.on_done(lambda: then(future)))
    worker = KeyWorker(Surroundings("a", "n1", DeliveryRules(), ports), Terms("lock", 5, 1), lambda key, version: False, lambda turn: None)
    flush()
    grant = GrantedKey("k", 1, 6, 0, 0, None, [Message(9, 0, "", 1, 0.0, b"1", None)], fruitless=SUSPICIOUS)
    reads["grants"].set(pack(GrantPage([grant], 1)))
    flush()
    times.append(1.0)
    flush()
    turn = worker.take()
    turn.take()
    both = [Asked(Ask(b"", "", 0, b"", callee, Mail(b"1"))) for callee in "bc"]
    for asked in both:
        turn.ask(asked, has_message=True)
    flush()
    reads["answers"].set(pack({both[0].ask.id: Output("reply", "", b"1")}))
    flush()
    assert [asked.reply.done for asked in both] == [True, False]
    assert worker.wake_at > times[-1]
