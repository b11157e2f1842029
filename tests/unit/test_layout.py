"""Rules for modules and names that the import contracts can't express."""

from __future__ import annotations

from graphlib import TopologicalSorter

import grimp


def test_no_modules_import_each_other() -> None:
    """Imports for types and inside functions count too. A cycle raises a CycleError that names its modules."""
    graph = grimp.build_graph("coterie", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) for module in graph.modules}
    order = list(TopologicalSorter(imports).static_order())
    assert order.index("coterie.actors.errors") < order.index("coterie.cluster")
