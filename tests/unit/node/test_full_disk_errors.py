"""If full disks leave a cluster without a leader, its errors name them."""

from __future__ import annotations

import random
from unittest import mock

import pytest

from coterie.actors.errors import NoQuorum
from coterie.actors.replication.messages import Topology
from coterie.mesh.cache.core import CacheCore, View
from coterie.proto.packing import pack
from coterie.state.messages import StateRead
from tests.support.cores.state_cores import Driven

FULL = Topology(term=2, full=frozenset({"n1", "n2"}))


def test_a_read_names_the_full_disks():
    node = Driven()
    node.ask(FULL)
    reply = node.ask(StateRead("get", pack(("m", "k"))))
    node.run(11)
    with pytest.raises(NoQuorum, match="the disk is full on n1, n2"):
        reply.get(timeout=0)


@pytest.mark.parametrize("leader", ["", "n1"])
def test_the_cache_names_the_full_disks(leader):
    answers = []
    cache = CacheCore("n1", 1 << 20, mock.Mock(), random.Random(1))
    cache.set_view(View(2, leader, full_disks=FULL.full_disks), 1.0)
    cache.request(answers.append, False, b"", 1.0, 0)
    assert b"the disk is full on n1, n2" in answers[0]
