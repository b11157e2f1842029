"""The chaos test's worker: `tests.support.processes.worker` with clients.

The tests of upgrades run this package with the previous release too, so the clients use only the public API.
"""

from __future__ import annotations

import dataclasses
import time
from pathlib import Path
from typing import Any

from coterie import Cluster, Status
from tests.chaos import registers
from tests.chaos.actor_clients import ActorClient
from tests.chaos.cache import SUFFIX, CacheClient
from tests.chaos.clients import Client, Flood, History, Publisher, Retrier, left_open
from tests.chaos.keys import MAP, KeyClient
from tests.chaos.locks import JOB_SOCKET, LOCK_SOCKET, JobClient, LockClient
from tests.chaos.payments import PayingClient
from tests.chaos.registers import MapClient, RegisterClient, Registers
from tests.support.processes.worker import Worker, main


class ChaosWorker(Worker):
    handler = Registers
    clients: tuple[Client, ...] = ()
    service: Cluster | None = None  # for maps, locks and jobs; it shares the node, like another process
    job: JobClient | None = None
    actors: ActorClient | None = None
    payments: PayingClient | None = None

    def do_clients_begin(self, path: str, pause: float, shared_state: bool = True, job: bool = True) -> Any:
        """Start the clients: three that append and two that use registers. One of each kind retries.

        With `shared_state`, there are also two clients with maps, one with a lock, one with the cache, and with `job` a job.

        Returns the number of open appends of an earlier process that are continued.
        """
        history, worker = History(path), Path(path).stem
        self.stream = Path(f"{path}.{time.monotonic_ns()}.registers").open("x")  # noqa: SIM115 - closed when these clients have ended
        commands = registers.History(stream=self.stream)
        left = left_open(path)
        self.clients = (
            *(Publisher(self.cluster, history, worker, number, pause) for number in range(2)),
            Retrier(self.cluster, history, worker, 0, pause, left),
            *(RegisterClient(self.cluster, commands, worker, number, pause, session=number == 1) for number in range(2)),
        )
        if shared_state:
            service = self.service = self.service or Cluster(self.config).start()
            self.clients += (
                MapClient(service, commands, worker, 0, pause),
                KeyClient(service, history, worker, 0, 3 * pause),
                LockClient(service, history, worker, 0, pause, Path(path).with_name(LOCK_SOCKET)),
                CacheClient(service, History(path + SUFFIX), worker, 0, pause),
            )
            if job and self.job is None:
                self.job = JobClient(service, history, worker, 0, pause, Path(path).with_name(JOB_SOCKET))
                self.job.register()
        for client in self.clients:
            client.start()
        return len(left)

    def do_clients_end(self) -> Any:
        """Stop all clients, and return their unexpected errors."""
        for client in self.clients:
            client.stopping.set()
        for client in self.clients:
            client.join(60)
        if self.clients and not any(client.is_alive() for client in self.clients):
            self.stream.close()
        hang = [f"{client.name} has had no response for a minute" for client in self.clients if client.is_alive()]
        return hang + [error for client in (*self.clients, self.job) if client for error in client.unexpected]

    def do_votes(self) -> Any:
        """Return whether this server votes.

        It does not while it may lack entries that it acknowledged.
        """
        return not any("does not vote" in warning for warning in self.cluster.ask(Status(local=True)).warnings)

    def do_maps(self) -> Any:
        """Return each map as the cluster answers, and as this process's view has it."""
        assert self.service is not None
        maps = [self.service.map(name, str) for name in (MAP, "registers")]
        return {source: [dict(one.items() if source == "read" else one.view.items()) for one in maps] for source in ("read", "view")}

    def do_lock(self, name: str, patience: float) -> Any:
        """Take a lock and keep it. Return its token."""
        assert self.service is not None
        self.held = self.service.lock(name, wait=patience, ttl=600).__enter__()
        return self.held.token

    def do_check_lock(self) -> Any:
        self.held.check()
        return self.held.token

    def do_tasks_begin(self, path: str, spare_retries: int = 0, ttl: float | None = None) -> Any:
        from tests.chaos.task_clients import TaskClients  # earlier versions can't import it

        self.service = self.service or Cluster(self.config).start()
        self.tasks = TaskClients(self.service, Path(path), spare_retries, ttl)
        return True

    def do_tasks_allow(self, count: int, seconds: float) -> Any:
        self.tasks.allow(count, seconds)
        return True

    def do_tasks_enqueued(self) -> Any:
        self.tasks.wait_idle()
        return True

    def do_tasks_done(self, within: float) -> Any:
        self.tasks.wait_ended(within)
        return True

    def do_task_results(self, ids: list[str]) -> Any:
        return self.tasks.results(ids)

    def do_enqueue(self, label: str) -> Any:
        """Enqueue one task, and return its result."""
        return self.tasks.task.using(id=label).enqueue(label, 0.0, "").result(timeout=20)

    def do_task_status(self, label: str) -> Any:
        return self.tasks.task.get_result(label).status()

    def do_actors_begin(self, folder: str, worker: str) -> Any:
        assert self.service is not None
        self.actors = ActorClient(self.service, Path(folder), worker)
        self.actors.start()
        return True

    def do_actors_end(self) -> Any:
        assert self.actors is not None
        self.actors.stop()
        return True

    def do_books(self) -> Any:
        assert self.actors is not None
        return dataclasses.asdict(self.actors.books())

    def do_payments_begin(self, folder: str, worker: str) -> Any:
        assert self.service is not None
        self.payments = PayingClient(self.service, Path(folder), worker)
        self.payments.start()
        return True

    def do_payments_end(self) -> Any:
        assert self.payments is not None
        self.payments.stop()
        return True

    def do_money(self, payers: list[str]) -> Any:
        assert self.payments is not None
        return self.payments.money(payers)

    def do_unfinished(self) -> Any:
        """Return the number of timers and waiting messages of each actor."""
        assert self.service is not None
        return {actor.name: actor.timers + actor.waiting for actor in self.service.status().actors or ()}

    def do_use_store(self) -> Any:
        """Make a change that needs format 7."""
        assert self.service is not None
        self.service.store("probe").put("key", "value")
        return self.service.store("probe").get("key")

    def do_registers(self) -> Any:
        return self.recorder.digest()

    def do_flood_begin(self, in_flight: int, size: int) -> Any:
        self.floods = Flood(self.cluster, in_flight, size)
        self.floods.start()
        return True

    def do_flood(self) -> Any:
        return {"acked": self.floods.acked, "failed": dict(self.floods.failed)}

    def do_flood_end(self) -> Any:
        self.floods.stopping.set()
        self.floods.join()
        return self.do_flood()

    def serve(self) -> None:
        super().serve()
        for sender in (self.actors, self.payments):
            if sender is not None:
                sender.stop()
        if self.service is not None:
            self.service.stop()


if __name__ == "__main__":
    main(ChaosWorker)
