"""A row in the table of targets: a figure, its baseline from the same run, and the target."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Any, NamedTuple

from rich.table import Table


class Row(NamedTuple):
    """One measurement.

    Attributes:
        what: Description of the figure.
        value: The figure, or its ratio or difference to the baseline. It is compared with `bound`.
        bound: The target. None if there is no target.
        at_least: Whether `bound` is a lower bound.
        beside: Description of the baseline.
        baseline: Figure of the baseline, in the same unit.
    """

    what: str
    figure: float
    unit: str
    value: float
    bound: float | None = None
    at_least: bool = True
    beside: str = ""
    baseline: float | None = None

    @property
    def met(self) -> bool | None:
        if self.bound is None:
            return None
        return self.value >= self.bound if self.at_least else self.value <= self.bound


def ratio(what: str, figure: float, unit: str, beside: str, baseline: float, bound: float, at_least: bool = True) -> Row:
    """Make a row whose target is a ratio to the baseline."""
    return Row(what, figure, unit, figure / baseline, bound, at_least, beside, baseline)


def info(what: str, figure: float, unit: str) -> Row:
    """Make a row without a target."""
    return Row(what, figure, unit, figure)


def absolute(what: str, figure: float, unit: str, bound: float, at_least: bool = True) -> Row:
    """Make a row whose target is an absolute figure."""
    return Row(what, figure, unit, figure, bound, at_least)


def report(rows: Iterable[Row], comparison: list[list[str]] | None = None) -> None:
    """Print the rows of a trial as a JSON object, for `trials.run`. `comparison` is a table of its own, with the headings first."""
    print(json.dumps({"rows": [row._asdict() for row in rows], **({"comparison": comparison} if comparison else {})}))


def as_json(row: Row) -> dict[str, Any]:
    return row._asdict() | {"ok": row.met}


def table(rows: Iterable[Row]) -> Table:
    found = Table(title="targets", title_justify="left")
    for column in ("", "measured", "baseline", "value", "target", ""):
        found.add_column(column, justify="left" if column in ("", "baseline") else "right")
    for row in rows:
        wanted = "" if row.bound is None else f"{'≥' if row.at_least else '≤'} {number(row.bound)}"
        verdict = {True: "[green]met[/]", False: "[red]missed[/]", None: ""}[row.met]
        beside = f"{row.beside} {number(row.baseline)}" if row.baseline is not None else row.beside
        found.add_row(row.what, f"{number(row.figure)} {row.unit}", beside, number(row.value) if wanted else "", wanted, verdict)
    return found


def plain_table(lines: Iterable[list[str]]) -> Table:
    """Make a table from its headings and its lines."""
    headings, *rest = lines
    found = Table(*headings)
    for line in rest:
        found.add_row(*line)
    return found


def number(value: float) -> str:
    """Format a number with three digits, and with commas between thousands."""
    if abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.3g}"
