"""The modules and the pickles of version 0.10.0 keep working at their earlier paths."""

from __future__ import annotations

import importlib
import inspect
import json
import subprocess
import sys
import typing
from pathlib import Path

import pytest

import coterie
from coterie import maps, moved, tasks

ROOT = Path(__file__).parents[2]
MODULES_OF_0_10 = (ROOT / "tests/data/modules_of_0_10.txt").read_text().split()
VALUES = (
    *(coterie.ActorRun, coterie.CancelOutcome, coterie.FollowedRow, coterie.ImportResult, coterie.TaskFailure),
    *(maps.Deleted, maps.Entry, maps.Expired, maps.Put, maps.Snapshot, maps.Values, tasks.Progress),
)


def output_of(*arguments: str, cwd: Path = ROOT) -> str:
    ran = subprocess.run([sys.executable, *arguments], cwd=cwd, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout


def test_each_module_of_0_10_imports_without_loading_its_file_again() -> None:
    for name in MODULES_OF_0_10:
        importlib.import_module(name)
    files = {}
    for name, module in list(sys.modules.items()):
        if name.startswith("coterie.") and (file := vars(module).get("__file__")):
            assert files.setdefault(file, module) is module, name


def test_an_earlier_path_gives_the_present_object() -> None:
    from coterie.actors.service.actors.calling.address import ActorAddress
    from coterie.actors.service.link import Link
    from coterie.actors.state.actors import repairs

    assert ActorAddress is coterie.ActorAddress
    assert Link is importlib.import_module("coterie.sdk.link").Link
    assert repairs.CancelOutcome is coterie.CancelOutcome


def test_a_module_that_never_existed_is_not_found() -> None:
    for name in ("coterie.actors.state.nothing", "coterie.actors.service.nothing.at_all"):
        with pytest.raises(ModuleNotFoundError):
            importlib.import_module(name)


def test_a_folder_that_an_upgrade_has_left_hides_no_package(tmp_path: Path) -> None:
    (tmp_path / "service" / "link" / "__pycache__").mkdir(parents=True)
    program = f"import coterie.actors; coterie.actors.__path__.insert(0, {str(tmp_path)!r}); from coterie.actors.service.link import Link; print(Link.__module__)"
    assert output_of("-c", program) == "coterie.sdk.link\n"


@pytest.mark.parametrize("value", VALUES, ids=lambda value: value.__name__)
def test_a_value_class_has_its_path_of_0_10_and_can_be_inspected(value: type) -> None:
    assert value.__module__ in MODULES_OF_0_10
    assert getattr(sys.modules[value.__module__], value.__name__) is value
    assert f"class {value.__name__}" in inspect.getsource(value)
    assert typing.get_type_hints(value) or issubclass(value, (str, maps.Values))


def test_each_public_error_that_0_10_had_is_stored_under_a_path_of_0_10() -> None:
    for name in MODULES_OF_0_10:
        importlib.import_module(name)
    errors = [coterie.CoterieError]
    for error in errors:
        errors += error.__subclasses__()
    # The application's process raises these. Those of a node arrive as their public base class.
    of_application = ("coterie.durable", "coterie.sdk", "coterie.service", "coterie.taskqueue", "coterie.topics")
    unpinned = [error for error in errors if error.__module__.startswith(of_application)]
    assert [error for error in unpinned if moved.path_in_0_10(error.__module__) in MODULES_OF_0_10] == []


def test_python_runs_a_moved_module_by_its_earlier_name(tmp_path: Path) -> None:
    program = "import json, importlib.util as u; s = u.find_spec('coterie.actors.maintenance.check'); print(json.dumps(s.loader.get_code(s.name).co_filename))"
    assert Path(json.loads(output_of("-c", program))).samefile(ROOT / "coterie/node/maintenance/check.py")
