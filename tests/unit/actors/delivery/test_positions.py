"""The positions of other nodes' handlers, which each node stores."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.actors.delivery.positions import COMPACT_FROM, KeptPositions
from coterie.actors.errors import StorageError


@pytest.mark.parametrize("on_disk", [True, False])
def test_latest_position_of_each_topic_is_kept(tmp_path: Path, on_disk: bool) -> None:
    kept = KeptPositions(tmp_path / "positions.jsonl" if on_disk else None)
    assert kept.of("n3") is None
    assert kept.keep("n3", {"orders": 5, "mails": 2}), "n3 must send all its topics"
    assert not kept.keep("n3", {"orders": 9})
    assert kept.keep("n4", {"orders": 1})
    assert kept.of("n3") == {"orders": 9, "mails": 2}


def test_truncated_line_loses_only_itself(tmp_path: Path) -> None:
    path = tmp_path / "positions.jsonl"
    KeptPositions(path).keep("n3", {"orders": 5})
    with path.open("ab") as file:
        file.write(b'\n{"node":"n3","curs')
    after = KeptPositions(path)
    assert not after.keep("n3", {"mails": 7})
    assert KeptPositions(path).of("n3") == {"orders": 5, "mails": 7}


def test_file_is_compacted(tmp_path: Path) -> None:
    path = tmp_path / "positions.jsonl"
    kept = KeptPositions(path)
    for number in range(200):
        kept.keep("n3", {f"{topic}{'.' * 100}": number for topic in range(100)})
    assert path.stat().st_size < COMPACT_FROM * 1.1
    assert set((kept.of("n3") or {}).values()) == {199}


def test_failed_write_raises_storage_error(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="No such file"):
        KeptPositions(tmp_path / "gone" / "positions.jsonl").keep("n3", {"orders": 5})


def test_positions_beyond_the_stored_records_are_reduced() -> None:
    """Such positions may belong to a lost history with the same numbers."""
    kept = KeptPositions(None)
    kept.keep("n3", {"orders": 50, "gone": 3})
    assert kept.answer("n3", {"orders": 40, "mails": 9}, ends=True) == ({"orders": 40, "gone": 1}, True)
    assert kept.answer("n9", {"orders": 40}, ends=True) == ({"orders": 40}, False)
    assert kept.answer("n9", {"orders": 40}, ends=False) == ({}, False)
