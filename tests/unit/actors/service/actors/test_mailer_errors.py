"""An address raises only the errors that it documents."""

import pytest

from coterie import NoQuorum, NotLeader
from coterie.actors.runtime import LightFuture
from coterie.actors.service.actors.calling.mailer import Call, Mailer
from coterie.actors.service.actors.encoding.outputs import mail_of
from coterie.actors.service.holder import HolderPorts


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
