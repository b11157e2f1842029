"""Kill leaders under load, for the tests and the stress test."""

from __future__ import annotations

import signal
import time

from tests.support.processes.nodes import CommandFailed, Node, ProcessCluster
from tests.support.waiting import eventually

MAX_SECONDS = 3.0  # from a leader's death to the next acknowledged write


def first_write(node: Node, deadline: float = 15) -> float:
    """Publish on `node` until a publish succeeds, and return the seconds.

    Only the errors of a missing leader may come before.
    """
    began = time.monotonic()
    while True:
        try:
            node.ask("publish", topic="probe", data=f"probe:{time.monotonic_ns()}", timeout=3)
            return time.monotonic() - began
        except CommandFailed as error:
            assert error.name in ("Indeterminate", "NoQuorum", "NotLeader"), error
        assert time.monotonic() - began < deadline, f"{node.name} accepts no write {deadline} s after its leader's death"


def kill_leader_under_load(
    cluster: ProcessCluster, round_: int, topics: list[str], seconds: float = 0.3, **load: object
) -> tuple[float, list[str]]:
    """Kill the leader under load, write, and start it again.

    Returns:
        Seconds until the next write succeeded, and the names of the publishers.
    """
    leader = cluster.leader()
    others = cluster.others(leader)
    names = [node.load(f"{node.name}.{round_}", topics=topics, seed=round_, **{"pause": 0.0005, "timeout": 5, **load}) for node in others]
    time.sleep(seconds)  # of load
    leader.kill()
    took = first_write(others[round_ % len(others)])
    leader.start()
    time.sleep(seconds)  # of load, while the old leader catches up
    for node, name in zip(others, names, strict=True):
        node.load_done(name, stop=True)
    cluster.wait_all_alive()
    return took, names


def pause(node: Node, seconds: float) -> None:
    """Stop the process with SIGSTOP, and continue it later."""
    node.signal(signal.SIGSTOP)
    time.sleep(seconds)  # the length of the pause
    node.signal(signal.SIGCONT)


def wait_leader_elsewhere(cluster: ProcessCluster, old: Node, deadline: float = 10) -> Node:
    others = [node for node in cluster.others() if node is not old]
    eventually(
        lambda: any(node.ask("status", local=True, wait=5)["role"] == "leader" for node in others),
        f"a node other than {old.name} leads",
        within=deadline,
    )
    return cluster.wait_leader(others)
