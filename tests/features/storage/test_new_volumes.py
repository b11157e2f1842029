"""A volume is new even if its platform has put files there."""

from __future__ import annotations

from pathlib import Path

from coterie import Cluster
from tests.support.processes.services import ALONE


def test_a_node_starts_beside_the_files_of_its_platform_and_leaves_them_alone(tmp_path: Path) -> None:
    data, buffer = tmp_path / "data", tmp_path / "buffer"
    for volume in (data, buffer):
        for folder in (".snapshot", "lost+found", "@eaDir"):
            (volume / folder).mkdir(parents=True)
        (volume / ".gitkeep").write_text("kept")
    for expected in (1, 2):
        with Cluster(**ALONE, data_dir=data, repl_buffer_dir=buffer) as cluster:
            assert cluster.publish("orders", b"").seq == expected
    assert [(volume / ".gitkeep").read_text() for volume in (data, buffer)] == ["kept", "kept"]


def test_an_empty_repl_buffer_dir_never_replaces_the_buffer_of_a_node(tmp_path: Path) -> None:
    data = tmp_path / "data"
    buffer = tmp_path / "buffer"

    def publish(where: Path | str) -> int:
        with Cluster(**ALONE, data_dir=data, repl_buffer_dir=where, isolation="thread") as cluster:
            return cluster.publish("orders", b"").seq

    assert [publish(""), publish(buffer)] == [1, 2]
    assert not buffer.exists(), "only a log that was never compacted could fill it"
    (data / "buffer").rename(buffer)
    assert publish(buffer) == 3
    assert not (data / "buffer").exists()
