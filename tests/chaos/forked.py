"""The program of the template for the workers of `tests.chaos.node`. The upgrades also run it with earlier versions."""

import contextlib
import importlib
import os
import sys

from tests.chaos.node import ChaosWorker
from tests.support.processes import worker

RUNS_NODE = False  # a worker starts a new interpreter for its node, so the hashes of texts differ between the nodes

with contextlib.suppress(ImportError):  # version 0.1.0 has no tasks
    importlib.import_module("tests.chaos.task_clients")


def main() -> None:
    os.environ["PYTHONWARNINGS"] = ",".join(sys.warnoptions)  # for the node
    worker.main(ChaosWorker)
