"""A process of test_actor_failover.py: it bills orders, or publishes a number of them."""

import contextlib
import os
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import pykka

from coterie import ClusterSupervisor, Config, Indeterminate, NoQuorum, Overloaded, Publish, RegisterHandler, Status


@dataclass
class Order:
    number: int


class Billing(pykka.ThreadingActor):
    def on_receive(self, message: Order) -> None:
        time.sleep(0.002)  # the work
        with Path("ledger").open("a") as ledger:
            ledger.write(f"{message.number} {os.environ['COTERIE_ID']}\n")


def publish(order: Order) -> int:
    while True:
        # The window may fill while a dead host has the lease. The id makes a second attempt safe.
        with contextlib.suppress(Indeterminate, NoQuorum, Overloaded):
            return node.ask(Publish("orders.created", order, message_id=str(order.number))).seq


node = ClusterSupervisor.start(Config.from_env())
if sys.argv[1] == "bill":
    node.ask(RegisterHandler(Billing.start(), name="billing", topics="orders.*", type=Order, each="cluster"))
    for _ in sys.stdin:
        status = node.ask(Status())
        print(status.leader_id if status.healthy and len(status.members) == 3 else "", flush=True)
else:
    for number in range(1, int(sys.argv[1]) + 1):
        assert publish(Order(number)) == number
pykka.ActorRegistry.stop_all()
