"""`make reference`: draws `docs/images/imports.svg`, the packages and what they import."""

from __future__ import annotations

from graphlib import TopologicalSorter
from itertools import pairwise
from pathlib import Path
from statistics import mean

import grimp

ROOT = Path(__file__).resolve().parent.parent
IMAGE = ROOT / "docs" / "images" / "imports.svg"

# These modules have the version, earlier names and the hooks of other programs. They are no layer of their own.
OMITTED = ("commit", "stored_paths", "entry_points")

BOX = 150, 28  # width and height in pixels
STEP = 170, 60  # distance between the centres of two boxes
HEAD = """<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {0} {1}" width="{0}" height="{1}" font-family="ui-sans-serif, Arial, sans-serif" font-size="13">
<marker id="tip" viewBox="0 0 8 8" refX="8" refY="4" markerWidth="8" markerHeight="8" orient="auto"><path d="M0 0L8 4L0 8Z" fill="#607d8b"/></marker>
<rect width="100%" height="100%" rx="8" fill="#fff"/>
"""


def part_of(module: str) -> str:
    """Return the box of a module: its package, or `coterie` for the public API."""
    package = module.split(".")[1]
    if package in ("actors", "transport", "proto"):
        return package
    if package == "__main__":
        return "coterie/cli"
    if package in ("adapters", "flask", "limits"):
        return "other adapters"
    return f"coterie/{package}" if (ROOT / "coterie" / package).is_dir() else "coterie"


def imports() -> dict[str, set[str]]:
    """Return {box: the boxes that it imports}. Imports for type checkers alone don't count."""
    graph = grimp.build_graph("coterie", exclude_type_checking_imports=True, cache_dir=None)
    parts = {module: part_of(module) for module in sorted(graph.modules) if module != "coterie" and module.split(".")[1] not in OMITTED}
    found: dict[str, set[str]] = {part: set() for part in parts.values()}
    for module, part in parts.items():
        found[part] |= {parts[imported] for imported in graph.find_modules_directly_imported_by(module) if imported in parts} - {part}
    return found


def paths(graph: dict[str, set[str]]) -> list[list[tuple[int, str]]]:
    """Return the arrows, each as its points (row, name) from top to bottom. Omits arrows between boxes that are also connected through others.

    An arrow that passes a row has a point there, which keeps it clear of the boxes. Raises graphlib.CycleError if packages import each other.
    """
    below: dict[str, set[str]] = {}  # everything that a box imports, directly or not
    row: dict[str, int] = {}  # counted from the bottom
    for part in TopologicalSorter({part: sorted(graph[part]) for part in sorted(graph)}).static_order():
        below[part] = graph[part].union(*(below[other] for other in graph[part]))
        row[part] = max((row[other] + 1 for other in graph[part]), default=0)
    arrows = [(part, other) for part in sorted(graph) for other in sorted(graph[part].difference(*(below[each] for each in graph[part])))]
    return [
        [(row[part], part), *((between, f"{part} {other}") for between in range(row[part] - 1, row[other], -1)), (row[other], other)]
        for part, other in arrows
    ]


def columns(arrows: list[list[tuple[int, str]]]) -> dict[tuple[int, str], float]:
    """Return the column of each point, 0 in the middle. Points stand near those that they are connected to."""
    near: dict[tuple[int, str], list[tuple[int, str]]] = {point: [] for arrow in arrows for point in arrow}
    for arrow in arrows:
        for upper, lower in pairwise(arrow):
            near[upper].append(lower)
            near[lower].append(upper)
    column = dict.fromkeys(near, 0.0)
    for _ in range(8):
        for row in sorted({row for row, _ in near}):
            points = sorted(
                (point for point in near if point[0] == row), key=lambda point: (mean(column[other] for other in near[point]), point)
            )
            column |= {point: number - (len(points) - 1) / 2 for number, point in enumerate(points)}
    return column


def picture() -> str:
    """Return the diagram as SVG."""
    graph = imports()
    arrows = paths(graph)
    column = columns(arrows)
    top, side = max(row for row, _ in column), max(column.values())
    width, height = round(2 * side * STEP[0] + BOX[0] + 40), top * STEP[1] + BOX[1] + 40
    place = {point: (round(width / 2 + at * STEP[0]), 20 + BOX[1] // 2 + (top - point[0]) * STEP[1]) for point, at in column.items()}
    lines = []
    for arrow in arrows:
        ends = [f"{x} {y - BOX[1] // 2}L{x} {y + BOX[1] // 2}" for x, y in map(place.__getitem__, arrow)]
        route = "L".join([ends[0].partition("L")[2], *ends[1:-1], ends[-1].partition("L")[0]])
        lines.append(f'<path d="M{route}" fill="none" stroke="#607d8b" marker-end="url(#tip)"/>')
    for (_, name), (x, y) in place.items():
        if name in graph:
            lines.append(
                f'<rect x="{x - BOX[0] // 2}" y="{y - BOX[1] // 2}" width="{BOX[0]}" height="{BOX[1]}" rx="5" fill="#e0f2f1" stroke="#00796b"/>'
            )
            lines.append(f'<text x="{x}" y="{y + 4}" text-anchor="middle" fill="#102027">{name}</text>')
    return HEAD.format(width, height) + "\n".join(lines) + "\n</svg>\n"


if __name__ == "__main__":
    IMAGE.write_text(picture())
    print(IMAGE.relative_to(ROOT))
