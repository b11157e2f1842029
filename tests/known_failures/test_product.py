"""Known failures of similar systems that need real processes.

One test per row of docs/internals/known-failures.md.
"""

from __future__ import annotations

import asyncio
import signal
import threading
import time

import pytest

from coterie import AsyncCluster, Cluster, Config, HandlerActor, Indeterminate, Overloaded, Publish
from tests.support.processes.checks import check_delivered_once, check_outcomes, check_same
from tests.support.processes.failover import first_write, wait_leader_elsewhere
from tests.support.processes.nodes import CommandFailed, process_cluster
from tests.support.waiting import eventually

TOPICS = ["a", "b"]


def term(cluster):
    return max(node.status(local=True)["term"] for node in cluster.others())


def progress(node, topic="a"):
    return next((row["delivered"] for row in node.status(local=True)["topics"] if row["topic"] == topic), 0)


# -- Raft -------------------------------------------------------------------------------------------------------------------------


def test_records_are_on_disk_before_they_are_acknowledged(tmp_path):
    """Jepsen on NATS 2.12.1.

    All nodes are killed under load; every acknowledged record must survive.
    """
    with process_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        acked = []
        for number in range(150):
            answer = cluster.nodes[number % 3].ask("publish", topic="a", data=f"single:{number}|")
            acked.append((answer["seq"], answer["index"], f"single:{number}"))
        for node in cluster.nodes:
            node.signal(signal.SIGKILL)
        for node in cluster.nodes:
            node.kill()
        for node in cluster.nodes:
            node.start()
        cluster.wait_all_alive()
        first_write(leader)
        cluster.wait_settled()
        history = check_same(cluster.nodes)
        assert [(seq, history["a"][seq - 1].index, history["a"][seq - 1].head) for seq, _, _ in acked] == acked


@pytest.mark.impatient
def test_a_deposed_leader_does_not_act_when_it_returns(tmp_path):
    """etcd #15247; stale reads: Jepsen on etcd and Consul 2014, Redis-Raft 2020.

    The leader is paused, and continues with a full inbox.
    """
    with process_cluster(tmp_path) as cluster:
        old = cluster.leader()
        others = cluster.others(old)
        assert old.ask("write", op="w", data="x").startswith(f"{old.name}:")
        old.signal(signal.SIGSTOP)
        first_write(others[0])
        new = wait_for_leader(others)
        asked = [(cmd, old.post(cmd, op="o", data="x", timeout=8)) for cmd in ("read", "write") for _ in range(10)]
        published = [old.post("publish", topic="a", data=f"late:{n}|", timeout=8) for n in range(10)]
        old.signal(signal.SIGCONT)
        for cmd, number in asked:
            line = old.wait_line(lambda line, number=number: line.get("reply") == number, 15)
            assert line.get("value", f"{new.name}:{line.get('error')}").startswith(f"{new.name}:"), (
                f"{cmd}: the deposed leader answered: {line}"
            )
        published_lines = [old.wait_line(lambda line, number=number: line.get("reply") == number, 15) for number in published]
        cluster.wait_settled()
        history = check_same(cluster.nodes)
        for line in published_lines:
            if "value" in line:
                assert history["a"][line["value"]["seq"] - 1].index == line["value"]["index"]
            else:
                assert line["error"] == "Indeterminate", line


def wait_for_leader(among):
    found = []

    def look():
        found[:] = [node for node in among if node.ask("status", local=True, wait=5)["role"] == "leader"]
        return bool(found)

    eventually(look, "another node leads", within=10)
    return found[0]


@pytest.mark.long
def test_a_dead_or_paused_node_does_not_slow_down_the_others(tmp_path):
    """Jepsen on TigerBeetle 0.16.11; hashicorp/raft #541.

    When it returns, it deposes no leader (consul #1782, #2837).
    """
    with process_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        frozen, other = cluster.others(leader)
        before = term(cluster)

        def run(name):
            other.load(name, topics=TOPICS, count=400, in_flight=4, pause=0.002, timeout=20)
            return other.load_done(name)

        run("warm")
        healthy = run("healthy")
        frozen.signal(signal.SIGSTOP)
        slowed = run("frozen")
        frozen.signal(signal.SIGCONT)
        cluster.wait_all_alive()
        frozen.kill()
        dead = run("dead")
        frozen.start()
        cluster.wait_all_alive()
        print("\n" + "; ".join(f"{n}: p50 {r['p50'] * 1e3:.1f} p99 {r['p99'] * 1e3:.1f} worst {r['worst'] * 1e3:.0f} ms" for n, r in
                               (("healthy", healthy), ("frozen", slowed), ("dead", dead))))  # fmt: skip
        for degraded in (slowed, dead):
            assert not degraded["failed"]
            # Ratios need a margin on two shared cores; a wait for a timeout would exceed any margin.
            assert degraded["p99"] < 3 * healthy["p99"] + 0.1
        assert term(cluster) == before
        cluster.wait_settled()
        check_outcomes(check_same(cluster.nodes), cluster.nodes, ["warm", "healthy", "frozen", "dead"])


@pytest.mark.long
def test_holding_the_interpreter_lock_for_a_moment_causes_no_election(tmp_path):
    """A risk of every embedded Python library.

    A long call into C, on each node in turn, under load.
    """
    with process_cluster(tmp_path) as cluster:
        before = term(cluster)
        for node in cluster.nodes:
            node.load(topics=TOPICS, pause=0.002)
        for _ in range(2):
            for node in cluster.nodes:
                node.ask("hold", seconds=0.3)
        for node in cluster.nodes:
            assert not node.load_done(stop=True)["failed"]
        assert term(cluster) == before
        assert {m["state"] for m in cluster.leader().status()["members"]} == {"alive"}


@pytest.mark.long
def test_a_blocked_log_sink_does_not_stop_the_cluster(tmp_path):
    """etcd #22214.

    The sinks of all nodes block while a leader dies, another one is elected, and the old one returns.
    """
    with process_cluster(tmp_path) as cluster:
        for node in cluster.nodes:
            node.ask("block-logs", on=True)
        leader = cluster.leader()
        others = cluster.others(leader)
        leader.kill()
        took = first_write(others[0])
        leader.start()
        cluster.wait_all_alive()
        for node in cluster.nodes:
            node.load(topics=TOPICS, count=300)
        assert [node.load_done()["acked"] for node in cluster.nodes] == [300, 300, 300]
        stuck = [node.ask("block-logs", on=False) for node in others]
        print(f"\nnext write after {took:.2f} s, with {stuck} log records stuck in the sinks")
        assert max(stuck) > 0, "the sinks received nothing, so this test proves nothing"
        assert took < 3
        cluster.wait_settled()
        check_same(cluster.nodes)


def test_each_leadership_is_reported_once_and_in_order(tmp_path):
    """nomad #6977, #10437."""
    with process_cluster(tmp_path) as cluster:
        seen_by = cluster.nodes
        for _ in range(6):
            old = cluster.leader()
            old.ask("transfer")
            wait_leader_elsewhere(cluster, old)
        last = term(cluster)
        for node in seen_by:
            eventually(lambda node=node: leaderships(node)[-1][0] == last, f"{node.name} reports the last leadership", within=5)
        for node in seen_by:
            found = leaderships(node)
            assert [t for t, _ in found] == sorted({t for t, _ in found}), f"{node.name}: {found}"
        terms = [dict(leaderships(node)) for node in seen_by]
        for t in set(terms[0]) & set(terms[1]) & set(terms[2]):
            assert terms[0][t] == terms[1][t] == terms[2][t], "one leader per term"


def leaderships(node):
    return [(line["term"], line["leader_id"]) for line in node.lines if line.get("event") == "LeaderChanged" and line["leader_id"]]


# -- publishing and clients -------------------------------------------------------------------------------------------------------


@pytest.mark.long
def test_subscribers_continue_within_ten_seconds_after_every_fault(tmp_path):
    """Jepsen on Bufstream."""
    with process_cluster(tmp_path) as cluster:

        def stop(node):
            node.signal(signal.SIGSTOP)
            time.sleep(1.3)  # of the fault
            node.signal(signal.SIGCONT)

        def restart(node):
            node.kill()
            node.start()

        def stall(node):
            node.ask("stall", on=True)
            time.sleep(1.3)  # of the fault
            node.ask("stall", on=False)

        loaded = []
        for fault in (stop, restart, stall):
            for pick in (cluster.leader, lambda: cluster.followers()[0]):
                victim = pick()
                for node in cluster.others(victim):
                    loaded.append((node, node.load(f"{node.name}.{len(loaded)}", topics=["a"], pause=0.005, timeout=5)))
                fault(victim)
                cluster.wait_leader(cluster.nodes)
                healed = time.monotonic()
                for node, before in [(node, progress(node)) for node in cluster.nodes]:
                    what = f"{node.name} receives records after {fault.__name__}"
                    eventually(lambda node=node, before=before: progress(node) > before, what, within=10)
                print(f"\n{fault.__name__} of {victim.name}: all nodes continue after {time.monotonic() - healed:.2f} s", end="")
                for node, name in loaded[-2:]:
                    node.load_done(name, stop=True)
        cluster.wait_all_alive()
        cluster.wait_settled()
        check_outcomes(check_same(cluster.nodes), cluster.nodes, [name for _, name in loaded])


@pytest.mark.alone
@pytest.mark.impatient
def test_every_call_keeps_its_deadline(tmp_path):
    """Jepsen on TigerBeetle: retries without end.

    Both other voters are paused, so no request is refused or answered.
    """
    with process_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        calls = [
            ("publish", {"topic": "a", "data": "x"}),
            ("write", {"op": "w", "data": "x"}),
            ("read", {"op": "r", "data": "x"}),
            ("join", {"id": "n9", "raft_addr": "127.0.0.1:1"}),
            ("leave", {"id": "n2"}),
            ("status", {}),
            ("transfer", {}),
        ]
        survivor, other = cluster.others(leader)
        for moment in ("at once", "later"):
            if moment == "at once":
                leader.signal(signal.SIGSTOP)
                other.signal(signal.SIGSTOP)
            else:
                time.sleep(2)  # until the leader counts as lost
            began = time.monotonic()
            numbers = {survivor.post(cmd, timeout=1.5, **arguments): cmd for cmd, arguments in calls}
            for number, cmd in numbers.items():
                line = survivor.wait_line(lambda line, number=number: line.get("reply") == number, 10)
                assert line["at"] - began < 1.5 + 1.5, f"{cmd}, {moment}: answered after {line['at'] - began:.1f} s"
                if "error" in line:
                    assert line["error"] in ("NoQuorum", "Indeterminate", "NotLeader", "Unreachable", "DeadlineExceeded"), f"{cmd}: {line}"
                else:
                    assert cmd == "status", f"{cmd} succeeded without a quorum: {line}"


class Echo(HandlerActor):
    """Publishes from inside its own handler, in each way that a user may try."""

    def __init__(self, box):
        super().__init__()
        self.box, self.seen, self.outcomes = box, [], []

    def handle_sync(self, topic, data):
        self.seen.append((topic, data))
        cluster = self.box[0]
        if topic == "asks":
            try:
                cluster.ask(Publish("asks", b"never", timeout=0.5))
            except (Overloaded, Indeterminate) as error:
                self.outcomes.append(error)
        elif topic == "tells" and len(self.seen) < 10:
            cluster.tell(Publish("tells", data + b"!"))

    def handle_write(self, op, request):
        return str(self.box[0].ask(Publish("from-write", request)).seq).encode()


@pytest.mark.alone
def test_a_handler_that_publishes_inside_its_own_call_never_deadlocks(tmp_path):
    """Deadlock by re-entrance, a risk of every actor system."""
    box = []
    handler = Echo.start(box)
    try:
        with Cluster(
            Config(
                node_id="n1",
                in_memory=True,
                bootstrap=True,
                raft_addr="127.0.0.1:0",
                mem_bind="127.0.0.1:0",
                mgmt_addr="127.0.0.1:0",
                repl_window=1,
            )
        ) as cluster:
            box.append(cluster.ref)
            cluster.register(handler)
            echo = handler._actor_weakref()
            began = time.monotonic()
            cluster.publish("asks", b"one")
            eventually(lambda: echo.outcomes, "the publish inside the handler ends", within=5)
            assert time.monotonic() - began < 3
            assert "publish with tell" in str(echo.outcomes[0])
            del echo.seen[:]
            cluster.publish("tells", b"x")
            eventually(lambda: len(echo.seen) == 10, "publishes with tell are delivered")
            assert cluster.write("w", b"data") == b"1"
    finally:
        handler.stop()


def test_an_asyncio_application_can_cancel_calls_and_needs_no_ticks(tmp_path):
    """PySyncObj #80.

    Two event loops in two threads use one node, and cancel some of their calls.
    """
    config = Config(node_id="n1", in_memory=True, bootstrap=True, raft_addr="127.0.0.1:0", mem_bind="127.0.0.1:0", mgmt_addr="127.0.0.1:0")

    async def work(cluster, name):
        cancelled = 0
        for number in range(100):
            task = asyncio.ensure_future(cluster.publish(name, b"%d" % number))
            if number % 3 == 0:
                await asyncio.sleep(0)
                task.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await task
                cancelled += 1
            else:
                await task
        answers = await asyncio.gather(*(cluster.publish(name, b"x") for _ in range(50)))
        return cancelled, [answer.seq for answer in answers]

    async def main():
        async with AsyncCluster(config) as cluster:
            elsewhere = []
            thread = threading.Thread(target=lambda: elsewhere.append(asyncio.run(work(cluster, "there"))))
            thread.start()
            here = await work(cluster, "here")
            await asyncio.get_running_loop().run_in_executor(None, thread.join)
            for cancelled, seqs in (here, *elsewhere):
                assert cancelled == 34
                assert seqs == sorted(seqs)
                assert seqs[-1] in range(150 - cancelled, 151), (
                    "a cancelled publish may take effect; no other record is missing or repeated"
                )
            async with asyncio.timeout(5):
                assert (await cluster.status()).healthy

    asyncio.run(main())


@pytest.mark.impatient
def test_a_client_that_retries_a_publish_of_unknown_outcome_publishes_it_once(tmp_path):
    """Jepsen on jetcd 0.8.2. The leader is paused while it has the publish."""
    with process_cluster(tmp_path) as cluster:
        old = cluster.leader()
        client = cluster.others(old)[0]
        old.signal(signal.SIGSTOP)
        client.load("pay", topics=["a"], count=50, ids=True, timeout=0.5)
        assert client.load_done("pay")["acked"] == 50
        old.signal(signal.SIGCONT)
        with pytest.raises(CommandFailed, match="InvalidRequest"):
            client.ask("publish", topic="", data="x", message_id="pay:0")
        with pytest.raises(CommandFailed, match="IdConflict") as conflict:
            client.ask("publish", topic="a", data="other", message_id="pay:0")
        seq = int(str(conflict.value).partition(" seq ")[2].split()[0])
        cluster.wait_all_alive()
        cluster.wait_settled()
        history = check_same(cluster.nodes)
        assert len(history["a"]) == 50
        assert history["a"][seq - 1].head == "pay:0"
        check_outcomes(history, cluster.nodes, ["pay"], ordered=False)
        for node in cluster.nodes:
            check_delivered_once(node)
