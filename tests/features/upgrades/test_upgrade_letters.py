"""Dead letters that version 0.7.0 has written."""

from __future__ import annotations

import sys

import pytest

from coterie import Cluster, ClusterActor, Config
from tests.support.ports import free_address
from tests.support.processes.programs import running
from tests.support.releases import checkout
from tests.support.waiting import eventually

pytestmark = pytest.mark.long
WAIT = 90
BAD_DEPLOY = """
import time
from coterie import Cluster, ClusterActor, Config, RejectRecord

class Till(ClusterActor[int]):
    def on_receive(self, message: int) -> None:
        raise RejectRecord("a bad deploy")

with Cluster(Config(**SETTINGS)) as cluster:
    cluster.register(Till, name="till", topics="sales")

    @cluster.on("sales", name="receipts")
    def print_receipt(cents: int) -> None:
        raise RejectRecord("a bad deploy")

    cluster.publish("sales", 500)
    while len(cluster.dead_letters().letters) < 2:
        time.sleep(0.05)
"""


class Till(ClusterActor[int]):
    def on_receive(self, message: int) -> None:
        self.state += message


def test_an_actors_letter_of_a_record_is_requeued_once(tmp_path, tmp_path_factory):
    old = checkout("838e38c6", tmp_path_factory.mktemp("old"))
    settings = {"node_id": "n1", "raft_addr": free_address(), "bootstrap": True, "data_dir": str(tmp_path / "n1"), "request_timeout": WAIT}
    settings |= dict.fromkeys(("mem_bind", "mgmt_addr", "grpc_addr"), "127.0.0.1:0")
    with running(tmp_path, sys.executable, "-c", f"SETTINGS = {settings}" + BAD_DEPLOY, PYTHONPATH=str(old)) as program:
        assert program.wait(WAIT) == 0
    for total, fate in ((501, "unkept"), (502, "requeued")):
        with Cluster(Config(**settings)) as cluster:
            cluster.register(Till, name="till", topics="sales")
            assert {each.handler: each.fate for each in cluster.dead_letters().letters} == {"till": fate, "receipts": ""}
            (letter,) = cluster.dead_letters("till").letters
            assert cluster.requeue(letter.letter).seq == 2
            cluster.publish("sales", 1)
            till = cluster.actor_named("till", Till)
            eventually(lambda till=till, total=total: till.state() >= total, within=WAIT)
            assert till.state() == total
    with Cluster(Config(**settings)) as cluster:
        cluster.register(Till, name="till", topics="refunds")
        assert cluster.requeue(letter.letter).seq == 2
        assert cluster.publish("sales", 1).seq == 5
