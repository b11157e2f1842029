"""Publishing on a follower: order, broken links and back-pressure."""

from __future__ import annotations

import random
import threading
from types import SimpleNamespace

import pytest

from coterie.actors.errors import Indeterminate, InvalidRequest, NoQuorum, NotLeader, Overloaded
from coterie.actors.messages import Publish, Published
from coterie.actors.replication.ack_window import AllAcks
from coterie.actors.replication.forwarding import MOST_BATCHES, Forwarding
from coterie.actors.replication.messages import ForwardedBatch, Topology
from coterie.actors.replication.publish_queue import Limits, PublishQueue
from coterie.proto.forwarding import encode_forward
from coterie.proto.record_batch import encode_batch
from tests.support.cores.actors import actor_of
from tests.support.cores.replication import cluster
from tests.support.waiting import eventually

WAIT = 10.0


def ask(node, topic, data, **more):
    return node.publisher.ask(Publish(topic, data, **more), block=False)


def test_follower_returns_the_same_results_as_the_leader():
    with cluster("n1", "n2") as (_, n2, __):
        notes = n2.handle()
        assert ask(n2, "t", b"a").get(timeout=WAIT) == Published("t", 1, 1)
        futures = [ask(n2, topic, b"x", message_id=mid) for topic, mid in (("t", "i"), ("u", None), ("t", "i"), ("t", None))]
        found = [f.get(timeout=WAIT) for f in futures]
        assert [(p.topic, p.seq) for p in found] == [("t", 2), ("u", 1), ("t", 2), ("t", 3)]
        eventually(lambda: len(notes) == 4)
        assert ask(n2, "t", b"early", acks="leader").get(timeout=WAIT).seq == 0


def test_order_is_kept_over_refused_proposals():
    random_ = random.Random(5)
    with cluster("n1", "n2", limits=Limits(window=64)) as (n1, n2, raft):
        notes = n1.handle()
        futures = []
        for n in range(600):
            if random_.random() < 0.02:
                raft.refuse = random_.randrange(1, 4)
            futures.append(ask(n2, "t", b"%d" % n))
            if n % 40 == 39:
                futures[-20].get(timeout=WAIT)
        assert [f.get(timeout=WAIT).seq for f in futures] == list(range(1, 601))
        eventually(lambda: len(notes) == 600)
        assert [data for _, _, data in notes] == [b"%d" % n for n in range(600)]


def test_refused_records_wait_for_the_new_leader():
    with cluster("n1", "n2", leader="n1") as (n1, n2, raft):
        n1.topology("n2")  # n2 doesn't know yet that it leads
        futures = [ask(n2, "t", b"%d" % n) for n in range(20)]
        eventually(lambda: len(n2.links.open_links) >= 1 and n2.links.open_links[0].sent)
        raft.leader = n2.publisher
        n2.topology("n2")
        assert [f.get(timeout=WAIT).seq for f in futures] == list(range(1, 21))


def test_refusal_applies_to_the_rest_of_its_epoch():
    with cluster("n1") as (n1, _):
        answers = []

        def forward(forward_id, topic, epoch):
            data = encode_forward(encode_batch(topic, 0, [b"x"]).data, False, epoch, 5.0)
            n1.publisher.tell(ForwardedBatch("s", forward_id, data, lambda *answer: answers.append(answer)))

        n1.topology("n9")
        forward(1, "t", 1)
        eventually(lambda: len(answers) == 1)
        n1.topology("n1")
        forward(2, "t", 1)
        forward(3, "other", 1)
        forward(4, "t", 2)
        eventually(lambda: len(answers) == 4)
        by_id = {forward_id: error for forward_id, _, error in answers}
        assert isinstance(by_id[1], NotLeader) and isinstance(by_id[2], NotLeader)
        assert by_id[3] is None and by_id[4] is None


def test_malformed_batch_is_refused_without_other_effects():
    with cluster("n1") as (n1, _):
        answers = []
        good = encode_forward(encode_batch("t", 0, [b"x"]).data, False, 1, 5.0)
        for n, data in enumerate(
            (b"", b"\x00" * 50, good[:-1], b"\x02" + good[1:], good + b"\x00", bytes(random.Random(1).randbytes(500)))
        ):
            n1.publisher.tell(ForwardedBatch("s", n, data, lambda *answer: answers.append(answer)))
        eventually(lambda: len(answers) == 6)
        assert all(isinstance(error, InvalidRequest) for _, _, error in answers)
        assert ask(n1, "t", b"x").get(timeout=WAIT).seq == 1


def test_broken_link_is_indeterminate_only_without_a_message_id():
    with cluster("n1", "n2") as (_, n2, __):
        n2.links.swallow = True
        plain = ask(n2, "t", b"plain")
        eventually(lambda: n2.links.open_links and n2.links.open_links[0].sent)
        safe = ask(n2, "u", b"safe", message_id="id")
        eventually(lambda: len(n2.links.open_links[0].sent) == 2)
        n2.links.swallow = False
        n2.links.open_links[0].cut()
        with pytest.raises(Indeterminate):
            plain.get(timeout=WAIT)
        assert safe.get(timeout=WAIT).seq == 1


def test_timeout_after_a_broken_link_is_indeterminate_even_with_a_message_id():
    with cluster("n1", "n2") as (n1, n2, raft):
        raft.hold = True
        future = ask(n2, "t", b"pay", message_id="id", timeout=0.5)
        eventually(lambda: raft.held)
        n2.links.down.add("n1")
        n2.links.open_links[0].cut()
        with pytest.raises(Indeterminate):
            future.get(timeout=WAIT)
        raft.release()
        eventually(lambda: n1.view().topics)


def test_retry_over_a_new_link_is_published_once():
    with cluster("n1", "n2") as (n1, n2, raft):
        notes = n1.handle()
        raft.hold = True
        future = ask(n2, "t", b"pay", message_id="id")
        eventually(lambda: raft.held)
        n2.links.open_links[0].cut()
        raft.release()
        assert future.get(timeout=WAIT) == Published("t", 1, 1)
        ask(n2, "t", b"next").get(timeout=WAIT)
        eventually(lambda: len(notes) == 2)
        assert [data for _, _, data in notes] == [b"pay", b"next"]


def test_unreachable_leader_causes_no_quorum():
    with cluster("n1", "n2") as (_, n2, __):
        n2.links.down.add("n1")
        with pytest.raises(NoQuorum) as caught:
            ask(n2, "t", b"x", timeout=0.2).get(timeout=WAIT)
        assert "n1" in str(caught.value)


def test_a_publish_behind_unanswered_ones_is_overloaded_while_a_leader_is_known():
    with cluster("n1", "n2") as (_, n2, __):
        n2.links.swallow = True
        for _ in range(MOST_BATCHES):
            ask(n2, "t", b"x", timeout=WAIT)
            n2.view()
            n2.view()  # the publisher has sent the batch after the first answer
        with pytest.raises(Overloaded, match="earlier writes"):
            ask(n2, "t", b"x", timeout=0.1).get(timeout=WAIT)
        n2.topology("")
        with pytest.raises(NoQuorum, match="no leader"):
            ask(n2, "t", b"x", timeout=0.1).get(timeout=WAIT)


def test_a_publish_that_has_waited_through_an_election_is_not_overloaded():
    with cluster("n1", "n2", "n3") as (_, n2, *__):
        n2.links.swallow = True
        for _ in range(MOST_BATCHES):
            ask(n2, "t", b"x", timeout=WAIT)
            n2.view()
            n2.view()  # the publisher has sent the batch after the first answer
        n2.topology("")
        late = ask(n2, "t", b"x", timeout=0.1)
        n2.topology("n3")  # the follower now waits for the answers of n1
        with pytest.raises(NoQuorum, match="no leader"):
            late.get(timeout=WAIT)


@pytest.mark.parametrize("successor", ["n2", "n3"])
def test_a_publish_that_waits_for_the_answers_of_a_former_leader_is_not_overloaded(monkeypatch, successor):
    monkeypatch.setattr("coterie.actors.replication.forwarding.LAST_CHANCE", 3600)
    with cluster("n1", "n2", "n3") as (_, n2, *__):
        n2.links.swallow = True
        ask(n2, "t", b"x", timeout=WAIT)
        n2.view()
        n2.view()  # the publisher has sent the batch after the first answer
        n2.topology(successor, term=2)
        with pytest.raises(NoQuorum, match="no leader"):
            ask(n2, "t", b"x", timeout=0.1).get(timeout=WAIT)


def test_a_publish_is_overloaded_again_as_soon_as_the_wait_for_a_former_leader_has_ended(monkeypatch):
    monkeypatch.setattr("coterie.actors.replication.forwarding.LAST_CHANCE", 3600)
    with cluster("n1", "n2", "n3") as (_, n2, *__):
        n2.links.swallow = True

        def send_unanswered():
            ask(n2, "t", b"x", timeout=WAIT)
            n2.view()
            n2.view()  # the publisher has sent the batch after the first answer

        send_unanswered()
        n2.topology("n3", term=2)
        n2.view()
        n2.links.open_links[0].cut()
        ask(n2, "t", b"x", timeout=WAIT)
        eventually(lambda: n2.links.open_links[-1].leader_id == "n3")
        for _ in range(MOST_BATCHES - 1):
            send_unanswered()
        with pytest.raises(Overloaded, match="earlier writes"):
            ask(n2, "t", b"x", timeout=0.1).get(timeout=WAIT)


def test_a_publish_is_not_overloaded_while_its_node_is_elected_but_not_ready():
    with cluster("n1", "n2") as (_, n2, __):
        n2.links.down.add("n1")
        with pytest.raises(NoQuorum):
            ask(n2, "t", b"x", timeout=0.1).get(timeout=WAIT)
        n2.publisher.tell(Topology(term=2, leader_id="n2", in_quorum=True))
        with pytest.raises(NoQuorum):
            ask(n2, "t", b"x", timeout=0.1).get(timeout=WAIT)


def test_publish_without_a_response_is_indeterminate_at_its_deadline():
    with cluster("n1", "n2") as (_, n2, __):
        n2.links.swallow = True
        with pytest.raises(Indeterminate):
            ask(n2, "t", b"x", timeout=0.2).get(timeout=WAIT)


def test_closed_window_of_the_leader_causes_overloaded_on_the_follower():
    with cluster("n1", "n2", limits=Limits(window=3)) as (n1, n2, _):
        gate = threading.Event()
        n1.handle(lambda topic, data, record: gate.wait(WAIT) and None)
        n2.handle()
        first = [ask(n2, "t", b"x") for _ in range(3)]
        assert [f.get(timeout=WAIT).seq for f in first] == [1, 2, 3]
        eventually(lambda: "n1" in n1.view().topics[0].acked)  # now the window counts n1
        over = [ask(n2, "t", b"x", timeout=2) for _ in range(3)]
        assert ask(n2, "other", b"x").get(timeout=WAIT).seq == 1
        for future in over:
            with pytest.raises(Overloaded) as caught:
                future.get(timeout=WAIT)
        assert "repl_window=3" in str(caught.value) and "n1" in str(caught.value)
        gate.set()
        # The next publish has a short timeout too. It must not be refused early because of the earlier refusals.
        assert ask(n2, "t", b"x", timeout=3).get(timeout=WAIT).seq == 4


def test_change_of_leader_loses_and_reorders_nothing():
    with cluster("n1", "n2", "n3") as (n1, n2, n3, raft):
        notes = n1.handle()
        raft.hold = True
        futures = [ask(n3, "t", b"%d" % n) for n in range(10)]
        eventually(lambda: raft.held)
        futures += [ask(n3, "t", b"%d" % n) for n in range(10, 20)]
        for node in (n2, n3):
            node.topology("n2", term=2)
        raft.lose(NotLeader("n2"))
        n1.topology("n2", term=2)
        raft.leader = n2.publisher
        raft.hold = False
        raft.log.clear()
        assert [f.get(timeout=WAIT).seq for f in futures] == list(range(1, 21))
        eventually(lambda: [data for _, _, data in notes] == [b"%d" % n for n in range(20)])


def test_deposed_leader_forwards_later_records_only_after_the_outcome_of_its_proposals():
    with cluster("n1", "n2") as (n1, n2, raft):
        notes = n2.handle()
        raft.hold = True
        futures = [ask(n1, "t", b"%d" % n) for n in range(5)]
        eventually(lambda: raft.held)
        futures += [ask(n1, "t", b"%d" % n) for n in range(5, 10)]
        for node in (n1, n2):
            node.topology("n2", term=2)
        n1.view()
        assert n1.links.open_links == []
        raft.lose(NotLeader("n2"))
        raft.leader = n2.publisher
        raft.hold = False
        raft.log.clear()
        assert [f.get(timeout=WAIT).seq for f in futures] == list(range(1, 11))
        eventually(lambda: [data for _, _, data in notes] == [b"%d" % n for n in range(10)])


def test_silent_former_leader_is_awaited_for_a_limited_time():
    with cluster("n1", "n2", "n3") as (n1, n2, n3, raft):
        n3.links.swallow = True
        lost = ask(n3, "t", b"lost", timeout=30)
        eventually(lambda: n3.links.open_links and n3.links.open_links[0].sent)
        n3.links.swallow = False
        raft.leader = n2.publisher
        for node in (n1, n2, n3):
            node.topology("n2", term=2)
        after = ask(n3, "t", b"after")
        with pytest.raises(Indeterminate):
            lost.get(timeout=WAIT)
        assert after.get(timeout=WAIT).seq == 1


@pytest.mark.parametrize(("answered", "replaced", "given_up"), [(None, 11.4, 11.65), (None, 10.3, 11.0), (11.3, 11.4, 12.3)])
def test_former_leader_is_not_given_more_time_than_before_the_change(answered, replaced, given_up):
    """One record is sent at 10 s, and another at 10.1 s that gets no response.

    All times are in seconds.
    """
    opened, failed = [], []
    statistics = SimpleNamespace(ended=lambda *_: None, unheard=lambda count, error: failed.append(error))
    limits = Limits(request_timeout=60.0, window=64)
    waiting = PublishQueue(limits, statistics)

    def open_link(leader, on_reply, on_closed):
        opened.append(leader)
        return SimpleNamespace(send=lambda *_: True, close=lambda: None)

    forwarding = Forwarding("n3", waiting, limits, SimpleNamespace(open=open_link), print, AllAcks("n3", 100))
    forwarding.follow("n1", 9.0)
    for now in (10.0, 10.1):
        waiting.add(Publish("t", b"x"), None)
        forwarding.forward(now)
    if answered is not None:
        forwarding.replied(1, 1, None, Indeterminate("?"), answered)
        failed.clear()
    forwarding.follow("n2", replaced)
    for now, over in ((given_up - 0.01, False), (given_up + 0.01, True)):
        forwarding.forward(now)
        assert (forwarding.drained_by is None, bool(failed)) == (over, over)
    waiting.add(Publish("t", b"y"), None)
    forwarding.forward(given_up + 0.1)
    assert opened == ["n1", "n2"]


def test_closed_session_leaves_nothing_in_memory():
    with cluster("n1", "n2") as (n1, n2, raft):
        raft.hold = True
        ask(n2, "t", b"1")
        eventually(lambda: raft.held)
        n2.links.open_links[0].cut()
        n1.view()
        raft.lose(NotLeader())
        n1.view()
        assert actor_of(n1.publisher)._reception._refused == {}
