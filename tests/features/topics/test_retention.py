"""Deleting topics and lowering retention on a running cluster frees space."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from coterie import cli
from coterie.actors.messages import TopicStatus
from coterie.testing import LocalCluster, LocalNode


def topic(node: LocalNode, name: str) -> TopicStatus:
    return next(row for row in node.status(local=True).topics if row.topic == name)


def clusterctl(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, object]:
    with pytest.raises(SystemExit) as ended:
        cli.main(arguments)
    captured = capsys.readouterr()
    assert not ended.value.code, captured.err
    return dict(json.loads(captured.out))


@pytest.mark.parametrize("proto", ["http", pytest.param("grpc", marks=pytest.mark.long)])
def test_deleting_a_topic_frees_space_for_new_records_on_every_node(tmp_path: Path, capsys: pytest.CaptureFixture[str], proto: str) -> None:
    with LocalCluster(directory=tmp_path, retain_topics="metrics: records=5") as cluster:

        def fill(name: str, count: int) -> None:
            for _ in range(count):
                cluster.publish(name, b"x" * 500_000)

        def until(name: str, records: int) -> None:
            cluster.wait_until(lambda: all(row.seq - row.retained_from + 1 == records for row in rows(name)))

        def rows(name: str) -> list[TopicStatus]:
            return [topic(node, name) for node in cluster.nodes.values()]

        fill("logs", 20)
        until("logs", 20)
        where = ("--addr", cluster.followers[0].ref.addresses()[proto], "--mgmt-proto", proto)
        before = (tmp_path / "n1" / "buffer" / "data.mdb").stat().st_size
        assert clusterctl(capsys, "topics", "delete", "logs", *where) == {"accepted": True}
        until("logs", 0)
        fill("logs", 18)
        until("logs", 18)
        assert topic(cluster.leader, "logs").seq == 38, "the sequence continues"
        assert (tmp_path / "n1" / "buffer" / "data.mdb").stat().st_size < 1.3 * before

        assert clusterctl(capsys, "topics", "retain", "l*", "--bytes", "2000000", *where) == {"accepted": True}
        until("logs", 3)
        fill("metrics", 7)
        until("metrics", 5)
        assert clusterctl(capsys, "topics", "retain", "*", "--records", "2", *where) == {"accepted": True}
        until("metrics", 2)
        follower = cluster.followers[0].name
        cluster.stop(follower)
        cluster.restart(follower)
        until("metrics", 2)
        fill("metrics", 3)
        until("metrics", 2)
