"""The pauses of messages that fail together spread over a known range."""

import math

import pytest

from coterie.actors.host_process.thread_limit import most_threads
from coterie.durable.definition import CallOptions
from coterie.durable.turns.pauses import pause_after
from coterie.state.messages import DeliveryRules


@pytest.mark.parametrize(
    ("options", "attempt", "shortest", "longest"),
    [
        (CallOptions(finish=True), 1, 0.75, 1.5),
        (CallOptions(finish=True), 10**6, 300, 600),
        (CallOptions(retries=math.inf, backoff=2), 3, 4, 8),
        (CallOptions(finish=True, backoff=3600), 5, 1800, 3600),
        (CallOptions(finish=True, max_backoff=10), 9, 5, 10),
        (CallOptions(finish=True, max_backoff=3600), 99, 1800, 3600),
        (CallOptions(), 5, 1.5, 2.25),
        (CallOptions(retries=99, backoff=2), 3, 8, 12),
        (CallOptions(retries=99, backoff=2), 50, 600, 600),
        (CallOptions(retries=99, backoff=2, max_backoff=3), 50, 2, 3),
        (CallOptions(retries=3, backoff=0), 2, 0, 0),
    ],
)
def test_pauses_fill_their_range(options, attempt, shortest, longest):
    pauses = [pause_after(attempt, options.applied_to(DeliveryRules()), options.max_backoff, ("a", key)) for key in range(200)]
    assert shortest <= min(pauses) <= shortest * 1.05
    assert longest * 0.95 <= max(pauses) <= longest


@pytest.mark.parametrize(("line", "group"), [("0::/", ""), ("0::/system/app", "system"), ("3:pids:/docker/a", "pids")])
def test_waiting_calls_know_the_thread_limit_of_a_container_or_service(tmp_path, line, group):
    assert most_threads(tmp_path) > 10**9
    files = {"proc/self/cgroup": line, f"sys/fs/cgroup/{group}/pids.max": "2048", "sys/fs/cgroup/system/app/pids.max": "max"}
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text + "\n")
    assert most_threads(tmp_path) == 2048
