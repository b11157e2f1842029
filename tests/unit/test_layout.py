"""Rules for modules and names that the import contracts can't express."""

from __future__ import annotations

import re
from graphlib import TopologicalSorter
from pathlib import Path

import grimp

from coterie.sdk import INTERNAL_PACKAGES

ROOT = Path(__file__).parents[2]
# The text is searched, so that programs in strings count too.
IMPORT = re.compile(r"\b(?:from (?:tests\b|\.)[\w.]* import (?:\([^)]*|[\w, ]+)|import tests\.[\w.]+)")


def test_no_modules_import_each_other() -> None:
    """Imports for types and inside functions count too. A cycle raises a CycleError that names its modules."""
    graph = grimp.build_graph("coterie", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(TopologicalSorter(imports).static_order())
    assert order.index("coterie.actors.errors") < order.index("coterie.cluster")


def test_nothing_imports_a_test_file() -> None:
    found = [
        f"{path.relative_to(ROOT)}: {statement}"
        for folder in ("benchmarks", "tests", "tools")
        for path in (ROOT / folder).rglob("*.py")
        for statement in IMPORT.findall(path.read_text())
        if re.search(r"\b(test_\w+|conftest)\b", statement)
    ]
    assert not found, "move what these files share to tests/support"


def test_no_lower_package_imports_a_public_name() -> None:
    """`from coterie import Cluster` would import upwards, and no contract sees through it."""
    lazy_names = re.compile(r"^\s*from coterie import .*\b[A-Z]\w*[a-z]\w*", re.MULTILINE)
    files = [path for package in INTERNAL_PACKAGES for path in (ROOT / "coterie" / package).rglob("*.py")]
    assert files
    assert [path for path in files if lazy_names.search(re.sub(r'""".*?"""', "", path.read_text(), flags=re.S))] == []
