"""The program of the template for the workers of `tests.chaos.node`. The upgrades also run it with the previous release."""

import importlib
import os
import sys

from tests.chaos.node import ChaosWorker
from tests.support.processes import worker

RUNS_NODE = False  # a worker starts a new interpreter for its node, so the hashes of texts differ between the nodes

importlib.import_module("tests.chaos.task_clients")


def main() -> None:
    os.environ["PYTHONWARNINGS"] = ",".join(sys.warnoptions)  # for the node
    worker.main(ChaosWorker)
