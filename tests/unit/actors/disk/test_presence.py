"""Which changes of paths lose a node's files, and what the file `running` tells."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.actors.disk.presence import OpenFiles, RunningFile


def test_a_link_may_vanish_but_not_lead_to_another_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("data", "other"):
        (tmp_path / name).touch()
    link = tmp_path / "link"
    link.symlink_to("data")
    monkeypatch.chdir(tmp_path)
    files = OpenFiles([Path("link")])
    monkeypatch.chdir("/")
    link.unlink()
    assert files.loss() == ""
    link.symlink_to("other")
    assert files.loss() == f"{link} was replaced"


@pytest.mark.parametrize(
    ("content", "ending"),
    [
        (b"12\n12 -11\n", "process 12 was killed by SIGSEGV"),
        (b"12\n12 -40\n", "process 12 was killed by signal 40"),
        (b"12\n12 1\n", "process 12 ended with exit code 1"),
        (b"12\n7 -9\n", "process 12 ended without stopping"),
        (b"", "process ended without stopping"),
        (b"\0\xff\n\n", "process ended without stopping"),
    ],
)
def test_the_file_tells_how_the_last_node_ended(tmp_path: Path, content: bytes, ending: str) -> None:
    (tmp_path / "running").write_bytes(content)
    running = RunningFile(tmp_path)
    assert running.create().startswith(ending)
    running.remove()
    running.note_exit(12, -9)  # after the node has stopped
    assert running.create() == ""
