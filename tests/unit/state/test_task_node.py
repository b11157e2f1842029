"""When a node ends the attempt of a process that does not report it."""

from coterie.state.messages import ProcessStarted
from coterie.state.tasks.commands import EndAttempt, Enqueue, SetTaskPolicy, Work
from tests.support.cores.state_cores import Driven


def test_a_restarted_node_ends_no_attempt_before_its_process_has_attached():
    """The function may still run, and a retry would run beside it on the same key."""
    node = Driven()
    node.apply(SetTaskPolicy(), Work("mail", "n1", "p", 1, 60.0, timeout=0.5, function="shop.mail"), Enqueue("t", "mail", b"", "key"))
    token = node.state.tasks.running["t"].run.token
    node.run(5.0)
    assert node.state.tasks.running["t"].run.token == token
    node.ask(ProcessStarted("p"))
    node.run(5.0)
    assert [(each.token, each.ending) for each in node.proposed if isinstance(each, EndAttempt)] == [(token, "hung")]
