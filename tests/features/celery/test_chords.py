"""How long the cluster keeps an open chord. These tests need no node."""

import pytest
from celery import Celery

from coterie import Cluster, adapters, stores
from coterie.celery import chords

DAY = 86_400


@pytest.mark.parametrize(
    ("settings", "while_open", "when_closed"),
    [
        ({"result_expires": 60}, None, DAY),
        ({"result_expires": 7 * DAY}, None, 7 * DAY),
        ({"result_expires": None}, None, DAY),
        ({"result_chord_expires": 60}, 60, DAY),
    ],
)
def test_an_open_chord_expires_only_by_its_own_setting(monkeypatch, settings, while_open, when_closed):
    written = []
    monkeypatch.setitem(adapters._clusters, "given", Cluster.from_env())
    monkeypatch.setattr(stores.Store, "_apply", lambda _, command: written.append(command))
    app = Celery(backend="coterie://", set_as_current=False)
    app.conf.update(settings)
    app.backend.set_chord_size("header", 2)
    chords.Chord(app.backend, "header").forget()
    assert [command.ttl for command in written] == [while_open, when_closed]
