"""Broadcasts that leave with the commit of a call."""

import pytest

from coterie import AsyncClusterActor, ClusterActor, HandlerFailed, InvalidRequest, RejectRecord
from coterie.testing import LocalActor
from tests.support.waiting import TIMEOUT, eventually


class Lot(ClusterActor[int]):
    def bid(self, name: str, cents: int) -> None:
        self.state = cents
        self.node.broadcast(name, cents)
        self.node.step("check", self._check, name)
        if cents < 0:
            raise RejectRecord("declined")

    def _check(self, name: str) -> None:
        self.node.broadcast(name, 0, on_commit=False)


class AsyncLot(AsyncClusterActor[int]):
    async def bid(self, name: str, cents: int) -> None:
        self.state = cents
        self.node.broadcast(name, cents)
        self.node.broadcast(name, 0, on_commit=False)
        if cents < 0:
            raise RejectRecord("declined")


@pytest.mark.parametrize("key", [None, "vase"])
@pytest.mark.parametrize("cls", [Lot, AsyncLot])
def test_a_listener_gets_only_what_is_stored_or_sent_at_once(cluster, cls, key):
    name = f"{cls.__name__}-{key}"
    cluster.register(cls, name=name, **({"each": "key"} if key else {}))
    lot = cluster.actor_named(name, cls, key=key)
    with cluster.listen(name, int) as listener:
        with pytest.raises(HandlerFailed, match="declined"):
            lot.ask(cls.bid, name, -1)
        assert listener.get(TIMEOUT) == 0
        for cents in (5, 6):
            lot.tell(cls.bid, name, cents)
            assert [listener.get(TIMEOUT), listener.get(TIMEOUT), lot.state()] == [0, cents, cents]


def test_a_bypass_warns_once(cluster, caplog):
    class Hasty(ClusterActor[int]):
        def bid(self) -> None:
            cluster.broadcast("lot", 1)
            cluster.broadcast("lot", 2)

    LocalActor(Hasty).ask(Hasty.bid)
    assert len(eventually(lambda: [text for text in caplog.messages if "self.node.broadcast" in text])) == 1


@pytest.mark.smoke
@pytest.mark.parametrize("key", [None, "vase"])
def test_a_repeated_message_broadcasts_once(key):
    with LocalActor(Lot, key=key) as lot:
        with lot.repeat_after("check"):
            lot.ask(Lot.bid, "lot", 5)
        with pytest.raises(InvalidRequest, match="no patterns"):
            lot.ask(Lot.bid, "*", 6)
        assert lot.broadcasts == [("lot", 0), ("lot", 5)]
