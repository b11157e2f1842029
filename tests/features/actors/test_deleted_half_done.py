"""An operator's deletion of a key ends its half-done message."""

import threading

import pytest

from coterie import ClusterActor, HandlerFailed
from tests.support.actors import letters
from tests.support.waiting import TIMEOUT


class Subscription(ClusterActor[int]):
    def __init__(self, charge):
        super().__init__()
        self._charge = charge

    def activate(self) -> None:
        self.state = 500
        self.timers.set("bill", Subscription.bill, after=0)

    def bill(self) -> None:
        self.node.step("invoice", lambda: None)
        self.node.step("charge", self._charge, self.state)
        self.state += 1
        self.timers.set("bill", Subscription.bill, after=3600)

    def bill_other(self, name: str) -> None:
        self.node.actor_named(name, Subscription, key="ada").ask(Subscription.bill)

    def cents(self) -> int:
        return self.state


@pytest.mark.parametrize("erase", [False, True])
@pytest.mark.parametrize("sender", ["timer", "program", "actor"])
def test_a_deleted_key_is_not_billed_again(cluster, run, sender, erase):
    def charge(cents):
        charges.append(cents)
        if len(charges) == 1:
            began.set()
            raise ConnectionError

    charges = []
    began = threading.Event()
    name = f"deleted-{sender}-{erase}"
    run(Subscription, name, each="key", args=(charge,), backoff=600)
    ada = cluster.actor_named(name, Subscription, key="ada")
    if sender == "actor":
        reply = cluster.actor_named(name, Subscription, key="bob").submit(Subscription.bill_other, name)
    else:
        reply = ada.submit(Subscription.activate if sender == "timer" else Subscription.bill)
    assert began.wait(TIMEOUT)
    operator = cluster.actor_operator(name)
    answer = operator.delete(key="ada", erase=erase)
    assert (answer["deleted"], answer["method"], answer["finishedSteps"]) == (True, "bill", ["invoice"])
    assert answer["skipped"] == ("letter" if sender == "timer" else "ask")
    if sender != "timer":
        with pytest.raises(HandlerFailed, match="deleted the key"):
            reply.get()
    elif erase:
        assert answer["letters"] == 1
    else:
        assert "deleted the key" in letters(cluster, name)[0].reason
    assert (ada.ask(Subscription.cents), len(charges), list(cluster.actor_keys(name))) == (0, 1, [])
    if erase:
        assert not operator.show(key="ada").get("outcomes")
