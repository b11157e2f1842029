"""One host loses its disk, and follows its runbook.

The commands and variables are those of the page and the units. The test stands in for systemd, which test_site_units.py uses.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.guides.page import blocks
from tests.support.http import fetch
from tests.support.manifests import app_of_image
from tests.support.ports import free_entry, free_port
from tests.support.processes.commands import ROOT, Program, clusterctl
from tests.support.waiting import eventually

WAIT = 90.0


class Host:
    """Runs the units and the page's commands, with their paths and ports replaced."""

    def __init__(self, root: Path, stack: contextlib.ExitStack) -> None:
        self.root, self.stack, self.port = root, stack, free_port()
        self.units: dict[str, Program] = {}
        self.replaced = {
            "runuser -u shop -- ": "",
            "-o shop ": "",
            "/srv/shop/.venv/bin": str(Path(sys.executable).parent),
            "/var/lib/": f"{root}/disk/",
            "/mnt/": f"{root}/mnt/",
            "=localhost": f"={free_entry()}",
            "--port 8000": f"--port {self.port}",
            "--workers 2": "--workers 1",  # On a busy machine, uvicorn kills workers that start slowly.
        }

    def local(self, text: str) -> str:
        return re.sub("|".join(map(re.escape, self.replaced)), lambda found: self.replaced[found[0]], text)

    def start(self, name: str) -> Program:
        unit = self.local((ROOT / f"deploy/systemd/{name}.service").read_text())
        (command,) = re.findall(r"^ExecStart=(.*)$", unit, re.M)
        variables = re.findall(r"^Environment=(.*)$", unit, re.M)
        program = self.units[name] = Program("env", *variables, *shlex.split(command), cwd=app_of_image(self.root))
        self.stack.callback(program.stop, deadline=WAIT)
        program.wait_line("is running" if name == "shop-node" else "Uvicorn running on", WAIT)
        return program

    def run(self, command: str) -> str:
        if command == "systemctl stop 'shop-*'":
            while self.units:
                self.units.popitem()[1].stop(deadline=WAIT)
            return ""
        if command.startswith("systemctl start "):
            self.start(command.split()[-1])
            return ""
        ran = subprocess.run(self.local(command), shell=True, cwd=self.root, capture_output=True, text=True, timeout=WAIT, check=False)
        assert ran.returncode == 0, (command, ran.stdout, ran.stderr)
        return ran.stdout + ran.stderr

    def call(self, path: str, body: bytes | None = None) -> tuple[int, str]:
        return fetch(f"http://127.0.0.1:{self.port}{path}", body, WAIT, {"Content-Type": "application/json"})


@pytest.mark.timeout(300)
def test_the_runbook_brings_a_paid_order_back(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_TIMEOUT", "60s")  # A busy machine may need more than the command's 3 s.
    page = blocks(ROOT / "docs/operate/one-host.md")
    (create_archive,) = [command for block in page for command, _ in block.commands if command.endswith("700 /mnt/backups/shop")]
    (runbook,) = [block for block in page if "coterie restore" in block.text]
    with contextlib.ExitStack() as stack:
        host = Host(tmp_path, stack)
        host.run(create_archive)
        node = host.start("shop-node")
        web = host.start("shop-uvicorn")
        assert host.call("/orders", b'{"number": 1, "email": "ada"}') == (202, '"receipt-1"')
        assert host.call("/receipts/1") == (200, '"ada paid 100"')
        paid = time.monotonic()

        def has_receipt() -> bool:
            asked = time.monotonic()
            status = clusterctl("status", "--data", host.local("/var/lib/shop/coterie"), "--output", "json")
            assert status.stdout, status.stderr
            archive = json.loads(status.stdout)["Archive"]
            # A new leader counts `Behind` from its start, so that figure says nothing until the leader has a lineage with a base.
            return bool(archive["Lineage"] and not archive["Why"] and asked - archive["Behind"] > paid)

        eventually(has_receipt, "the status says that the archive has the receipt", within=WAIT)
        assert "another configuration" not in web.text
        node.kill()
        host.run("systemctl stop 'shop-*'")
        shutil.rmtree(tmp_path / "disk")

        host.start("shop-node").wait_line("coterie restore", WAIT)
        printed = "".join(host.run(command) for command, _ in runbook.commands)
        host.start("shop-uvicorn")
        assert host.call("/receipts/1") == (200, '"ada paid 100"'), printed
