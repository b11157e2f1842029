"""The reply to an ask with a `message_id` lasts, or the status says that it doesn't."""

from __future__ import annotations

from pathlib import Path

import pytest

from coterie import AlreadyApplied, Cluster, ClusterActor, Config
from tests.support.waiting import eventually

ANY = "127.0.0.1:0"
OVER_BUDGET = 275  # replies


class Till(ClusterActor[int]):
    def pay(self) -> int:
        self.state += 1
        return self.state

    def report(self) -> str:
        return "x" * 1_000_000


@pytest.mark.long
def test_only_replies_with_an_id_evict_a_receipt_and_the_status_warns(tmp_path: Path) -> None:
    with Cluster(Config(node_id="n1", bootstrap=True, data_dir=tmp_path, raft_addr=ANY, mem_bind=ANY, mgmt_addr=ANY)) as cluster:
        cluster.register(Till, name="till")
        till = cluster.actor_named("till", Till).using(timeout=3600)
        payment = till.using(message_id="order-1")
        assert payment.ask(Till.pay) == 1
        for _ in range(OVER_BUDGET):
            till.ask(Till.report)
        assert payment.ask(Till.pay) == 1

        def codes() -> list[str]:
            return [record.code for record in cluster.status().warning_records]

        assert "actor_replies_evicted" not in codes()
        for number in range(OVER_BUDGET):
            till.using(message_id=f"report-{number}").ask(Till.report)
        with pytest.raises(AlreadyApplied):
            payment.ask(Till.pay)
        eventually(lambda: "actor_replies_evicted" in codes(), "the status warns")
        assert till.ask(Till.pay) == 2
