"""A node passes signals on, even if it lacks room or the newest format."""

import pytest

from coterie.actors.errors import DiskFull, Overloaded
from coterie.actors.replication.messages import Topology
from coterie.proto.formats import FORMAT_14, NEWEST_FORMAT
from coterie.state.commands import PutKey
from coterie.state.durable.commands import RegisterActor, SendMail
from coterie.state.durable.messages import Mail
from coterie.state.durable.repairs import SignalMessage
from coterie.state.messages import request
from tests.support.cores.state_cores import Driven

TICKET = b"t" * 16
SERVERS = frozenset({"n1", "n2", "n3"})


def node_with_message(form=NEWEST_FORMAT):
    node = Driven(leader="n2", form=form)
    node.apply(RegisterActor("till"), SendMail("till", [Mail(b"1")._replace(ticket=TICKET, keep=600)]))
    return node


def signal(data):
    return SignalMessage("till", "", "amount", data, ticket=TICKET, digest=data)


@pytest.mark.parametrize("error", [DiskFull, Overloaded], ids=["full disk", "full overlay"])
def test_a_node_that_refuses_new_work_takes_a_signal(error):
    node = node_with_message()
    if error is DiskFull:
        node.can_store = False
    else:
        node.core.uncommitted = "the disk is full"
    with pytest.raises(error):
        node.ask(request(PutKey("m", "k", b"1"))).get(timeout=0)
    assert node.do(signal(b"1")).text == "stored"


@pytest.mark.parametrize(("known", "reads"), [(SERVERS, {"n3": FORMAT_14}), ({"n1", "n2"}, {})], ids=["older server", "absent server"])
def test_during_an_upgrade_a_signal_follows_the_earlier_rule_at_once(known, reads):
    node = node_with_message(FORMAT_14)
    node.ask(Topology(term=1, leader_id="n2", servers=SERVERS, makes=dict.fromkeys(known, True), reads=reads))
    assert [node.do(signal(data)).text for data in (b"1", b"2")] == ["stored", "stored"]
    assert (node.state.format, [each.digest for each in node.state.actors.signals["till"]]) == (FORMAT_14, [b"", b""])
