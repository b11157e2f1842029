"""The pauses of messages that fail together spread over a known range."""

import pytest

from coterie.actors.host_process.thread_limit import most_threads
from coterie.durable.definition import CallOptions
from coterie.durable.turns.pauses import pause_after
from coterie.state.messages import DeliveryRules


@pytest.mark.parametrize(
    ("options", "attempt", "shortest", "longest"),
    [
        (CallOptions(), 1, 0.75, 1.5),
        (CallOptions(), 10**6, 300, 600),
        (CallOptions(backoff=2), 3, 4, 8),
        (CallOptions(backoff=3600), 5, 1800, 3600),
        (CallOptions(max_backoff=10), 9, 5, 10),
        (CallOptions(max_backoff=3600), 99, 1800, 3600),
        (CallOptions(backoff=0), 2, 0.001, 0.002),
        (CallOptions(strict=False), 5, 12, 24),
        (CallOptions(strict=False, backoff=2, max_backoff=3), 9, 1.5, 3),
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
