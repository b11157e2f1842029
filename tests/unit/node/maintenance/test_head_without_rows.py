"""Up to 0.10.0, a large commit that was cut off left a head that names no rows."""

from __future__ import annotations

from contextlib import closing

import pytest

from coterie.actors.buffer.contract import BufferWrite, NewState
from coterie.actors.buffer.format import KEY_SHARED, pack_state, unpack_state
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.data_dir import read_node
from coterie.actors.disk.lmdb_format import META, seal, unseal
from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.losses import Unsalvageable
from coterie.proto.command import STATE_TOPIC
from tests.support.cores.salvaging import History, contents, salvaged, state_in
from tests.support.cores.stored import change, rows

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]


def cut_off(history, tmp_path):
    path = history.store(tmp_path / "n1")
    head = unpack_state(unseal(KEY_SHARED, dict(rows(path, "buffer", META))[KEY_SHARED]))
    change(path, "buffer", META, KEY_SHARED, seal(KEY_SHARED, pack_state(head)))
    return path


def test_the_rows_stay_until_a_new_state_needs_their_place(tmp_path):
    path = cut_off(History(), tmp_path)
    before = rows(path, "buffer", "rows 0")
    with closing(LmdbBuffer.open(path / "buffer", read_node(path)[0])) as buffer:
        buffer.write(BufferWrite(cursors={"orders": 2}))
        buffer.delete_unused_rows()
    assert rows(path, "buffer", "rows 0") == before
    with closing(LmdbBuffer.open(path / "buffer", read_node(path)[0])) as buffer:
        buffer.new_storage()
    assert rows(path, "buffer", "rows 0") == []


def test_the_blocks_of_a_commit_that_was_cut_off_are_no_damage(tmp_path):
    def blocks():
        yield from [b"block"] * 9
        raise KeyboardInterrupt

    path = History().store(tmp_path / "n1")
    with closing(LmdbBuffer.open(path / "buffer", read_node(path)[0])) as buffer, pytest.raises(KeyboardInterrupt):
        head = buffer.state_head(STATE_TOPIC)
        new = NewState(head._replace(index=head.index + 1, blocks=12), blocks(), buffer.open_storage(head.index))
        buffer.write(BufferWrite(states={STATE_TOPIC: new}))
    assert len(rows(path, "buffer", "shared")) > head.blocks
    assert [finding for finding in inspect(path).findings if finding.damage] == []


def test_a_check_reports_it(tmp_path):
    findings = inspect(cut_off(History(), tmp_path)).findings
    assert ["names no rows" in str(finding) for finding in findings if finding.damage] == [True]


def test_a_salvage_adopts_the_complete_table_and_not_an_unfinished_copy(tmp_path):
    history = History()
    path = cut_off(history, tmp_path)
    for row in rows(path, "buffer", "rows 0")[:5]:
        change(path, "buffer", "rows 1", *row)
    new, losses = salvaged(path)
    with state_in(new) as state:
        assert contents(state) == contents(history.state) and not losses


@pytest.mark.parametrize("swept", [1, None])
def test_a_salvage_refuses_rows_that_a_start_has_begun_to_delete(tmp_path, swept):
    path = cut_off(History(), tmp_path)
    for key, _ in rows(path, "buffer", "rows 0")[:swept]:
        change(path, "buffer", "rows 0", key, None)
    with pytest.raises(Unsalvageable, match="names no rows"):
        salvaged(path)
