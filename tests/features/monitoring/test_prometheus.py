"""A real Prometheus scrapes real nodes.

Every alert fires when it should, none during a rolling restart, and every dashboard panel has data.

The tests with a cluster share it and run in order; in the last one, it loses its quorum.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import signal
import socket
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pykka
import pytest

from coterie import Cluster, ClusterActor, HandlerActor, RegisterHandler, RejectRecord, StorageError
from coterie.state.commands import Acquire, RegisterJob, UnregisterJob
from coterie.state.limits import SetLimits
from coterie.state.messages import request
from coterie.state.tasks.commands import Enqueue
from tests.support.authority import HOUR, Authority
from tests.support.http import fetch
from tests.support.metrics_contract import CONTRACT, OURS, PROCESS, RARE, full
from tests.support.ports import free_address
from tests.support.processes.commands import CLUSTERCTL
from tests.support.processes.disks import Ext4, Mounts, Tmpfs, missing_requirement
from tests.support.processes.nodes import CommandFailed, Node, ProcessCluster, process_cluster
from tests.support.processes.prometheus import (
    DASHBOARDS,
    MISSING,
    ROOT,
    RULES,
    Prometheus,
    alerts,
    dashboard_queries,
    exposing,
    filled_in,
    metrics_in,
    scaled_rules,
)
from tests.support.processes.puppets import Puppet
from tests.support.processes.services import ALONE, delete_in_one_step, flip_stored, kill_node
from tests.support.waiting import eventually

REASON = missing_requirement()
needs_prometheus = pytest.mark.skipif(bool(MISSING), reason=MISSING)
# these depend on the speed of the machine that runs the tests
SLOW_MACHINE = {"CoterieCommitSlow", "CoterieFsyncSlow", "CoterieGossipUnhealthy"}
ENDED_FIT = SetLimits().ended_bytes // 1_000_000  # results of a megabyte that the cluster keeps, or failed messages of Celery
KNOWN = {*CONTRACT, *OURS, *PROCESS}


def known(metric: str) -> bool:
    """Return whether this is one of our metrics.

    Includes the series of our histograms.
    """
    return metric in KNOWN or re.sub(r"_(bucket|count|sum)$", "", metric) in KNOWN


# -- the files by themselves -------------------------------------------------------------------------------------------------------


def test_rules_and_dashboards_query_only_existing_metrics() -> None:
    asked = [(rule["alert"], rule["expr"]) for rule in alerts()] + [
        (f"{board}: {panel}", query) for board, panel, query in dashboard_queries()
    ]
    assert len(asked) > 60
    for where, query in asked:
        assert {metric for metric in metrics_in(query) if not known(metric)} == set(), where


def test_every_alert_has_a_severity_and_a_runbook() -> None:
    guide = (ROOT / "docs/reference/monitoring.md").read_text()
    anchors = {
        re.sub(r"[^\w\- ]", "", line.lstrip("#").strip().lower()).replace(" ", "-") for line in guide.splitlines() if line[:1] == "#"
    }
    names = [rule["alert"] for rule in alerts()]
    assert len(set(names)) == len(names)
    for rule in alerts():
        assert rule["labels"]["severity"] in ("info", "warning", "critical"), rule["alert"]
        assert set(rule["annotations"]) == {"summary", "description", "runbook"}, rule["alert"]
        page, _, anchor = rule["annotations"]["runbook"].partition("#")
        assert page == "docs/reference/monitoring.md" and anchor in anchors, rule["alert"]


def test_every_alert_fires_in_a_promtool_scenario() -> None:
    scenarios = "".join(path.read_text() for path in RULES.parent.glob("rules_*test.yml"))
    fired = set(re.findall(r'\{alertname="(\w+)"', scenarios))
    assert fired == {rule["alert"] for rule in alerts()}


def test_every_metric_is_on_a_dashboard() -> None:
    shown = {metric for _, _, query in dashboard_queries() for metric in metrics_in(query)}
    missing = {name for name in {**CONTRACT, **OURS} if not any(metric == name or metric.startswith(f"{name}_") for metric in shown)}
    assert missing == set()
    for path in DASHBOARDS:
        board = json.loads(path.read_text())
        assert board["uid"] == f"coterie-{path.stem}"
        ids = [panel["id"] for panel in board["panels"]]
        assert len(set(ids)) == len(ids)


@pytest.mark.long
@needs_prometheus
def test_promtool_accepts_the_rules_and_their_tests_pass(tmp_path: Path) -> None:
    for name in ("rules.yml", "rules_test.yml", "rules_days_test.yml", "prometheus.yml"):
        shutil.copy(RULES.parent / name, tmp_path)
    for command in (
        ("check", "rules", "rules.yml"),
        ("check", "config", "--syntax-only", "prometheus.yml"),
        ("test", "rules", "rules_test.yml", "rules_days_test.yml"),
    ):
        ran = subprocess.run(["promtool", *command], check=False, cwd=tmp_path, capture_output=True, text=True, timeout=220)
        assert ran.returncode == 0, (command, ran.stdout, ran.stderr)


# -- with a cluster ----------------------------------------------------------------------------------------------------------------


class Watched:
    """Clusters that one Prometheus scrapes, by job.

    orders: three voters under load.
    small: one voter with a small map and a disk of its own, and a member outside the quorum.
    tls: one node with an archive, whose certificate expires tomorrow.
    rare: a node that exports every rare metric.
    mixed: two clusters under one job.
    moved: targets from a file.
    service: one node that this process has started as a worker.
    """

    def __init__(self, directory: Path, mounts: Mounts) -> None:
        self.directory, self.mounts = directory, mounts
        for name in ("small", "tls"):
            (directory / name).mkdir()
        self.cluster = ProcessCluster(directory, repl_attempts=5, repl_retry=0.5)
        self.small = ProcessCluster(directory / "small", 1, metric_topics=1, retain_topics="short: records=10")
        self.disk = Ext4(mounts, directory / "small/disk", 200)
        self.alone = self.small.nodes[0]
        self.alone.machine, self.alone.map_bytes = mounts.prefix, 4 << 20
        self.alone.config["data_dir"] = str(self.disk.path / "data")
        self.member = self.small.add("m2", retain_total_bytes=1 << 20, repl_buffer_dir=str(directory / "small/little/buffer"))
        self.member.machine = mounts.prefix
        self.archive = directory / "archive"
        self.archive.mkdir()
        self.member.config["archive"] = self.archive.as_uri()  # Its leader has none.
        Tmpfs(mounts, directory / "small/little", "24m")
        certs = directory / "certs"
        certs.mkdir()
        begins, ends = -1000 * HOUR, 24 * HOUR
        authority = Authority(begins=begins, ends=ends)
        (certs / "ca.pem").write_bytes(authority.pem)
        for name in ("n1", "client"):
            authority.issue(name, begins=begins, ends=ends).write(certs / f"{name}.pem", certs / f"{name}-key.pem")
        keys = {"tls_ca": certs / "ca.pem", "tls_cert": certs / "n1.pem", "tls_key": certs / "n1-key.pem"}
        self.secured = ProcessCluster(directory / "tls", 1, tls_enable=True, **{name: str(path) for name, path in keys.items()}).nodes[0]
        self.secured.config["archive"] = self.archive.as_uri()
        self.targets = directory / "targets.json"
        self.settings = ALONE | {"data_dir": directory / "service", "mgmt_addr": free_address(), "backlog_size": 320 << 20}
        self.worker = Cluster(**self.settings)
        self.prometheus: Prometheus

    @property
    def nodes(self) -> list[Node]:
        return [*self.cluster.nodes, *self.small.nodes, self.secured]

    def start(self) -> None:
        self.cluster.start()
        for node in (self.alone, self.member, self.secured):
            node.start()
        self.cluster.leader().load("steady", topics=["created", "paid"], pause=0.002)
        self.alone.load("small", topics=["created", "paid"], pause=0.05)

    def jobs(self, rare: str) -> dict[str, list[str] | dict[str, Any]]:
        orders, small = ([node.mgmt_addr for node in cluster.nodes] for cluster in (self.cluster, self.small))
        self.targets.write_text(json.dumps([{"targets": orders}]))
        certs = self.directory / "certs"
        tls = {"ca_file": str(certs / "ca.pem"), "cert_file": str(certs / "client.pem"), "key_file": str(certs / "client-key.pem")}
        return {
            "orders": orders,
            "small": small,
            "tls": {"scheme": "https", "tls_config": tls, "static_configs": [{"targets": [self.secured.mgmt_addr]}]},
            "rare": [rare],
            "service": [self.settings["mgmt_addr"]],
            "mixed": orders + small,
            "moved": {"file_sd_configs": [{"files": [str(self.targets)], "refresh_interval": "1s"}]},
        }


@pytest.fixture(scope="module")
def watched(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Watched]:
    directory, metrics = tmp_path_factory.mktemp("watched"), full()

    def growing() -> bytes:
        metrics.redelivered("a/b", 1)
        metrics.dead_letter("a/b")
        metrics.dropped("no handler", 1)
        metrics.publish_refused("queue_full", 1)
        metrics.undelivered("a/b", 1)
        metrics.actor_restarts.labels("events").inc()
        return metrics.text()

    with contextlib.ExitStack() as stack:
        watched = Watched(directory, stack.enter_context(Mounts()))
        for node in watched.nodes:
            stack.callback(node.kill)
        watched.start()
        stack.enter_context(watched.worker)
        rare = stack.enter_context(exposing(growing))
        jobs = watched.jobs(rare)
        watched.prometheus = stack.enter_context(Prometheus(directory, jobs, scaled_rules()).running())
        # Otherwise, Prometheus would not notice what the first test changes.
        eventually(lambda: {labels["job"] for labels, _ in watched.prometheus.query("up == 1")} == set(jobs), "Prometheus knows all jobs")
        yield watched


long = [pytest.mark.long, pytest.mark.root, pytest.mark.timeout(400), needs_prometheus, pytest.mark.skipif(bool(REASON), reason=REASON)]
SCENARIOS: dict[str, str] = {}  # alert -> the test in which it fires on real nodes
Fault = Callable[[Watched], Iterator[None]]


def fires(job: str, *alerts: str) -> Callable[[Fault], Callable[[Watched], None]]:
    """Turn a generator into a test.

    It causes a fault, yields until the alerts fire in `job`, and may then check more and repair.
    """

    def made(fault: Fault) -> Callable[[Watched], None]:
        SCENARIOS.update(dict.fromkeys(alerts, fault.__name__))

        def test(watched: Watched) -> None:
            with contextlib.contextmanager(fault)(watched):
                watched.prometheus.wait_seen(job, alerts)

        for mark in long:
            test = mark(test)
        test.__name__, test.__doc__ = fault.__name__, fault.__doc__
        return test

    return made


def test_every_alert_has_a_test_with_real_nodes() -> None:
    assert {rule["alert"] for rule in alerts()} == set(SCENARIOS)


def metric(node: Node, series: str) -> float:
    with urllib.request.urlopen(f"http://{node.mgmt_addr}/metrics", timeout=10) as answer:
        found = re.search(rf"^{re.escape(series)} (\S+)$", answer.read().decode(), re.MULTILINE)
    assert found is not None, series
    return float(found[1])


def is_ready(node: Node) -> bool:
    try:
        return fetch(f"http://{node.mgmt_addr}/readyz")[0] == 200
    except OSError:
        return False


def marked(test: Callable[..., None]) -> Callable[..., None]:
    for mark in long:
        test = mark(test)
    return test


@marked
def test_prometheus_scrapes_a_healthy_cluster_and_no_alert_fires(watched: Watched) -> None:
    prometheus = watched.prometheus
    eventually(
        lambda: len(prometheus.query('count_over_time(up{job=~"orders|small"}[1m]) >= 4')) == 5,
        "all nodes were scraped several times",
        within=60,
    )
    assert prometheus.firing("orders").keys() - SLOW_MACHINE - {"CoterieBackupTooOld"} == set()
    types = prometheus.types()
    expected = {name: kind for name, (kind, _) in {**CONTRACT, **OURS}.items()}
    assert {name: types.get(name) for name in expected} == expected


@pytest.mark.alone  # on a busy machine, further elections would fire an alert
@marked
def test_a_rolling_restart_fires_no_alert(tmp_path: Path) -> None:
    """With the delivered rules, on nodes under load; no alert is left pending either."""
    with process_cluster(tmp_path) as cluster:
        cluster.leader().load("steady", topics=["created"], pause=0.005)
        with Prometheus(tmp_path, {"orders": [node.mgmt_addr for node in cluster.nodes]}, RULES.read_text()).running() as prometheus:
            eventually(lambda: len(prometheus.query("up == 1")) == 3, "all nodes were scraped", within=60)
            for node in cluster.nodes:
                node.stop()
                eventually(lambda: len(prometheus.query("up == 1")) == 2, "Prometheus has noticed the stop", within=30)
                node.start()
                eventually(lambda node=node: is_ready(node), f"{node.name} is ready", within=60)  # type: ignore[misc]
            eventually(lambda: len(prometheus.query("up == 1")) == 3, "all nodes were scraped again", within=60)
            ignored = "|".join(SLOW_MACHINE)
            pending: list[dict[str, str]] = []

            def quiet() -> bool:
                pending[:] = [labels for labels, _ in prometheus.query(f'ALERTS{{alertname!~"{ignored}"}}')]
                return not pending

            with contextlib.suppress(AssertionError):
                eventually(quiet, "no alert is pending", within=60)
            assert pending == []
            assert prometheus.query(f'count_over_time(ALERTS{{alertstate="firing", alertname!~"{ignored}"}}[10m])') == []


@marked
@pytest.mark.parametrize("board", [path.stem for path in DASHBOARDS])
def test_every_dashboard_query_returns_data(watched: Watched, board: str) -> None:
    prometheus = watched.prometheus
    queries = [(panel, query) for name, panel, query in dashboard_queries() if name == board]
    assert queries
    for panel, query in queries:
        asked = filled_in(query, "rare" if metrics_in(query) & RARE else "orders")
        eventually(lambda asked=asked: bool(prometheus.query(asked)), f"{board}: {panel}: {query}", within=30)  # type: ignore[misc]


@fires("small", "CoterieFewVoters", "CoterieTopicsTogether", "CoterieBackupTooOld")
def test_alerts_for_a_single_voter_and_grouped_topics_and_a_missing_backup(watched: Watched) -> Iterator[None]:
    yield
    file = watched.directory / "backup"
    subprocess.run([CLUSTERCTL, "backup", "--addr", watched.alone.mgmt_addr, str(file)], check=True, capture_output=True)
    watched.prometheus.wait_quiet("small", "CoterieBackupTooOld")


@fires("tls", "CoterieCertificateExpires", "CoterieCertificateExpiresSoon")
def test_alerts_for_a_certificate_that_expires_tomorrow(watched: Watched) -> Iterator[None]:
    yield


@fires("tls", "CoterieArchiveBehind")
def test_alert_for_an_archive_whose_disk_is_gone(watched: Watched) -> Iterator[None]:
    unmounted = watched.archive.rename(watched.directory / "unmounted")
    watched.secured.ask("publish", topic="t", data="x")
    yield
    unmounted.rename(watched.archive)
    watched.prometheus.wait_quiet("tls", "CoterieArchiveBehind")


@fires("small", "CoterieArchiveStopped")
def test_alert_for_a_leader_without_the_archive(watched: Watched) -> Iterator[None]:
    yield
    assert "CoterieArchiveStopped" not in watched.prometheus.firing("tls")


@fires("mixed", "CoterieTwoLeaders")
def test_alert_for_two_clusters_under_one_job(watched: Watched) -> Iterator[None]:
    yield
    assert "CoterieTwoLeaders" not in watched.prometheus.firing("orders")


@fires("moved", "CoterieNoTargets")
def test_alert_for_missing_targets(watched: Watched) -> Iterator[None]:
    watched.targets.write_text("[]")
    yield


@fires("service", "CoterieSettingsRefused")
def test_alert_for_a_worker_with_wrong_settings(watched: Watched) -> Iterator[None]:
    with Cluster(**watched.settings, tls_enable=True, tls_cert="missing.pem", tls_key="missing.pem"):
        yield
    watched.prometheus.wait_quiet("service", "CoterieSettingsRefused")


@fires("service", "CoterieSharedMapsNearlyFull")
def test_alert_for_nearly_full_shared_maps(watched: Watched) -> Iterator[None]:
    large = watched.worker.map("large")
    for number in range(54):
        large.put(str(number), "x" * 1_000_000)
    yield
    large.delete("0")
    watched.prometheus.wait_quiet("service", "CoterieSharedMapsNearlyFull")


def enqueue_earlier(worker: Cluster, name: str, seconds: float) -> None:
    """Enqueue as of an earlier time, because the thresholds of the rules are not scaled."""
    worker.ref.ask(request(Enqueue(name, name, b"\x80", time=int((time.time() - seconds) * 1000))))


def clusterctl(watched: Watched, *arguments: str) -> None:
    subprocess.run([CLUSTERCTL, *arguments, "--addr", watched.settings["mgmt_addr"]], check=True, capture_output=True)


@fires(
    "service", "CoterieTasksWithoutWorker", "CoterieTasksWaitLong", "CoterieTasksPaused", "CoterieTasksStandStill", "CoterieLockHeldLong"
)
def test_alerts_for_stuck_tasks_and_an_old_lock(watched: Watched) -> Iterator[None]:
    worker, release = watched.worker, threading.Event()
    worker.task(name="hangs", concurrency=1)(lambda: release.wait(300)).enqueue()
    for name in ("unknown", "hangs", "paused"):
        enqueue_earlier(worker, name, 4000)
    clusterctl(watched, "tasks", "pause", "paused")
    worker.ref.ask(request(Acquire("old", worker.status().answered_by, worker.ref.process, 1, 600.0, time=int(time.time() - 4000) * 1000)))
    try:
        yield
    finally:
        release.set()
    clusterctl(watched, "tasks", "cancel", "--all")
    clusterctl(watched, "locks", "break", "old")
    for alert in ("CoterieTasksWithoutWorker", "CoterieTasksWaitLong", "CoterieTasksPaused", "CoterieLockHeldLong"):
        watched.prometheus.wait_quiet("service", alert)


@fires("service", "CoterieTaskFreezesProcess", "CoterieTasksOverdue", "CoterieTaskSuspects", "CoterieTasksCutOff")
def test_alerts_for_tasks_that_hang_kill_or_outlast_their_processes(watched: Watched) -> Iterator[None]:
    worker = Puppet(watched.worker)
    worker.end(worker.start("freezes"), "hung", cause="frozen")
    worker.work("hangs", overdue=[("old", int(time.time() * 1000))])
    for _ in range(2):
        worker.end(worker.start("long"), "stopped", cause="cut_off")
    for _ in range(2):
        dying = Puppet(watched.worker)
        dying.start("kills")
        dying.die()
    yield
    worker.die()
    clusterctl(watched, "tasks", "cancel", "--all")


@fires("service", "CoterieTasksUndecodable", "CoterieWorkersDisagree", "CoterieResultsDropped")
def test_alerts_for_workers_of_two_versions_and_large_results(watched: Watched) -> Iterator[None]:
    old, new = Puppet(watched.worker), Puppet(watched.worker)
    old.end(old.start("changed"), "postponed", cause="undecodable")
    for puppet, retries in ((old, 1), (new, 2)):
        puppet.work("changed", slots=0, retries=retries)

    @watched.worker.task(keep="5m")
    def renders() -> bytes:
        return bytes(1_000_000)

    for _ in range(ENDED_FIT + 3):
        renders.enqueue()
    yield
    old.die()
    new.die()
    clusterctl(watched, "tasks", "cancel", "--all")


@fires("service", "CoterieJobStandsStill", "CoterieJobFails", "CoterieJobHangs", "CoterieJobWithoutProcess")
def test_alerts_for_jobs_in_trouble(watched: Watched) -> Iterator[None]:
    worker, release = watched.worker, threading.Event()
    worker.job(every="1s", name="fails")(lambda: release.is_set() or 1 / 0)
    worker.job(every="1s", name="hangs")(lambda: release.wait(300))
    node = worker.status().answered_by
    worker.ref.ask(request(RegisterJob("old", node, worker.ref.process, "every 1h", 600.0)))
    worker.ref.ask(request(UnregisterJob("old", node, worker.ref.process)))
    try:
        yield
    finally:
        release.set()
    clusterctl(watched, "jobs", "remove", "old")
    for alert in ("CoterieJobFails", "CoterieJobHangs", "CoterieJobWithoutProcess"):
        watched.prometheus.wait_quiet("service", alert)
    for name in ("fails", "hangs"):
        clusterctl(watched, "jobs", "pause", name)


@fires("service", "CoterieNamedActorStandsStill", "CoterieNamedActorProblem", "CoterieNamedActorFallsBehind")
def test_alerts_for_an_actor_that_hangs(watched: Watched) -> Iterator[None]:
    release = threading.Event()

    class Hangs(pykka.ThreadingActor):
        def on_receive(self, message: int) -> None:
            release.wait(300)

    watched.worker.ref.ask(RegisterHandler(Hangs, name="hangs"))
    watched.worker.actor_named("hangs").tell(1)
    try:
        yield
    finally:
        release.set()
    watched.prometheus.wait_quiet("service", "CoterieNamedActorProblem")


@fires("service", "CoterieNamedActorKeysStuck", "CoterieNamedActorKeysHung", "CoterieNamedActorCallsFail")
def test_alerts_for_keys_that_fail_or_hang(watched: Watched) -> Iterator[None]:
    mended = threading.Event()

    class Cart(ClusterActor[None]):
        def pay(self) -> None:
            assert mended.is_set()

        def wait(self) -> None:
            mended.wait(300)

    def keep_paying() -> None:
        """The scaled rule forgets a failed message after 15 s, so new ones must fail."""
        key = 42
        while not mended.wait(0.4):
            watched.worker.actor_named("cart", Cart, key=key).tell(Cart.pay)
            key += 1

    watched.worker.register(Cart, name="cart", each="key", backoff=0.5, max_backoff=0.5)
    for key in range(42):
        watched.worker.actor_named("cart", Cart, key=key).tell(Cart.wait if key < 12 else Cart.pay)
    customers = threading.Thread(target=keep_paying)
    customers.start()
    try:
        yield
    finally:
        mended.set()
        customers.join()
    watched.prometheus.wait_quiet("service", "CoterieNamedActorProblem")


@fires("service", "CoterieNamedActorAsksUnanswered")
def test_alert_for_an_overloaded_actor(watched: Watched) -> Iterator[None]:
    calm = threading.Event()

    class Price(ClusterActor[None]):
        def quote(self) -> None:
            calm.wait(0.1)

    def keep_asking() -> None:
        while not calm.wait(0.03):
            watched.worker.actor_named("price", Price).using(timeout=2).submit(Price.quote)

    watched.worker.register(Price, name="price")
    customers = threading.Thread(target=keep_asking)
    customers.start()
    try:
        yield
    finally:
        calm.set()
        customers.join()
    watched.prometheus.wait_quiet("service", "CoterieNamedActorAsksUnanswered")


@fires("service", "CoterieTaskQueueNearlyFull", "CoterieTasksFailed", "CoterieTasksDropped")
def test_alerts_for_too_many_tasks(watched: Watched) -> Iterator[None]:
    @watched.worker.task(name="celery:rejects")  # Only the failed messages of Celery are dropped.
    def rejects(data: bytes) -> None:
        raise RejectRecord("never")

    for _ in range(ENDED_FIT + 3):
        rejects.enqueue(bytes(1_000_000))
    eventually(lambda: "failed and dropped" in " ".join(watched.worker.status().warnings), "they have left the backlog", within=120)
    for _ in range(270):
        rejects.using(delay=3600).enqueue(bytes(1_000_000))
    yield
    warnings = " ".join(watched.worker.status().warnings)
    assert "the task queue is 80 % full" in warnings and "'celery:rejects': 3 messages failed and dropped" in warnings
    for action, alert in (("cancel", "CoterieTaskQueueNearlyFull"), ("delete", "CoterieTasksFailed")):
        clusterctl(watched, "tasks", action, "--all")
        watched.prometheus.wait_quiet("service", alert)


@fires("service", "CoterieHandlerEnded")
def test_alert_for_a_handler_that_has_ended(watched: Watched) -> Iterator[None]:
    handler = HandlerActor.start()
    watched.worker.register(handler, name="billing")
    handler.stop()
    watched.worker.publish("orders", b"1")
    yield


@fires("service", "CoterieNodeRestarted")
def test_alert_for_a_killed_node(watched: Watched) -> Iterator[None]:
    kill_node(watched.settings["data_dir"])
    yield


@fires("service", "CoterieDamage")
def test_alert_for_a_damaged_row(watched: Watched) -> Iterator[None]:
    watched.worker.queue("mail").put(b"the first one stays in memory")
    watched.worker.queue("mail").put(b"soon damaged")
    clusterctl(watched, "backup", str(watched.directory / "before-damage"))  # commits the row
    flip_stored(watched.settings["data_dir"], b"soon damaged")
    with pytest.raises(StorageError):
        pytest.fail(f"the read has returned {watched.worker.queue('mail').peek(0, 2)}")
    yield


@fires("service", "CoterieDataLost")
def test_alert_for_a_deleted_data_directory(watched: Watched) -> Iterator[None]:
    delete_in_one_step(watched.settings["data_dir"])
    yield


@fires("orders", "CoterieHandlerStalled", "CoterieTopicBlocked", "CoterieTopicStandsStill", "CoterieDeliveryLag", "GoClusterReplicationLag")
def test_alerts_for_a_handler_that_blocks(watched: Watched) -> Iterator[None]:
    node = watched.cluster.followers()[0]
    node.ask("stall", on=True)
    watched.prometheus.wait_firing("orders", "CoterieHandlerStalled", node.mgmt_addr, deadline=120)
    assert watched.prometheus.firing("orders")["CoterieHandlerStalled"] == {node.mgmt_addr}

    def behind() -> set[str]:
        return {labels["node"] for labels, _ in watched.prometheus.query('go_cluster_repl_lag_per_node{job="orders"} > 200')}

    eventually(lambda: behind() == {node.name}, "the leader's metrics show the lagging node", within=40)
    yield
    node.ask("stall", on=False)
    watched.prometheus.wait_quiet("orders", "CoterieHandlerStalled")


@fires("orders", "CoterieClockSkew")
def test_alert_for_a_clock_that_is_off(watched: Watched) -> Iterator[None]:
    node = watched.cluster.followers()[0]
    node.ask("clock", ahead=600)
    yield
    node.ask("clock", ahead=0)
    watched.prometheus.wait_quiet("orders", "CoterieClockSkew")


@fires("orders", "CoterieHandlerFails", "CoterieDeadLetters")
def test_alerts_for_a_handler_that_raises(watched: Watched) -> Iterator[None]:
    node = watched.cluster.followers()[0]
    node.ask("poison", begins="steady")
    yield
    node.ask("poison", begins="")


@fires("orders", "CoterieLeadershipFlaps", "CoterieEventsMissed")
def test_alerts_for_frequent_changes_of_leader(watched: Watched) -> Iterator[None]:
    stopping = threading.Event()
    for node in watched.cluster.nodes:
        node.ask("ignore-events")

    def move() -> None:
        while not stopping.is_set():
            with contextlib.suppress(CommandFailed):
                watched.cluster.leader().ask("transfer")

    mover = threading.Thread(target=move)
    mover.start()
    try:
        yield
    finally:
        stopping.set()
        mover.join()


@fires("orders", "CoteriePublishesLost")
def test_alert_for_a_lost_publish(watched: Watched) -> Iterator[None]:
    watched.cluster.nodes[0].ask("tell-too-much")
    yield


@fires("orders", "CoterieActorCrashed", "CoterieGossipPacketsDropped")
def test_alerts_for_crashed_actors_and_lost_messages(watched: Watched) -> Iterator[None]:
    node = watched.cluster.nodes[0]
    node.ask("crash")
    host, _, port = str(node.config["mem_bind"]).rpartition(":")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for _ in range(100):
            sock.sendto(b"no gossip", (host, int(port)))
    yield


@fires("orders", "CoterieLogRecordsDropped")
def test_alert_for_a_log_that_blocks(watched: Watched) -> Iterator[None]:
    """Prometheus may miss all scrapes during the flood, so the node goes on losing lines."""
    node = watched.cluster.nodes[0]
    node.ask("block-logs", on=True)
    try:
        node.ask("log", lines=20_000)
        eventually(lambda: node.ask("log", lines=1) and "CoterieLogRecordsDropped" in watched.prometheus.firing("orders"), within=90)
        yield
    finally:
        node.ask("block-logs", on=False)


@fires("small", "CoterieSnapshotFailed")
def test_alert_for_a_failed_backup(watched: Watched) -> Iterator[None]:
    refused = subprocess.run(  # a node outside the quorum has no log to back up
        [CLUSTERCTL, "backup", "--addr", watched.member.mgmt_addr, str(watched.directory / "none")], check=False, capture_output=True
    )
    assert refused.returncode == 1
    yield


@fires("small", "CoterieNoRoomToRebuild")
def test_alert_for_a_member_whose_disk_is_too_small_for_a_rebuild(watched: Watched) -> Iterator[None]:
    """The member keeps less than the others, so it works until it has to be rebuilt."""
    watched.alone.load("large", topics=["created"], size=[20_000, 20_000], count=1500)
    watched.alone.load_done("large", deadline=90)
    yield


@fires("small", "CoterieReplicationGap")
def test_alert_for_a_member_that_was_down_for_longer_than_the_retention(watched: Watched) -> Iterator[None]:
    watched.alone.ask("publish", topic="short", data="first")
    eventually(lambda: "short" in watched.member.deliveries(), "the member's handler has received it", within=30)
    watched.member.kill()
    for number in range(100):
        watched.alone.ask("publish", topic="short", data=str(number))
    watched.member.start()
    yield


@fires("small", "CoterieNodeDown", "GoClusterNoSubscribers")
def test_alerts_for_a_stopped_member(watched: Watched) -> Iterator[None]:
    watched.member.kill()
    yield
    assert watched.member.mgmt_addr in watched.prometheus.firing("small")["CoterieNodeDown"]


@fires("small", "CoterieMapNearlyFull")
def test_alert_for_a_nearly_full_map(watched: Watched) -> Iterator[None]:
    watched.alone.load_done("small", stop=True)
    assert watched.alone.ask("fill-map", share=0.93, wait=60) < 1
    yield


@fires("small", "CoterieFsyncSlow", "CoterieCommitSlow")
def test_alerts_for_a_slow_disk(watched: Watched) -> Iterator[None]:
    stopping = threading.Event()
    watched.alone.load("slow", topics=["created"], in_flight=1)

    def slow() -> None:
        while not stopping.is_set():
            watched.disk.freeze()
            stopping.wait(0.8)
            watched.disk.thaw()

    brake = threading.Thread(target=slow)
    brake.start()
    try:
        yield
    finally:
        stopping.set()
        brake.join()


@fires("small", "CoterieDiskStalled", "CoterieActorStalled", "CoterieNodeUnfit")
def test_alerts_for_a_hanging_disk(watched: Watched) -> Iterator[None]:
    watched.disk.freeze()
    try:
        yield
    finally:
        watched.disk.thaw()
    watched.prometheus.wait_quiet("small", "CoterieDiskStalled")
    watched.alone.load_done("slow", stop=True)


@fires("small", "CoterieDiskNearlyFull", "CoterieDiskFull")
def test_alerts_for_a_full_disk(watched: Watched) -> Iterator[None]:
    ballast = str(watched.disk.path / "ballast")
    free = int(watched.mounts.run("df", "--output=avail", "-B1", str(watched.disk.path)).split()[-1])
    watched.mounts.run("fallocate", "-l", str(free - (8 << 20)), ballast)
    yield
    watched.mounts.run("rm", ballast)
    watched.prometheus.wait_quiet("small", "CoterieDiskFull")


@fires("small", "CoterieNodeFailed")
def test_alert_for_a_failed_disk(watched: Watched) -> Iterator[None]:
    watched.disk.fail()
    with pytest.raises(CommandFailed):
        watched.alone.ask("publish", topic="t", data="x")
    yield


@fires("orders", "CoterieVoterDown", "CoteriePeerBehind")
def test_alerts_for_a_stopped_voter(watched: Watched) -> Iterator[None]:
    """The new leader does not know how much of the log the stopped voter has."""
    gone, stays = watched.cluster.followers()
    eventually(lambda: metric(stays, "coterie_raft_last_index") > 10_000, "the log is long", within=200)
    gone.kill()
    watched.prometheus.wait_firing("orders", "CoterieNodeDown", gone.mgmt_addr)
    # on every node that could lead
    watched.prometheus.wait_firing("orders", "CoterieVoterDown", *(node.mgmt_addr for node in watched.cluster.others()))
    assert not watched.prometheus.firing("orders").keys() & {"CoterieNoLeader", "CoterieNoQuorum", "GoClusterNoSubscribers"}
    watched.cluster.leader().ask("transfer", id=stays.name)
    yield


@fires("orders", "CoterieNoLeader", "CoterieNoQuorum", "CoterieLeaderUnknown", "CoterieGossipUnhealthy", "CoterieNodeSilent")
def test_alerts_for_a_lost_quorum(watched: Watched) -> Iterator[None]:
    (gone,) = watched.cluster.followers()
    gone.signal(signal.SIGSTOP)
    yield
    (left,) = watched.cluster.others(gone)
    assert left.mgmt_addr in watched.prometheus.firing("orders")["CoterieLeaderUnknown"]
    assert "CoterieNoLeader" not in watched.prometheus.firing("tls")
