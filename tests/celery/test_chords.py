"""How long the cluster keeps an open chord. These tests need no node."""

import pytest
from celery import Celery

from coterie import Cluster, stores
from coterie.celery import process

DAY = 86_400


@pytest.mark.parametrize(("expires", "ttl"), [(60, DAY), (7 * DAY, 7 * DAY), (0, None), (None, None)])
def test_a_chord_outlasts_a_short_result_expires(monkeypatch, expires, ttl):
    written = []
    monkeypatch.setitem(process._clusters, "given", Cluster.from_env())
    monkeypatch.setattr(stores.Store, "_apply", lambda _, command: written.append(command))
    app = Celery(backend="coterie://", set_as_current=False)
    app.conf.result_expires = expires
    app.backend.set_chord_size("header", 2)
    assert [command.ttl for command in written] == [ttl]
