"""Prints an answer as JSON or as a table."""

from __future__ import annotations

from coterie.cli.output import Document, as_table, for_table, print_json


def print_answer(document: Document, view: str, output: str | None) -> None:
    """Print the answer as JSON or as a table.

    Args:
        view: The name of the function in `tables` that creates the table.
    """
    if not as_table(output):
        print_json(document)
        return
    from coterie.cli import tables  # imports rich, which takes longer than the request

    tables.show(getattr(tables, view)(for_table(document)))
