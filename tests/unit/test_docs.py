"""Links, files, names, commands and code blocks in the documentation exist."""

from __future__ import annotations

import ast
import builtins
import functools
import re
from pathlib import Path

import pytest

import coterie
from coterie.actors.config import Config
from coterie.actors.raft.messages import RaftReport
from coterie.node.metrics.metrics import Metrics
from tests.support.metrics_contract import CONTRACT, OURS, declared
from tools import (
    generate_api,
    generate_cli_reference,
    generate_configuration,
    generate_import_diagram,
    generate_screenshots,
    generate_warnings,
    public_surface,
)

ROOT = Path(__file__).parents[2]
READMES = sorted({path.resolve() for folder in ("actors", "coterie") for path in (ROOT / folder).rglob("README.md")})
PAGES = [*sorted(ROOT.glob("*.md")), *sorted((ROOT / "docs").rglob("*.md")), *READMES]
FOLDERS = ("actors", "benchmarks", "coterie", "deploy", "docs", "examples", "proto", "tests", "tools", "transport")
# These look like paths of the repository, but nodes and commands create them. Five are names of threads.
ELSEWHERE = {
    "coterie/broadcasts",
    "coterie/enqueue",
    "coterie/log",
    "coterie/trace",
    "coterie/unstarted",
    "data.mdb",
    "lock.mdb",
    "manage.py",
    "nautobot_config.py",
    "settings_example.py",
    "node.json",
    "members.json",
    "peers.json",
    "ports.json",
    "quorum.json",
    "checked.json",
    "credential.json",
    "terms.json",
    "damaged.json",
    "lost.json",
}
# Names of go-cluster's API, for the page that maps them to coterie's.
OF_GO_CLUSTER = frozenset(
    re.findall(
        r"\w+",
        """ErrNotLeader LeaderCh AppWrite HandleWrite HandleRead HandleSync NodeID RaftAddr MemBind MemAdv MgmtAddr MgmtProto DiscoveryKind SeedsCSV
        DNSNamesCSV DNSPort DiscRefresh FilePath FileEnv DataDir AppHandlers ReplWindow ReplRetry ReplBufferDir OnLeaderChange OnElectionStart OnElectionEnd""",
    )
)

pages = pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)) if page in READMES else page.name)


@functools.cache
def text_of(page: Path) -> str:
    return page.read_text()


def prose(page: Path) -> str:
    """Return the page without fenced blocks."""
    return re.sub(r"^```.*?^```$", "", text_of(page), flags=re.M | re.S)


def in_backticks(page: Path) -> list[str]:
    return re.findall(r"`([^`\n]+)`", prose(page))


@functools.cache
def all_files() -> frozenset[str]:
    found = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if path.is_file()]
    return frozenset(path.relative_to(ROOT).as_posix() for path in (*found, *ROOT.glob("*.py")))


@functools.cache
def definitions(path: str) -> frozenset[str]:
    tree = ast.parse((ROOT / path).read_text())
    return frozenset(node.name for node in ast.walk(tree) if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)))


@functools.cache
def is_defined(name: str) -> bool:
    """Return whether a file defines this class or function. Parses few files, because that is slow."""
    sources = (path for path in all_files() if path.endswith(".py") and "_pb2" not in path)
    return any(name in definitions(path) for path in sources if any(f"{word} {name}" in text_of(ROOT / path) for word in ("class", "def")))


def heading_anchor(line: str) -> str:
    return re.sub(r"[^\w\- ]", "", line.lstrip("#").strip().lower()).replace(" ", "-")


def anchors_of(page: Path) -> set[str]:
    """Return those of the headings, and the short ones that outlast a heading's wording."""
    headings = {heading_anchor(line) for line in text_of(page).splitlines() if line.startswith("#")}
    return headings | set(re.findall(r'<a id="([\w-]+)"></a>', prose(page)))


def test_main_pages_are_found() -> None:
    assert {"README.md", "CHANGELOG.md", "architecture.md", "formats.md", "guarantees.md", "management.md"} <= {page.name for page in PAGES}


@pages
def test_links_resolve(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if target.startswith(("http://", "https://")):
            continue
        path, _, anchor = target.partition("#")
        where = (page.parent / path).resolve() if path else page
        assert where.exists(), f"{page.name}: {target}"
        if anchor:
            assert anchor in anchors_of(where), f"{page.name}: {target}"


@pages
def test_pictures_exist(page: Path) -> None:
    for picture in re.findall(r'(?:src|srcset)="([^"]+)"', prose(page)):
        assert (page.parent / picture).exists(), f"{page.name}: {picture}"


@pages
def test_files_exist(page: Path) -> None:
    """A path from the root must exist. A bare file name must exist in any folder."""
    names = {path.rpartition("/")[2] for path in all_files()}
    for word in in_backticks(page):
        path = word.partition("::")[0].rstrip("/")
        if path in ELSEWHERE or (page in READMES and (page.parent / path).exists()):
            continue
        if re.fullmatch(rf"({'|'.join(FOLDERS)})/[\w./-]+", path):
            assert (ROOT / path).exists(), f"{page.name}: {word}"
        elif re.fullmatch(r"[\w-]+\.(py|md|proto|json|mdb)", path):
            assert path in names, f"{page.name}: {word}"


@pytest.mark.parametrize("page", READMES, ids=lambda page: str(page.parent.relative_to(ROOT)))
def test_a_readme_fits_one_screen_and_its_paths_exist(page: Path) -> None:
    """A path with a folder begins at the README or at the root."""
    assert len(text_of(page).splitlines()) <= 45
    for path in in_backticks(page):
        if re.fullmatch(r"[\w.-]+/[\w./-]*", path):
            assert (page.parent / path).exists() or (ROOT / path).exists(), path


def test_each_main_package_has_a_readme() -> None:
    features = ("service", "sdk", "durable", "taskqueue", "topics", "node", "state", "mesh")
    assert {ROOT / "actors", ROOT / "coterie", *(ROOT / "coterie" / name for name in features)} <= {page.parent for page in READMES}


@pages
def test_python_blocks_compile(page: Path) -> None:
    for block in re.findall(r"^```python\n(.*?)^```", text_of(page), re.M | re.S):
        compile(block, page.name, "exec")


@pages
def test_commands_exist(page: Path) -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M))
    commands = [word for word in in_backticks(page) if word.startswith("make ")] + re.findall(
        r"^(?:\$ | {4})(make \w+)", text_of(page), re.M
    )
    assert {command.split()[1] for command in commands} <= targets, page.name
    for module in re.findall(r"python -m ([a-z_.]+)", text_of(page)):
        path = module.replace(".", "/")
        assert {f"{path}.py", f"{path}/__main__.py"} & all_files() or module == "pip", f"{page.name}: {module}"


@pages
@pytest.mark.ci
def test_errors_and_messages_exist(page: Path) -> None:
    """A CamelCase name must be defined in the code or listed here."""
    theirs = {
        "KillMode",
        "ClassVar",
        "TaskGroup",
        "ChannelFull",
        "ImproperlyConfigured",
        "InvalidTask",
        "RedisCache",
        "RedisBackend",
        "AsyncSession",
        "TestClient",
        "CeleryExecutor",
        "RotatingFileHandler",
        "TimedRotatingFileHandler",
        "TaskResultDoesNotExist",
        "TestCase",
        "TransactionTestCase",
        "WatchdogSec",
        "PrivateTmp",
        "OperationalError",
        "PersistentScheduler",
        "DynamicUser",
        "AddNode",
        "RemoveNode",
        "AppendEntries",
        "InstallSnapshot",
        "ThreadingActor",
        "CoterieConflict",
        "CoterieDoubt",
        "CoterieNeeded",
        "CoterieRoom",
        "CoterieSeen",
        "CoterieSpent",
        "RequestPreVote",
        "RequestVote",
        "CoterieTerm",
        "LaTeX",
        "PySyncObj",
        "SemVer",
        "ActorDeadError",
        "CronTrigger",
        "IntervalTrigger",
        "ZoneInfo",
    } | (OF_GO_CLUSTER if page.name == "migration.md" else frozenset())
    defined = set(dir(builtins)) | set(coterie.__all__)
    defined |= set(
        re.findall(
            r"(?:service|message|rpc) (\w+)", "".join((ROOT / "proto" / f"{name}.proto").read_text() for name in ("cluster", "node"))
        )
    )
    fields = {key.partition(".")[2] for key in public_surface.json_keys(coterie.ClusterStatus, RaftReport)} | {"MedianBelow"}
    for word in in_backticks(page):
        for name in re.findall(r"(?<![\w.\"'-])[A-Z][a-z]+[A-Z]\w+(?![\w.\"'/-])", word):
            assert name in defined | theirs | fields or is_defined(name), f"{page.name}: {name}"


def test_known_failures_name_existing_tests() -> None:
    lines = text_of(ROOT / "docs/internals/known-failures.md").splitlines()
    rows = [line for line in lines if line.startswith("| ") and not line.startswith("| failure |")]
    assert len(rows) == 40
    for row in rows:
        last = row.strip("| ").rpartition(" | ")[2]
        tests = re.findall(r"`(test_\w+\.py)::(\w+)`", last)
        assert tests, row
        for file, name in tests:
            assert name in definitions(f"tests/known_failures/{file}"), row


def test_troubleshooting_lists_every_public_error() -> None:
    public = {
        name
        for name in coterie.__all__
        if isinstance(getattr(coterie, name), type) and issubclass(getattr(coterie, name), coterie.CoterieError)
    }
    first = re.findall(r"^\| (`.*?) \|", text_of(ROOT / "docs/reference/errors.md"), re.M)
    assert public - {"CoterieError"} <= set(re.findall(r"\w+", " ".join(first)))


def test_api_page_lists_every_public_name() -> None:
    assert set(coterie.__all__) <= set(re.findall(r"^### `(\w+)`$", text_of(generate_api.PAGE), re.M))


def test_warnings_page_is_up_to_date() -> None:
    assert generate_warnings.PAGE.read_text() == generate_warnings.page(), "run `make reference`"


def test_api_page_is_up_to_date() -> None:
    assert generate_api.PAGE.read_text() == generate_api.page(), "run `make reference`"


def test_the_navigation_and_the_index_link_every_page() -> None:
    pages = {page.relative_to(ROOT / "docs").as_posix() for page in (ROOT / "docs").rglob("*.md")}
    assert sorted(re.findall(r":\s(\S+\.md)$", text_of(ROOT / "mkdocs.yml").partition("\nnav:")[2], re.M)) == sorted(pages)
    assert "](docs/index.md)" in text_of(ROOT / "README.md")
    linked = set(re.findall(r"\]\(([\w/-]+\.md)", text_of(ROOT / "docs/index.md")))
    assert pages - {"index.md"} == linked


def test_metrics_and_settings_in_the_pages_exist() -> None:
    metrics = declared(Metrics("n1").text().decode())
    fixtures = definitions("coterie/pytest_plugin.py") | {path.stem for path in ROOT.glob("coterie/django/management/commands/*.py")}
    fixtures |= {"coterie_beat"}  # a setting of Celery
    for page in PAGES:
        for text in in_backticks(page):
            for name in re.findall(r"\b(?:coterie|go_cluster)_\w+", text):
                assert {name, re.sub(r"_(bucket|count|sum)$", "", name)} & (metrics.keys() | fixtures), f"{page.name}: {name}"
    settings = {field.name for field in Config.__attrs_attrs__}
    for page in PAGES:
        for name in re.findall(r"`((?:repl|mgmt|mem|tls|disc|dns)_[a-z_]+)`", text_of(page)):
            assert name in settings, f"{page.name}: {name}"


def test_monitoring_page_lists_every_metric_with_type_and_labels() -> None:
    rows = re.findall(
        r"^\| `((?:coterie|go_cluster)_\w+)` \| (\w+) \|(.*?)\| \S.* \|$", text_of(ROOT / "docs/reference/monitoring.md"), re.M
    )
    written = {name: (kind, tuple(sorted(re.findall(r"`(\w+)`", labels)))) for name, kind, labels in rows}
    assert len(written) == len(rows)
    assert written == {**CONTRACT, **OURS}


def test_pages_contain_no_open_tasks() -> None:
    for page in PAGES:
        assert not re.search(r"TODO|FIXME|\.\./\.\.", text_of(page)), page.name


def test_configuration_page_is_up_to_date() -> None:
    assert generate_configuration.PAGE.read_text() == generate_configuration.page(), "run `make reference`"


def test_command_line_page_is_up_to_date() -> None:
    assert generate_cli_reference.PAGE.read_text() == generate_cli_reference.page(), "run `make reference`"


def test_import_diagram_is_up_to_date_and_has_no_cycles() -> None:
    """A cycle raises a CycleError that names its packages."""
    assert generate_import_diagram.IMAGE.read_text() == generate_import_diagram.picture(), "run `make reference`"


@pytest.mark.parametrize("name", generate_screenshots.SHOTS)
def test_screenshots_are_up_to_date(name: str) -> None:
    """Compares only the text, because versions of rich draw differently."""
    image = (ROOT / "docs" / "images" / f"{name}.svg").read_text()
    texts = [re.findall(r"<text[^>]*>([^<]*)</text>", picture) for picture in (image, generate_screenshots.picture(name))]
    assert texts[0] == texts[1], "run `make reference`"
    assert any("n3" in text for text in texts[0])
    assert "url(http" not in image and "@import" not in image, "the image must not load anything"


@pytest.mark.parametrize("folder", ["actors", "coterie", "proto", "transport"])
def test_docstrings_begin_with_a_short_summary(folder: str) -> None:
    files = [path for path in (ROOT / folder).rglob("*.py") if "generated" not in path.parts]
    too_long = [
        f"{path.relative_to(ROOT)}: {text.splitlines()[0]}"
        for path in files
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
        and (text := ast.get_docstring(node))
        and len(text.partition("\n\n")[0]) >= 80
    ]
    assert files and not too_long, "begin with one line under 80 characters, and put the details after an empty line"
