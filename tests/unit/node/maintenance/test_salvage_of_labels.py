"""The check finds a damaged index of labels, and a salvage builds it again."""

from __future__ import annotations

import pytest

from coterie.node.maintenance.check import inspect
from coterie.node.maintenance.salvage.losses import Loss
from coterie.proto.formats import NEWEST_FORMAT
from coterie.state.durable.commands import BEGIN_FORMAT, RegisterActor
from coterie.state.durable.key_tables import HEADS
from coterie.state.durable.repairs import ImportedKey, ImportKeys
from coterie.state.durable.shown import Shown
from coterie.state.durable.shown_values import LABELS, SHOWN
from tests.support.cores.salvaging import History, salvaged, state_in
from tests.support.cores.stored import change, rows

pytestmark = pytest.mark.usefixtures("forked_readers")
PAID = {"status": "paid"}


class Showing(History):
    def before_commit(self):
        shown = {key: Shown(b"1", labels=PAID) for key in ("first", "second")}
        self.do(BEGIN_FORMAT[NEWEST_FORMAT](), RegisterActor("order", keyed=True))
        self.do(ImportKeys("order", [ImportedKey(key, None) for key in shown], shown=shown))


def damage_in(path):
    return [finding.what for finding in inspect(path).findings if finding.damage]


@pytest.mark.parametrize("kind", [HEADS, LABELS, SHOWN], ids=lambda kind: kind.letter.decode())
def test_only_a_lost_shown_value_takes_its_key_out_of_the_index(tmp_path, kind):
    path = Showing().store(tmp_path / "n1")
    assert damage_in(path) == []
    (row,) = [key for key, value in rows(path, "buffer", "rows 0") if key.startswith(kind.letter) and b"first" in value]
    change(path, "buffer", "rows 0", row, None)
    assert any(f"refers to a missing row of the table {kind.letter.decode()!r}" in each for each in damage_in(path))
    new, losses = salvaged(path)
    assert damage_in(new) == []
    assert losses == ([Loss("shown values", "order", "", "rows are lost: 1")] if kind is SHOWN else [])
    left = ["second"] if kind is SHOWN else ["first", "second"]
    with state_in(new) as state:
        keys = state.actors.keyed["order"]
        assert (keys.shown.find(PAID, "", "", 10)[0], [head.key for head in keys.rows.heads]) == (left, left)
