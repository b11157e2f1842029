"""The stored revokes of an application that has sent many."""

import contextlib
import json
import time

import pytest

from coterie.celery import revokes
from coterie.sdk.shared import views
from coterie.testing import LocalCluster


@pytest.fixture(scope="module")
def node():
    with LocalCluster(1) as local:
        yield local["n1"]


@pytest.fixture
def stored(node, request):
    with contextlib.closing(revokes.Revokes(node, request.node.name)) as stored:
        yield stored


def revoke(stored, *ids):
    body = json.dumps({"method": "revoke", "arguments": {"task_id": ids}})
    stored.remember({"body": body, "content-type": "application/json", "content-encoding": "utf-8"})


def test_the_oldest_revokes_are_deleted_in_few_commits(node, stored, request, monkeypatch):
    monkeypatch.setattr(revokes, "MAX_REVOKES", 3)
    monkeypatch.setattr(revokes, "TRIM_EVERY", 1)
    earlier = node.map(f"{request.node.name}revokes", list[str])
    for number in range(200):
        earlier.put(f"{number:014d}-1-00000000", [str(number)])
    assert stored.covers("0", None, 0) and not stored.covers("0", None, time.time())

    before = node.status().last_index
    revoke(stored, "new", "7")
    assert node.status().last_index - before < 10
    assert [marks for _, marks in earlier.items()] == [["199"], ["new", "7"]]
    earlier.put(f"{200:014d}-0-00000000", [])  # it returns when this process has all earlier changes
    assert [number for number in range(200) if stored.covers(str(number), None, 0)] == [7, 199]


def test_a_worker_that_was_idle_during_many_revokes_knows_the_last(stored, monkeypatch):
    monkeypatch.setattr(views, "MAX_WAITING", 3)
    assert not stored.covers("9", None, time.time())
    for number in range(10):
        revoke(stored, str(number))
    assert stored.covers("9", None, time.time())
