"""A cluster of hosts under faults.

If possible, each host is in its own network namespace.
"""

from __future__ import annotations

import contextlib
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

from coterie.actors.raft.settings import Settings
from tests.chaos.faults import Copy, Cut, Fault, Freeze, Kill, Part, Pause, ReplaceDisk, Restart, RestoreLinks, Resume, Step, Stop, Transfer
from tests.chaos.hosts import Host, Worker
from tests.chaos.locks import JOB_SOCKET, LOCK_SOCKET, Resource
from tests.chaos.network import Network
from tests.support.alarms import assert_replicas_agree
from tests.support.networks import missing_requirement
from tests.support.processes.failover import first_write
from tests.support.processes.nodes import CommandFailed, Node, NodeFailed, ProcessCluster
from tests.support.waiting import eventually

PROGRESS: Final = 10.0  # seconds after the repair until every node must accept writes
STARTING: Final = 60.0  # seconds for the start of a process on a busy machine


class ChaosCluster(ProcessCluster):
    """A process cluster with clients, to which faults can be applied.

    Args:
        network: None without network namespaces; there are no network faults then.
        pause: seconds between two operations of a client.

    """

    nodes: list[Host]

    def __init__(self, directory: Path, count: int, network: Network | None, pause: float, **config: Any) -> None:
        super().__init__(directory, count, **config)
        self.nodes = [Host(node) for node in self.nodes]
        self.network, self.pause = network, pause
        self.mixed = False  # whether some nodes run a version without maps, locks and jobs
        self.locks, self.runs = Resource(directory / LOCK_SOCKET), Resource(directory / JOB_SOCKET)
        self.pool = ThreadPoolExecutor(len(self.workers()))
        for node in self.nodes:
            if network is not None:
                address = network.addresses[node.name]
                node.machine = network.at(node.name)
                node.config |= {"raft_addr": f"{address}:9520", "mem_bind": f"{address}:7946", "mgmt_addr": f"{address}:17946"}
                node.config["insecure_network"] = True
        seed = self.nodes[0].config["mem_bind"]
        for node in self.nodes:
            # Several seeds, so that a node that starts isolated from one finds another.
            node.config["seeds_csv"] = seed if count == 1 else ",".join(str(n.config["mem_bind"]) for n in self.nodes if n is not node)
        self.paused: set[Host] = set()  # hosts with a paused process
        self.down: set[Host] = set()  # hosts with a worker that has ended
        self.replaced: set[Host] = set()  # nodes whose disk was replaced since the last repair

    def workers(self, hosts: list[Host] | None = None) -> list[Worker]:
        return [worker for host in (self.nodes if hosts is None else hosts) for worker in host.workers]

    # -- clients ----------------------------------------------------------------------------------------------------------------------

    def each(self, do: Callable[[Any], Any], nodes: list[Host] | list[Worker]) -> list[Any]:
        return list(self.pool.map(do, nodes))

    def begin_clients(self, workers: list[Worker], **options: bool) -> None:
        def begin(worker: Worker) -> None:
            more = {"shared_state": False} if self.mixed and worker.source == Node.source else {}  # that version doesn't know the argument
            worker.ask("clients-begin", path=str(worker.history_path), pause=self.pause, **more, **options)

        self.each(begin, workers)

    def end_clients(self) -> None:
        for wrong in self.each(lambda worker: worker.ask("clients-end", wait=90), self.workers()):
            assert not wrong, f"{len(wrong)} unexpected errors, among them: {wrong[:3]}"

    def in_order(self, shuffled: list[Host]) -> list[Host]:
        """Return the nodes with the leader first.

        Of several leaders, the one with the latest term.
        """
        found: list[tuple[int, Host]] = []

        def look() -> bool:
            found[:] = [(status["term"], node) for node, status in self.statuses(self.nodes) if status["role"] == "leader"]
            return bool(found)

        eventually(look, "there is a leader", within=PROGRESS)
        leader = max(found, key=lambda pair: pair[0])[1]
        return [leader, *(node for node in shuffled if node is not leader)]

    def statuses(self, nodes: list[Host]) -> Iterator[tuple[Host, dict[str, Any]]]:
        for node in nodes:
            with contextlib.suppress(CommandFailed, NodeFailed):
                yield node, node.ask("status", local=True, wait=5)

    # -- faults -----------------------------------------------------------------------------------------------------------------------

    def perform(self, fault: Fault, order: list[Host]) -> int:
        """Apply the fault, and return the time of its last step.

        The time is in nanoseconds of CLOCK_MONOTONIC.
        """
        struck = time.monotonic_ns()
        for step in fault.steps:
            self._perform(step, order)
            if isinstance(step, Kill | Freeze | Cut | Stop | Transfer | ReplaceDisk):
                struck = time.monotonic_ns()
        return struck

    def _perform(self, step: Step, order: list[Host]) -> None:
        nodes = [order[server] for server in getattr(step, "servers", ())]
        match step:
            case Kill(_, part):
                self._kill(nodes, part)
            case Stop():
                for node in nodes:
                    node.stop(30)
                    self.down.add(node)
            case Freeze(_, part):
                for node in nodes:
                    self._freeze(node, part)
            case Resume():
                self._resume()
            case Restart():
                self._restart(nodes or list(self.down))
            case Cut(links):
                assert self.network is not None
                self.network.cut((order[a].name, order[b].name) for a, b in links)
            case RestoreLinks():
                assert self.network is not None
                self.network.repair()
            case Transfer():
                with contextlib.suppress(CommandFailed):  # it may not lead any longer, or have no successor that has caught up
                    order[0].ask("transfer")
            case Copy():
                self.each(self._copy_disk, nodes)
                eventually(self._positions_spread, "all servers know that the copy is out of date")
            case ReplaceDisk(_, by_copy):
                self.each(partial(self._replace_disk, by_copy=by_copy), nodes)
            case Pause(seconds):
                time.sleep(seconds)  # the duration of the fault

    def _kill(self, nodes: list[Host], part: Part) -> None:
        if part == "node":
            self.each(Host.kill_node, nodes)
            return
        self.down.update(nodes)
        if part != "host":
            for node in nodes:
                node.workers[part].kill()
            return
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            node.kill()
            self.paused.discard(node)

    def _freeze(self, node: Host, part: Part) -> None:
        self.paused.add(node)
        if part == "node":
            node.signal_node(signal.SIGSTOP)
        else:
            (node if part == "host" else node.workers[part]).signal(signal.SIGSTOP)

    def _resume(self) -> None:
        while self.paused:
            self.paused.pop().signal(signal.SIGCONT)

    def _restart(self, nodes: list[Host]) -> None:
        """Start the workers of these hosts that have ended, and their clients.

        This does not wait until they have found the others.
        """
        ended = [worker for worker in self.workers(nodes) if not worker.running]
        self.each(lambda node: node.start(STARTING), nodes)
        self.begin_clients(ended)
        self.down.difference_update(nodes)

    def _copy_disk(self, node: Host) -> None:
        """Copy the disk while the node is paused, so that the copy is consistent."""
        copy = self._copy_path(node)
        shutil.rmtree(copy, ignore_errors=True)
        with node.paused_node():
            shutil.copytree(node.data, copy, ignore=shutil.ignore_patterns("node.sock", "*.tmp"))

    def _positions_spread(self) -> bool:
        """Wait until each server has seen all others at positions beyond their present ones. Return False if the leader changes meanwhile.

        Only then can the cluster notice that a server returns with an earlier copy: see "What is not covered" in docs/reference/guarantees.md.
        """
        leader = self.in_order(self.nodes)[0]
        term = leader.status(local=True)["term"]

        def all_advance() -> bool:
            end, status = leader.status(local=True)["last_index"], {}

            def decided() -> bool:
                status.update(leader.status(local=True))
                return (status["role"], status["term"]) != ("leader", term) or all((m["match_index"] or 0) > end for m in status["members"])

            eventually(decided, f"all servers have the entries after {end}")
            return (status["role"], status["term"]) == ("leader", term)

        if not all_advance():
            return False
        time.sleep(Settings().heartbeat_timeout)  # the leader adds the positions to the first request after this time
        return all_advance()

    def _replace_disk(self, node: Host, by_copy: bool) -> None:
        assert not node.running
        self.replaced.add(node)
        shutil.rmtree(node.config["data_dir"])
        if by_copy:
            shutil.copytree(self._copy_path(node), node.config["data_dir"])

    def _copy_path(self, node: Host) -> Path:
        return self.directory / f"{node.name}.copy"

    def repair(self, network_first: bool) -> int:
        """Undo all faults, and return the time, as `perform` does."""
        self._resume()
        if network_first and self.network is not None:
            self.network.repair()
        self._restart(list(self.down))
        if self.network is not None:
            self.network.repair()
        return time.monotonic_ns()

    # -- checks after the repair ------------------------------------------------------------------------------------------------------

    def wait_progress(self) -> float:
        """Wait until every worker can write and nodes with a new disk vote again.

        Return the seconds until the last write.
        """
        for node in self.nodes:
            assert node.running, f"a worker of {node.name} has ended by itself"
        took = max(self.each(lambda worker: first_write(worker, PROGRESS), self.workers()))
        while self.replaced:
            node = self.replaced.pop()
            eventually(partial(node.ask, "votes"), f"{node.name} votes again", within=PROGRESS)
        return took

    def wait_same_registers(self, deadline: float) -> int:
        """Wait until all nodes have equal registers; return the number of commands."""
        found: list[Any] = []

        def same() -> bool:
            # Only one worker of a host applies commands. The other one may have the state from an earlier turn.
            found[:] = [max(worker.ask("registers") for worker in node.workers) for node in self.nodes]
            return all(one == found[0] for one in found)

        try:
            eventually(same, "the registers of all nodes are the same", within=deadline)
        except AssertionError as error:
            raise AssertionError(f"{error}: {found}") from None
        return int(found[0][0])

    def wait_same_maps(self, deadline: float) -> dict[str, str]:
        """Wait until the short-lived keys have expired, and all workers read and view the same maps. Return the map of `KeyClient`."""
        found: list[Any] = []

        def same() -> bool:
            found[:] = [maps for both in self.each(lambda worker: worker.ask("maps"), self.workers()) for maps in both.values()]
            return all(maps == found[0] for maps in found) and not any(key.startswith("short/") for key in found[0][0])

        try:
            eventually(same, "short-lived keys expire, and the maps of all workers are the same", within=deadline)
        except AssertionError as error:
            differences = [[sorted(a.items() ^ b.items())[:3] for a, b in zip(maps, found[0], strict=True)] for maps in found]
            raise AssertionError(f"{error}: {differences}, {[key for key in found[0][0] if key.startswith('short/')][:3]}") from None
        return dict(found[0][0])

    def close(self) -> None:
        self._resume()
        for node in self.nodes:
            node.kill()
        self.locks.close()
        self.runs.close()
        self.pool.shutdown()


@contextlib.contextmanager
def chaos_cluster(directory: Path, count: int, pause: float, **config: Any) -> Iterator[ChaosCluster]:
    """Start a cluster with clients, in network namespaces if the tests run as root."""
    with contextlib.ExitStack() as stack:
        names = [f"n{number}" for number in range(1, count + 1)]
        network = None if missing_requirement() else stack.enter_context(Network(*names))
        made = ChaosCluster(directory, count, network, pause, **config)
        stack.callback(made.close)
        made.start()
        made.begin_clients(made.workers())
        yield made
        assert_replicas_agree(directory)
