"""A message that doesn't fit waits for a deploy, unless `unfit` says otherwise."""

import pytest

from coterie import ClusterActor, InvalidRequest
from tests.support.actors import letters
from tests.support.waiting import eventually


class Billing(ClusterActor[int]):
    def on_receive(self, message: int) -> int:
        self.state += message
        return self.state


def test_a_record_of_another_class_becomes_a_letter(cluster, run):
    run(Billing, "lenient", topics="lenient.*", unfit="letter")
    cluster.publish("lenient.shipped", {"parcel": 1})
    cluster.publish("lenient.created", 500)
    assert cluster.actor_named("lenient", Billing).ask(-200) == 300
    assert "doesn't fit" in eventually(lambda: cluster.dead_letters(topic="lenient.shipped").letters)[0].reason


def test_a_tell_to_a_key_becomes_a_letter(cluster, run):
    run(Billing, "told", each="key", unfit="letter")
    cluster.actor_named("told", key="ada").tell({"parcel": 1})
    assert cluster.actor_named("told", Billing, key="ada").ask(5) == 5
    assert letters(cluster, "told")[0].attempts == 1


def test_the_status_names_the_option_while_a_record_waits(cluster, run):
    run(Billing, "waiting", topics="waiting.*", backoff=0.01)
    cluster.publish("waiting.shipped", {"parcel": 1})
    assert eventually(lambda: [each for each in cluster.status().warnings if "'waiting'" in each and 'unfit="letter"' in each])


def test_an_unknown_value_is_refused(cluster):
    with pytest.raises(InvalidRequest, match="unfit='drop'"):
        cluster.register(Billing, name="wrong", unfit="drop")
