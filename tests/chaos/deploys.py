"""A Django project goes through deploys, on one host and on three, under gunicorn and uvicorn. It may lose neither a task nor its cache.

Run it with `python -m tests.chaos.deploys [--deploys 5]`. Its tasks have no retries, and use a thread pool as boto3 does. Its sessions are
in the cache. A violation keeps all data.

`make chaos-deploys` stops the hosts five times as a container platform does and five times as systemd does, and replaces one replica. No
task may fail, although none has retries. The cache must keep its sessions, a counter and 100 MiB of pages.
"""

from __future__ import annotations

import argparse
import contextlib
import http.client
import itertools
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Final

from coterie import Cluster
from coterie.actors.disk.presence import RUNNING_FILE
from coterie.testing import wait_for_tasks
from coterie.transport.secret import new_secret
from tests.support.alarms import assert_replicas_agree
from tests.support.ports import free_entry, free_port
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

PATIENCE: Final = 120.0
PAUSE: Final = 0.1  # seconds between two requests
USERS: Final = 20
PLATFORMS: Final = ("container", "systemd")
SERVERS: Final = {
    "gunicorn": "gunicorn mysite.wsgi --workers 2 --bind 127.0.0.1:{}",
    "uvicorn": "uvicorn mysite.asgi:application --workers 2 --no-access-log --port {}",
}
SETTINGS: Final = """
INSTALLED_APPS += ["coterie.django", "shop"]
TASKS = {"default": {"BACKEND": "coterie.django.TaskBackend", "OPTIONS": {"RETRIES": 0}}}
CACHES = {"default": {"BACKEND": "coterie.django.Cache", "TIMEOUT": None}}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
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
import random

from django.core.cache import cache
from django.http import HttpResponse
from django.urls import path

from shop import tasks


def page(number):
    return random.Random(number).randbytes(1 << 19)


def log_in(request, user):
    request.session["user"] = user
    request.session.save()
    return HttpResponse(request.session.session_key)


def count(request):
    cache.add("counter", 0)
    return HttpResponse(cache.incr("counter"))


urlpatterns = [
    path("enqueue/<kind>/<label>", lambda request, kind, label: HttpResponse(getattr(tasks, kind).enqueue(label).id)),
    path("login/<user>", log_in),
    path("user", lambda request: HttpResponse(request.session.get("user", "nobody"))),
    path("count", count),
    path("fill/<int:number>", lambda request, number: HttpResponse(cache.add(f"page{number}", page(number)))),
    path("has/<int:number>", lambda request, number: HttpResponse(cache.get(f"page{number}") == page(number))),
    path("", lambda request: HttpResponse("up")),
]
"""


def get(port: int, path: str, session: str = "") -> str:
    """Return the server's answer, or "" unless its status is 200."""
    with (
        contextlib.suppress(OSError, http.client.HTTPException),
        contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection,
    ):
        connection.request("GET", path, headers={"Cookie": f"sessionid={session}"} if session else {})
        response = connection.getresponse()
        return response.read().decode() if response.status == 200 else ""
    return ""


def send(number: int, group: int, node: int) -> None:
    """Send a signal to all processes of a host. Its node has a session of its own."""
    for target in (node, -group):
        if target:
            with contextlib.suppress(ProcessLookupError):
                os.kill(target, number)


class Site:
    """The hosts of the project. The only one has two variables, and replicas have three."""

    def __init__(self, directory: Path, server: str, hosts: int) -> None:
        self.directory, self.command = directory, SERVERS[server]
        directory.mkdir()
        subprocess.run([sys.executable, "-m", "django", "startproject", "mysite", str(directory)], check=True)
        with (directory / "mysite" / "settings.py").open("a") as settings:
            settings.write(SETTINGS)
        (directory / "shop").mkdir()
        for name, text in {"__init__": "", "tasks": TASKS, "urls": URLS}.items():
            (directory / "shop" / f"{name}.py").write_text(text)
        self.variables = {"COTERIE_HOSTS": ",".join(free_entry() for _ in range(hosts))}
        if hosts > 1:
            self.variables["COTERIE_SECRET"] = new_secret()
        self.servers: dict[str, tuple[subprocess.Popen[bytes], int]] = {}
        self.serving: dict[str, int] = {}  # the ports that a load balancer would use

    def start(self, *names: str) -> None:
        for name in names:
            port = free_port()
            command = sys.executable, "-m", *self.command.format(port).split()
            variables = os.environ | self.variables | {"COTERIE_DATA": name}
            with (self.directory / f"{name}.log").open("ab") as log:
                process = subprocess.Popen(command, cwd=self.directory, env=variables, stdout=log, stderr=log, start_new_session=True)
            self.servers[name] = process, port
        for name in names:
            eventually(lambda name=name: self.is_ready(name), f"{name} is ready", within=PATIENCE, longest_pause=0.2)
            self.serving[name] = self.servers[name][1]

    def is_ready(self, name: str) -> bool:
        if not node_of(self.directory / name) or not get(self.servers[name][1], "/"):
            return False
        probe = sys.executable, "-m", "coterie.cli", "probe", "ready", "--wait", "30s", "--data", str(self.directory / name)
        return subprocess.run(probe, capture_output=True, check=False).returncode == 0

    def ask(self, path: str, session: str = "") -> str:
        return eventually(lambda: get(next(iter(self.serving.values())), path, session), f"{path} answers", within=PATIENCE)

    def stop(self, name: str, platform: str) -> float:
        """Stop a host as a platform does, while it still gets requests. Returns the seconds."""
        process, _ = self.servers[name]
        node, began = node_of(self.directory / name), time.monotonic()
        if platform == "systemd":
            send(signal.SIGTERM, process.pid, node)
        else:
            process.terminate()
        assert process.wait(PATIENCE) == 0
        seconds = time.monotonic() - began
        send(signal.SIGKILL, process.pid, node_of(self.directory / name))
        del self.serving[name], self.servers[name]
        assert not (self.directory / name / RUNNING_FILE).exists(), f"{platform}: the node of {name} had not stopped when its server exited"
        return seconds

    def close(self) -> None:
        for name, (process, _) in self.servers.items():
            send(signal.SIGKILL, process.pid, node_of(self.directory / name))
            process.wait()


class Visitors:
    """Logs users in and fills the cache. Then sends one request after another."""

    def __init__(self, site: Site, mebibytes: int) -> None:
        self.site, self.pages = site, range(2 * mebibytes)
        self.sessions = {f"user{number}": site.ask(f"/login/user{number}") for number in range(USERS)}
        for number in self.pages:
            site.ask(f"/fill/{number}")
        self.acknowledged: list[str] = []
        self.counter = 0
        self.violations: list[str] = []
        self.enough = threading.Event()

    def visit(self) -> None:
        for number, (user, session) in enumerate(itertools.cycle(self.sessions.items())):
            if self.enough.wait(PAUSE):
                return
            if not (ports := list(self.site.serving.values())):
                continue
            port = ports[number // 2 % len(ports)]
            if get(port, f"/enqueue/{('of_django', 'of_coterie')[number % 2]}/{number}"):
                self.acknowledged.append(str(number))
            if get(port, "/user", session) not in ("", user):
                self.violations.append(f"{user} was logged out")
            if counter := get(port, "/count"):
                if int(counter) <= self.counter:
                    self.violations.append(f"the counter went from {self.counter} to {counter}")
                self.counter = int(counter)

    def check(self) -> None:
        """Wait for further visits, so that tasks run at the next stop. Then check all users."""
        wanted = len(self.acknowledged) + 4
        eventually(lambda: self.enough.is_set() or len(self.acknowledged) >= wanted, "the site gets visits", within=PATIENCE)
        assert not self.violations, self.violations[:5]
        assert [self.site.ask("/user", session) for session in self.sessions.values()] == list(self.sessions)

    def check_pages(self) -> None:
        lost = [number for number in self.pages if self.site.ask(f"/has/{number}") != "True"]
        assert not lost, f"the cache has lost these pages: {lost}"


def run(directory: Path, server: str, hosts: int, deploys: int, mebibytes: int) -> str:
    """Return the figures. Raises AssertionError if a task has failed, or anything is lost."""
    stops: dict[str, list[float]] = {platform: [] for platform in PLATFORMS}
    with contextlib.closing(Site(directory, server, hosts)) as site:
        site.start(*"abc"[:hosts])
        visitors = Visitors(site, mebibytes)
        load = threading.Thread(target=visitors.visit, daemon=True)
        load.start()
        for deploy, platform in enumerate(PLATFORMS * deploys, 1):
            for name in list(site.servers):
                stops[platform].append(site.stop(name, platform))
                replaced = hosts > 1 and deploy == deploys and name == "a"
                site.start("d" if replaced else name)
                visitors.check()
            seconds = ", ".join(f"{each:.1f}" for each in stops[platform][-hosts:])
            print(f"deploy {deploy} ({platform}), after {len(visitors.acknowledged)} tasks; stops took {seconds} s", flush=True)
        visitors.enough.set()
        load.join()
        visitors.check()
        visitors.check_pages()
        assert int(site.ask("/count")) > visitors.counter > 0
        with Cluster(data_dir=directory / next(iter(site.servers)), worker=False) as script:
            wait_for_tasks(script, timeout=PATIENCE)
            failed = {queue.name: queue.failed for queue in script.status().tasks}
    assert len(failed) == 2 and not any(failed.values()), f"tasks have failed: {failed}"
    done = Counter((directory / "done").read_text().split())
    lost = [label for label in visitors.acknowledged if label not in done]
    assert visitors.acknowledged and not lost, f"these tasks never did their work: {lost}"
    times = ", ".join(f"{name} {statistics.median(seconds):.1f} s (at most {max(seconds):.1f})" for name, seconds in stops.items())
    return (
        f"{server} on {hosts} host(s), {deploys} deploys of each kind: {USERS} sessions and {mebibytes} MiB stayed in the cache, "
        f"and the counter rose to {visitors.counter}. None of {len(visitors.acknowledged)} tasks failed, "
        f"and {done.total() - len(done)} ran twice. Median stop: {times}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.deploys", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--deploys", type=int, default=5, help="of all hosts, for each platform (%(default)s)")
    parser.add_argument("--servers", nargs="+", choices=SERVERS, default=list(SERVERS))
    parser.add_argument("--hosts", nargs="+", type=int, choices=(1, 3), default=[1, 3])
    parser.add_argument("--cache", type=int, default=100, help="MiB in the cache (%(default)s)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no process is left
    directory = Path(tempfile.mkdtemp(prefix="coterie-deploys-"))
    print(f"in {directory}", flush=True)
    for hosts, server in itertools.product(options.hosts, options.servers):
        print(run(directory / f"{server}{hosts}", server, hosts, options.deploys, options.cache), flush=True)
    assert_replicas_agree(directory)
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
