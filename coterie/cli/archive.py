"""The commands for an archive, and its part in `check` and `restore`.

They need no running node.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterator
from datetime import datetime
from typing import IO, TYPE_CHECKING, Any, Final

import click

from coterie.cli.flags import OUTPUT, examples, flag
from coterie.cli.output import REFUSED, CommandError, Document, as_table, print_json, print_line, print_note
from coterie.cli.progress import Progress

if TYPE_CHECKING:
    from coterie.node.archive.lineage import Lineage
    from coterie.node.archive.reading import Joined
    from coterie.node.archive.stores import Store

IN_USE: Final = 600.0  # A lineage that has grown within so many seconds probably belongs to a running cluster.

# `fromisoformat` alone takes any separator, so it would read the end of 2027-01-03-09-15 as a zone.
_MOMENT: Final = re.compile(
    r"""(\d{4}-\d\d-\d\d | \d{8}) [T\ _]
    (?P<time> \d\d (?=\ ?[ZU]) | \d\d :? \d\d (?P<seconds> :? \d\d ([.,]\d+)? )? )
    \ ? (?P<zone> Z | UTC | [+-] (0\d|1[0-4]) (?(seconds) (:?\d\d)? | :?\d\d) )?""",
    re.VERBOSE | re.ASCII,
)

LINEAGE: Final = flag(
    "lineage", "The lineage of an archive that has several. `coterie archive list` shows them.", variable=False, metavar="NAME"
)


@contextlib.contextmanager
def _as_command_errors() -> Iterator[None]:
    from coterie.actors.errors import InvalidRequest
    from coterie.node.archive.lineage import CannotOpen
    from coterie.node.archive.stores import ArchiveError, Unreadable
    from coterie.proto.errors import WireError

    try:
        yield
    except CannotOpen as error:
        raise CommandError(str(error)) from None
    except (Unreadable, WireError) as error:
        raise CommandError(str(error), REFUSED) from None
    except (ArchiveError, InvalidRequest) as error:
        raise CommandError(str(error)) from None
    except OSError as error:
        raise CommandError(f"the archive can't be copied: {error.strerror or error}; check the room in TMPDIR") from None


def _store(url: str) -> Store:
    from coterie.node.archive.stores import Patient, open_store

    return Patient(open_store(url), print_note)


def _open(url: str, name: str | None) -> Lineage:
    from coterie.node.archive.lineage import Lineage
    from coterie.node.archive.reading import choose

    store = _store(url)
    return Lineage(store, choose(store, name), _key(url))


def _key(url: str) -> str:
    """Return the key that a node with this process's variables would use, or ""."""
    from coterie.actors.config import Config, environment
    from coterie.actors.config.archive import KEY_SETTINGS
    from coterie.actors.errors import ConfigError

    given: dict[str, Any] = environment.read_variables(os.environ, KEY_SETTINGS)
    try:
        return Config(node_id="reader", data_dir=os.curdir, archive=url, **given).read_archive_key()
    except ConfigError as error:
        raise CommandError(str(ConfigError(environment.variable(error.field), error.value, error.remedy))) from None


def parse_moment(text: str) -> int:
    """Return `--at` in milliseconds since 1970."""
    remedy = "give a date and a time with its zone, such as 2027-01-03T09:41Z or 2027-01-03T10:41:30+01:00"
    if (found := _MOMENT.fullmatch(text.strip().upper())) is None:
        raise CommandError(f"--at {text!r}: {remedy}")
    try:
        moment = datetime.fromisoformat(f"{found[1]}T{found['time']}{(found['zone'] or '').replace('UTC', 'Z')}")
    except ValueError:
        raise CommandError(f"--at {text!r}: {remedy}") from None
    if moment.tzinfo is None:
        raise CommandError(f"--at {text!r} has no time zone; {remedy}")
    if moment.timestamp() > time.time() + IN_USE:
        raise CommandError(f"--at {text!r} is in the future; check its zone, or leave it out to restore the latest state")
    return int(moment.replace(microsecond=0).timestamp()) * 1000 + moment.microsecond // 1000


def join(url: str, name: str | None, at: int | None, scratch: IO[bytes]) -> tuple[str, Joined]:
    """Return the lineage's name, and its backup in `scratch`."""
    from coterie.node.archive import reading

    with _as_command_errors(), Progress() as tell:
        tell("reading the archive")
        lineage = _open(url, name)
        return lineage.name, reading.join(lineage, at, scratch)


def names_of_lineages(url: str, name: str | None) -> list[str]:
    """Return all lineages of an archive. Fails as `join` does for a wrong `name`."""
    from coterie.node.archive.lineage import lineages

    with _as_command_errors():
        return lineages(_open(url, name).store)


def check(url: str, name: str | None, output: str | None) -> bool:
    """Check one lineage or all, print the result, and return whether they are sound."""
    import tempfile

    from coterie.node.archive import reading
    from coterie.node.archive.lineage import iso, lineages

    rows: list[Document] = []
    with _as_command_errors(), Progress() as tell:
        names = lineages(_store(url)) if name is None else []
        for each in names or [_open(url, name).name]:
            lineage = _open(url, each)
            tell(f"checking {lineage.name}")
            with tempfile.TemporaryFile() as scratch:
                checked = reading.check(lineage, scratch)
            earliest = reading.extent_of(lineage.store, lineage.name).earliest
            moments = {"earliest": iso(earliest) if earliest else None, "latest": iso(checked.latest) if checked.latest else None}
            counts = {"bases": checked.bases, "segments": checked.segments}
            rows.append({"lineage": lineage.name, **moments, **counts, "gaps": checked.gaps, "damage": checked.damage})
    remedy = "delete a damaged object, and a running leader adds a base if it needs one; the finding stays until `archive_keep` has passed"
    findings = [
        {"where": row["lineage"], "kind": "object", "what": what, "remedy": remedy, "damage": True}
        for row in rows
        for what in row["damage"]
    ]
    if not as_table(output):
        print_json({"sound": not findings, "path": url, "lineages": rows, "findings": findings})
        return not findings
    print_line(f"{'damaged' if findings else 'sound'}  {url}")
    for row in rows:
        extent = f"restores from {row['earliest']} to {row['latest']}" if row["latest"] else "can't restore its latest state"
        print_line(f"{row['lineage']}: {extent}; {row['bases']:,} bases, {row['segments']:,} segments")
        for line in [*(f"gap: {gap}" for gap in row["gaps"]), *(f"damage: {what}" for what in row["damage"])]:
            print_line(f"  {line}")
    if findings:
        print_line(f"remedy: {remedy}")
    return not findings


@click.group("archive", epilog=examples("archive", "list s3://shop/coterie"))
def archive() -> None:
    """List and delete the lineages of an archive.

    Each cluster writes its own lineage, and so does each restored one. `coterie check` and `coterie restore` read them.
    """


@archive.command("list", epilog=examples("archive list", "s3://shop/coterie", "file:///mnt/backups/shop"))
@click.argument("url", metavar="URL")
@OUTPUT
def list_lineages(url: str, output: str | None) -> None:
    """Show each lineage with its earliest and latest moment."""
    from coterie.node.archive.lineage import iso, lineages
    from coterie.node.archive.reading import extent_of

    with _as_command_errors():
        store = _store(url)
        extents = [extent_of(store, name) for name in lineages(store)]
    if as_table(output):
        for line in [str(extent) for extent in extents] or [f"{url} has no lineage"]:
            print_line(line)
    else:
        moments = [(name, *(iso(each) if each else None for each in times)) for name, *times in extents]
        print_json({"path": url, "lineages": [dict(zip(("lineage", "earliest", "latest"), row, strict=True)) for row in moments]})


@archive.command("delete", epilog=examples("archive delete", "s3://shop/coterie 20270103T094100Z-5f3a9c01-7be2d4"))
@click.argument("url", metavar="URL")
@click.argument("name", metavar="LINEAGE")
@click.option("--force", is_flag=True, help="Delete it although it has grown in the last ten minutes.")
@OUTPUT
def delete_lineage(url: str, name: str, force: bool, output: str | None) -> None:
    """Delete a lineage for good."""
    from coterie.node.archive.lineage import iso

    with _as_command_errors():
        lineage = _open(url, name)
        store = lineage.store
        latest = lineage.newest_time()
        if not force and latest > 1000 * (time.time() - IN_USE):
            raise CommandError(
                f"the lineage {name} has grown at {iso(latest)}, so its cluster may be running; to delete it, give --force", REFUSED
            )
        names = store.names(name)
        store.delete(store.names(f"{name}/bases"))  # An interrupted deletion then leaves nothing that restores an older state.
        store.delete_folder(name)
    if as_table(output):
        print_line(f"deleted the lineage {name}, with {len(names):,} objects")
    else:
        print_json({"path": url, "lineage": name, "objects": len(names)})
