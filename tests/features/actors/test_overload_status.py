"""The status and the metrics of an actor that gets more asks than it answers."""

from __future__ import annotations

import threading

from prometheus_client.parser import text_string_to_metric_families

from coterie import ClusterActor
from coterie.testing import LocalCluster
from tests.support.http import fetch
from tests.support.waiting import eventually


def test_a_hot_key_warns_without_its_name_until_the_load_ends() -> None:
    calm = threading.Event()

    class Price(ClusterActor[None]):
        def quote(self) -> None:
            calm.wait(0.1)

    with LocalCluster(1) as cluster:
        node = cluster["n1"]
        node.register(Price, name="price", each="key")
        hot = node.actor_named("price", Price, key="ada@example.com").using(timeout=2)

        def keep_asking() -> None:
            while not calm.wait(0.02):
                hot.submit(Price.quote)

        def warnings() -> list[str]:
            return [each.text for each in node.status().warning_records if each.code == "actor_overloaded"]

        customers = threading.Thread(target=keep_asking)
        customers.start()
        try:
            (text,) = eventually(warnings, "the status warns", within=60)
            metrics = fetch(f"http://{node.ref.addresses()['http']}/metrics")[1]
        finally:
            calm.set()
            customers.join()
        assert "a few keys get those asks, so more processes don't help" in text
        assert "ada@" not in text + metrics
        totals = {family.name: sum(each.value for each in family.samples) for family in text_string_to_metric_families(metrics)}
        assert [totals[f"coterie_named_actor_asks_{each}"] > 0 for each in ("accepted", "refused", "timed_out")] == [True] * 3
        eventually(lambda: not warnings(), "the warning ends", within=60)
