"""No read is stale while the leader is restarted, joined, paused, cut off and killed.

The same run has a planted bug: some reads ignore the mirror's lease. The check must find stale values among those.
"""

import contextlib
import itertools
import math
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from coterie import Config, CoterieError, Join, Status, TransferLeadership
from coterie.mesh.cache.mirror import MirrorReader
from coterie.sdk.link.reference import SharedRef
from coterie.sdk.shared.cache_client import CacheClient
from tests.histories.cache import lies
from tests.support.ports import free_address
from tests.support.processes.nodes import node_of, pause_process
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.skipif(sys.platform != "linux", reason="the mirror needs Linux")]

WAIT = 60
# `coterie run`, whose network fails while a file exists. Its local socket keeps working.
NODE = """
import errno, os, socket, sys
from coterie.cli import main

cut = sys.argv.pop(1)

def check(sock):
    if sock.family != socket.AF_UNIX and os.path.exists(cut):
        raise OSError(errno.ENETUNREACH, "cut off")

def guarded(method):
    def call(sock, *arguments):
        check(sock)
        result = method(sock, *arguments)
        check(sock)
        return result
    return call

for name in ("send", "sendall", "sendmsg", "sendto", "recv"):
    setattr(socket.socket, name, guarded(getattr(socket.socket, name)))
main()
"""


class Host:
    """A node's process, and a link to its local socket."""

    def __init__(self, stack, directory, name, *flags):
        self.name = name
        self.data = directory / name
        self.cut = directory / f"{name}.cut"
        self.raft, self.gossip = free_address(), free_address()
        self.flags = ["--id", name, "--data", self.data, "--raft-addr", self.raft, "--mem-bind", self.gossip, *flags]
        self.flags += ["--mgmt-addr", free_address()]
        stack.callback(self.end, signal.SIGKILL)
        self.start()
        self.link = SharedRef(Config(node_id=name, data_dir=str(self.data)), guest=True)
        stack.callback(self.link.stop)

    def start(self):
        with self.data.with_suffix(".log").open("ab") as log:
            self.process = subprocess.Popen([sys.executable, "-c", NODE, self.cut, "run", *self.flags], stdout=log, stderr=log)
        eventually(lambda: node_of(self.data), within=WAIT)

    def end(self, number):
        self.process.send_signal(number)
        self.process.wait(WAIT)

    def client(self):
        return CacheClient(lambda: self.link, lambda: 1.0)

    def accepts(self, request):
        with contextlib.suppress(CoterieError):
            self.link.ask(request)
            return True
        return False


class History:
    def __init__(self, monkeypatch):
        self.calls = []
        self.phase = "start"
        self.over = threading.Event()
        self._values = itertools.count()
        self._thread = threading.local()
        get = MirrorReader.get

        def observed(reader, cache, keys, now):
            call = self._thread.call
            values = get(reader, cache, keys, -math.inf if call.ignores_lease else now)
            call.is_mirrored = values is not None
            return values

        monkeypatch.setattr(MirrorReader, "get", observed)

    def call(self, client, kind, key, ignores_lease=False):
        call = SimpleNamespace(kind=kind, target=key, arguments=b"%d" % next(self._values), result=None, outcome="unknown")
        call.phase, call.ignores_lease, call.is_mirrored = self.phase, ignores_lease, False
        self._thread.call = call
        call.began = time.monotonic()
        with contextlib.suppress(CoterieError):
            if kind == "get":
                (call.result,) = client.run(client.get("c", [key], 0.3))
            else:
                client.run(client.put("c", {key: call.arguments}, None) if kind == "put" else client.delete("c", [key]))
            call.outcome = "ok"
        call.ended = time.monotonic()
        self.calls.append(call)
        return call

    def load(self, client, kinds, pause):
        while not self.over.wait(pause):
            self.call(client, random.choice(kinds), random.choice((b"a", b"b", b"c")))

    def mirroring(self, hosts):
        """Return the host whose mirror serves a new value, if there is one."""
        for host in hosts:
            client = host.client()
            self.call(client, "put", b"witness")
            if sum(self.call(client, "get", b"witness").is_mirrored for _ in range(10)):
                return host
        return None

    def replace(self, writer, reader):
        """Replace that value, and read it at once."""
        eventually(lambda: self.call(writer.client(), "put", b"witness").outcome == "ok", within=WAIT)
        for ignores_lease in (True, False):
            # Like a process that has been idle, this one has seen no failure that would send it to the node.
            link = SimpleNamespace(link=reader.link, ask=reader.link.ask, outage=None, restarts_until=float, reconnect=lambda: None)
            self.call(CacheClient(lambda link=link: link, lambda: 1.0), "get", b"witness", ignores_lease)


def test_only_a_mirror_that_ignores_its_lease_gives_stale_values(tmp_path, monkeypatch):
    history = History(monkeypatch)
    hosts, loads = [], []

    def add(name, *flags):
        hosts.append(host := Host(stack, tmp_path, name, *flags))
        loads.append(pool.submit(history.load, host.client(), ["get"], 0.001))
        loads.append(pool.submit(history.load, host.client(), ["put", "put", "put", "delete"], 0.03))
        return host

    def begin(phase):
        """Return the leader and another host, once the mirror serves hits."""
        leader = eventually(lambda: history.mirroring(hosts), within=WAIT)
        history.phase = phase
        return leader, hosts[hosts.index(leader) - 1]

    with contextlib.ExitStack() as stack, ThreadPoolExecutor(6) as pool, contextlib.ExitStack() as loading:
        loading.callback(history.over.set)
        first = add("n1", "--bootstrap")
        for number in (signal.SIGKILL, signal.SIGTERM):
            begin(f"{number.name} alone")
            first.end(number)
            first.start()
            history.replace(first, first)
        for name in ("n2", "n3"):
            leader, _ = begin("join")
            new = add(name, "--join", first.gossip)
            eventually(lambda new=new: first.accepts(Join(new.name, new.raft)), within=WAIT)
            history.replace(new, leader)
        eventually(lambda: [member.suffrage for member in first.link.ask(Status(local=True)).members] == ["voter"] * 3, within=WAIT)

        leader, other = begin("transfer")
        eventually(lambda: leader.accepts(TransferLeadership(other.name)), within=WAIT)
        history.replace(other, leader)

        leader, other = begin("pause")
        pause_process(leader.process.pid)
        try:
            history.replace(other, leader)
        finally:
            leader.process.send_signal(signal.SIGCONT)

        leader, other = begin("cut")
        leader.cut.touch()
        history.replace(other, leader)
        leader.cut.unlink()

        for number in (signal.SIGKILL, signal.SIGTERM):
            leader, other = begin(number.name)
            leader.end(number)
            history.replace(other, leader)
            leader.start()
        begin("end")
    for load in loads:
        load.result()

    sound = [call for call in history.calls if not call.ignores_lease]
    changes = [call for call in sound if call.kind != "get"]
    hits = Counter(call.phase for call in sound if call.is_mirrored)
    caught = [call.phase for call in history.calls if call.ignores_lease and any(lies([*changes, call]))]
    print(f"{len(sound) - len(changes)} reads, {len(changes)} changes, {hits.total()} hits in the mirror: {hits}; planted: {caught}")
    assert list(lies(sound)) == []
    assert hits.keys() >= {"SIGKILL alone", "SIGTERM alone", "join", "transfer", "pause", "cut", "SIGKILL", "SIGTERM"}
    assert caught
