"""A call that races two waits continues after the winner, however busy its event loop is."""

import asyncio
import time

import pytest

from coterie import AsyncClusterActor, CallCancelled
from coterie.testing import LocalCluster, wait_for_actors
from tests.support.waiting import eventually

pytestmark = pytest.mark.ci


class Booking(AsyncClusterActor[str]):
    async def _branch(self, name: str) -> str:
        try:
            await self.node.wait_for(name, bool, timeout="2d")
        except CallCancelled:
            name = "cancel"
        time.sleep(0.3)
        return name

    async def run(self) -> None:
        tasks = [asyncio.create_task(self._branch(name)) for name in ("approval", "change")]
        (winner,), (loser,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        self.state = winner.result()


def test_a_signal_and_a_cancel_each_end_the_race() -> None:
    with LocalCluster(1) as cluster:
        cluster.actor(name="booking", each="key")(Booking)
        bookings = [cluster.actor_named("booking", Booking, key=key).using(message_id="run") for key in range(4)]
        for booking in bookings:
            booking.tell(Booking.run)
        wait_for_actors(cluster)
        for number, booking in enumerate(bookings):
            booking.cancel() if number % 2 else booking.signal("approval", True)
            eventually(booking.state)
        assert [each.state() for each in bookings] == ["approval", "cancel"] * 2
