"""Runs the manual's procedures for Compose, with the engine that `docker` reaches.

The commands come from the pages' marked blocks. Customers place orders meanwhile, and each receipt takes three seconds.
Every acknowledged order must have its receipt, and a task may run again only where the manual says so.
The campaign has its own projects, images and ports, and removes them at its end. Only the base image and the build cache stay.
It needs only Python and Docker. For a short run, name setups or steps: `python -m tests.chaos.containers one-host --steps deploy`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.chaos.containers.orders import MayRepeat, Orders, wait_until
from tests.chaos.containers.stage import Failed, Stage

STEPS = ("deploy", "up", "upgrade", "scale", "stop", "replace", "recover", "restore")


@contextlib.contextmanager
def replacing(stage: Stage, services: str = "") -> Iterator[None]:
    """Make a new release. The block must replace each container of `services`, or of all services, and keep their number."""
    old = stage.shell(f"docker compose ps --quiet {services}").split()
    stage.new_release()
    yield
    new = stage.shell(f"docker compose ps --quiet {services}").split()
    if len(new) != len(old) or set(new) & set(old):
        raise Failed(f"the deploy must replace each container of {old}, but left {new}")


def one_host(stage: Stage, steps: list[str]) -> None:
    stage.follow("one-host-start")
    orders = Orders(stage, 8000)
    orders.check_servers()
    if "deploy" in steps:
        with orders.during("one host, deploy"), replacing(stage, "web worker"):
            stage.follow("one-host-deploy")
    if "up" in steps:
        with orders.during("one host, deploy with a plain up"), replacing(stage, "web worker"):
            stage.shell("docker build -f deploy/shop/Dockerfile -t shop . && docker compose up --detach --wait")
    if "upgrade" in steps:
        with orders.during("one host, upgrade of the node"), replacing(stage):
            stage.follow("one-host-upgrade")
    if "recover" in steps:
        with orders.during("one host, recover"):
            stage.follow("recover", "recover-finish", service="node")
        stage.shell("docker volume rm shop-copies")
    if "restore" in steps:
        back_up_and_restore(stage, orders, "one host", "node")
    stage.shell("docker compose down --volumes")


def replicas(stage: Stage, steps: list[str]) -> None:
    stage.follow("replicas-start")
    orders = Orders(stage, 8001, 8002, 8003)
    orders.check_servers()
    if "scale" in steps:
        with orders.during("replicas, more workers"):
            stage.follow("replicas-scale")
    if "deploy" in steps:
        with orders.during("replicas, deploy"), replacing(stage):
            stage.follow("replicas-deploy")
    if "stop" in steps:
        with orders.during("replicas, stop of all", MayRepeat.TASKS_OF_REPLICAS):
            stage.follow("replicas-stop")
    if "up" in steps:
        with orders.during("replicas, deploy with a plain up", MayRepeat.ANY_TASK):
            stage.new_release()
            stage.shell("docker build -f deploy/shop/Dockerfile -t shop . && docker compose up --detach --wait")
    if "replace" in steps:
        with orders.during("replicas, a lost volume"):
            stage.follow("replicas-replace")
    if "recover" in steps:
        on_a = orders.acknowledged()  # `a` has served their receipts
        with orders.during("replicas, a lost quorum", MayRepeat.ANY_TASK):
            stage.shell("docker compose kill b c")
            orders.excuse_all_but(on_a)
            stage.follow("recover", "recover-forget", "recover-finish")
        stage.shell("docker compose exec a coterie status --wait 80s")
    if "restore" in steps:
        back_up_and_restore(stage, orders, "replicas", "a")
    stage.shell("docker compose down --volumes")


def back_up_and_restore(stage: Stage, orders: Orders, setup: str, service: str) -> None:
    with orders.during(f"{setup}, backup and restore", MayRepeat.ANY_TASK):
        in_backup = orders.acknowledged()
        stage.follow("backup", "check", service=service)
        stage.shell("docker compose kill")  # so that no order is acknowledged between the next two lines
        orders.excuse_all_but(in_backup)
        stage.follow("restore", service=service)


def certificates(stage: Stage, steps: list[str]) -> None:
    """These nodes have no shop, so one record stands for the orders."""
    compose = "docker compose -f deploy/compose.yaml"
    stage.follow("certificates-start", "certificates-copy")
    if not (stage.directory / "certs/client.pem").exists():
        raise Failed("the copy of the certificates lacks client.pem")

    def voters() -> int:
        members = json.loads(stage.shell(f"{compose} exec n1 coterie members"))["Members"]
        return sum(member["Suffrage"] == "voter" for member in members)

    wait_until(lambda: voters() == 3, "three nodes vote")
    record = json.loads(stage.shell(f"{compose} exec n3 coterie publish orders 1"))
    if record["seq"] != 1:
        raise Failed(f"the first record is {record}")
    print("certificates: three nodes vote, and take a record", flush=True)
    stage.shell(f"{compose} down --volumes")


SETUPS: dict[str, Callable[[Stage, list[str]], None]] = {"one-host": one_host, "replicas": replicas, "certificates": certificates}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.chaos.containers", description=__doc__)
    parser.add_argument("setups", nargs="*", metavar="SETUP", help=f"{', '.join(SETUPS)}. Default: all")
    parser.add_argument("--steps", nargs="+", choices=STEPS, default=list(STEPS), help="what follows a setup's start. Default: all")
    options = parser.parse_args()
    if unknown := set(options.setups) - set(SETUPS):
        parser.error(f"unknown setup {unknown.pop()!r}; choose from {', '.join(SETUPS)}")
    if shutil.which("docker") is None:
        parser.error("the program `docker` is missing; install Docker with its Compose plugin")
    for check in (["docker", "compose", "version"], ["docker", "version", "--format", "Docker Engine {{.Server.Version}}"]):
        if subprocess.run(check, check=False).returncode:
            parser.error(f"`{' '.join(check[:3])}` has failed; start a Docker engine, and install the Compose plugin")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the containers are removed
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="coterie-containers-") as directory:
        stage = Stage(Path(directory))
        try:
            print(f"building the image {stage.prefix}-shop", flush=True)
            stage.open()
            for name in options.setups or SETUPS:
                SETUPS[name](stage, options.steps)
            is_whole = not options.setups and set(options.steps) == set(STEPS)
            if is_whole and stage.unused:
                raise Failed(f"no step runs these procedures of the manual: {sorted(stage.unused)}")
        except Failed as error:
            stage.print_logs()
            print(f"FAILED: {error}")
            return 1
        finally:
            stage.close()
    print(f"passed in {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
