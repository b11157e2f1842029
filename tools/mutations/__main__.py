"""Tries a seeded sample of small changes in the engine, its rules and the archive.

Each change is made in a copy of the tree, and gets the tests that run its line, the quickest first. A change that passes them *survives*.
Give each survivor that changes behaviour a test. Tests on real nodes take too long to take part, so the printed share is a lower bound.
"""

from __future__ import annotations

import argparse
import difflib
import itertools
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from pytest import ExitCode

from tools.mutations.sample import Change, draw

ROOT: Final = Path(__file__).resolve().parents[2]
TESTS: Final = ("tests/unit/durable", "tests/unit/state", "tests/unit/node/archive", "tests/unit/node/maintenance", "tests/sim")
QUICKEST: Final = 12  # So many tests run first, by themselves, because they catch most changes and need few files collected.
HANG: Final = 30  # A test that lasts so many seconds longer than recorded has caught its change.
LEAST_SHARE: Final = 0.7  # Some changes alter no behaviour, so a sample fails only far below the usual share.


def pytest(tree: Path, *arguments: str, timeout: float | None = None) -> int:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tools.mutations.plugin", "-p", "no:cacheprovider", *arguments]
    environment = os.environ | {"COTERIE_TEST_CAMPAIGNS": "short", "PYTHONPATH": str(tree)}
    return subprocess.run(command, cwd=tree, env=environment, capture_output=True, timeout=timeout, check=False).returncode


def record_lines(tree: Path, lines: Path) -> None:
    """Write which tests run each line. A test that fails takes no part."""
    arguments = "--level=quick", f"--record-lines={lines}", *TESTS
    if (code := pytest(tree, *arguments)) > ExitCode.TESTS_FAILED:
        lines.unlink(missing_ok=True)
        sys.exit(f"pytest has ended with the code {code}; see why with `python -m pytest -p tools.mutations.plugin {' '.join(arguments)}`")


class Trial:
    """Tries changes in a copy of the tree.

    Args:
        lines: The file of `--record-lines`.
        budget: The seconds of tests that each change gets.
    """

    def __init__(self, tree: Path, lines: Path, budget: float) -> None:
        recorded = json.loads(lines.read_text())
        self._tree = tree
        self._tests: list[tuple[str, float]] = recorded["tests"]
        self._lines: dict[str, dict[str, list[int]]] = recorded["lines"]
        self._budget = budget

    def _tests_for(self, change: Change) -> list[tuple[str, float]]:
        lines = self._lines.get(change.file, {})
        numbers = lines.get(str(change.line)) or lines.get(str(change.statement), [])
        tests = sorted((self._tests[number] for number in numbers), key=lambda test: test[1])
        totals = itertools.accumulate(seconds for _, seconds in tests)
        return [test for test, total in zip(tests, totals, strict=True) if total - test[1] < self._budget]

    def _fails(self, tests: Sequence[tuple[str, float]]) -> bool:
        if not tests:
            return False
        listed = self._tree / "listed.json"
        listed.write_text(json.dumps([name for name, _ in tests]))
        files = dict.fromkeys(name.partition("::")[0] for name, _ in tests)
        limit = HANG + max(seconds for _, seconds in tests) * 3
        # This method ends the process. The default one only raises an error, after which the test's clean-up may hang as well.
        timeouts = f"--timeout={limit}", "--timeout-method=thread"
        try:
            code = pytest(self._tree, "-x", "--tb=no", *timeouts, f"--only-listed={listed}", *files, timeout=10 * limit)
        except subprocess.TimeoutExpired:  # A test has left a thread that keeps the process from ending.
            return True
        # pytest reports a usage error both for a missing file and for a change that breaks the imports of `conftest.py`.
        breaks_imports = code == ExitCode.USAGE_ERROR and all((self._tree / file).exists() for file in files)
        if code > ExitCode.INTERRUPTED and not breaks_imports:
            sys.exit(f"pytest has ended with the code {code}; run it on {', '.join(files)} to see why")
        return code != 0

    def survivor(self, change: Change) -> str:
        """Return the changed lines if no test catches them, and otherwise ""."""
        file = self._tree / change.file
        source = file.read_text()
        changed = change.applied_to(source)
        tests = self._tests_for(change)
        self._write(file, changed)
        try:
            if self._fails(tests[:QUICKEST]) or self._fails(tests[QUICKEST:]):
                return ""
        finally:
            self._write(file, source)
        lines = difflib.unified_diff(source.splitlines(), changed.splitlines(), n=0, lineterm="")
        return "\n".join([f"{change.file}:{change.line} survives {len(tests)} tests", *itertools.islice(lines, 3, None)])

    def _write(self, file: Path, source: str) -> None:
        file.write_text(source)
        for compiled in file.parent.glob(f"__pycache__/{file.stem}.*"):  # Python would keep it for a file of the same size and second.
            compiled.unlink()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 20), help="by default, a fresh one")
    parser.add_argument("--size", type=int, default=150)
    parser.add_argument("--seconds", type=float, default=30, help="the time of the tests for one change")
    parser.add_argument("--lines", type=Path, help="keep the tests of each line in this file, and reuse it while no code changes")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder, "tree")
        shutil.copytree(ROOT, tree, symlinks=True, ignore=shutil.ignore_patterns(".*", "build"))
        (tree / ".git").symlink_to(ROOT / ".git")  # Some tests check out an earlier release.
        lines = (options.lines or Path(folder, "lines.json")).absolute()
        if not lines.exists():
            record_lines(tree, lines)
        trial = Trial(tree, lines, options.seconds)
        caught = 0
        for number, change in enumerate(draw(tree, options.seed, options.size), 1):
            survivor = trial.survivor(change)
            caught += not survivor
            print(f"{number}: {survivor or 'caught'}", flush=True)
    print(f"the tests catch {caught} of {options.size} changes with the seed {options.seed}")
    return 0 if caught >= LEAST_SHARE * options.size else 1


if __name__ == "__main__":
    sys.exit(main())
