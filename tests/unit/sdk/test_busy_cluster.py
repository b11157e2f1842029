"""The adapters tell a cluster that is only busy from an outage."""

from types import SimpleNamespace

import pytest

from coterie.actors.errors import UNFIT, Indeterminate, NoQuorum, Overloaded
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.outage import Outage
from coterie.durable.caller import deferred_tells
from coterie.sdk.link.connector import Connector, Writer
from coterie.sdk.shared.keeper import Locks
from coterie.sdk.shared.timed_locks import TimedLocks
from coterie.state.messages import StateRead

# The outcome of a short read, and whether that shows a busy cluster.
READS = [(Overloaded("slow"), True), (NoQuorum("no leader"), False), (Overloaded("disk", reason=UNFIT), False), (None, False)]


def failed(error):
    future = LightFuture()
    if error is not None:
        future.fail(error)
    return future


class Link:
    """Fails each read with one error, if it has one, and answers nothing else."""

    process = "p"

    def __init__(self, error):
        self.error = error
        self.outage = Outage()

    def ask(self, message, block=False):
        return failed(self.error if isinstance(message, StateRead) else None)

    def reconnect(self):
        pass


@pytest.mark.parametrize(("error", "is_busy"), READS)
def test_a_lock_without_any_answer_names_the_state_of_the_cluster(error, is_busy):
    link = Link(error)
    keeper = Locks(lambda: link, "n1")
    try:
        with pytest.raises(Overloaded if is_busy else NoQuorum, match="was not taken"):
            TimedLocks(lambda: link, keeper).take("l", 0, 600, 0.05)
    finally:
        keeper.close()


@pytest.mark.parametrize(("error", "is_busy"), READS)
def test_writes_fail_at_once_after_an_unknown_outcome_only_in_an_outage(error, is_busy):
    link = Link(error)
    connector = Connector(lambda: SimpleNamespace(request_timeout=0.0), lambda: link, lambda: None, lambda: False)
    slow_read, probed = LightFuture(), LightFuture()
    probes = []
    writer = Writer(lambda _: (probed.set(), slow_read.get()), lambda _, probe: probes.append(probe))
    with pytest.raises(Indeterminate):
        connector.write(failed(Indeterminate("late")).get, writer)
    try:
        if is_busy:
            probes[0].get(timeout=10)
            assert connector.write(lambda: "sent", writer) == "sent"
        else:
            probed.get(timeout=10)
            with pytest.raises(NoQuorum, match="fail at once"):
                connector.write(lambda: "sent", writer)
    finally:
        slow_read.set()


@pytest.mark.parametrize(("reason", "sends_rest"), [("mailbox_full", True), ("no_commit", False), ("queue_full", False)])
def test_the_tells_of_a_commit_share_one_wait_for_a_busy_cluster(reason, sends_rest):
    error = Overloaded("not sent", reason=reason)
    sent = []
    tells = [
        deferred_tells.HeldTell("till", "", "add", None, lambda: sent.append(1) or failed(error)) for _ in range(deferred_tells.WINDOW + 1)
    ]
    for tell in tells:
        tell.wanted = lambda: True
    deferred_tells.release(tells)
    assert len(sent) == deferred_tells.WINDOW + sends_rest
    assert {tell.error for tell in tells} == {error}
