"""A program gets exactly the changes that docs/reference/in-your-process.md lists for it."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.processes.programs import SETTINGS

ROOT = Path(__file__).parents[3]
PAGE = ROOT / "docs/reference/in-your-process.md"
ACTORS = f"""
from coterie import ClusterActor, ClusterSupervisor, Config, RegisterHandler

class Echo(ClusterActor[dict]):
    def on_receive(self, message: int) -> int:
        return message

node = ClusterSupervisor.start(Config({SETTINGS}, data_dir="data"))
node.ask(RegisterHandler(Echo, name="echo"))
assert node.actor_named("echo", Echo).ask(42) == 42
node.stop()
"""
UNSTARTED = f"""
from coterie import Cluster

cluster = Cluster({SETTINGS}, data_dir="data")
"""
TASKS = f"""{UNSTARTED}
@cluster.task
def answer() -> int:
    return 42

with cluster:
    assert answer.enqueue().result(30) == 42
"""
DJANGO = f"""
import django
from django.conf import settings
from django.core.cache import cache

caches = dict(default=dict(BACKEND="coterie.django.Cache"))
settings.configure(INSTALLED_APPS=["coterie.django"], CACHES=caches, COTERIE=dict({SETTINGS}, data_dir="data"))
django.setup()
cache.set("answer", 42)
assert cache.get("answer") == 42
"""
CELERY = """
from celery import Celery

Celery(broker="memory://", backend="rpc://").send_task("work")
"""
PROGRAMS = {"import": "import coterie", "actors": ACTORS, "tasks": TASKS, "Django": DJANGO, "other broker": CELERY}


def output_of(folder: Path, *arguments: str | Path) -> str:
    env = {name: value for name, value in os.environ.items() if not name.startswith(("COTERIE_", "CELERY_", "DJANGO_", "GRPC_"))}
    ran = subprocess.run([sys.executable, "-P", *arguments], cwd=folder, env=env, capture_output=True, text=True, timeout=120, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def changes_by(program: str, folder: Path) -> set[str]:
    (folder / "program.py").write_text(program)
    observer = Path(__file__).with_name("process_changes.py")
    output_of(folder, observer, "modules", "program.py")
    return set(output_of(folder, observer, "changes", "program.py").split())


def section(heading: str) -> str:
    return PAGE.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_program_gets_exactly_the_listed_changes(name: str, tmp_path: Path) -> None:
    rows = re.findall(r"(?m)^\| `([^`]+)` \| ([^|]+) \|", section("Five programs"))
    listed = {change for change, programs in rows if programs == "all" or name in programs.split(", ")}
    assert changes_by(PROGRAMS[name], tmp_path) == listed


def test_the_comparison_finds_changes_that_nobody_has_declared(tmp_path: Path) -> None:
    program = "import csv, signal; csv.reader = print; del csv.Sniffer.sniff; signal.signal(signal.SIGUSR1, print)"
    assert changes_by(program, tmp_path) == {"csv.reader", "csv.Sniffer.sniff", "signal.SIGUSR1"}


def test_an_unstarted_cluster_leaves_the_interpreter_alone(tmp_path: Path) -> None:
    start = """
import atexit, sys, threading
shutdown = threading._shutdown
atexit.register(lambda: print("ctypes" in sys.modules, threading._shutdown is shutdown))
"""
    assert output_of(tmp_path, "-c", start + UNSTARTED) == "False True\n"


def test_a_thread_that_outlives_the_main_one_can_start_threads_for_a_cluster(tmp_path: Path) -> None:
    serve = """
import threading

def serve():
    threading.main_thread().join()
    threading.Thread(target=print, args=["started"]).start()

threading.Thread(target=serve).start()
"""
    assert output_of(tmp_path, "-c", UNSTARTED + serve) == "started\n"


def test_the_page_names_each_module_that_reads_frames_bytecode_or_source() -> None:
    reads = re.compile(
        r"_getframe|currentframe|_current_frames|frames_of\(|findCaller|inspect\.(stack|getsource|getclosurevars)|\.co_[a-z]|import (ast|dis)\b"
    )
    files = (path.resolve() for package in ("actors", "coterie", "transport") for path in (ROOT / package).rglob("*.py"))
    found = {str(path.relative_to(ROOT.resolve())) for path in files if reads.search(path.read_text())}
    assert found == set(re.findall(r"`([\w/]+\.py)`", section("Frames, bytecode and source")))
