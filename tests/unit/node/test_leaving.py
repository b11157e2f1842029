"""How a stopping node leaves the quorum, with a scripted Raft."""

from types import SimpleNamespace

from coterie.actors.raft.messages import GetRaftView
from coterie.actors.runtime import LightFuture
from coterie.node.departure import Departure


def test_a_node_leaves_although_another_stopping_node_always_hands_the_leadership_back():
    servers = [SimpleNamespace(id=name, suffrage="voter") for name in ("n1", "n2", "n3")]
    view, left = SimpleNamespace(leader_id="n1", servers=servers), []

    def ask(message, timeout):
        if isinstance(message, GetRaftView):
            return view
        view.leader_id = "n3" if message.id == "n3" else "n1"  # Raft itself prefers n2, which hands it back at once
        return True

    def leave(address, server, timeout, by):
        left.append((address, server))
        answer = LightFuture()
        answer.set(True)
        return answer

    node = SimpleNamespace()
    node.config, node.raft, node.client = SimpleNamespace(node_id="n1"), SimpleNamespace(ask=ask), SimpleNamespace(leave=leave)
    node.peers = SimpleNamespace(topology=SimpleNamespace(heir=lambda voters: None, grpc_addr={"n2": "host2:1", "n3": "host3:1"}))
    Departure(node)._leave_quorum()
    assert left == [("host3:1", "n1")]
