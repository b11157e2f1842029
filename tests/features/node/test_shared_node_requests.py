"""Requests to a shared node keep their order, deadlines and outcomes, even if the node hangs or ends."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from coterie import (
    Cluster,
    Indeterminate,
    Overloaded,
    PayloadTooLarge,
    Publish,
    RejectRecord,
    Subscribe,
)
from coterie.node.ipc.launch import lock_directory, unlock
from tests.support.http import fetch
from tests.support.processes.nodes import pause_process
from tests.support.processes.services import ANY, Service, clusterctl, kill_node, running_node
from tests.support.waiting import eventually

pytestmark = pytest.mark.usefixtures("forked_nodes")


def test_the_node_counts_what_its_processes_lose(directory: Path) -> None:
    cluster = Cluster(node_id="n1", bootstrap=True, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=directory)

    @cluster.on("t", each="node", name="refuse on t")
    def refuse(data: bytes) -> None:
        raise RejectRecord("each dead letter is an event")

    with cluster, cluster.ref.ask(Subscribe(capacity=1)):
        url = f"http://{cluster.ref.addresses()['http']}/metrics"
        cluster.ref.tell(Publish("", b"x"))
        eventually(lambda: 'coterie_dropped_total{reason="told_InvalidRequest"} 1.0' in fetch(url, timeout=60)[1])
        cluster.publish_many("t", [b"1", b"2", b"3"])
        eventually(lambda: "coterie_events_missed_total 0.0" not in fetch(url, timeout=60)[1])


def test_requests_end_while_the_node_hangs(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    pause_process(node)
    try:
        assert worker("outcome(cluster.ref.ask(Publish('t', b'x', timeout=0.5), block=False).get, timeout=60)") == "DeadlineExceeded"
    finally:
        os.kill(node, signal.SIGCONT)


@pytest.mark.parametrize("fault", ["hangs", "is down"])
def test_requests_that_wait_for_the_node_take_limited_memory(directory: Path, fault: str) -> None:
    settings: dict[str, Any] = {"raft_addr": ANY, "mem_bind": ANY, "mgmt_addr": ANY, "data_dir": directory, "request_timeout": 120}
    with Cluster(node_id="n1", in_memory=True, bootstrap=True, max_payload=1024, **settings) as cluster:
        too_large, node = Publish("t", bytes(1 << 20)), running_node(directory)  # so that the node need not store them
        with contextlib.ExitStack() as stack:
            pause_process(node)
            if fault == "hangs":
                stack.callback(os.kill, node, signal.SIGCONT)
            else:
                stack.callback(unlock, lock_directory(directory))  # no other node can start
                lost = cluster.ref.ask(Publish("lost", b"x"), block=False)
                os.kill(node, signal.SIGKILL)
                eventually(lambda: lost.done)
            answers = [cluster.ref.ask(too_large, block=False) for _ in range(300)]
            assert not any(answer.done for answer in answers[:250])
            assert {type(answer.error) for answer in answers[270:]} == {Overloaded}
        eventually(lambda: all(answer.done for answer in answers), within=120)
        assert {type(answer.error) for answer in answers[:250]} == {PayloadTooLarge}
        assert cluster.publish("t", b"x").seq == 1


def test_a_late_answer_is_not_mistaken_for_the_next_one(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    pause_process(node)
    try:
        assert worker("outcome(cluster.publish, 'late', b'x', timeout=0.1)") == "DeadlineExceeded"
        assert worker("interrupted(cluster.publish, 'interrupted', b'x')") == "InterruptedError"
    finally:
        os.kill(node, signal.SIGCONT)
    assert worker("[cluster.publish(topic, b'x').topic for topic in 'abc' * 10]") == list("abc" * 10)


def test_signals_do_not_prolong_a_call(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    node = running_node(directory)
    worker("[signal.signal(signal.SIGALRM, lambda *_: None), signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)] and 0")
    pause_process(node)
    try:
        assert worker("outcome(cluster.publish, 't', b'x', timeout=0.1)") == "DeadlineExceeded"
    finally:
        os.kill(node, signal.SIGCONT)


def test_a_node_that_ends_during_a_call_leaves_its_outcome_open(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    for call, expected in (("'t', b'x'", "Indeterminate"), ("'t', b'x', message_id='a', timeout=60", "Published")):
        worker("cluster.publish('t', b'first', timeout=60) and 0")
        pause_process(running_node(directory))
        worker.post(f"(lambda found: found if isinstance(found, str) else type(found).__name__)(outcome(cluster.publish, {call}))")
        time.sleep(0.3)  # until the call waits for the answer
        kill_node(directory)
        assert worker.answer() == expected


def test_the_outcome_stays_open_if_the_next_node_refuses_a_repeated_publish(directory: Path) -> None:
    with Cluster(node_id="n1", bootstrap_expect=3, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY, data_dir=str(directory)) as cluster:
        pause_process(running_node(directory))
        published = cluster.ref.ask(Publish("t", b"x", message_id="a", timeout=2.5), block=False)
        kill_node(directory)  # the process can't know whether this node has stored the record, and the next one has no quorum
        with pytest.raises(Indeterminate):
            published.get(timeout=60)


def test_a_call_does_not_overtake_earlier_requests(services: Callable[..., Service]) -> None:
    worker = services()
    script = (
        "[in_flight([Publish('t', b'x')] * 40)[0], cluster.ref.ask(Publish('t', b'x'), block=False) and cluster.publish('t', b'x').seq]"
    )
    assert worker(f"[{script} for _ in range(20)]") == [[42 * n + 1, 42 * n + 42] for n in range(20)]


def test_publishes_that_travel_together_have_their_own_outcomes(services: Callable[..., Service]) -> None:
    """The small window splits them. The node accepts only some of them."""
    worker = services(max_payload=1000, repl_window=8)
    publishes = "[Publish('t', bytes(1001 if n % 50 == 49 else 10)) for n in range(300)]"
    seqs = iter(range(1, 301))
    assert worker(f"in_flight({publishes})") == ["PayloadTooLarge" if n % 50 == 49 else next(seqs) for n in range(300)]
    others = "[Publish('t', b'x'), Publish('', b'x'), Publish('u', b'x', message_id='a'), Publish('t', b'x')] * 20"
    found = worker(f"in_flight({others})")
    assert found == [answer for n in range(20) for answer in (295 + 2 * n, "InvalidRequest", 1, 296 + 2 * n)]


def test_a_callback_may_send_a_request_while_the_node_is_down(directory: Path, services: Callable[..., Service]) -> None:
    worker = services()
    worker("cluster.start() and 0")
    kill_node(directory)
    eventually(lambda: not worker("bool(cluster.ref._node.actor.requests.flowing)"))
    assert worker("publish_after_an_invalid_request()") == 1


def test_a_cluster_can_be_passed_to_another_process(services: Callable[..., Service]) -> None:
    """As `multiprocessing` does it without a fork."""
    worker = services()
    assert worker("cluster.publish('t', b'1').seq") == 1
    assert worker("__import__('pickle').loads(__import__('pickle').dumps(cluster)).publish('t', b'2').seq") == 2


def test_a_cluster_works_in_forked_children(services: Callable[..., Service]) -> None:
    """Whether the parent has only created it, as in `gunicorn --preload`, or already uses it."""
    parent = services()
    assert parent("in_child(lambda: cluster.publish('t', b'1').seq)") == 1
    assert parent("cluster.publish('t', b'2').seq") == 2
    assert parent("in_child(lambda: cluster.publish('t', b'3').seq)") == 3
    assert parent("in_child(lambda: (cluster.write('who'), cluster.stop()))")[0] == str(parent.process.pid).encode()
    assert parent("cluster.publish('t', b'4').seq") == 4


def test_a_stop_waits_for_the_answers_to_earlier_requests(services: Callable[..., Service]) -> None:
    worker, other = services(), services()
    other("cluster.start() and 0")
    worker("globals().update(futures=[cluster.ref.ask(Publish('t', b'x'), block=False) for _ in range(500)]) or cluster.stop()")
    assert worker("futures[-1].get(timeout=60).seq") == 500


def test_requests_wait_while_the_node_restarts(directory: Path, services: Callable[..., Service]) -> None:
    workers = [services() for _ in range(2)]
    for worker in workers:
        worker("cluster.start() and 0")
        worker.post("answers(4.0)")
    clusterctl("restart", "--data", str(directory))
    for worker in workers:
        assert worker.answer() == {"ClusterStatus", "Published"}


def test_log_records_and_spans_of_the_node_reach_the_application(services: Callable[..., Service]) -> None:
    worker = services()
    worker("exec(TELEMETRY, globals()) or cluster.start() and 0")
    worker("trace.get_tracer('app').start_as_current_span('request').__enter__() and 0")

    def spans() -> set[str]:
        worker("cluster.publish('t', b'x').seq")
        return set(worker("[span.name for span in spans.get_finished_spans()]"))

    eventually(lambda: {"publish t", "deliver t"} <= spans())
    others = services()("in_flight([Publish('t', b'x')] * 100)")
    assert others == list(range(others[0], others[0] + 100))
    eventually(lambda: worker("any(record.process != os.getpid() for record in records)"))
    worker("cluster.ref.tell(Publish('t', bytes(2 << 20)))")
    eventually(lambda: worker("any('sent with tell failed: PayloadTooLarge' in record.getMessage() for record in records)"))


def test_a_process_that_holds_the_interpreter_does_not_disturb_the_node(directory: Path, services: Callable[..., Service]) -> None:
    busy, other = services(), services()
    busy("cluster.start() and 0")
    term = other("cluster.status().term")
    pipe = Path(f"{directory}.pipe")
    os.mkfifo(pipe)
    busy.post(f"[hold_interpreter({str(pipe)!r}), cluster.publish('t', b'late').seq]")
    with pipe.open("wb") as release:
        assert other("[cluster.publish('t', b'x').seq for _ in range(20)]") == list(range(1, 21))
        release.write(b"x")
    assert busy.answer()[1] == 21
    assert other("cluster.status().term") == term
