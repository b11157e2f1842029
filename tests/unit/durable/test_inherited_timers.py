"""A timer that an earlier turn has cancelled, on a node that is behind."""

from coterie.actors.messages import Applied
from coterie.actors.runtime import LightFuture
from coterie.durable.turns.batching import Effects
from coterie.durable.turns.named_turn import NamedTurn
from coterie.durable.turns.surroundings import Surroundings
from coterie.proto.packing import pack
from coterie.sdk.holder import HolderPorts
from coterie.state.codec import decode_result, encode, encode_result
from coterie.state.commands import Acquire, BreakLock, Done
from coterie.state.durable.commands import Checkpoint, FireTimers, RegisterActor, SendMail
from coterie.state.durable.messages import Mail, TimerChange
from coterie.state.limits import SetLimits
from coterie.state.messages import DeliveryRules, StateRead
from coterie.state.positions import PREFIX
from coterie.state.state import SharedState


def do(state, command):
    state.actors.clock.entry = state.index + 1
    state.actors.clock.time = 1_700_000_000.0
    return decode_result(state.apply(state.index + 1, *encode(command)))


def take(state, lock, process):
    do(state, Acquire(lock, "n1", process, 1, 10.0, False))
    return state.locks.holder(lock).token


def test_a_node_that_is_behind_delivers_no_timer_that_an_earlier_turn_has_cancelled():
    state = SharedState()
    do(state, SetLimits())
    do(state, RegisterActor("a"))
    first = Checkpoint("a", take(state, PREFIX + "a", "first"), state.actors["a"].revision, None, 0, {}, {}, [], "letters")
    revision = do(state, first._replace(timers=(TimerChange("alarm", b"1"),))).revision
    do(state, FireTimers())
    stale = state.actors.mail("a", 0)  # what a node has again after its restart
    assert [message.data for message in stale.messages] == [b"1"]
    do(state, first._replace(follows=revision, timers=(TimerChange("alarm"),)))
    do(state, SendMail("a", [Mail(b"2")]))
    do(state, BreakLock(PREFIX + "a"))

    def ask(message):
        answer = LightFuture()
        if isinstance(message, StateRead):
            answer.set(pack(stale if message.consistency == "local" else state.actors.mail("a", 0)))
        else:
            answer.set(Applied(result=encode_result(Done(state.index)), index=state.index))  # the first checkpoint
        return answer

    token = take(state, PREFIX + "a", "second")
    turn = NamedTurn(
        Surroundings("a", "n1", DeliveryRules(), HolderPorts(lambda: 0.0, ask, lambda future, then: then(future))), state.actors["a"], token
    )
    turn.begin()
    turn.succeeded(Effects())
    for _ in range(3):
        turn.flush()
    assert turn.take().data == b"2"
