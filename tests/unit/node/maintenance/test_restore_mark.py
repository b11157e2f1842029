"""The mark of a restored directory recognizes later lineages, and keeps a refusal."""

import errno

import pytest

from coterie.node.maintenance import restore_mark
from coterie.node.maintenance.restore_mark import UNREADABLE, RestoreMark

OLD, BEFORE, AFTER = (f"20270103T{time}Z-5f1c09aa-3b7e21" for time in ("080000", "085959", "090001"))
NINE = "20270103T090000Z"


def test_in_the_restored_archive_each_new_lineage_counts_whatever_its_clock_says():
    assert RestoreMark(NINE, (OLD, AFTER)).later([OLD, BEFORE, AFTER]) == [BEFORE]


@pytest.mark.parametrize("known", [(), ("20270101T000000Z-00000000-000000",)], ids=["a backup", "a deleted lineage"])
def test_in_another_archive_the_time_decides(known):
    assert RestoreMark(NINE, known).later([OLD, BEFORE, AFTER]) == [AFTER]


def test_a_refusal_lasts_even_on_a_full_disk(tmp_path, monkeypatch):
    def write_durably(path, data):
        raise OSError(errno.ENOSPC, "No space left on device")

    (mark := RestoreMark(NINE)).write(tmp_path)
    assert RestoreMark.read(tmp_path) == mark
    monkeypatch.setattr(restore_mark, "write_durably", write_durably)
    mark.refuse(tmp_path, "n1 has another cluster")
    assert RestoreMark.read(tmp_path).refusal == UNREADABLE
