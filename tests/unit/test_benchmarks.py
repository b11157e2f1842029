"""The benchmarks run, and their summary matches the measured figures."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from benchmarks import __main__ as bench
from benchmarks import bursts, common, trials
from benchmarks.open_loop import OpenLoop, Outcome, check_effects
from benchmarks.rows import Row, number, ratio
from benchmarks.summary import summarize
from coterie import DeadlineExceeded, Indeterminate, Overloaded
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci

ROOT = Path(__file__).parents[2]


def benchmark(*arguments: str, timeout: float = 200) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-m", *arguments], cwd=ROOT, capture_output=True, text=True, timeout=timeout, check=False)


@pytest.mark.parametrize(
    "command",
    [
        ("benchmarks.ceiling",),
        ("benchmarks.ceiling", "--packed"),
        ("benchmarks.raft_alone",),
        ("benchmarks.publish",),
        pytest.param(("benchmarks.publish", "--from-follower", "--acks", "leader"), marks=pytest.mark.long),
        ("benchmarks.pysyncobj_peer",),
    ],
    ids=" ".join,
)
def test_benchmark_measures_the_requested_levels(command: tuple[str, ...]) -> None:
    done = benchmark(*command, "--scale", "0.001", "--levels", "1,16")
    assert done.returncode == 0, done.stderr
    levels = json.loads(done.stdout.splitlines()[-1])
    assert list(levels) == ["1", "16"]
    for figures in levels.values():
        assert figures["rate"] > 0
        assert 0 < figures["p50_ms"] <= figures["p99_ms"]


@pytest.mark.long
@pytest.mark.parametrize(
    "name",
    [
        "service",
        "publish-many",
        "payload",
        "frozen",
        "restart",
        "catchup",
        "memory",
        "steady",
        "isolation",
        "workers",
        "tasks",
        "backlog",
        "actors",
        "keys",
        "many-keys",
        "churn",
        "overload",
        "sizing",
    ],
)
def test_each_trial_reports_its_rows(name: str, tmp_path: Path) -> None:
    file = tmp_path / "figures.json"
    done = benchmark("benchmarks", name, "--rounds", "1", "--scale", "0.01", "--json", str(file))
    assert done.returncode == 0, done.stderr
    rows = json.loads(file.read_text())["targets"]
    assert rows
    assert all(row["figure"] >= 0 for row in rows)


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "figure"),
    [
        (("benchmarks.step_peers", "--only", "plain,async", "--seconds", "0.1"), "orders/s"),
        (("benchmarks.bulk_keys", "--against", ".", "--keys", "500"), "listing"),
    ],
)
def test_comparison_prints_its_ratios_with_their_ranges(command: tuple[str, ...], figure: str) -> None:
    done = benchmark(*command, "--rounds", "1")
    assert done.returncode == 0, done.stderr
    assert any(figure in line and " to " in line for line in done.stdout.splitlines())


@pytest.mark.long
@pytest.mark.go
def test_go_peer_is_measured_or_reports_why_it_was_skipped() -> None:
    done = benchmark("benchmarks.go_peer", "--scale", "0.001", "--levels", "1,256")
    assert done.returncode == 0, done.stderr
    levels = json.loads(done.stdout.splitlines()[-1])
    if "skipped" in levels:
        pytest.skip(levels["skipped"])
    assert list(levels) == ["1", "256"]
    assert all(figures["rate"] > 0 for figures in levels.values())


@pytest.mark.long
@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="reads /proc")
def test_idle_benchmark_reports_cpu_and_memory_of_each_node() -> None:
    done = benchmark("benchmarks.idle", "--scale", "0.01")
    assert done.returncode == 0, done.stderr
    nodes = json.loads(done.stdout.splitlines()[-1])
    assert list(nodes) == ["n1", "n2", "n3"]
    assert all(node["cpu_percent"] >= 0 and node["rss_mb"] > 1 for node in nodes.values())


def test_busy_process_is_awaited_and_killed_with_a_warning_after_the_timeout(capfd: pytest.CaptureFixture[str]) -> None:
    program = "import sys, time; print('there', flush=True); sys.stdin.read(); time.sleep(float(sys.argv[1])); print('the profile', file=sys.stderr)"
    for seconds, patience in (("0.2", common.TIMEOUT), ("60", 0.05)):
        process = common.Process("n3", [sys.executable, "-c", program, seconds])
        assert process.receive() == "there"
        process.end(patience)
        assert process.process.poll() is not None
        process.kill()  # closes its pipes
    output = capfd.readouterr().err
    assert output == "the profile\nthe process 'n3' did not end within 0.05 s and was killed: its output is incomplete\n"


@pytest.mark.long
@pytest.mark.timeout(300)
def test_profile_names_the_threads() -> None:
    done = benchmark("benchmarks.profile", "raft", "--scale", "0.01", "--levels", "1024", timeout=280)
    assert done.returncode == 0, done.stderr
    assert "== leader n1" in done.stderr
    assert "n1/raft" in done.stderr


def test_json_output_has_the_machine_figures_and_targets(tmp_path: Path) -> None:
    file = tmp_path / "figures.json"
    done = benchmark("benchmarks", "--rounds", "1", "bare", "raft", "--scale", "0.001", "--json", str(file))
    assert done.returncode == 0, done.stderr
    assert "Raft alone" in done.stdout
    result = json.loads(file.read_text())
    assert result["machine"]["processors"] == os.cpu_count()
    assert result["ratios"]["raft"].keys() == {"1", "16", "256", "1024"}
    assert [row["what"] for row in result["targets"]] == ["Raft alone, 1024 in flight"]
    assert result["targets"][0]["beside"] == "bare"


def test_failing_system_is_reported_with_its_error_output() -> None:
    figures = trials.run(trials.System("broken", ("benchmarks.no_such_module",)), scale=0.001)
    assert "No module named benchmarks.no_such_module" in figures["error"]


def test_trial_that_runs_out_of_time_leaves_no_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "hanging.py").write_text(
        "import subprocess\nsubprocess.run(['flock', 'lock', 'sh', '-c', 'touch started; exec sleep 60'], start_new_session=True)\n"
    )
    monkeypatch.chdir(tmp_path)

    def time_out(process: subprocess.Popen[str], timeout: float) -> None:
        eventually((tmp_path / "started").exists)
        raise subprocess.TimeoutExpired(process.args, timeout, stderr=b"warming up")

    with monkeypatch.context() as patch:
        patch.setattr(subprocess.Popen, "communicate", lambda process, *_, timeout: time_out(process, timeout))
        assert trials.run(trials.System("hanging", ("hanging",)), scale=1) == {"error": "not done after 300 s\nwarming up"}
    subprocess.run(["flock", "--wait", "20", "lock", "true"], check=True)


def test_unknown_system_is_refused_with_the_known_names(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        bench.parse(["bare", "rift"])
    assert "['rift']: give some of bare, packed, raft" in capsys.readouterr().err


def one(rate: float, p50: float) -> dict[str, Any]:
    return {level: {"rate": rate, "p50_ms": p50, "p99_ms": p50} for level in ("1", "1024")}


def test_ratios_compare_runs_of_one_round_and_ignore_failed_runs() -> None:
    fast, slow = {"bare": one(100.0, 1.0), "raft": one(80.0, 1.5)}, {"bare": one(10.0, 10.0), "raft": one(9.0, 15.0)}
    failed = {"bare": one(1000.0, 1.0), "raft": {"error": "it fell over"}}
    summary = summarize({"rounds": [fast, slow, failed], "trials": {}})
    assert summary["ratios"]["raft"]["1024"] == pytest.approx(0.85)
    assert summary["medians"]["bare"]["1024"]["rate"] == 100.0
    assert summary["errors"] == {"raft, round 3": "it fell over"}
    (row,) = summary["targets"]
    assert row["what"] == "Raft alone, 1024 in flight"
    assert (row["value"], row["bound"], row["at_least"], row["ok"]) == (pytest.approx(0.85), 0.75, True, True)
    assert (row["figure"], row["beside"], row["baseline"]) == (pytest.approx(44.5), "bare", 100.0)


def test_missed_target_is_marked() -> None:
    nodes = {"n1": {"cpu_percent": 1.0, "rss_mb": 60.0}, "n2": {"cpu_percent": 2.5, "rss_mb": 70.0}}
    rows = summarize({"rounds": [], "trials": {"idle": nodes}})["targets"]
    assert [(row["what"], row["value"], row["ok"]) for row in rows] == [
        ("idle node, of a core", 2.5, False),
        ("idle node, resident", 70.0, True),
    ]


def test_summary_includes_rows_of_trials_and_skipped_systems() -> None:
    row = ratio("catch-up", 60_000.0, "/s", "healthy", 120_000.0, 0.8)
    summary = summarize({"rounds": [{"hashicorp": {"skipped": "no Go"}}], "trials": {"catchup": {"rows": [row._asdict()]}}})
    assert summary["targets"] == [row._asdict() | {"ok": False}]
    assert summary["skipped"] == {"hashicorp": "no Go"}
    assert summary["errors"] == {}


def test_row_without_a_bound_is_neither_met_nor_missed() -> None:
    assert Row("", 1.0, "s", 1.0, 1.0, at_least=False).met is True
    assert Row("", 1.1, "s", 1.1, 1.0, at_least=False).met is False
    assert Row("", 1.1, "s", 1.1).met is None
    assert [number(value) for value in (123456.7, 12.34, 1.234, 0.01234)] == ["123,457", "12.3", "1.23", "0.0123"]


def test_driver_keeps_the_requested_number_of_requests_open() -> None:
    most = 0
    open_now: list[object] = []

    class Request:
        def get(self, timeout: float) -> None:
            open_now.remove(self)

    def send() -> Request:
        nonlocal most
        request = Request()
        open_now.append(request)
        most = max(most, len(open_now))
        return request

    figures = common.drive(send, in_flight=7, count=50)
    assert most == 7
    assert not open_now
    assert figures["rate"] > 0


@pytest.mark.parametrize(
    ("same_number", "outcomes"),
    [(False, {0: Outcome.UNKNOWN, 1: Outcome.ACCEPTED, 2: Outcome.REFUSED}), (True, {0: Outcome.ACCEPTED})],
)
def test_open_loop_tries_three_times_and_notes_each_outcome(same_number: bool, outcomes: dict[int, Outcome]) -> None:
    errors = [Indeterminate("the leader has changed"), DeadlineExceeded("no answer"), Overloaded("full")]

    async def call(number: int) -> None:
        raise errors.pop(0)

    async def offer_one() -> None:
        await loop.offer(seconds=0.2, rate=1e-6)
        await loop.finish()

    loop = OpenLoop(call, same_number)
    asyncio.run(offer_one())
    assert loop.outcomes == outcomes


@pytest.mark.parametrize(
    ("effects", "text"),
    [
        ([1, 2], "1 refused asks had 1 effects"),
        ([], "1 accepted asks had 0 effects"),
        ([1, 1], "1 accepted asks had 2 effects"),
        ([1, 3, 3], "1 unknown asks had 2 effects"),
    ],
)
def test_wrong_effects_fail_the_trial(effects: list[int], text: str) -> None:
    outcomes = {1: Outcome.ACCEPTED, 2: Outcome.REFUSED, 3: Outcome.UNKNOWN}
    check_effects(outcomes, [1])
    check_effects(outcomes, [1, 3])
    with pytest.raises(RuntimeError, match=f"^{text}$"):
        check_effects(outcomes, effects)


def test_bursts_rotate_their_order_and_compare_figures_of_one_round() -> None:
    order = []

    def burst(name: str) -> float:
        order.append(name)
        return len(order)

    found = bursts.take_turns({name: partial(burst, name) for name in "abc"}, rounds=3)
    assert "".join(order) == "abc" + "bca" + "cab" + "abc"
    assert found == {"a": [6, 8, 10], "b": [4, 9, 11], "c": [5, 7, 12]}
    assert bursts.ratios(found["a"], found["b"]) == "0.91 (0.89 to 1.50)"


@pytest.mark.long
@pytest.mark.parametrize(
    ("part", "figure"), [("tasks1", "drain"), ("keys", "tells"), ("state", "state_us"), ("cache3", "get_us"), ("readme", "program_s")]
)
def test_bursts_measure_each_checkout(part: str, figure: str) -> None:
    done = benchmark("benchmarks.bursts", "--only", part, "--against", ".", "--no-peers", "--rounds", "1", "--seconds", "0.05")
    assert done.returncode == 0, done.stderr
    ours, theirs = (line for line in done.stdout.splitlines() if figure in line)
    assert "this checkout" in ours
    assert " to " in theirs
