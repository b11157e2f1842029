"""A Django project under gunicorn, on three replicas, goes through rolling deploys and loses a replica. No task may fail.

Run it with `python -m tests.chaos.deploys [--deploys 10]`. Its tasks have no retries, and use a thread pool as boto3 does.
A violation keeps all data.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import itertools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections import Counter
from pathlib import Path
from typing import Final

from coterie import Cluster
from coterie.testing import wait_for_tasks
from coterie.transport.secret import new_secret
from tests.ports import free_entry, free_port
from tests.product.nodes import node_of
from tests.waiting import eventually

PATIENCE: Final = 120.0
PAUSE: Final = 0.1  # seconds between two requests
SETTINGS: Final = """
INSTALLED_APPS += ["coterie.django", "shop"]
TASKS = {"default": {"BACKEND": "coterie.django.TaskBackend", "OPTIONS": {"RETRIES": 0}}}
ROOT_URLCONF = "shop.urls"
"""
TASKS: Final = """
import time
from concurrent.futures import ThreadPoolExecutor

try:
    from django.tasks import task
except ImportError:
    from django_tasks import task

from coterie.django import cluster


def upload(label):
    for _ in range(3):  # some of these pools begin while the process stops
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(time.sleep, (0.1, 0.2)))
    with open("done", "a") as done:
        done.write(label + "\\n")


@task
def of_django(label):
    upload(label)


@cluster.task(retries=0)
def of_coterie(label: str) -> None:
    upload(label)
"""
URLS: Final = """
from django.http import HttpResponse
from django.urls import path

from shop import tasks

urlpatterns = [
    path("<kind>/<label>", lambda request, kind, label: HttpResponse(getattr(tasks, kind).enqueue(label).id)),
    path("", lambda request: HttpResponse("up")),
]
"""


def get(port: int, path: str) -> bool:
    """Return whether the server answers with 200."""
    with (
        contextlib.suppress(OSError, http.client.HTTPException),
        contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection,
    ):
        connection.request("GET", path)
        return connection.getresponse().status == 200
    return False


class Site:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", str(directory)], check=True)
        with (directory / "mysite" / "settings.py").open("a") as settings:
            settings.write(SETTINGS)
        (directory / "shop").mkdir()
        for name, text in {"__init__": "", "tasks": TASKS, "urls": URLS}.items():
            (directory / "shop" / f"{name}.py").write_text(text)
        self.hosts, self.secret = ",".join(free_entry() for _ in range(3)), new_secret()
        self.servers: dict[str, tuple[subprocess.Popen[bytes], int]] = {}
        self.serving: dict[str, int] = {}  # the ports that a load balancer would use
        self.acknowledged: list[str] = []
        self.enough = threading.Event()

    def start(self, *names: str) -> None:
        for name in names:
            port, variables = free_port(), {"COTERIE_HOSTS": self.hosts, "COTERIE_SECRET": self.secret, "COTERIE_DATA": name}
            command = sys.executable, "-m", "gunicorn", "mysite.wsgi", "--workers", "2", "--bind", f"127.0.0.1:{port}"
            with (self.directory / f"{name}.log").open("ab") as log:
                process = subprocess.Popen(
                    command, cwd=self.directory, env=os.environ | variables, stdout=log, stderr=log, start_new_session=True
                )
            self.servers[name] = process, port
        for name in names:
            eventually(lambda name=name: self.is_ready(name), f"{name} is ready", within=PATIENCE, longest_pause=0.5)
            self.serving[name] = self.servers[name][1]

    def is_ready(self, name: str) -> bool:
        probe = sys.executable, "-m", "coterie.cli", "probe", "ready", "--wait", "30s", "--data", str(self.directory / name)
        return get(self.servers[name][1], "/") and subprocess.run(probe, capture_output=True, check=False).returncode == 0

    def stop(self, name: str) -> None:
        """Stop a replica as a platform does, while it still gets requests."""
        process, _ = self.servers[name]
        process.terminate()
        assert process.wait(PATIENCE) == 0
        del self.serving[name], self.servers[name]
        eventually(lambda: not node_of(self.directory / name), f"the node of {name} has ended", within=PATIENCE)

    def load(self) -> None:
        for number in itertools.count():
            ports = list(self.serving.values())
            if get(ports[number // 2 % len(ports)], f"/{('of_django', 'of_coterie')[number % 2]}/{number}"):
                self.acknowledged.append(str(number))
            if self.enough.wait(PAUSE):
                return

    def close(self) -> None:
        self.enough.set()
        for name, (process, _) in self.servers.items():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
                if node := node_of(self.directory / name):
                    os.kill(node, signal.SIGKILL)
            process.wait()


def run(directory: Path, deploys: int) -> str:
    """Return the figures. Raises AssertionError if a task has failed or is lost."""
    with contextlib.closing(Site(directory)) as site:
        site.start("a", "b", "c")
        load = threading.Thread(target=site.load, daemon=True)
        load.start()
        for deploy in range(deploys):
            for name in list(site.servers):
                site.stop(name)
                site.start(name)
            if deploy == deploys // 2:
                site.stop("a")
                site.start("d")
            print(f"deploy {deploy + 1} of {deploys}, after {len(site.acknowledged)} tasks", flush=True)
        site.enough.set()
        load.join()
        with Cluster(hosts=site.hosts, secret=site.secret, worker=False) as client:
            wait_for_tasks(client, timeout=PATIENCE)
            failed = {queue.name: queue.failed for queue in client.status().tasks}
    assert len(failed) == 2 and not any(failed.values()), f"tasks have failed: {failed}"
    done = Counter((directory / "done").read_text().split())
    lost = [label for label in site.acknowledged if label not in done]
    assert site.acknowledged and not lost, f"these tasks never did their work: {lost}"
    return (
        f"{deploys} rolling deploys and one replaced replica: none of {len(site.acknowledged)} tasks failed, "
        f"and {done.total() - len(done)} ran twice"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.deploys", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--deploys", type=int, default=10, help="of all three replicas (%(default)s)")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    directory = Path(tempfile.mkdtemp(prefix="coterie-deploys-"))
    print(f"in {directory}", flush=True)
    print(run(directory, parser.parse_args().deploys))
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
