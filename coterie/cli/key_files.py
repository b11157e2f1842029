"""The commands that export and import the keys of a class."""

from __future__ import annotations

import os
import sys
from functools import partial
from typing import Final

import click

from coterie.cli.actor_requests import AVAILABLE, get_actor
from coterie.cli.client import Target
from coterie.cli.cluster import refusal
from coterie.cli.flags import OUTPUT, examples, flag, target_options
from coterie.cli.output import REFUSED, CommandError, Document, print_bytes, print_note, print_result
from coterie.cli.progress import Progress

MAX_SHOWN: Final = 10  # kept keys in the note


@click.command("export", epilog=examples("actors export", "cart > carts.jsonl", "cart --prefix eu/"))
@click.argument("name")
@flag("prefix", "Only the keys that begin with this text.", variable=False, default="", metavar="TEXT")
@target_options("15s")
def export_keys(target: Target, name: str, prefix: str) -> None:
    """Print the keys of a class as JSON Lines, with their states, timers and rows.

    The application may run meanwhile, but then the keys are from different moments. They lack waiting messages, calls and signals.
    Exit code 1: a key kept changing its rows, so pause the class and export again.
    """
    from coterie.actors.errors import CoterieError
    from coterie.node.operations.key_export import Export

    export = Export(partial(_get, target, name))
    shows_progress = not _has_one_output()
    count = 0
    try:
        with Progress() as tell:
            for lines in export.pages(prefix):
                print_bytes(b"".join(lines))
                count += len(lines)
                if shows_progress:
                    tell("lines exported", count)
        export.check()
    except CoterieError as error:
        raise CommandError(f"export {name}: {error}", REFUSED) from None
    if export.damaged:
        print_note(f'damage on a disk has destroyed rows of some keys ({export.damaged:,}); their lines have "lost":true in "rows"')
    if export.lost:
        print_note(f'damage on a disk has destroyed the states of some keys ({export.lost:,}); their lines have "lost":true')
    if export.waiting:
        print_note(
            f"the export lacks the effects of the waiting messages ({export.waiting:,}), including calls that sleep or wait, and their "
            "signals; let the actor handle them, and export again"
        )


def _has_one_output() -> bool:
    """Return whether messages go among the data, as on a terminal or with 2>&1."""
    try:
        return os.path.sameopenfile(sys.stdout.fileno(), sys.stderr.fileno())
    except OSError:  # an application has replaced them
        return sys.stdout is sys.stderr


def _get(target: Target, name: str, route: str, /, **fields: str) -> Document:
    return get_actor(target, route, name, **fields)


@click.command("import", epilog=examples("actors import", "cart carts.jsonl", "basket - < carts.jsonl", "cart carts.jsonl --overwrite"))
@click.argument("name")
@click.argument("file", type=click.Path(allow_dash=True))
@flag("overwrite", "Also replace the state, the timers and the rows of the keys that exist.", variable=False, is_flag=True)
@flag("drop-rows", "With --overwrite: delete the rows of a key whose line doesn't mention rows.", variable=False, is_flag=True)
@target_options("15s")
@OUTPUT
def import_keys(target: Target, name: str, file: str, overwrite: bool, drop_rows: bool, output: str | None) -> None:
    """Load the keys that `export` has printed, with their states, timers and rows.

    FILE has the lines, and - is standard input. If a line is wrong, nothing changes. After an interruption, run the command again.
    """
    from coterie.actors.errors import CoterieError
    from coterie.node.operations.key_import import import_lines, lines_in

    send = partial(_send, target.require_http(AVAILABLE), name)
    try:
        with click.open_file(file, "rb") as content, Progress(logs=True) as tell:
            result = import_lines(send, lines_in(content), overwrite, drop_rows, tell)
    except CoterieError as error:
        raise CommandError(f"import {name}: {error}", REFUSED) from None
    except OSError as error:
        raise CommandError(f"{file!r} can't be read: {error.strerror}; check the name") from None
    if not (result.imported or result.kept):
        print_note("the file has no keys; check that the export has succeeded")
    if result.created:
        print_note(f'the cluster had no actor {name!r}; its keys run once a process registers a class with this name and each="key"')
    if result.kept:
        shown = ", ".join(map(repr, result.kept_keys[:MAX_SHOWN])) + (", …" if result.kept > MAX_SHOWN else "")
        print_note(f"these keys exist, and were kept ({result.kept:,}): {shown}; to replace them, add --overwrite")
    answer = {"imported": result.imported, "kept": result.kept, "keptKeys": result.kept_keys, "created": result.created}
    print_result(answer, f"{name}: {result.imported:,} imported, {result.kept:,} kept", output)


def _send(target: Target, name: str, fields: Document) -> Document:
    answer = target.post("import-keys", {"actor": name, **fields})
    if "error" in answer:
        raise refusal(f"import {name}", answer)
    return answer
