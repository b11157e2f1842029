"""Measures how long a `group_send` takes to reach 1,000 sockets in three processes. `python -m benchmarks.channel_layers`.

The sockets are WebSockets over TCP on loopback. Each process is a daphne with its own node, and serves a third of them with an
`AsyncWebsocketConsumer`. One socket sends a text, its consumer calls `group_send`, and the clock stops when all sockets have read the text.
Each layer has its own 1,000 sockets in the same processes, and the layers take turns.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import resource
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
from tests.support.ports import free_port
from tests.support.websocket import WebSocket

SOCKETS = 1000
SENDS = 20
WARM_UP = 2
SETTLE = 0.2  # seconds for the consumers to wait again; otherwise the next layer would pay for that
TIMEOUT = 60
OURS = "coterie"
REDIS = {"channels_redis": "channels_redis.core.RedisChannelLayer", "its pub/sub layer": "channels_redis.pubsub.RedisPubSubChannelLayer"}


def host(port: int, node: dict[str, Any], layers: dict[str, Any]) -> None:
    """Serve the consumers of the first layer at /0, and so on."""
    import django
    from channels.generic.websocket import AsyncWebsocketConsumer
    from daphne.server import Server
    from django.conf import settings

    settings.configure(INSTALLED_APPS=["coterie.django"], COTERIE=node, CHANNEL_LAYERS=layers)
    django.setup()
    from coterie.django import cluster

    class Consumer(AsyncWebsocketConsumer):
        groups = ("room",)

        async def receive(self, text_data: str = "", bytes_data: bytes = b"") -> None:
            await self.channel_layer.group_send("room", {"type": "chat", "text": text_data})

        async def chat(self, event: dict[str, Any]) -> None:
            await self.send(event["text"])

    consumers: list[Any] = [type("Consumer", (Consumer,), {"channel_layer_alias": alias}) for alias in layers]

    async def application(scope: dict[str, Any], receive: Any, send: Any) -> None:
        await consumers[int(scope["path"][1:])]()(scope, receive, send)

    leader(cluster)
    endpoint = f"tcp:port={port}:interface=127.0.0.1"
    Server(application, [endpoint], ping_interval=3600, ready_callable=lambda: print("ready", flush=True)).run()


def measure(directory: Path, layers: dict[str, Any], sends: int) -> dict[str, float]:
    """Return the median milliseconds until the last socket has a message, by layer."""
    with contextlib.ExitStack() as stack:
        hosts: dict[int, Any] = {}
        for node in three_hosts(directory):
            port = free_port()
            command = [sys.executable, "-m", "benchmarks.channel_layers", "--host", json.dumps([port, node, layers])]
            stack.callback(kill_node, Path(node["data_dir"]))
            hosts[port] = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(hosts[port].kill)
        if [each.stdout.readline() for each in hosts.values()] != ["ready\n"] * len(hosts):
            raise RuntimeError("a process has not started; see its output above")
        ports = list(hosts)
        sockets = {
            alias: [stack.enter_context(WebSocket(ports[number % len(ports)], f"/{path}", TIMEOUT)) for number in range(SOCKETS)]
            for path, alias in enumerate(layers)
        }
        delays: dict[str, list[float]] = {alias: [] for alias in layers}
        for number in range(WARM_UP + sends):
            for alias, found in delays.items():
                time.sleep(SETTLE)
                text, began = f"{number:0100}", time.perf_counter()
                sockets[alias][number % len(ports)].send(text)
                if any(each.receive() != text for each in sockets[alias]):
                    raise RuntimeError(f"a socket of {alias} has got a wrong message")
                found.append(time.perf_counter() - began)
        return {alias: 1000 * median(found[WARM_UP:]) for alias, found in delays.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--host", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        host(*json.loads(options.host))
        return
    if not find_spec("channels") or not find_spec("daphne"):
        print(json.dumps({"skipped": "needs channels and daphne, from the extra `dev`"}))
        return
    files, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(files, 4 * SOCKETS), most))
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
    what, ours = "group_send to 1,000 WebSockets in 3 processes", delays.pop(OURS)
    report([ratio(what, ours, "ms", name, theirs, 1.0, at_least=False) for name, theirs in delays.items()] or [info(what, ours, "ms")])


if __name__ == "__main__":
    main()
