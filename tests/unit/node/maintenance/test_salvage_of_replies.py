"""`check` and `recover` cover the replies with and without a `message_id`."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie.node.maintenance.check import inspect
from coterie.proto.formats import FORMAT_12
from coterie.state.durable.commands import BEGIN_FORMAT
from tests.support.cores.salvaging import History, damage, salvaged, state_in

pytestmark = [pytest.mark.ci, pytest.mark.usefixtures("forked_readers")]


class Upgraded(History):
    """It has replies in both tables."""

    def before_commit(self) -> None:
        self.send_outbox()
        self.do(BEGIN_FORMAT[FORMAT_12]())
        self.checkpoint(b'{"total":111}', 3)


def test_intact_replies_outlast_a_salvage(tmp_path: Path) -> None:
    history = Upgraded()
    new, losses = salvaged(history.store(tmp_path / "n1"))
    with state_in(new) as state:
        assert (len(state.actors.receipts.replies), len(state.actors.receipts.plain)) == (2, 1)
        assert (state.digest(), losses) == (history.state.digest(), [])


@pytest.mark.parametrize("table", [b"R", b"P"])
def test_a_salvage_reports_a_lost_reply(tmp_path: Path, table: bytes) -> None:
    path = Upgraded().store(tmp_path / "n1")
    damage(path, table)
    assert inspect(path).damage
    assert [loss[-1] for loss in salvaged(path)[1]] == ["stored replies of actors are lost: 1"]
