"""Trouble on any node reaches the log, the metrics and the leader's status."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import socket
import threading
from collections.abc import Callable
from pathlib import Path

import attrs
import pytest

from coterie import Cluster, HandlerActor, StorageError
from coterie.actors.management.requests import status_document
from coterie.cli.cluster import topics_document
from coterie.cli.output import OK, status_code
from coterie.cli.tables import topics_view
from coterie.node import status as status_module
from coterie.testing import LocalCluster
from tests.support.http import fetch
from tests.support.monitoring import metric, warned
from tests.support.processes.nodes import node_of, process_cluster
from tests.support.processes.services import ALONE, Service, delete_in_one_step, kill_node, running_node
from tests.support.waiting import eventually


def problem(cluster: Cluster, kind: str) -> float:
    return metric(cluster.ref.addresses()["http"], f'coterie_problem{{kind="{kind}"}}')


def logged(caplog: pytest.LogCaptureFixture, words: str) -> bool:
    return any(words in record.getMessage() and record.levelname != "INFO" for record in caplog.records)


# -- a killed node -----------------------------------------------------------------------------------------------------------------


def test_the_node_after_a_killed_one_names_the_signal(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    with Cluster(data_dir=directory, **ALONE) as cluster:
        assert cluster.publish("t", b"1").seq == 1
        assert problem(cluster, "killed") == 0
        pid = kill_node(directory)
        assert cluster.publish("t", b"2", message_id="a", timeout=60).seq == 2
        (notice,) = cluster.status().notices
        assert f"n1 has restarted because its process {pid} was killed by SIGKILL" in notice
        assert warned(cluster, "has restarted") == []
        assert problem(cluster, "killed") == 1
        assert status_code(json.loads(fetch(f"http://{cluster.ref.addresses()['http']}/status")[1])) == OK, "the node is back"
        eventually(lambda: logged(caplog, f"{pid} was killed by SIGKILL"))


@pytest.mark.usefixtures("forked_nodes")
def test_a_crash_is_reported_although_the_whole_service_ended_and_a_stop_is_not(directory: Path, services: Callable[..., Service]) -> None:
    worker = services(linger=600.0)
    worker("cluster.start() and 0")
    pid = running_node(directory)
    worker.kill()
    os.kill(pid, signal.SIGABRT)
    eventually(lambda: not node_of(directory))
    worker = services()
    (notice,) = worker("cluster.status().notices")
    assert "process crashed (Fatal Python error: Aborted); a check of its files found no damage" in notice and "memory" not in notice
    assert "Fatal Python error: Aborted" in (directory / "node.log").read_text()
    worker("cluster.stop()")
    assert worker("cluster.start().publish('t', b'1') and cluster.status().warnings + cluster.status().notices") == ()


# -- a lost data directory ---------------------------------------------------------------------------------------------------------


def replace_with_copy(directory: Path) -> None:
    shutil.copytree(directory, f"{directory}.copy", ignore=shutil.ignore_patterns("node.sock", "*.tmp"))
    directory.rename(f"{directory}.old")
    Path(f"{directory}.copy").rename(directory)


@pytest.mark.usefixtures("forked_nodes")
@pytest.mark.parametrize("lose", [delete_in_one_step, replace_with_copy, lambda directory: delete_in_one_step(directory / "buffer")])
def test_a_node_that_lost_its_files_refuses_writes_and_does_not_begin_again_empty(
    directory: Path, lose: Callable[[Path], object], caplog: pytest.LogCaptureFixture
) -> None:
    with Cluster(data_dir=directory, **ALONE) as cluster:
        cluster.map("flags").put("before", 1)
        lose(directory)
        eventually(lambda: warned(cluster, "while the node n1 was running, so it can't keep any write"))
        assert not cluster.status().healthy and problem(cluster, "data_lost") == 1
        with pytest.raises(StorageError, match="Put the directory back"):
            cluster.map("flags").put("after", 1)
        with pytest.raises(StorageError, match="Put the directory back"):
            cluster.publish("t", b"after")
        eventually(lambda: logged(caplog, "can't keep any write"))


@pytest.mark.usefixtures("forked_nodes")
def test_a_directory_that_is_put_back_serves_again_after_a_signal(directory: Path) -> None:
    with Cluster(data_dir=directory, **ALONE) as cluster:
        cluster.map("flags").put("before", 1)
        pid, moved = running_node(directory), directory.rename(f"{directory}.moved")
        eventually(lambda: warned(cluster, f"restart the node (process {pid})"))
        moved.rename(directory)
        os.kill(pid, signal.SIGTERM)
        eventually(lambda: node_of(directory) not in (0, pid))
        assert cluster.map("flags").get("before") == 1


@pytest.mark.parametrize("victim", ["follower", "leader"])
def test_the_leader_says_why_a_member_has_failed(tmp_path: Path, victim: str) -> None:
    with LocalCluster(3, directory=tmp_path) as cluster:
        lost = cluster.leader if victim == "leader" else cluster.followers[0]
        others = [node for node in cluster.nodes.values() if node is not lost]
        delete_in_one_step(lost.config.data_dir)
        for node in others:
            (text,) = eventually(lambda node=node: warned(node, f"{lost.name} reports: this node has failed"))
            assert "was deleted or moved" in text
        assert others[0].publish("t", b"1").seq == 1


def test_a_member_whose_directory_was_emptied_leaves_it_empty_and_catches_up_after_a_restart(tmp_path: Path) -> None:
    with LocalCluster(3, directory=tmp_path) as cluster:
        cluster.map("flags").put("before", 1)
        lost = cluster.followers[0]
        directory = Path(lost.config.data_dir)
        directory.rename(tmp_path / "gone")
        eventually(lambda: warned(cluster.leader, f"{lost.name} reports: this node has failed"))
        directory.mkdir()
        cluster.publish("t", b"1")
        other = next(node for node in cluster.followers if node is not lost)
        eventually(lambda: other.delivered("t"))
        cluster.stop(other)  # it sends its position to the other nodes
        cluster.stop(lost)
        assert list(directory.iterdir()) == []
        cluster.restart(other.name)
        assert cluster.restart(lost.name).map("flags").get("before") == 1
        eventually(lambda: not warned(cluster.leader, "has failed"))


# -- a handler that has ended ------------------------------------------------------------------------------------------------------


class Billing(HandlerActor):
    handler_name = "billing"

    def __init__(self, billed: list[bytes]) -> None:
        super().__init__()
        self.billed = billed

    def handle_sync(self, topic: str, data: bytes) -> None:
        self.billed.append(data)


def end_billing(node: Cluster) -> None:
    billing = Billing.start([])
    node.register(billing)
    billing.stop()
    node.publish("orders", b"1")


@pytest.fixture
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status_module, "REPEAT", 0.05)
    monkeypatch.setattr("coterie.node.metrics_updater.REFRESH", 0.05)


@pytest.mark.usefixtures("frequent_checks")
def test_every_node_shows_once_that_a_handler_has_ended_on_a_follower(caplog: pytest.LogCaptureFixture) -> None:
    with LocalCluster(3) as cluster:
        follower, other = cluster.followers
        words = f"the handler 'billing' has ended on {follower.name}"
        end_billing(follower)
        for node in (cluster.leader, follower, other):
            assert len(eventually(lambda node=node: warned(node, words))) == 1
        eventually(lambda: problem(follower, "handler_ended") == 1 and logged(caplog, words))
        cluster.leader.transfer(other.name)
        eventually(lambda: other.status(local=True).role == "leader" and warned(other, f"{follower.name} reports: {words}"))
        follower.register(billing := Billing.start([]))
        eventually(lambda: not warned(other, words) and problem(follower, "handler_ended") == 0)
    billing.stop()


@pytest.mark.usefixtures("frequent_checks")
def test_a_handler_that_stays_away_is_forgotten_and_continues_if_it_returns(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("coterie.actors.delivery.consumer.HANDLER_PATIENCE", 0.1)
    with Cluster(**ALONE) as cluster:
        end_billing(cluster)
        eventually(lambda: logged(caplog, "the handler 'billing' has not returned"))
        cluster.publish("orders", b"2")
        assert cluster.status().warnings == ()
        address = cluster.ref.addresses()["http"]
        eventually(lambda: 'what="handlers_forgotten"} 1.0' in fetch(f"http://{address}/metrics")[1])
        assert not re.search(r"^coterie_delivery_lag\S* [1-9]", fetch(f"http://{address}/metrics")[1], re.MULTILINE)
        billed: list[bytes] = []
        cluster.register(billing := Billing.start(billed))
        eventually(lambda: billed == [b"1", b"2"])
    billing.stop()


# -- full maps ---------------------------------------------------------------------------------------------------------------------


def test_the_status_warns_while_the_maps_have_four_fifths_of_their_limit(directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    with Cluster(data_dir=directory, **ALONE) as cluster:
        large, address = cluster.map("large"), cluster.ref.addresses()["http"]
        for number in range(53):
            large.put(str(number), "x" * 1_000_000)
        assert cluster.status().warnings == ()
        large.put("last", "x" * 1_000_000)
        assert len(warned(cluster, "the maps are 80 % full")) == 1 and problem(cluster, "maps_nearly_full") == 1
        assert 54_000_000 < metric(address, "coterie_maps_bytes") < 54_010_000
        assert metric(address, "coterie_maps_limit_bytes") == 64 << 20
        eventually(lambda: logged(caplog, "the maps are 80 % full"))
        large.delete("last")
        assert cluster.status().warnings == () and problem(cluster, "maps_nearly_full") == 0


# -- a slow node -------------------------------------------------------------------------------------------------------------------


def test_a_status_without_its_topics_says_so(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    with Cluster(**ALONE) as cluster:
        cluster.publish("t", b"1")
        buffer, go_on = cluster.ref.actor._components.replication._buffer, threading.Event()
        state = buffer.state
        with monkeypatch.context() as slow:
            slow.setattr(status_module, "LOCAL_PATIENCE", 0.2)
            slow.setattr(buffer, "state", lambda topic: go_on.wait(30) and state(topic))
            status = cluster.status()
            go_on.set()
        assert status.topics == ()
        assert [text for text in status.warnings if text.startswith("this status is incomplete: n1") and "topics" in text]
        shown = topics_view(topics_document(status_document(status)))
        assert str(shown).startswith("this status is incomplete"), "and not that nothing was published"
        assert metric(cluster.ref.addresses()["http"], "coterie_incomplete_statuses_total") == 1
        eventually(lambda: logged(caplog, "this status is incomplete"))
        eventually(lambda: "t" in [topic.topic for topic in cluster.status().topics] and not warned(cluster, "incomplete"))


# -- settings that can't start a node ----------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("forked_nodes")
@pytest.mark.parametrize("mistake", ["a missing file", "a port in use"])
def test_the_node_keeps_its_settings_if_the_new_ones_cannot_work(directory: Path, services: Callable[..., Service], mistake: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        files = {"tls_enable": True, "tls_cert": f"{directory}.missing", "tls_key": f"{directory}.missing"}
        bad, cause = (
            (files, "tls_cert") if mistake == "a missing file" else ({"raft_addr": f"127.0.0.1:{taken.getsockname()[1]}"}, "raft_addr")
        )
        old = services()
        assert old("cluster.publish('t', b'1').seq") == 1
        node, address = running_node(directory), old("cluster.ref.addresses()['http']")
        new = services(**bad)
        new("cluster.start() and 0")
        assert [text for text in new("cluster.status().warnings") if "n1 keeps its old settings" in text and cause in text]
        assert metric(address, 'coterie_problem{kind="settings_refused"}') == 1
        old("cluster.stop()")
        assert new("cluster.publish('t', b'2').seq") == 2

        corrected = services()
        corrected("cluster.start() and 0")
        new("cluster.stop()")
        eventually(lambda: corrected("cluster.status().warnings") == ())
        assert metric(address, 'coterie_problem{kind="settings_refused"}') == 0
        assert node_of(directory) == node


@pytest.mark.usefixtures("forked_nodes")
def test_a_worker_starts_the_node_with_the_old_settings_if_its_own_fail(directory: Path, services: Callable[..., Service]) -> None:
    """Only a start shows that a directory can't be a buffer."""
    occupied = directory.with_name("occupied")
    occupied.mkdir(mode=0o700)
    (occupied / "photo.jpg").touch()
    old = services()
    assert old("cluster.publish('t', b'1').seq") == 1
    node = running_node(directory)
    new = services(repl_buffer_dir=str(occupied))
    new("cluster.start() and 0")
    old("cluster.stop()")
    eventually(lambda: node_of(directory) not in (0, node))
    assert new("cluster.publish('t', b'2', timeout=60).seq") == 2
    assert [text for text in new("cluster.status().warnings") if "n1 keeps its old settings" in text and "photo.jpg" in text]
    kill_node(directory)
    assert new("cluster.publish('t', b'3', message_id='a', timeout=60).seq") == 3


# -- clocks, and what a deploy waits for -------------------------------------------------------------------------------------------


def test_the_status_and_a_metric_name_the_leader_whose_clock_is_off(tmp_path: Path) -> None:
    with process_cluster(tmp_path) as cluster:
        leader = cluster.leader()
        leader.ask("clock", ahead=600)

        def warnings() -> str:
            return " ".join(json.loads(fetch(f"http://{leader.mgmt_addr}/status")[1])["Warnings"] or ())

        eventually(lambda: re.search(rf"the clock of {leader.name} is (599|600|601) s ahead, compared", warnings()), within=90)
        assert 598 < metric(cluster.leader().mgmt_addr, f'coterie_clock_offset_seconds{{member="{leader.name}"}}') < 602


def hide_the_leader_when_a_status_begins(monkeypatch: pytest.MonkeyPatch) -> None:
    answer = status_module.StatusReporter.answer

    def answer_before_the_news(reporter, message, reply):
        observed, current = reporter._observed, reporter._observed.topology
        observed.topology = attrs.evolve(current, leader_id="")
        answer(reporter, message, reply)
        observed.topology = current

    monkeypatch.setattr(status_module.StatusReporter, "answer", answer_before_the_news)


def test_a_status_that_begins_just_before_an_election_ends_comes_from_the_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower's own view would not show that the old leader is dead."""
    with LocalCluster(3) as nodes:
        hide_the_leader_when_a_status_begins(monkeypatch)
        eventually(lambda: len({node.status().answered_by for node in nodes.nodes.values()}) == 1, "all give the leader's status")


def test_such_a_status_waits_for_the_leader_only_within_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    waits = []
    ask_leader = status_module.StatusReporter._ask_leader

    def note_the_wait(reporter, leader, patience, reply):
        waits.append(patience)
        ask_leader(reporter, leader, patience, reply)

    with LocalCluster(3) as nodes:
        hide_the_leader_when_a_status_begins(monkeypatch)
        monkeypatch.setattr(status_module.StatusReporter, "_ask_leader", note_the_wait)
        eventually(lambda: [node.status(timeout=1.5) for node in nodes.nodes.values()] and waits, "a follower asks the leader")
    assert 0 < min(waits) <= max(waits) <= 1.5
