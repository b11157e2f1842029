"""Checks of the channel layer, which `test_channels.py` runs in a process of their own.

Two layer objects have different channels, so they act like two processes.
"""

import asyncio
import datetime
import sys
import threading
import time
from unittest import mock

import django
import pytest
from asgiref.sync import async_to_sync
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.generic.websocket import AsyncJsonWebsocketConsumer
from channels.layers import get_channel_layer
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

settings.configure(DEBUG=True, INSTALLED_APPS=["coterie.django"], CHANNEL_LAYERS={"default": {"BACKEND": "coterie.django.ChannelLayer"}})
django.setup()

from channels.testing import WebsocketCommunicator  # noqa: E402

from coterie import InvalidRequest, Unreachable  # noqa: E402
from coterie.django import ChannelLayer, channel_layer, cluster  # noqa: E402
from coterie.mesh.broadcasts.messages import StopListening  # noqa: E402
from coterie.sdk.link.receivers import Listeners  # noqa: E402
from coterie.sdk.shared.listeners import Inbox  # noqa: E402

END = {"type": "end"}
channel_layer.SWEEP_EVERY = 0


async def waiting(layer, channel):
    """Return what waits in a channel."""
    await layer.send(channel, END)
    found = []
    while (message := await layer.receive(channel)) != END:
        found.append(message)
    return found


async def groups_reach_their_channels_in_all_layers_with_one_prefix():
    one, other, apart = ChannelLayer(), ChannelLayer(), ChannelLayer(prefix="apart")
    members = [(layer, await layer.new_channel()) for layer in (one, one, other, apart)]
    for layer, channel in members:
        await layer.group_add("room", channel)
        await layer.group_add("room", channel)
    await one.group_discard("room", members[1][1])
    message = {"type": "chat", "data": b"\xff", "by": {7: [None, 1.5]}}
    await other.group_send("room", message)
    assert [await waiting(*member) for member in members] == [[message], [], [message], []]


async def another_process_changes_the_groups_of_a_channel():
    owner, view = ChannelLayer(), ChannelLayer()
    channel = await owner.new_channel()
    await view.group_add("far", channel)
    await view.group_send("far", {"type": "one"})
    await view.group_discard("far", channel)
    await view.group_send("far", {"type": "two"})
    await view.send(channel, {"type": "three"})
    assert await waiting(owner, channel) == [{"type": "one"}, {"type": "three"}]
    await view.group_add("far", "specific.0123456789abcdef!dead")


async def a_full_channel_refuses_sends_and_drops_those_of_groups():
    layer = ChannelLayer(capacity=2, channel_capacity={"tiny*": 1})
    channel = await layer.new_channel()
    await layer.group_add("full", channel)
    for number in range(3):
        await layer.group_send("full", {"n": number})
    with pytest.raises(ChannelFull):
        await layer.send(channel, END)
    assert [await layer.receive(channel), *await waiting(layer, channel)] == [{"n": 0}, {"n": 1}]
    await layer.send("tiny", END)
    with pytest.raises(ChannelFull):
        await layer.send("tiny", END)


async def a_named_channel_waits_for_a_worker_and_gives_each_message_to_one():
    sender, worker = ChannelLayer(), ChannelLayer()
    await sender.send("thumbnails", {"n": 0})
    assert await worker.receive("thumbnails") == {"n": 0}
    await sender.send("thumbnails", {"n": 1})
    assert await worker.receive("thumbnails") == {"n": 1}
    seen, takers, sent = asyncio.Queue(), set(), 0

    async def work(layer):
        while True:
            message = await layer.receive("thumbnails")
            takers.add(layer)
            seen.put_nowait(message["n"])

    workers = [asyncio.create_task(work(layer)) for layer in (worker, ChannelLayer())]
    while len(takers) < 2 or sent < 100:
        for number in range(sent, sent + 20):
            await sender.send("thumbnails", {"n": number})
        assert sorted([await seen.get() for _ in range(20)]) == list(range(sent, sent + 20))
        sent += 20
    assert not any(task.done() for task in workers)


async def a_worker_keeps_more_than_its_capacity_of_what_was_accepted():
    sender, worker = ChannelLayer(capacity=30), ChannelLayer(capacity=10)  # as if three nodes had accepted ten each
    for number in range(30):
        await sender.send("crowded", {"n": number})
    assert [(await worker.receive("crowded"))["n"] for _ in range(30)] == list(range(30))


def slow_to_stop_listening():
    """Let other requests overtake those that end a listener, as on a busy machine."""
    update = Listeners.update

    def slowly(listeners, message, reply):
        time.sleep(0.1 if isinstance(message, StopListening) else 0)
        update(listeners, message, reply)

    return mock.patch.object(Listeners, "update", slowly)


async def a_worker_that_ends_gives_back_what_it_has_not_read():
    layer = ChannelLayer()
    for number in range(5):
        await layer.send("shared", {"n": number})
    with slow_to_stop_listening():
        assert await layer.receive("shared") == {"n": 0}
        channel_layer._hubs.close()  # as at an exit. A stop would end the node in memory too
    assert [(await layer.receive("shared"))["n"] for _ in range(4)] == [1, 2, 3, 4]


async def a_worker_that_ends_while_it_waits_takes_no_later_message():
    layer = ChannelLayer()
    await layer.new_channel()
    listeners = cluster.status().broadcasts[0].listeners
    receiving = asyncio.create_task(layer.receive("awaited"))
    while cluster.status().broadcasts[0].listeners <= listeners:
        await asyncio.sleep(0)
    with slow_to_stop_listening():
        channel_layer._hubs.close()
        await layer.send("awaited", END)
    with pytest.raises(Unreachable):
        await receiving
    assert await layer.receive("awaited") == END


async def a_process_that_no_longer_receives_takes_no_messages():
    done, cancelled, worker = layers = [ChannelLayer(prefix="once") for _ in range(3)]
    for layer in layers:
        await layer.new_channel()
    listeners = cluster.status().broadcasts[0].listeners
    assert await waiting(done, "health") == []
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(cancelled.receive("health"), 0.01)
    while cluster.status().broadcasts[0].listeners > listeners:
        await asyncio.sleep(0)
    for number in range(5):
        await worker.send("health", {"n": number})
    assert [(await worker.receive("health"))["n"] for _ in range(5)] == list(range(5))


async def a_worker_that_cancels_its_reads_gets_all_in_order():
    sender, worker, seen = ChannelLayer(capacity=200), ChannelLayer(capacity=200), []

    async def send():
        for number in range(200):
            await sender.send("polled", {"n": number})

    sending = asyncio.create_task(send())
    while 199 not in seen:
        reading = asyncio.create_task(worker.receive("polled"))
        await asyncio.wait([reading], timeout=0.0005)
        if not reading.cancel():
            seen.append(reading.result()["n"])
    await sending
    assert seen == list(range(200))


async def a_change_of_a_large_group_follows_the_messages_before_it():
    layer = ChannelLayer()
    joins, leaves, *others = [await layer.new_channel() for _ in range(20)]
    for channel in (leaves, *others):
        await layer.group_add("match", channel)
    proceed, put = threading.Event(), Inbox.put
    with mock.patch.object(Inbox, "put", lambda *arguments: proceed.wait(60) and put(*arguments)):  # as slow as thousands of them
        for number in range(2):
            await layer.group_send("match", {"n": number})
        changes = asyncio.gather(layer.group_discard("match", leaves), layer.group_add("match", joins))
        await asyncio.sleep(0)  # both begin
        proceed.set()
        await changes
    assert (await waiting(layer, leaves), await waiting(layer, joins)) == ([{"n": 0}, {"n": 1}], [])


async def flush_empties_channels_and_groups_everywhere():
    one, other = ChannelLayer(), ChannelLayer()
    channel = await other.new_channel()
    await other.group_add("flushed", channel)
    await one.send(channel, {"type": "old"})
    await one.send("unread", {"type": "old"})
    await one.flush()
    await one.group_send("flushed", {"type": "new"})
    assert (await waiting(other, channel), await waiting(other, "unread")) == ([], [])


async def only_a_channel_without_a_consumer_leaves_its_groups():
    layer = ChannelLayer(group_expiry=1e-6)
    busy, abandoned = await layer.new_channel(), await layer.new_channel()
    consumer = asyncio.create_task(layer.receive(busy))
    await asyncio.sleep(0)  # it begins to receive
    await layer.group_add("swept", busy)
    await layer.group_add("swept", abandoned)
    await layer.new_channel()
    await layer.group_send("swept", {"type": "late"})
    assert (await consumer, await waiting(layer, abandoned)) == ({"type": "late"}, [])
    layer = ChannelLayer(expiry=0.05, prefix="busy")
    await layer.group_add("busy", await asyncio.create_task(layer.new_channel()))
    listeners = cluster.status().broadcasts[0].listeners
    while cluster.status().broadcasts[0].listeners >= listeners:  # the group's messages don't keep it there
        await layer.group_send("busy", END)


async def a_busy_consumer_stays_in_its_groups():
    layer = ChannelLayer(expiry=0.05, prefix="slow")
    slow = await layer.new_channel()
    await layer.group_add("slow", slow)
    await layer.group_send("slow", {"type": "expires"})
    await asyncio.sleep(2 * layer.expiry)  # its handler takes that long
    await layer.new_channel()
    assert (await layer._process()).channels[slow].groups == {"slow"}


async def a_task_that_lives_long_leaves_no_reply_channels():
    layer = ChannelLayer(expiry=1e-6, prefix="replies")
    for number in range(50):
        await layer.new_channel()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(layer.receive(f"reply.{number}"), 0.001)
    assert len((await layer._process()).channels) <= 2


async def what_the_layer_cannot_do_is_refused():
    layer = ChannelLayer()
    with pytest.raises(InvalidRequest, match="can't join a group"):
        await layer.group_add("room", "named")
    with pytest.raises(InvalidRequest, match="another process"):
        await layer.receive(await ChannelLayer().new_channel())
    for message in ("text", {"at": datetime.date.min}, {(1, 2): 3}):
        with pytest.raises(TypeError):
            await layer.group_send("room", message)
    with pytest.raises(MessageTooLarge):
        await layer.group_send("room", {"data": bytes(1 << 20)})
    with pytest.raises(TypeError, match="Group name"):
        await layer.group_send("a room", END)
    with pytest.raises(ImproperlyConfigured, match="no option hosts"):
        ChannelLayer(hosts=[])
    with pytest.raises(ImproperlyConfigured, match="capacity=0"):
        ChannelLayer(capacity=0)


class Echo(AsyncJsonWebsocketConsumer):
    groups = ("news",)

    async def news(self, event):
        await self.send_json(event["text"])


@cluster.task(name="announce")
def announce(text: str) -> None:
    async_to_sync(get_channel_layer().group_send)("news", {"type": "news", "text": text})


async def a_task_reaches_a_consumer():
    socket = WebsocketCommunicator(Echo.as_asgi(), "/")
    await socket.connect(60)
    await asyncio.to_thread(cluster.work)
    await announce.aenqueue("done")
    assert await socket.receive_json_from(60) == "done"
    await socket.disconnect(timeout=60)


def each_call_may_have_its_own_loop():
    layer = get_channel_layer()
    channel = async_to_sync(layer.new_channel)()
    async_to_sync(layer.group_add)("loops", channel)
    for number in range(20):
        async_to_sync(layer.group_send)("loops", {"n": number})
    assert [async_to_sync(layer.receive)(channel)["n"] for _ in range(20)] == list(range(20))


if __name__ == "__main__":
    each_call_may_have_its_own_loop()
    for check in (
        groups_reach_their_channels_in_all_layers_with_one_prefix,
        another_process_changes_the_groups_of_a_channel,
        a_full_channel_refuses_sends_and_drops_those_of_groups,
        a_named_channel_waits_for_a_worker_and_gives_each_message_to_one,
        a_worker_keeps_more_than_its_capacity_of_what_was_accepted,
        a_worker_that_ends_gives_back_what_it_has_not_read,
        a_worker_that_ends_while_it_waits_takes_no_later_message,
        a_process_that_no_longer_receives_takes_no_messages,
        a_worker_that_cancels_its_reads_gets_all_in_order,
        a_change_of_a_large_group_follows_the_messages_before_it,
        flush_empties_channels_and_groups_everywhere,
        what_the_layer_cannot_do_is_refused,
        a_task_reaches_a_consumer,
        only_a_channel_without_a_consumer_leaves_its_groups,
        a_busy_consumer_stays_in_its_groups,
        a_task_that_lives_long_leaves_no_reply_channels,
    ):
        print(check.__name__, file=sys.stderr)
        asyncio.run(asyncio.wait_for(check(), 60))
    cluster.stop()
    print("all have passed")
