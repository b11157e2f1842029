"""A node has caught up only when it has the shared state."""

from types import SimpleNamespace
from unittest import mock

import pytest

from coterie.actors.errors import HandlerFailed
from coterie.actors.handler_messages import AwaitCommands
from coterie.actors.runtime import LightFuture
from coterie.actors.runtime.futures import succeeded
from coterie.node import catch_up
from coterie.proto.command import STATE_TOPIC


@pytest.mark.parametrize("in_quorum", [False, True])
def test_a_node_with_all_records_waits_for_the_snapshot_of_its_state(in_quorum, monkeypatch):
    monkeypatch.setattr(catch_up, "OldRecordsFinder", lambda *_: mock.Mock(next_time=None))
    failed, applied = LightFuture(), LightFuture()
    components = mock.MagicMock()
    components.publisher.ask.return_value = succeeded(7)
    topic = SimpleNamespace(topic=STATE_TOPIC, seq=7, retained_from=5)
    components.client.status.return_value = succeeded(SimpleNamespace(members=[], topics=[topic]))
    replication = components.replication
    replication.hub.ends.return_value = {STATE_TOPIC: 8}
    replication.commands.ask.return_value = succeeded(True)
    replication.state.ask.side_effect = [failed, applied]
    topology = SimpleNamespace(leader_id="n1", in_quorum=in_quorum, foreign_leader=False, grpc_addr={"n1": "leader"})
    observed = SimpleNamespace(me="n2", topology=topology, raft=SimpleNamespace(catch_up_to=9 if in_quorum else 0))
    waiting = []
    node = catch_up.CatchUp(components, observed, lambda future, then: waiting.append((future, then)), lambda: None)

    def step():
        if node.next_time is not None:
            node.on_wake(node.next_time + 60)
        while ready := [each for each in waiting if each[0].done]:
            waiting.remove(ready[0])
            future, then = ready[0]
            then(future)

    node.topology_changed()
    step()
    assert "lacks the current tasks" in node.reason()
    failed.fail(HandlerFailed("no node has a snapshot"))
    step()
    assert not node.done
    applied.set(True)
    step()
    assert node.done
    assert replication.state.ask.call_args_list == [mock.call(AwaitCommands(7), block=False)] * 2
