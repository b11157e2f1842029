"""The node tells a process the age of all its views in one message."""

import attrs

from coterie.actors.runtime import LightFuture
from coterie.state.commands import PutKey
from coterie.state.messages import StopWatch, WatchMap
from tests.support.cores.state_cores import Driven, Receiver
from tests.support.speed import at_most


class Slow(Receiver):
    """Answers only when the test does."""

    def ask(self, message, block=False):
        self.seen.append(message)
        self.answer = LightFuture()
        return self.answer


def watch(node, name, receiver=None, group="g"):
    receiver = receiver or Receiver()
    node.ask(attrs.evolve(WatchMap(name, None, sliced=True, group=group), ref=receiver))
    return receiver


def test_idle_maps_get_no_messages_and_their_group_gets_two_a_second():
    node = Driven()
    node.run(1)
    maps, ages, older = [watch(node, f"m{number}") for number in range(10)], watch(node, ""), watch(node, "m0", group="")
    del ages.seen[:], older.seen[:]
    node.run(10)
    assert [len(each.seen) for each in maps] == [1] * 10
    assert len(ages.seen) == len(older.seen) == 20
    assert sum(message.asks for message in ages.seen) == 5


def test_a_map_whose_changes_wait_is_not_confirmed_with_its_group():
    node = Driven()
    node.run(1)
    slow, ages, others = watch(node, "slow", Slow()), watch(node, ""), watch(node, "", group="other")
    watch(node, "quick")
    node.apply(PutKey("slow", "k", b"1"), PutKey("quick", "k", b"1"))
    node.run(1)
    assert (ages.seen[-1].revision, ages.seen[-1].behind, others.seen[-1].behind) == (2, ("slow",), ())
    slow.answer.set(None)
    node.run(1)
    assert (slow.seen[-1].changes, ages.seen[-1].behind) == ((("k", b"1", 1, False),), ())


def test_a_process_that_does_not_answer_gets_no_further_ages():
    node = Driven()
    watch(node, "m")
    ages = watch(node, "", Slow())
    node.run(60)
    assert len(ages.seen) == 1


def test_opening_and_closing_many_watches_takes_linear_time():
    node = Driven()
    node.run(1)
    with at_most(2.0):
        for receiver in [watch(node, f"m{number}") for number in range(4096)]:
            node.ask(StopWatch(receiver))
