"""A node forgets the processes that have offered a topic function and ended."""

import os
import subprocess
import sys

from coterie import Cluster
from tests.support.ports import free_address
from tests.support.waiting import TIMEOUT, eventually

NODE = """
import gc, os, runpy, socket, threading

def count_sockets():
    while os.read(0, 1):
        gc.collect()
        print(sum(isinstance(each, socket.socket) for each in gc.get_objects()), flush=True)

threading.Thread(target=count_sockets, daemon=True).start()
runpy.run_module("coterie", run_name="__main__")
"""
VISITORS = 8


def book(order: int) -> None:
    pass


def test_a_node_frees_their_connections_while_the_function_stays_elsewhere(tmp_path, monkeypatch):
    def application():
        cluster = Cluster.from_env()
        cluster.on("orders", each="cluster", name="book on orders")(book)
        return cluster

    def sockets():
        os.write(node.stdin.fileno(), b"?")
        return int(node.stdout.readline())

    settings = {"ID": "n1", "BOOTSTRAP": "true", "DATA": str(tmp_path), "REQUEST_TIMEOUT": f"{TIMEOUT}s"}
    settings |= {name: free_address() for name in ("RAFT_ADDR", "MEM_BIND", "MGMT_ADDR")}
    for name, value in settings.items():
        monkeypatch.setenv(f"COTERIE_{name}", value)
    with subprocess.Popen([sys.executable, "-c", NODE, "run"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        try:
            eventually((tmp_path / "node.sock").exists, "the node listens")
            with application() as worker:
                worker.publish("orders", 1, acks="all")
                before = sockets()
                for _ in range(VISITORS):
                    with application():
                        pass
                eventually(lambda: sockets() < before + VISITORS / 2, "the node frees the connections")
        finally:
            node.kill()
