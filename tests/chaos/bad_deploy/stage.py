"""The hosts of the bank, with a Prometheus. The client sends, and is the operator."""

from __future__ import annotations

import contextlib
import json
import re
import ssl
import subprocess
import sys
import urllib.request
from pathlib import Path
from typing import Any

from tests.chaos.bad_deploy.customers import IS_BAD, Book, DeployedBugError
from tests.chaos.bank.stage import CLIENT, MACHINES, Bank
from tests.chaos.ledger.stage import PATIENCE
from tests.chaos.monitor import PORT, export_certificate, join_network, prometheus_for
from tests.chaos.network import Network
from tests.chaos.remote import NODES
from tests.support.alarms import assert_replicas_agree
from tests.support.waiting import eventually


class Service(Bank):
    """`ending` removes it all.

    Attributes:
        contact: The host to which the operator talks.
    """

    program = "tests.chaos.bad_deploy.program"

    def __init__(self, directory: Path, ending: contextlib.ExitStack, rules: str) -> None:
        super().__init__(directory, ending.enter_context(Network(*MACHINES)))
        self.contact = NODES[0]
        self._ending = ending
        ending.callback(self.kill, NODES)
        join_network(self.network)
        self.prometheus = ending.enter_context(prometheus_for(self.network, self.environment, directory / "prometheus", rules).running())
        home = directory / "operator"
        export_certificate(self.environment, home, "--role", "operate")  # The role of Prometheus can't read letters.
        tls = ssl.create_default_context(cafile=home / "ca.pem")
        tls.check_hostname = False  # only the machines know each other's names
        tls.load_cert_chain(home / "client.pem", home / "client-key.pem")
        self._http = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))

    def roll_out(self, is_bad: bool) -> None:
        self.environment[IS_BAD] = "1" if is_bad else ""
        self.measure()
        for host in NODES:
            self.deploy(host)
            self.wait_ready()

    def send(self, phase: str, count: int, seconds: float = 0.0) -> None:
        command = self.command(CLIENT, "send", phase, str(count), str(seconds))
        with (self.directory / f"{CLIENT}.log").open("ab") as log:
            subprocess.run(command, env=self.environment, stderr=log, timeout=seconds + PATIENCE, check=True)

    # -- the operator -----------------------------------------------------------------------------------------------------------------

    def begin(self, *words: str) -> subprocess.Popen[str]:
        """Start `coterie actors …`."""
        command = self.network.at(CLIENT, sys.executable, "-m", "coterie", "actors", *words, "--addr", f"{self.contact}:{PORT}")
        process = subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self._ending.enter_context(process)
        self._ending.callback(process.kill)
        return process

    def operate(self, *words: str) -> str:
        process = self.begin(*words)
        output, errors = process.communicate(timeout=PATIENCE)
        assert process.returncode == 0, f"{words}: {output}{errors}"
        return output.strip()

    def export(self, name: str) -> dict[str, Book]:
        return {line["key"]: Book(**line["state"]) for line in map(json.loads, self.operate("export", name).splitlines())}

    # -- observations -----------------------------------------------------------------------------------------------------------------

    def get(self, path: str) -> Any:
        with self._http.open(f"https://{self.network.addresses[self.contact]}:{PORT}{path}", timeout=PATIENCE) as answer:
            return json.load(answer)

    def leader(self) -> str:
        return str(eventually(lambda: self.get("/status").get("LeaderID"), "a leader", PATIENCE))

    def open_letters(self, name: str) -> int:
        return int(self.get(f"/actor-letters?actor={name}&limit=1")["total"])

    def wait_ready(self) -> None:
        def is_ready() -> bool:
            assert all(process.poll() is None for process in self.processes.values()), "a worker has ended"
            return all((self.directory / f"{self.label(host)}.ready").exists() for host in NODES) and self.get("/status")["MayFail"] == 1

        eventually(is_ready, "all workers run, and one host may fail", PATIENCE, longest_pause=0.3)

    def wait_idle(self, *names: str) -> None:
        def is_idle() -> bool:
            actors = {actor["Name"]: actor for actor in self.get("/status")["Actors"] or ()}  # a busy node leaves them out
            return bool(actors) and all(actors[name]["Waiting"] == actors[name]["Timers"] == 0 for name in names)

        eventually(is_idle, f"{names} have no messages or timers", PATIENCE, longest_pause=0.5)

    def critical_alerts(self, name: str) -> list[str]:
        """Return those that have fired for a class so far."""
        fired = self.prometheus.query(f'max_over_time(ALERTS{{alertstate="firing", severity="critical", name="{name}"}}[1h])')
        return sorted({labels["alertname"] for labels, _ in fired})

    def check_logs(self) -> None:
        assert_replicas_agree(self.directory)
        for path in (*self.directory.glob("*.log"), *self.directory.glob("*/node.log")):
            for _, error in re.findall(r"(?m)^(.*)Traceback .*\n(?:\1 .*\n)*(.*)", path.read_text()):
                assert DeployedBugError.__name__ in error, f"{path} has a traceback of {error}"
