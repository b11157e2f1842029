"""Measures how long a `group_send` takes to reach 1,000 sockets in three processes. `python -m benchmarks.channel_layers`.

Each process is a replica with its own node, and runs a third of the consumers of each layer. The layers take turns.
The sockets end at the ASGI interface, since a web server would add the same time to each layer.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import shutil
import subprocess
import sys
import tempfile
import time
from importlib.util import find_spec
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.host import leader
from benchmarks.hosts import kill_node, three_hosts
from benchmarks.rows import info, ratio, report
from tests.ports import free_port

SOCKETS = (334, 333, 333)
SENDS = 40
WARM_UP = 3
OURS = "coterie"
REDIS = {"channels_redis": "channels_redis.core.RedisChannelLayer", "its pub/sub layer": "channels_redis.pubsub.RedisPubSubChannelLayer"}


async def serve(sockets: int, layers: list[str]) -> None:
    """Send to the group of each layer that the input names. Print the delay once all sockets here have a message."""
    from channels.generic.websocket import AsyncWebsocketConsumer
    from channels.layers import get_channel_layer

    class Consumer(AsyncWebsocketConsumer):
        groups = ("room",)

        async def chat(self, event: dict[str, Any]) -> None:
            await self.send(event["sent"])

    arrived, accepted, tasks = 0, asyncio.Semaphore(0), []

    async def to_socket(event: dict[str, Any]) -> None:
        nonlocal arrived
        if event["type"] == "websocket.accept":
            accepted.release()
        elif (arrived := arrived + 1) % sockets == 0:
            print(time.monotonic() - float(event["text"]), flush=True)

    for alias in layers:
        consumer = type("Consumer", (Consumer,), {"channel_layer_alias": alias}).as_asgi()
        for _ in range(sockets):
            events: asyncio.Queue[dict[str, str]] = asyncio.Queue()
            events.put_nowait({"type": "websocket.connect"})
            tasks.append(asyncio.create_task(consumer({"type": "websocket"}, events.get, to_socket)))
            await asyncio.wait_for(accepted.acquire(), 60)
    print("ready", flush=True)
    while alias := (await asyncio.to_thread(sys.stdin.readline)).strip():
        await get_channel_layer(alias).group_send("room", {"type": "chat", "sent": repr(time.monotonic()), "text": "x" * 100})


def host(sockets: int, node: dict[str, Any], layers: dict[str, Any]) -> None:
    import django
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["coterie.django"], COTERIE=node, CHANNEL_LAYERS=layers)
    django.setup()
    from coterie.django import cluster

    leader(cluster)
    asyncio.run(serve(sockets, list(layers)))


def measure(directory: Path, layers: dict[str, Any], sends: int) -> dict[str, float]:
    """Return the median milliseconds until the last socket has a message, by layer."""
    with contextlib.ExitStack() as stack:
        hosts: list[Any] = []
        for sockets, node in zip(SOCKETS, three_hosts(directory), strict=True):
            command = [sys.executable, "-m", "benchmarks.channel_layers", "--host", json.dumps([sockets, node, layers])]
            stack.callback(kill_node, Path(node["data_dir"]))
            hosts.append(stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)))
            stack.callback(hosts[-1].kill)
        if [each.stdout.readline() for each in hosts] != ["ready\n"] * len(hosts):
            raise RuntimeError("a process has not started; see its output above")
        delays: dict[str, list[float]] = {alias: [] for alias in layers}
        for _ in range(WARM_UP + sends):
            for alias, found in delays.items():
                print(alias, file=hosts[0].stdin, flush=True)
                found.append(max(float(each.stdout.readline()) for each in hosts))
        return {alias: 1000 * median(found[WARM_UP:]) for alias, found in delays.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--host", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        host(*json.loads(options.host))
        return
    if not find_spec("channels"):
        print(json.dumps({"skipped": "needs channels, from the extra `dev`"}))
        return
    layers: dict[str, Any] = {OURS: {"BACKEND": "coterie.django.ChannelLayer"}}
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="channels-")))
        if shutil.which("redis-server") and find_spec("channels_redis"):
            port = free_port()
            command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
            stack.callback(stack.enter_context(subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL)).kill)
            server = {"address": f"redis://127.0.0.1:{port}", "socket_timeout": None}
            layers |= {name: {"BACKEND": backend, "CONFIG": {"hosts": [server]}} for name, backend in REDIS.items()}
        delays = measure(directory, layers, max(3, int(SENDS * options.scale)))
    what, ours = "group_send to 1,000 sockets in 3 processes", delays.pop(OURS)
    report([ratio(what, ours, "ms", name, theirs, 1.0, at_least=False) for name, theirs in delays.items()] or [info(what, ours, "ms")])


if __name__ == "__main__":
    main()
