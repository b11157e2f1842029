"""Starts what stands behind Django's cache: our nodes, Redis, or a bare relay.

The relay is the ceiling of the path through a follower: a dict behind two Python processes, without TLS or a lease.
"""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import socket
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import django
import msgpack
from django.conf import settings
from django.core.cache import BaseCache, caches

from benchmarks.common import TIMEOUT, Process
from benchmarks.restate_peer import process_group
from coterie.transport.secret import new_secret
from tests.support.ports import free_entry, free_port
from tests.support.waiting import eventually

READ_BYTES = 4096  # more than any request or answer, so the relay needs no frames


def connect(port: int) -> socket.socket:
    def attempt() -> socket.socket | None:
        with contextlib.suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", port))
        return None

    sock: socket.socket = eventually(attempt, f"port {port} is open", TIMEOUT)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


class RelayCache(BaseCache):
    def __init__(self, port: int, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._sock = connect(port)

    def get(self, key: str) -> Any:
        return pickle.loads(self._ask(key, None))

    def set(self, key: str, value: object, timeout: float) -> None:
        self._ask(key, pickle.dumps(value))

    def _ask(self, key: str, value: bytes | None) -> Any:
        self._sock.sendall(msgpack.packb((self.make_and_validate_key(key), value)))
        return msgpack.unpackb(self._sock.recv(READ_BYTES))


def serve_relay(port: int, owner_port: int = 0) -> None:
    """Answer one caller from a dict, or pass its requests on to the dict's owner."""
    owner = connect(owner_port) if owner_port else None
    values = {}
    with socket.create_server(("127.0.0.1", port)) as listener, listener.accept()[0] as caller:
        caller.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while request := caller.recv(READ_BYTES):
            key, value = msgpack.unpackb(request)
            if owner is not None:
                owner.sendall(request)
                caller.sendall(owner.recv(READ_BYTES))
            elif value is None:
                caller.sendall(msgpack.packb(values[key]))
            else:
                values[key] = value
                caller.sendall(msgpack.packb(None))


def start_relay(stack: contextlib.ExitStack) -> dict[str, Any]:
    port = free_port()
    owner_port = free_port()
    for ports in ([owner_port], [port, owner_port]):
        stack.callback(Process("relay", [sys.executable, "-m", __name__, *map(str, ports)]).kill)
    return {"BACKEND": f"{__name__}.RelayCache", "LOCATION": port}


def start_redis(stack: contextlib.ExitStack) -> dict[str, Any]:
    port = free_port()
    stack.enter_context(process_group(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]))
    connect(port).close()
    return {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{port}"}


def start_nodes(count: int, stack: contextlib.ExitStack) -> dict[str, Any]:
    """Start replicas under a secret. This process uses a follower, if there is one."""
    home = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="caches-")))
    os.environ.update(
        COTERIE_HOSTS=",".join(free_entry() for _ in range(count)), COTERIE_SECRET=new_secret(), COTERIE_BOOTSTRAP_EXPECT=str(count)
    )
    replicas = [{"COTERIE_ID": f"n{number}", "COTERIE_DATA": str(home / f"n{number}")} for number in range(count)]
    for replica in replicas:
        stack.enter_context(process_group([sys.executable, "-m", "coterie", "run"], env=os.environ | replica))
    status = subprocess.check_output([sys.executable, "-m", "coterie", "status", "--wait", "60s"])
    leader = json.loads(status)["LeaderID"]
    os.environ.update(min(replicas, key=lambda replica: replica["COTERIE_ID"] == leader))
    return {"BACKEND": "coterie.django.Cache"}


def start(system: str, nodes: int, stack: contextlib.ExitStack) -> BaseCache:
    """Start a system, and return Django's backend for it."""
    backend = {"coterie": partial(start_nodes, nodes), "redis": start_redis, "relay": start_relay}[system](stack)
    settings.configure(CACHES={"default": backend}, INSTALLED_APPS=["coterie.django"] if system == "coterie" else [])
    django.setup()
    if system == "coterie":
        from coterie.django import cluster

        stack.callback(cluster.stop)  # otherwise this process would replace its killed node
    return caches["default"]


if __name__ == "__main__":
    serve_relay(*map(int, sys.argv[1:]))
