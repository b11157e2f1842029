"""The decisions of followers that real nodes rarely show."""

import pytest

from coterie import InvalidRequest, Overloaded, UndecodablePayload
from coterie.actors.runtime import LightFuture
from coterie.durable.encoding.rows import RowCodec
from coterie.durable.following.positions import RowPosition, StatePosition
from coterie.durable.following.shared_reads import SharedReads
from coterie.sdk.holder import HolderPorts
from coterie.state.durable import news
from coterie.state.durable.asks import Party
from coterie.state.durable.news import News, NewsQuery, NewsReads
from coterie.state.durable.row_values import Shelf
from coterie.state.state import SharedState
from coterie.state.tables import pack

PARTY = Party("log", "a")


@pytest.fixture
def watch():
    position = StatePosition(PARTY, int, 5)
    position.take(News(10, "ten", b"10"))
    assert position.pop() == 10
    return position


def test_a_late_shared_answer_never_takes_a_watch_back(watch):
    watch.take(News(9, "nine", b"9"))
    assert not watch.has_item and watch.next_read().is_fresh


def test_a_refused_read_is_not_repeated(watch):
    with pytest.raises(InvalidRequest, match="no such query"):
        watch.failed(InvalidRequest("no such query"), 0, 0)


def test_damaged_rows_never_look_deleted():
    codec = RowCodec("lines", False, int, int)
    position = RowPosition(PARTY, codec, {"lines": codec}, None, 5)
    with pytest.raises(UndecodablePayload, match="damage"):
        position.take(News(1, "mark", rows=[(2, b"2")], shelves={"lines": Shelf(b"", last=2, rows=1, is_damaged=True)}))
    assert not position.has_item


@pytest.mark.parametrize(("is_fresh", "count"), [(False, 1), (True, 3)])
def test_followers_join_a_sent_read_unless_it_is_their_first(watch, is_fresh, count):
    sent = []
    reads = SharedReads(HolderPorts(lambda: 0, lambda request: LightFuture(), lambda *pair: sent.append(pair)))
    replies = [LightFuture() for _ in range(3)]
    for reply in replies:
        reads.add(watch.next_read()._replace(is_fresh=is_fresh), reply)
        reads.flush()
    for answer, callback in sent:
        answer.set(pack(News(11)))
        callback(answer)
    assert len(sent) == count
    assert [reply.get(timeout=0).revision for reply in replies] == [11] * 3


def test_a_node_limits_its_waiting_reads_until_they_expire(monkeypatch):
    monkeypatch.setattr(news, "MAX_WAITERS", 1)
    reads = NewsReads(SharedState())
    replies = [LightFuture() for _ in range(3)]
    for now, reply in zip((0, 1, 5), replies, strict=True):
        reads.check(now)
        reads.read(pack(NewsQuery(*PARTY, wait=5)), reply, now)
    assert replies[0].get(timeout=0) and isinstance(replies[1].error, Overloaded) and not replies[2].done
