"""Timers with `cron` and the time of a message, on a real node."""

import json
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

from coterie import ClusterActor
from tests.support.waiting import eventually


class Subscription(ClusterActor[list[datetime]]):
    def __init__(self, attempts):
        super().__init__()
        self.attempts = attempts

    def begin(self) -> None:
        self.timers.set("bill", Subscription.bill, cron="0 9 29 2 *", tz=ZoneInfo("Asia/Tokyo"))

    def bill(self) -> None:
        self.attempts.append(self.node.now())
        if len(self.attempts) < 3:
            raise ConnectionError("the bank is down")
        self.state.append(self.node.now())


def test_a_tick_keeps_its_time_and_its_timer_through_a_retry_a_skip_and_a_requeue(cluster, run):
    attempts = []
    run(Subscription, "subscription", each="key", args=(attempts,), backoff=600)
    operator = cluster.actor_operator("subscription")
    ada = cluster.actor_named("subscription", Subscription, key="ada")
    ada.ask(Subscription.begin)
    (exported,) = operator.export_keys()
    overdue = json.loads(exported)
    assert f"{datetime.fromtimestamp(overdue['timers'][0]['due'], UTC):%m-%d %H:%M}" == "02-29 00:00"
    overdue["timers"][0]["due"] = 1
    operator.import_keys([json.dumps(overdue)], overwrite=True)
    eventually(lambda: operator.retry()["retried"])
    eventually(lambda: len(attempts) == 2)
    assert operator.skip(key="ada") == {"skipped": "letter", "method": "bill"}
    eventually(lambda: list(operator.export_keys()) == [exported])
    assert operator.requeue()["requeued"] == 1
    assert eventually(ada.state) * 3 == attempts
    assert json.loads(*operator.export_keys())["timers"] == json.loads(exported)["timers"]
