"""Every command and program of the README and the guides runs as written."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.guides.page import Block, blocks, runs
from tests.guides.shell import ROOT, SERVERS, Shell, may_unshare
from tests.support.alarms import alarms
from tests.support.ports import documented_ports
from tests.support.tutorial_ports import taken_port

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md")), *sorted((ROOT / "examples").glob("*.md"))]
RUNNING = [page for page in PAGES if any(map(runs, blocks(page)))]
FIRST = ("README.md",)  # `make test` runs what newcomers read first, `make release` the other pages
TUTORIAL = ROOT / "docs/start/tutorial.md"
TUTORIAL_PRINTS = (
    "Billing is ready",
    r"(paying|settling) invoice-\d",
    "INFO: .*",  # uvicorn
    "the actor 'account' waits until the cluster answers: .*",  # if a busy machine starts slowly
)
LEFT_BEHIND = [Path(f"/tmp/cluster-n{number}") for number in (1, 2, 3)]  # by the walk by hand


def run_block(shell: Shell, block: Block) -> None:
    if block.title:
        path = shell.directory / block.title
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block.text)
    elif block.kind == "python":
        script = shell.directory / f"program-{block.line}.py"
        script.write_text(block.text)
        code, printed = shell.run(f"python -W error::ResourceWarning {script.name}")
        assert code == block.exit_code, "\n".join(printed)
    else:
        commands = block.commands
        for number, (command, sample) in enumerate(commands, 1):
            if SERVERS.match(command) or "stays" in block.comments:
                shell.serve(command)
                continue
            code, printed = shell.run(command)
            wanted = block.exit_code if number == len(commands) else 0
            assert code == wanted, f"$ {command}\nended with {code}, not {wanted}:\n" + "\n".join(printed)
            if "output" in block.comments:
                assert matches(sample, printed), f"$ {command}\nprinted\n" + "\n".join(printed) + "\nnot\n" + "\n".join(sample)


def matches(sample: list[str], printed: list[str]) -> bool:
    """Return whether the output matches the sample, in which `…` stands for anything."""
    pattern = ".*".join(map(re.escape, "\n".join(line.rstrip() for line in sample).strip().split("…")))
    return re.fullmatch(pattern, "\n".join(line.rstrip() for line in printed).strip(), re.S) is not None


def relative_name(page: Path) -> str:
    return str(page.relative_to(ROOT))


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, id=relative_name(page), marks=() if relative_name(page) in FIRST else pytest.mark.long)
        for page in RUNNING
        if page != TUTORIAL  # it has its own tests
    ],
)
@pytest.mark.smoke
def test_every_command_of_a_page_runs_as_written(tmp_path: Path, page: Path) -> None:
    with documented_ports():
        run_page(tmp_path, page)


@pytest.mark.long
@pytest.mark.timeout(240)
def test_the_tutorial_runs_and_logs_nothing_that_alarms(tmp_path: Path) -> None:
    text, redirections = re.subn(r"> \$1\.log", ">> $1.log", TUTORIAL.read_text())  # keep the log of each earlier start
    assert redirections
    page = tmp_path / "tutorial.md"
    page.write_text(text)
    with documented_ports():
        run_page(tmp_path, page)
    killed = r"member \S+ at \S+ failed: .*", r"the node \S+ has restarted because its process \d+ ended without stopping: .*"
    assert alarms(logs_in(tmp_path), *TUTORIAL_PRINTS, *killed) == []


def logs_in(directory: Path) -> str:
    return "\n".join(log.read_text() for log in (*directory.glob("*.log"), *directory.rglob("node.log")))


def test_the_tutorial_runs_on_a_laptop(tmp_path: Path) -> None:
    """The rest starts many processes, so only `make release` runs the whole page."""
    laptop, heading, rest = TUTORIAL.read_text().partition("## 4. Run three replicas")
    assert heading
    laptop += rest[rest.index("## 7. Use tasks") :]
    page = tmp_path / "tutorial.md"
    page.write_text(f"```console\n$ export COTERIE_TIMEOUT=60s\n```\n{laptop}")  # a busy machine may need more than the command's 3 s
    with documented_ports():
        run_page(tmp_path, page)
    assert alarms(logs_in(tmp_path), *TUTORIAL_PRINTS) == []


@pytest.mark.long
def test_the_walk_by_hand_also_runs_with_nodes_in_threads(tmp_path: Path) -> None:
    """As written, its programs have a `data_dir`, so their nodes are processes."""
    text, programs = re.subn("data_dir=", 'isolation="thread", data_dir=', (ROOT / "docs/reference/by-hand.md").read_text())
    assert programs
    page = tmp_path / "by-hand.md"
    page.write_text(text)
    with documented_ports():
        run_page(tmp_path, page)


def run_page(tmp_path: Path, page: Path) -> None:
    if not may_unshare() and (port := taken_port()) is not None:
        pytest.skip(f"port {port} of the tutorial is taken on this machine, and a network of its own needs root")
    if missing := [program for block in blocks(page) for program in block.needs if shutil.which(program) is None]:
        pytest.skip(f"{', '.join(missing)}: not installed")
    for directory in LEFT_BEHIND:
        shutil.rmtree(directory, ignore_errors=True)
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    shell = Shell(tmp_path)
    try:
        for block in filter(runs, blocks(page)):
            try:
                run_block(shell, block)
            except AssertionError as error:
                raise AssertionError(f"{page}, line {block.line}:\n{error}\n{shell.logs()}") from None
    finally:
        shell.close()
        for directory in LEFT_BEHIND:
            shutil.rmtree(directory, ignore_errors=True)


@pytest.mark.smoke
def test_the_readme_has_commands_to_run() -> None:
    assert ROOT / "README.md" in RUNNING


@pytest.mark.smoke
def test_the_readme_has_the_settings_that_the_page_for_django_runs() -> None:
    readme, django = (
        [
            line
            for block in blocks(ROOT / page)
            if block.title.endswith("settings.py")
            for line in block.text.splitlines()
            if '"BACKEND"' in line
        ]
        for page in ("README.md", "docs/reference/django-details.md")
    )
    assert len(readme) == 3
    assert readme == django


@pytest.mark.smoke
def test_the_tutorial_shows_the_files_of_the_shop() -> None:
    shown = {block.title: block.text for block in blocks(ROOT / "docs/start/tutorial.md") if block.title.startswith("shop/")}
    assert shown == {f"shop/{name}": (ROOT / "examples/tutorial" / name).read_text() for name in ("app.py", "test_app.py")}


@pytest.mark.parametrize("page", PAGES, ids=relative_name)
def test_no_page_ends_processes_by_name(page: Path) -> None:
    assert not re.search(r"\b(pkill|killall)\b", page.read_text())


def test_an_ellipsis_in_a_sample_matches_anything() -> None:
    assert matches(["a … c", "…"], ["a b c", "d"])
    assert not matches(["a"], ["b"])


def test_blocks_are_read_with_the_comments_before_them(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        '<!-- exit: 2 -->\n```console\n$ one \\\n  more\nsample\n$ two\n```\n\n<!-- part -->\n```python\nx\n```\n```yaml title="a.yaml"\nb: 1\n```\n'
    )
    console, python, file = blocks(page)
    assert (console.commands, console.exit_code, console.line) == ([("one \\\n  more", ["sample"]), ("two", [])], 2, 2)
    assert (runs(console), runs(python), runs(file), file.text) == (True, False, True, "b: 1\n")


def test_the_persian_walk_has_the_same_programs_and_commands_and_sections() -> None:
    english, persian = ROOT / "docs/reference/by-hand.md", ROOT / "docs/reference/by-hand-fa.md"
    bare = [(b.kind, b.title, b.comments, b.text) for b in blocks(english)]
    assert bare == [(b.kind, b.title, b.comments, b.text) for b in blocks(persian)]
    headings = [re.findall(r"^#+", page.read_text(), re.M) for page in (english, persian)]
    assert headings[0] == headings[1]
    assert '<div dir="rtl" lang="fa" markdown="1">' in persian.read_text()
