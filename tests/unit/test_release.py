"""`make release` resumes, reports every part truly, and has each test that CI leaves out."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.sim.__main__ import WORLDS
from tools.release import PARTS, ROOT, Part, main

MARKERS = ("long", "campaign", "hypothesis", "alone", "integration")
IN_CI = re.compile(r"\bmark\.integration\b")


class Clone:
    """A repository whose parts note each of their runs."""

    def __init__(self, home: Path) -> None:
        self.tree = home / "clone"
        self.tree.mkdir()
        self.log = home / "log"
        (self.tree / ".gitignore").write_text("build\n")
        self.git("init")
        self.commit()

    def git(self, *words: str) -> None:
        settings = ("-c", "user.name=Ada", "-c", "user.email=ada@example.org", "-c", "commit.gpgsign=false")
        subprocess.run(["git", *settings, *words], cwd=self.tree, check=True, capture_output=True)

    def commit(self) -> None:
        self.git("add", ".")
        self.git("commit", "--allow-empty", "-m", "Change something")

    def part(self, name: str, script: str = "true", lacks: str = "") -> Part:
        return Part(name, ("sh", "-c", f"echo {name} >> ../log; {script}"), (lambda: lacks,))

    def release(self, parts: list[Part], *arguments: str) -> tuple[int, list[str]]:
        """Return the exit code, and the names of the parts that have run."""
        self.log.write_text("")
        return main(arguments, parts, self.tree), self.log.read_text().split()


@pytest.fixture
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Clone:
    # A hook of git sets variables that would lead to the project's own repository.
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)
    return Clone(tmp_path)


def summary(capsys: pytest.CaptureFixture[str]) -> list[str]:
    return [" ".join(line.split()) for line in capsys.readouterr().out.rpartition("== summary")[2].splitlines()[1:]]


def test_all_parts_run_after_a_failure_and_the_next_run_repeats_only_that_part(clone: Clone, capsys) -> None:
    parts = [clone.part("a"), clone.part("b", "test -e ../mended"), clone.part("c")]
    assert clone.release(parts) == (1, ["a", "b", "c"])
    *lines, total = summary(capsys)
    assert [line.split()[:2] for line in lines] == [["passed", "a"], ["FAILED", "b"], ["passed", "c"]]
    assert total == "2 passed, 1 failed, 0 not run"
    assert clone.release(parts) == (1, ["b"])
    (clone.tree.parent / "mended").touch()
    assert clone.release(parts) == (0, ["b"])
    assert clone.release(parts) == (0, [])
    assert summary(capsys)[-1] == "3 passed, 0 failed, 0 not run"
    clone.commit()
    assert clone.release(parts) == (0, ["a", "b", "c"])


@pytest.mark.parametrize("name", [".gitignore", "untracked.py"])
def test_a_dirty_tree_neither_uses_nor_stores_results(clone: Clone, name: str) -> None:
    parts = [clone.part("a"), clone.part("b")]
    assert clone.release(parts, "a") == (0, ["a"])
    (clone.tree / name).write_text("build\nother\n")
    assert clone.release(parts) == (0, ["a", "b"])
    assert clone.release(parts) == (0, ["a", "b"])
    clone.git("stash", "--include-untracked")
    assert clone.release(parts) == (0, ["b"])


def test_a_pass_is_not_stored_if_the_files_have_changed_meanwhile(clone: Clone) -> None:
    assert clone.release([clone.part("a", "touch edited")]) == (0, ["a"])
    (clone.tree / "edited").unlink()
    assert clone.release([clone.part("a")]) == (0, ["a"])


def test_a_part_whose_need_is_missing_has_not_passed(clone: Clone, capsys) -> None:
    parts = [clone.part("a", lacks="this needs root"), clone.part("b")]
    assert clone.release(parts) == (3, ["b"])
    assert summary(capsys)[::2] == ["NOT RUN a this needs root", "1 passed, 0 failed, 1 not run"]
    assert clone.release([*parts, clone.part("c", "false")]) == (1, ["c"])
    assert clone.release([clone.part("a"), clone.part("b")]) == (0, ["a"])


def test_named_parts_run_again_and_a_failure_replaces_their_pass(clone: Clone, capsys) -> None:
    parts = [clone.part("x/a", "test ! -e ../broken"), clone.part("x/b"), clone.part("xy")]
    assert clone.release(parts) == (0, ["x/a", "x/b", "xy"])
    assert clone.release(parts, "x") == (0, ["x/a", "x/b"])
    (clone.tree.parent / "broken").touch()
    assert clone.release(parts, "x/a") == (1, ["x/a"])
    capsys.readouterr()
    assert clone.release(parts, "--list") == (0, [])
    assert re.findall(r"^(passed|to run) +(\S+)", capsys.readouterr().out, re.M) == [("to run", "x/a"), ("passed", "x/b"), ("passed", "xy")]
    with pytest.raises(SystemExit, match="2"):
        clone.release(parts, "z")


def test_an_interrupted_run_resumes(clone: Clone, capsys) -> None:
    def press_control_c() -> str:
        raise KeyboardInterrupt

    assert clone.release([clone.part("a"), Part("b", ("true",), (press_control_c,)), clone.part("c")]) == (3, ["a"])
    assert summary(capsys)[-1] == "1 passed, 0 failed, 2 not run"
    assert clone.release([clone.part(name) for name in "abc"]) == (0, ["b", "c"])


def test_a_part_fails_if_it_hangs_or_cannot_start(clone: Clone, capsys) -> None:
    parts = [Part("hangs", ("sleep", "600")), Part("absent", ("./absent",))]
    assert clone.release(parts, "--time-limit", "0.1") == (1, [])
    assert summary(capsys)[::2] == ["FAILED hangs stopped after 0.1 s", "0 passed, 2 failed, 0 not run"]


def test_a_part_runs_all_seeds_whatever_the_caller_has_set(clone: Clone, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COTERIE_TEST_CAMPAIGNS", "short")
    assert clone.release([clone.part("a", 'test -z "$COTERIE_TEST_CAMPAIGNS"')]) == (0, ["a"])


def test_a_part_keeps_its_bytecode_whatever_the_caller_has_set(clone: Clone, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    assert clone.release([clone.part("a", 'test -z "$PYTHONDONTWRITEBYTECODE"')]) == (0, ["a"])


class Selection:
    """The tests that a command of pytest runs."""

    def __init__(self, words: list[str]) -> None:
        self.expression = compile(words[words.index("-m") + 1], "-m", "eval")
        self.paths = [ROOT / word for word in words if word.startswith("tests")]
        self.ignored = [ROOT / word.removeprefix("--ignore=") for word in words if word.startswith("--ignore=")]
        self.files = {file for path in self.paths for file in files_in(path)} - set(self.ignored)

    def accepts(self, markers: set[str]) -> bool:
        return eval(self.expression, {name: name in markers for name in MARKERS})


def files_in(path: Path) -> list[Path]:
    assert path.exists(), f"{path} does not exist"
    return list(path.rglob("test_*.py")) if path.is_dir() else [path]


def selections() -> dict[str, Selection]:
    """Return the tests of each part and of `make integration`. A part with `-k` only repeats tests of other parts."""
    commands = {part.name: list(part.command[3:]) for part in PARTS if part.command[1:3] == ("-m", "pytest") and "-k" not in part.command}
    recipe = re.search(r"^integration:.*\n\t.* -m pytest (.*)", (ROOT / "Makefile").read_text(), re.M)
    assert recipe
    return {name: Selection(words) for name, words in (commands | {"CI": recipe[1].split()}).items()}


def test_each_long_test_belongs_to_exactly_one_part_or_to_ci() -> None:
    """This holds for all markers that a test may get, so a file needs its part before it has a long test."""
    all_selections = selections()
    for kind, extra in itertools.product(("long", "campaign", "hypothesis"), ("", "alone", "integration")):
        accepting = {name: each for name, each in all_selections.items() if each.accepts({kind, extra})}
        for file in files_in(ROOT / "tests"):
            if extra == "integration" and not IN_CI.search(file.read_text()):
                continue
            owners = [name for name, each in accepting.items() if file in each.files]
            assert len(owners) == 1, f"{owners} would run a test in {file} with the markers {kind} {extra}; see PARTS in tools/release.py"


def test_each_campaign_has_a_part() -> None:
    """A campaign is a program in tests/chaos or tests/sim that has options or is a package's `__main__`."""
    programs = [path for folder in ("chaos", "sim") for path in (ROOT / "tests" / folder).rglob("*.py")]
    campaigns = [path for path in programs if path.stem == "__main__" or re.search(r"(?s)ArgumentParser.*__main__", path.read_text())]
    modules = {".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__main__") for path in campaigns}
    assert len(modules) > 15
    assert modules - {word for part in PARTS for word in part.command} == set()


def test_each_world_of_the_simulator_has_a_part() -> None:
    assert {part.name for part in PARTS if part.has_name("sim")} == {f"sim/{world}" for world in WORLDS}


def test_no_two_parts_share_the_file_of_their_result() -> None:
    assert [part.name for part in PARTS if sum(other.has_name(part.name) for other in PARTS) > 1] == []
