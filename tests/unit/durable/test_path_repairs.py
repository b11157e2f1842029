"""An operator's repair doesn't let a message leave its path. The local helpers have no letters, so these tests use a node."""

import pytest

from coterie import Cluster, ClusterActor, PathChanged
from coterie.testing import in_memory, wait_for_actors
from tests.unit.durable.stories import Declined, Services

pytestmark = pytest.mark.ci


class Order(ClusterActor[str]):
    def __init__(self, services):
        super().__init__()
        self.services = services

    def choose(self, provider: str) -> None:
        self.state = provider

    def place(self) -> None:
        self.node.step("reserve", self.services.call, "reserve")
        try:
            self.node.step(self.state, self.services.call, self.state)
        except Declined:
            self.node.step("invoice", self.services.call, "invoice")
        self.node.step("ship", self.services.call, "ship")


@pytest.fixture
def services():
    return Services()


@pytest.fixture
def cluster(services):
    cluster = Cluster.from_env()
    with in_memory(cluster), cluster:
        cluster.register(Order, name="order", each="key", args=[services], backoff="1h")
        cluster.actor_named("order", Order, key="ada").ask(Order.choose, "card")
        yield cluster


def place(cluster, error):
    cluster.actor_named("order", Order, key="ada").tell(Order.place)
    with pytest.raises(error):
        wait_for_actors(cluster)


def test_a_requeue_runs_only_the_refused_step_that_no_work_has_followed(cluster, services):
    services.declines |= {"card", "ship"}
    place(cluster, Declined)
    services.repair()
    assert cluster.actor_operator("order").requeue()["requeued"] == 1
    wait_for_actors(cluster)
    assert (services.done, services.tries["card"]) == (["reserve", "invoice", "ship"], 1)


def test_a_requeue_stops_if_later_messages_have_changed_its_path(cluster, services):
    services.declines.add("ship")
    place(cluster, Declined)
    services.repair()
    cluster.actor_named("order", Order, key="ada").ask(Order.choose, "wallet")
    cluster.actor_operator("order").requeue()
    with pytest.raises(PathChanged, match="waits for the step 'wallet'"):
        wait_for_actors(cluster)
    assert services.done == ["reserve", "card"]


def test_a_message_stops_if_a_replaced_state_changes_its_path(cluster, services):
    services.go_down("ship")
    place(cluster, ConnectionError)
    services.repair()
    cluster.actor_operator("order").replace("wallet", key="ada")
    with pytest.raises(PathChanged, match="waits for the step 'wallet'"):
        wait_for_actors(cluster)
    assert services.done == ["reserve", "card"]
