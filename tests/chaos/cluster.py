"""A cluster of real processes under faults.

If possible, each is in its own network namespace.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, Final

from coterie.actors.raft.settings import Settings
from tests.chaos.faults import Copy, Cut, Fault, Freeze, Kill, Pause, ReplaceDisk, Restart, RestoreLinks, Resume, Step, Stop, Transfer
from tests.chaos.locks import Resource
from tests.chaos.network import Network
from tests.deploy.networks import missing_requirement
from tests.product.failover import first_write
from tests.product.nodes import CommandFailed, Node, NodeFailed, ProcessCluster
from tests.waiting import eventually

PROGRESS: Final = 10.0  # seconds after the repair until every node must accept writes
STARTING: Final = 60.0  # seconds for the start of a process on a busy machine


class ChaosCluster(ProcessCluster):
    """A process cluster with clients, to which faults can be applied.

    Args:
        network: None without network namespaces; there are no network faults then.
        pause: seconds between two operations of a client.

    """

    def __init__(self, directory: Path, count: int, network: Network | None, pause: float, **config: Any) -> None:
        super().__init__(directory, count, **config)
        self.network, self.pause = network, pause
        self.mixed = False  # whether some nodes run an earlier version, so that maps and locks don't work
        self.resource = Resource(directory)
        self.pool = ThreadPoolExecutor(count)
        for node in self.nodes:
            node.program = "tests.chaos.node"
            if network is not None:
                address = network.addresses[node.name]
                node.machine = network.at(node.name)
                node.config |= {"raft_addr": f"{address}:9520", "mem_bind": f"{address}:7946", "mgmt_addr": f"{address}:17946"}
                node.config["insecure_network"] = True
        seed = self.nodes[0].config["mem_bind"]
        for node in self.nodes:
            # Several seeds, so that a node that starts isolated from one finds another.
            node.config["seeds_csv"] = seed if count == 1 else ",".join(str(n.config["mem_bind"]) for n in self.nodes if n is not node)
        self.paused: set[Node] = set()
        self.down: set[Node] = set()
        self.replaced: set[Node] = set()  # nodes whose disk was replaced since the last repair

    def history_path(self, node: Node) -> Path:
        return self.directory / f"{node.name}.history"

    # -- clients ----------------------------------------------------------------------------------------------------------------------

    def each(self, do: Callable[[Node], Any], nodes: list[Node]) -> list[Any]:
        return list(self.pool.map(do, nodes))

    def begin_clients(self, nodes: list[Node]) -> None:
        def begin(node: Node) -> None:
            more = {"shared_state": False} if self.mixed and node.source == Node.source else {}  # earlier versions don't know the argument
            node.ask("clients-begin", path=str(self.history_path(node)), pause=self.pause, **more)

        self.each(begin, nodes)

    def end_clients(self) -> None:
        for wrong in self.each(lambda node: node.ask("clients-end", wait=90), self.nodes):
            assert not wrong, f"{len(wrong)} unexpected errors, among them: {wrong[:3]}"

    def in_order(self, shuffled: list[Node]) -> list[Node]:
        """Return the nodes with the leader first.

        Of several leaders, the one with the latest term.
        """
        found: list[tuple[int, Node]] = []

        def look() -> bool:
            found[:] = [(status["term"], node) for node, status in self.statuses(self.nodes) if status["role"] == "leader"]
            return bool(found)

        eventually(look, "there is a leader", within=PROGRESS)
        leader = max(found, key=lambda pair: pair[0])[1]
        return [leader, *(node for node in shuffled if node is not leader)]

    def statuses(self, nodes: list[Node]) -> Iterator[tuple[Node, dict[str, Any]]]:
        for node in nodes:
            with contextlib.suppress(CommandFailed, NodeFailed):
                yield node, node.ask("status", local=True, wait=5)

    # -- faults -----------------------------------------------------------------------------------------------------------------------

    def perform(self, fault: Fault, order: list[Node]) -> int:
        """Apply the fault, and return the time of its last step.

        The time is in nanoseconds of CLOCK_MONOTONIC.
        """
        struck = time.monotonic_ns()
        for step in fault.steps:
            self._perform(step, order)
            if isinstance(step, Kill | Freeze | Cut | Stop | Transfer | ReplaceDisk):
                struck = time.monotonic_ns()
        return struck

    def _perform(self, step: Step, order: list[Node]) -> None:
        nodes = [order[server] for server in getattr(step, "servers", ())]
        match step:
            case Kill():
                self._kill(nodes)
            case Stop():
                for node in nodes:
                    node.stop(30)
                    self.down.add(node)
            case Freeze():
                for node in nodes:
                    node.signal(signal.SIGSTOP)
                    self.paused.add(node)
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

    def _kill(self, nodes: list[Node]) -> None:
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            node.kill()
            self.down.add(node)
            self.paused.discard(node)

    def _resume(self) -> None:
        while self.paused:
            self.paused.pop().signal(signal.SIGCONT)

    def _restart(self, nodes: list[Node]) -> None:
        """Start these nodes and their clients.

        This does not wait until they have found the others.
        """
        self.each(lambda node: node.start(STARTING), nodes)
        self.begin_clients(nodes)
        self.down.difference_update(nodes)

    def _copy_disk(self, node: Node) -> None:
        """Copy the disk while the process is paused, so that the copy is consistent."""
        copy = self._copy_path(node)
        shutil.rmtree(copy, ignore_errors=True)
        node.signal(signal.SIGSTOP)
        assert node.process is not None
        os.waitid(os.P_PID, node.process.pid, os.WSTOPPED)
        shutil.copytree(node.config["data_dir"], copy, ignore=shutil.ignore_patterns("node.sock"))
        node.signal(signal.SIGCONT)

    def _positions_spread(self) -> bool:
        """Wait until each server has seen all others at positions beyond their present ones. Return False if the leader changes meanwhile.

        Only then can the cluster notice that a server returns with an earlier copy: see "What is not covered" in docs/guarantees.md.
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

    def _replace_disk(self, node: Node, by_copy: bool) -> None:
        assert not node.running
        self.replaced.add(node)
        shutil.rmtree(node.config["data_dir"])
        if by_copy:
            shutil.copytree(self._copy_path(node), node.config["data_dir"])

    def _copy_path(self, node: Node) -> Path:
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
        """Wait until every node accepts a write and nodes with a new disk vote again.

        Return the seconds until the last write.
        """
        for node in self.nodes:
            assert node.running, f"{node.name} has ended by itself"
        took = max(self.each(lambda node: first_write(node, PROGRESS), self.nodes))
        while self.replaced:
            node = self.replaced.pop()
            eventually(partial(node.ask, "votes"), f"{node.name} votes again", within=PROGRESS)
        return took

    def wait_same_registers(self, deadline: float) -> int:
        """Wait until all nodes have equal registers; return the number of commands."""
        found: list[Any] = []

        def same() -> bool:
            found[:] = [node.ask("registers") for node in self.nodes]
            return all(one == found[0] for one in found)

        try:
            eventually(same, "the registers of all nodes are the same", within=deadline)
        except AssertionError as error:
            raise AssertionError(f"{error}: {found}") from None
        return int(found[0][0])

    def snapshots_installed(self) -> int:
        return sum(int(node.ask("raft").get("snapshots_installed", 0)) for node in self.nodes)

    def close(self) -> None:
        self.resource.close()
        self._resume()
        for node in self.nodes:
            node.kill()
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
        made.begin_clients(made.nodes)
        yield made
