"""Stored pickles and errors load, although they name paths that no file has."""

from __future__ import annotations

import json
import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from celery import Celery

import coterie
from coterie import stored_paths
from tools import make_stored_classes

STORED = json.loads(make_stored_classes.HERE.read_text())


def test_the_pickles_and_errors_of_0_11_load() -> None:
    assert STORED["version"] == "0.11.0"
    assert STORED["classes"].keys() <= make_stored_classes.classes().keys()
    make_stored_classes.check(STORED)


def test_a_program_that_has_not_imported_coterie_loads_a_pickle(tmp_path: Path) -> None:
    program = "import base64, pickle, sys; print(pickle.loads(base64.b64decode(sys.argv[1])))"
    for name in ("Deleted", "ImportResult"):
        printed = subprocess.check_output([sys.executable, "-c", program, STORED["values"][name]], cwd=tmp_path, text=True)
        assert printed == f"{make_stored_classes.values()[name]}\n"


def test_each_row_names_the_module_that_defines_the_class() -> None:
    for (stored, name), present in stored_paths.PRESENT.items():
        assert pickle.loads(f"c{stored}\n{name}\n.".encode()).__module__ == present


def test_celery_rebuilds_an_error_from_a_result_in_json() -> None:
    stored = {"exc_module": "coterie.actors.service.tasks.task_results", "exc_type": "_Unanswered", "exc_message": ["no answer"]}
    with Celery(backend="cache+memory://", set_as_current=False) as app:
        assert isinstance(app.backend.exception_to_python(stored), coterie.TaskTimeout)


@pytest.mark.parametrize(
    "statement",
    [
        "from coterie.actors.service.link import Link",
        "from coterie.actors.service.shared.views import Watch",
        "from coterie.actors.state import messages",
        "from coterie.actors.supervisor import ClusterSupervisor",
        "import coterie.cli_tables",
    ],
)
def test_other_earlier_paths_fail_at_the_import(statement: str) -> None:
    with pytest.raises(ImportError):
        exec(statement)
