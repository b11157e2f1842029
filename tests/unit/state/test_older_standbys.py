"""A standby of 0.9.0 passes on a turn whose message it can't continue."""

import pytest

from coterie.proto.formats import FORMAT_13
from coterie.state.commands import Acquire, BreakLock, Done, Refused
from coterie.state.durable.repairs import CancelMessage, id_of_message
from tests.support.cores.journals import TILL, Calls
from tests.support.cores.keys import Replica

LOCK = "coterie.on/till"


@pytest.mark.parametrize("reload", ["restart", "snapshot"])
@pytest.mark.parametrize(("has_mark", "reads", "first"), [(True, 0, Refused), (False, 0, Done), (True, FORMAT_13, Done)])
def test_only_an_older_standby_passes_on_a_marked_message_and_only_once(reload, has_mark, reads, first):
    calls = Calls(Replica(reload), reads=FORMAT_13, finish=True)
    calls.carts.do(Acquire(LOCK, "n2", "standby", 1, 10))
    calls.send(TILL)
    calls.step(TILL, "charge")
    if has_mark:
        calls.carts.do(CancelMessage(*TILL, message=id_of_message(calls.first(TILL))))
    calls.carts.do(BreakLock(LOCK))
    calls.options |= {"reads": reads, "finish": bool(reads)}
    assert isinstance(calls.commit(TILL), first)
    calls.carts.do(Acquire(LOCK, "n2", "standby", 2, 10))
    calls.carts.do(BreakLock(LOCK))
    assert isinstance(calls.commit(TILL), Done)
