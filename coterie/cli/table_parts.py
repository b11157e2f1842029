"""The layouts and the formats of cells that all tables of `coterie` share."""

from __future__ import annotations

import base64
import time
from collections.abc import Iterable

from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.measure import Measurement
from rich.table import Table
from rich.text import Text

from coterie.cli.output import Document, format_value, printable

LAST_DATE = 1 << 38  # Unix seconds
_UNLIMITED = 100_000  # columns
_PREVIEW = 40  # characters of a dead letter's data


class FirstFit:
    """Shows a table if the terminal is wide enough. Otherwise, shows `narrower`."""

    def __init__(self, table: Table, narrower: RenderableType) -> None:
        self.new_table, self._narrower = table, narrower

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        natural = Measurement.get(console, options.update(max_width=_UNLIMITED), self.new_table).maximum
        yield self.new_table if natural <= options.max_width else self._narrower


def new_table(*columns: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for column in columns:
        table.add_column(column, overflow="fold")
    return table


def fact_table(rows: Iterable[tuple[str, object]]) -> Table:
    """Return a table with a name and a value in each row."""
    table = Table.grid(padding=(0, 2))
    for name, value in rows:
        table.add_row(Text(name, "dim"), Text(str(value)))
    return table


def format_time(seconds: float | None) -> str:
    return "never" if seconds is None else time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(seconds))


def format_call(message: Document) -> str:
    """Describe a letter or a waiting message."""
    data = base64.b64decode(message["data"])
    if message.get("arguments") is not None:
        data = ", ".join(f"{each['name']}={format_value(each)}" for each in message["arguments"]).encode()
    label = message.get("method") or message.get("class")
    return f"{label}({format_preview(data)})" if label else format_preview(data)


def format_preview(data: bytes) -> str:
    """Return the start of the data as text, without control characters."""
    text = printable(data[: 4 * _PREVIEW].decode(errors="replace"))
    return text if len(data) <= _PREVIEW and len(text) <= _PREVIEW else text[: _PREVIEW - 1] + "…"


def format_size(count: int) -> str:
    return f"{count} bytes" if count < 10_000 else f"{count / (1 << 20):.1f} MiB"
