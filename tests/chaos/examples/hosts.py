"""Three hosts on loopback that run the examples from a wheel. The programs of a host share its node."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.hosts import kill_node
from coterie.transport.secret import new_secret
from tests.chaos.examples.books import FAILURE
from tests.chaos.examples.flaky import make_flaky
from tests.support.alarms import assert_replicas_agree
from tests.support.ports import free_entry, free_port
from tests.support.processes.commands import ROOT
from tests.support.processes.nodes import node_of
from tests.support.waiting import eventually

PATIENCE: Final = 240.0  # seconds. On a busy machine, a host can take a minute just to start
SERVERS: Final = ("shop", "chat")  # the other programs run under `coterie worker`
# A planned failure during a refund has the reason for that refund as its context.
PLANNED_ERROR: Final = rf"ConnectionError: {FAILURE}|coterie\.actors\.errors\.(?:GaveUp|CallCancelled): .*\s+During handling.*"
PLANNED_TRACEBACK: Final = re.compile(rf"Traceback.*\n(?: (?!.*Traceback).*\n)+? *(?:{PLANNED_ERROR})\n")


def outside_the_clone() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name != "PYTHONPATH" and not name.startswith("COTERIE_")}


def install(environment: Path, packages: Sequence[str] = ("fastapi", "pydantic-ai-slim", "websockets")) -> None:
    """Build a wheel, and install it into a new virtual environment."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", environment], check=True)
    subprocess.run(
        [sys.executable, "-m", "build", "--quiet", "--outdir", environment / "dist", ROOT], check=True, stdout=subprocess.DEVNULL
    )
    (wheel,) = (environment / "dist").glob("*.whl")
    pip = sys.executable, "-m", "pip", "--python", environment / "bin/python", "install", "--quiet", "--disable-pip-version-check"
    subprocess.run([*pip, wheel, *packages], check=True, cwd=environment, env=outside_the_clone())


class Hosts:
    """Call `close` at the end.

    Attributes:
        serving: The ports of each host's web servers, as a load balancer would know them.
        kills: When each killed host died, by the wall clock.
    """

    def __init__(self, directory: Path, environment: Path, programs: Sequence[str]) -> None:
        self.directory = directory
        self.programs = programs
        self.entries = ",".join(free_entry() for _ in range(3))
        self.secret = new_secret()
        self.serving: dict[str, dict[str, int]] = {}
        self.kills: dict[str, float] = {}
        self._bin = environment / "bin"
        self._processes: dict[str, list[subprocess.Popen[bytes]]] = {}
        self._variables = outside_the_clone() | {"COTERIE_HOSTS": self.entries, "COTERIE_SECRET": self.secret}
        self._variables |= {"SHOP_HOLD": "1s", "CHAT_PAUSE": "0.2"}
        shutil.copytree(ROOT / "examples", directory / "examples")
        make_flaky(directory)
        source = "import coterie; print(coterie.__file__)"
        imported = subprocess.check_output([self._bin / "python", "-c", source], cwd=directory, env=self._variables, text=True)
        assert Path(imported).is_relative_to(environment), f"the hosts would import {imported}"

    def start(self, *hosts: str) -> None:
        ports = {host: {program: free_port() for program in self.programs if program in SERVERS} for host in hosts}
        for host in hosts:
            self._processes[host] = [self._launch(host, program, ports[host].get(program)) for program in self.programs]
        for host in hosts:
            eventually(lambda host=host: self._is_ready(host, ports[host]), f"{host} is ready", PATIENCE)
            self.serving = self.serving | {host: ports[host]}

    def _launch(self, host: str, program: str, port: int | None) -> subprocess.Popen[bytes]:
        if port is None:
            command = [self._bin / "coterie", "worker", f"examples.{program}.app:cluster"]
        else:
            command = [self._bin / "uvicorn", f"examples.{program}.app:app", "--no-access-log", "--port", str(port)]
        variables = self._variables | {"COTERIE_ID": host, "COTERIE_DATA": str(self.directory / host)}
        with (self.directory / f"{host}.{program}.log").open("ab") as log:
            return subprocess.Popen(command, cwd=self.directory, env=variables, stdout=log, stderr=log, start_new_session=True)

    def _is_ready(self, host: str, ports: dict[str, int]) -> bool:
        assert all(process.poll() is None for process in self._processes[host]), f"a program of {host} has ended"
        if not node_of(self.directory / host) or not all(_request(port, "GET", "/openapi.json") for port in ports.values()):
            return False
        probe = self._bin / "coterie", "probe", "ready", "--wait", "30s", "--data", self.directory / host
        return subprocess.run(probe, env=outside_the_clone(), capture_output=True, check=False).returncode == 0

    def kill(self, host: str) -> None:
        """Kill the programs with their node, so that neither sees the end of the other."""
        processes = self._remove(host)
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        self.kills[host] = time.time()
        kill_node(self.directory / host)
        for process in processes:
            process.kill()
            process.wait()

    def stop(self, host: str) -> None:
        """Stop the programs while they still get requests."""
        for process in self._processes[host]:
            process.terminate()
        codes = [process.wait(PATIENCE) for process in self._processes[host]]
        assert set(codes) <= {0, -signal.SIGTERM}, f"the programs of {host} have ended with {codes}"  # uvicorn raises the signal again
        eventually(lambda: not node_of(self.directory / host), f"the node of {host} ends with its programs", PATIENCE)
        self._remove(host)

    def _remove(self, host: str) -> list[subprocess.Popen[bytes]]:
        self.serving = {name: ports for name, ports in self.serving.items() if name != host}  # a new dict, since other threads read it
        return self._processes.pop(host)

    def close(self) -> None:
        for host in list(self._processes):
            self.kill(host)

    def port_of(self, program: str) -> int:
        return random.choice(list(self.serving.values()))[program]

    def request(self, program: str, method: str, path: str, body: object = None, request_id: str = "") -> tuple[int, Any]:
        """Repeat a request on any host until its outcome is known. Returns the status and the JSON."""
        return eventually(lambda: _request(self.port_of(program), method, path, body, request_id), f"{method} {path}", PATIENCE)

    def check_logs(self) -> None:
        assert_replicas_agree(self.directory)
        for path in (*self.directory.glob("*.log"), *self.directory.glob("*/node.log")):
            assert "Traceback" not in PLANNED_TRACEBACK.sub("", path.read_text(errors="replace")), f"{path} has a traceback"


def _request(port: int, method: str, path: str, body: object = None, request_id: str = "") -> tuple[int, Any] | None:
    """Return None if the outcome is unknown."""
    headers = {"Content-Type": "application/json"} | ({"Idempotency-Key": request_id} if request_id else {})
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        data = response.read()
        assert response.status < 300 or response.status in (409, 503), f"{method} {path}: {response.status} {data!r}"
        return None if response.status == 503 else (response.status, json.loads(data or "null"))
    return None
