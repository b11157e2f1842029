"""A node that can't apply the log learns the outcomes of accepted work from another."""

import attrs
import pytest

from coterie.actors.errors import Indeterminate
from coterie.state.codec import decode_result
from coterie.state.commands import NOTHING, Done
from coterie.state.messages import request
from coterie.state.tasks.commands import EndAttempt, Enqueue, Work
from tests.support.cores.state_cores import Driven


@pytest.fixture
def nodes():
    """Return a healthy node and one with a full disk. Both know one running task."""
    healthy = Driven()
    sick = Driven(peer=healthy)
    for node in healthy, sick:
        node.apply(Enqueue("id", "mail", b""), Work("mail", "n3", "process", 1, 10.0))
    sick.commits = sick.can_store = False
    return healthy, sick


def acknowledgement(node, offset=0):
    message = request(EndAttempt("id", node.state.tasks.running["id"].run.token + offset, "succeeded"))
    message.continues = True
    return message


@pytest.mark.parametrize("is_stale", [False, True])
def test_it_gets_the_real_result_once_the_log_has_the_command(nodes, is_stale):
    healthy, sick = nodes
    reply = sick.ask(acknowledgement(sick, offset=int(is_stale)))
    sick.run(2)
    assert not reply.done
    ((records, _),) = sick.held
    healthy.core.apply(records)
    sick.run(1)
    assert decode_result(reply.get(timeout=0).result) == (NOTHING if is_stale else Done(3))


def test_it_proposes_a_command_again_that_the_log_lacks(nodes):
    healthy, sick = nodes
    sick.ahead = 1  # so it can't catch up
    message = acknowledgement(sick)
    first = sick.ask(message)
    sick.run(11)
    assert isinstance(first.error, Indeterminate)
    sick.held.clear()
    reply = sick.ask(attrs.evolve(message, again=True))
    sick.run(1)
    for records, _ in sick.held:
        healthy.core.apply(records)
    sick.run(1)
    assert decode_result(reply.get(timeout=0).result) == Done(3)
