"""The commands for data directories: check, compact, backup, restore and recover.

`backup` writes, syncs and verifies a temporary file before it renames the file. So a backup with its final name is always complete.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import sys
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

import click

from coterie.cli import archive, streams
from coterie.cli.addresses import Address, format_address
from coterie.cli.answers import print_answer
from coterie.cli.choice import Choice
from coterie.cli.client import Target, exchange, request, stream
from coterie.cli.flags import FILE_OR_STREAM, OUTPUT, PATH, command, flag, target_options
from coterie.cli.output import (
    FAILED,
    OK,
    REFUSED,
    CommandError,
    Document,
    NoAnswer,
    as_table,
    exit_with,
    print_json,
    print_line,
    print_note,
    program,
)
from coterie.cli.progress import Progress
from coterie.transport.escaping import as_argument

if TYPE_CHECKING:
    from coterie.node.archive.reading import Joined
    from coterie.node.maintenance.backup import Verified
    from coterie.node.maintenance.pending import ActorCounts, Pending
    from coterie.proto.raft_messages import Configuration

BACKUP_TIMEOUT: Final = 660.0  # maximum seconds until a node sends the first piece of a backup, and between two pieces
CHUNK: Final = 1 << 20

BUFFER_DIR: Final = flag(
    "repl-buffer-dir", "Directory of the node's replication buffer, if it is not in DATA_DIR.", type=PATH, metavar="DIRECTORY"
)


@contextlib.contextmanager
def _as_command_errors() -> Iterator[None]:
    """Convert exceptions of the maintenance code to CommandError."""
    from coterie.actors.errors import DiskFull, InvalidRequest, StorageError
    from coterie.proto.errors import WireError

    try:
        yield
    except InvalidRequest as error:
        raise CommandError(str(error)) from None
    except (DiskFull, StorageError, WireError) as error:
        raise CommandError(str(error), REFUSED) from None


# -- check ------------------------------------------------------------------------------------------------------------------------


@command("check", "/var/lib/n1", "/var/lib/n1 --output json | jq '.findings[].what'", "n1.backup", "s3://shop/coterie")
@click.argument("path", type=FILE_OR_STREAM, metavar="DATA_DIR|FILE|URL")
@archive.LINEAGE
@BUFFER_DIR
@OUTPUT
def check(path: str, lineage: str | None, repl_buffer_dir: Path | None, output: str | None) -> None:
    """Verify a stopped node's data, a backup or an archive. Changes nothing.

    Checks all data: checksums, indices, terms, sequence numbers, records and the configuration. FILE may be a pipe, or - for standard input.
    With the URL of an archive, it reads all objects, and needs COTERIE_ARCHIVE_KEY if they are encrypted.
    Exit code: 0 sound, 1 damaged, 2 cannot be checked, for example because the node is running.
    """
    from coterie.node.maintenance.actor_counts import in_directory

    if _names_archive(path, lineage):
        exit_with(OK if archive.check(path, lineage, output) else REFUSED)
        return
    if streams.is_stream(path) or Path(path).is_file():
        document, view = _check_backup(path), "backup_view"
    else:
        document, view = _check_directory(Path(path), repl_buffer_dir), "check_view"
        is_readable = document["sound"] and document["buffer"] is not None
        document["actors"] = _actors_document(lambda: in_directory(Path(path), repl_buffer_dir)) if is_readable else None
    print_answer(document, view, output)
    exit_with(OK if document["sound"] else REFUSED)


def _names_archive(path: str, *flags: str | None) -> bool:
    """Return whether an argument is an archive's URL.

    If not, refuse the flags for archives.
    """
    from coterie.actors.config.archive import is_archive

    if is_archive(path) and not os.path.lexists(path):
        return True
    if any(each is not None for each in flags):
        raise CommandError(f"--at and --lineage need the URL of an archive, such as s3://bucket/path or file:///path, got {path!r}")
    return False


def _actors_document(count: Callable[[], ActorCounts | None]) -> Document | None:
    try:
        with Progress() as tell:
            tell("counting the actors")
            counts = count()
    except Exception as error:  # noqa: BLE001 - the numbers are only advice, and must never prevent a backup
        print_note(f"the actors can't be counted: {error}")
        return None
    return None if counts is None else counts._asdict()


def _check_directory(directory: Path, buffer: Path | None) -> Document:
    from coterie.actors.errors import StorageError
    from coterie.node.maintenance.check import check_directory

    try:
        with Progress(logs=True) as tell:
            return check_directory(directory, buffer, tell)
    except StorageError as error:
        raise CommandError(str(error)) from None


@contextlib.contextmanager
def _open_backup(file: str) -> Iterator[IO[bytes]]:
    """Open a backup so that it can be read twice. Raises CommandError and OSError."""
    import shutil

    from coterie.proto.backup import MAGIC

    with streams.reading(file) as source:
        if not streams.is_stream(file):
            yield source
            return
        if source.isatty():
            raise CommandError("a backup can't come from a terminal; redirect standard input, or give the name of a file")
        with _temporary_copy() as copy:
            copy.write(beginning := source.read(len(MAGIC)))
            if beginning == MAGIC:  # any other stream might never end
                shutil.copyfileobj(source, copy, CHUNK)
            copy.seek(0)
            yield copy


@contextlib.contextmanager
def _temporary_copy() -> Iterator[IO[bytes]]:
    """Open a file without a name, for a backup that passes through a stream."""
    import tempfile

    try:
        with tempfile.TemporaryFile() as copy:
            yield copy
    except OSError as error:
        raise CommandError(f"the backup can't be copied: {error.strerror or error}; check the stream, and the room in TMPDIR") from None


def _check_backup(file: str) -> Document:
    from coterie.proto.errors import WireError

    try:
        with _open_backup(file) as content:
            return {"sound": True, **_backup_document(file, content, _verify(content)), "findings": []}
    except WireError as error:
        remedy = "take another backup, or restore an older one"
        finding = {"where": "backup", "kind": "file", "what": str(error), "remedy": remedy, "damage": True}
        return {"sound": False, "path": str(file), "findings": [finding]}
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; give a file that you can read") from None


def _verify(content: IO[bytes]) -> Verified:
    from coterie.node.maintenance.backup import verify

    with Progress() as tell:
        tell("verifying the backup")
        return verify(content)


def _backup_document(file: Path | str, content: IO[bytes], verified: Verified) -> Document:
    from coterie.node.maintenance.actor_counts import in_backup
    from coterie.node.maintenance.configuration import peers_document

    header = verified.header
    return {
        "path": str(file),
        "bytes": os.fstat(content.fileno()).st_size,
        "node": header.node_id,
        "created": header.created,
        "as_of": header.as_of or None,
        "stale": header.stale or None,
        "version": header.version,
        "online": header.online,
        "index": header.last[0],
        "term": header.last[1],
        "applied": header.applied[0],
        "entries": verified.entries,
        "records": verified.records,
        "message_ids": verified.content.message_ids,
        "actors": _actors_document(lambda: in_backup(verified)),
        "topics": {
            name: {"next_seq": next_seq, "first_seq": first_seq, "cursor": header.cursors.get(name, 0)}
            for name, (next_seq, first_seq) in verified.content.topics.items()
        },
        "configuration": {"index": header.configuration_index, "servers": peers_document(header.configuration)},
    }


# -- compact ----------------------------------------------------------------------------------------------------------------------


@command("compact", "/var/lib/n1", "/var/lib/n1 --scratch-dir /var/tmp", "/var/lib/n1 --output json | jq .freed")
@click.argument("data_dir", type=PATH, metavar="DATA_DIR")
@flag(
    "scratch-dir",
    "Directory on another disk, for a copy that doesn't fit beside its original. Its files must survive a reboot.",
    variable=False,
    type=PATH,
    metavar="DIRECTORY",
)
@BUFFER_DIR
@OUTPUT
def compact(data_dir: Path, scratch_dir: Path | None, repl_buffer_dir: Path | None, output: str | None) -> None:
    """Give the unused space of a stopped node back to the file system.

    A node reuses the space of deleted data, but its files never shrink. This command needs room for a copy of the remaining data.
    You can interrupt it at any time. With --scratch-dir, then run it again before you start the node.
    """
    from coterie.node.maintenance.compact import compact, finish_interrupted

    if scratch_dir is not None:
        if not (os.access(scratch_dir, os.W_OK | os.X_OK) and scratch_dir.is_dir()):
            raise CommandError(f"--scratch-dir {str(scratch_dir)!r}: give an existing directory that this user may write to")
        with _as_command_errors():
            finish_interrupted(data_dir, repl_buffer_dir, scratch_dir)
    for finding in _check_directory(data_dir, repl_buffer_dir)["findings"]:
        if finding["damage"]:
            what = f"{finding['where']}: {finding['what']}"
            raise CommandError(f"{data_dir} is damaged, and nothing was changed: {what}. Run coterie check for details", REFUSED)
    with _as_command_errors(), Progress() as tell:
        tell("compacting")
        files = compact(data_dir, repl_buffer_dir, scratch_dir)
    if as_table(output):
        for file in files:
            print_line(f"{file.path}: from {file.before / 2**20:.1f} to {file.after / 2**20:.1f} MiB")
    else:
        freed = sum(file.before - file.after for file in files)
        print_json({"path": str(data_dir), "freed": freed, "files": [file._asdict() for file in files]})


# -- backup -----------------------------------------------------------------------------------------------------------------------


@command("backup", "--addr 10.0.0.1:17946 n1.backup", "/var/lib/n1 n1.backup", "--force n1.backup", "- | gzip > n1.backup.gz")
@click.argument("paths", type=FILE_OR_STREAM, metavar="[DATA_DIR] FILE", nargs=-1, required=True)
@BUFFER_DIR
@click.option("--force", is_flag=True, help="Replace FILE if it exists.")
@click.option("--allow-stale", is_flag=True, help="Back up the running node even if it is behind the others.")
@target_options("60s", late=True)
@OUTPUT
def backup(choice: Choice, paths: Sequence[str], repl_buffer_dir: Path | None, force: bool, allow_stale: bool, output: str | None) -> None:
    """Back up a running or stopped node to FILE.

    Without DATA_DIR, the command backs up the running node at --addr. The backup contains everything that the node has acknowledged:
    records, sequence numbers, message ids, the roster, and the position of the handler. The command verifies the backup before it creates
    FILE. FILE may be a pipe, or - for standard output. The report then goes to standard error.

    A node that is behind refuses, and the command asks the next address. If no node can give a current backup, as after the loss of the
    quorum, the command takes a stale one and says how old its data is.
    """
    if len(paths) > 2:
        raise CommandError(
            f"backup: got {len(paths)} paths; give FILE for the running node at --addr, or DATA_DIR and FILE for a stopped node"
        )
    if streams.STANDARD in paths[:-1]:
        raise CommandError("backup: DATA_DIR can't be standard input (-); give a directory, and then FILE")
    file = paths[-1]
    is_stream = streams.is_stream(file)
    write = partial(_send, file) if is_stream else partial(_write, Path(file), force)
    if len(paths) == 1:
        target = choice.target()
        document = write(lambda out: _from_node(target, out, allow_stale))
        _warn_if_stale(document["node"], document["stale"], document["as_of"])
    else:
        document = write(lambda out: _from_directory(Path(paths[0]), repl_buffer_dir, out))
    with contextlib.redirect_stdout(sys.stderr if is_stream else sys.stdout):
        if as_table(output):
            document |= {"sound": True}
        print_answer(document, "backup_view", output)


def _send(name: str, fill: Callable[[IO[bytes]], None]) -> Document:
    """Write and verify a backup in a temporary file, then copy it to a stream."""
    import shutil

    try:
        with streams.writing(name) as out, _temporary_copy() as copy, _as_command_errors():
            if out.isatty():
                raise CommandError("a backup can't go to a terminal; redirect standard output, or give the name of a file")
            if streams.gets_messages(out):
                raise CommandError("standard error goes into the backup, as with 2>&1 or nohup, and would damage it; redirect it elsewhere")
            fill(copy)
            copy.seek(0)
            document = _backup_document(name, copy, _verify(copy))
            copy.seek(0)
            shutil.copyfileobj(copy, out, CHUNK)
    except OSError as error:
        raise CommandError(f"{name}: {error.strerror or error}; the stream has no complete backup, so check its reader") from None
    return document


def _write(file: Path, force: bool, fill: Callable[[IO[bytes]], None]) -> Document:
    """Write and verify a backup in a temporary file, then rename the file.

    Leaves no file after an error.
    """
    import tempfile

    if not force and file.exists():
        raise CommandError(f"{file} already exists; give another name, or --force to replace it", REFUSED)
    if file.is_dir():
        raise CommandError(f"{file} is a directory; give the name of a file")
    try:
        out = tempfile.NamedTemporaryFile(dir=file.parent, prefix=f".{file.name}.", suffix=".part", delete=False)  # noqa: SIM115
    except OSError as error:
        raise CommandError(f"{file}: {error.strerror}; give a directory that this user may write to") from None
    with contextlib.closing(out), _as_command_errors():
        from coterie.actors.disk.flush import flush

        try:
            fill(out)
            out.flush()
            flush(out.fileno())
            out.seek(0)
            document = _backup_document(file, out, _verify(out))
            _give_name(Path(out.name), file, force)
        except FileExistsError:
            raise CommandError(f"another process has created {file}; give another name, or --force to replace it", REFUSED) from None
        except OSError as error:
            raise CommandError(f"{file}: {error.strerror or error}; no backup was kept", REFUSED) from None
        finally:
            Path(out.name).unlink(missing_ok=True)
        return document


def _give_name(temporary: Path, file: Path, force: bool) -> None:
    """Give the temporary file its final name.

    The temporary name may remain. Raises FileExistsError if `file` exists and `force` is not set.
    """
    from coterie.actors.disk.flush import sync_directory

    if force:
        temporary.replace(file)
    else:
        try:
            os.link(temporary, file)  # unlike a rename, this never replaces a file
        except OSError:  # the file exists, or the file system has no hard links
            if os.path.lexists(file):
                raise FileExistsError from None
            temporary.replace(file)
    sync_directory(file.parent)


def _from_directory(directory: Path, buffer: Path | None, out: IO[bytes]) -> None:
    from coterie.node.maintenance.backup import take

    # A damaged LMDB file could crash this process, so check for that first. `take` itself finds other damage.
    for finding in _check_directory(directory, buffer)["findings"]:
        if finding["kind"] in ("file", "missing"):
            raise CommandError(f"{directory}: {finding['where']}: {finding['what']}; {finding['remedy']}", REFUSED)
    with Progress(logs=True) as tell:
        take(directory, buffer, out, tell)


def _from_node(target: Target, out: IO[bytes], allow_stale: bool) -> None:
    """Download a backup from the first ready node, or else the most advanced one."""
    from coterie.actors.disk.flush import SYNC_BYTES

    target = target.require_http("backups are available")
    code = FAILED
    unready: list[Address] = []

    def refused(text: str) -> NoAnswer:
        nonlocal code
        code = REFUSED
        return NoAnswer(text, sent=True)  # another node may be able to give a backup

    def download(addr: Address) -> None:
        out.seek(0)
        out.truncate()
        synced = 0
        with Progress() as tell:
            tell("waiting for the node's snapshot")
            with stream(target, addr, "/backup?allow_stale=true" if allow_stale else "/backup", BACKUP_TIMEOUT, refused) as answer:
                while piece := answer.read(CHUNK, BACKUP_TIMEOUT):
                    out.write(piece)
                    tell("MiB received", out.tell() >> 20)
                    if out.tell() - synced >= SYNC_BYTES:  # the node may use the same disk
                        os.fsync(out.fileno())
                        synced = out.tell()

    def download_if_ready(addr: Address) -> None:
        status, reason = exchange(target, addr, "GET", "/readyz")  # only a node that answers gets the long time for a backup
        if status == 503 and not allow_stale:
            unready.append(addr)
            raise NoAnswer(f"{format_address(addr)} is not ready: {reason.decode(errors='replace')}", sent=True)
        download(addr)

    try:
        target.first_answer(download_if_ready, repeatable=True)
        return
    except NoAnswer as error:
        failures = error.message
    if not unready:
        raise CommandError(failures, code)
    ranked = sorted(unready, key=lambda addr: -_applied_index(target, addr))
    try:
        target._replace(addrs=tuple(ranked)).first_answer(download, repeatable=True)
    except NoAnswer as error:
        raise CommandError(f"{failures}; {error.message}", code) from None
    print_note(failures)


def _applied_index(target: Target, addr: Address) -> int:
    """Return the last entry that a node has applied, or 0 if it doesn't say."""
    try:
        return int(request(target, addr, "GET", "/raft").get("AppliedIndex", 0))
    except CommandError:
        return 0


def _warn_if_stale(node: str, stale: str | None, as_of: str | None) -> None:
    from coterie.actors.runtime.durations import brief_duration

    if not stale:
        return
    age = "the age of its data is unknown, because it retains no record"
    if as_of:
        seconds = (datetime.now(UTC) - datetime.fromisoformat(as_of)).total_seconds()
        age = f"its data is {brief_duration(max(0.0, seconds))} old, with the newest write from {as_of}"
    print_note(f"warning: this backup is stale, and may lack acknowledged writes: {age}. {node} reports: {stale}")


# -- restore ----------------------------------------------------------------------------------------------------------------------


@command(
    "restore",
    "shop.backup /var/lib/shop",
    "s3://shop/coterie /var/lib/shop --at 2027-01-03T09:41Z",
    "n1.backup /var/lib/n1 --id n1 --raft-addr 10.0.0.1:9520",
    "n1.backup /var/lib/n2 --id n2 --peers peers.json",
)
@click.argument("file", type=FILE_OR_STREAM, metavar="FILE|URL")
@click.argument("data_dir", type=PATH, metavar="DATA_DIR")
@flag("at", "The moment to restore from an archive, with its time zone. Default: the latest.", variable=False, metavar="TIME")
@archive.LINEAGE
@flag("id", "Id of the node. Needed with --raft-addr and --peers.", metavar="ID")
@flag(
    "raft-addr", "Raft address at which other nodes reach this node. The new quorum then consists only of this node.", metavar="HOST:PORT"
)
@flag(
    "peers",
    "File with a JSON list of the servers in the new quorum, including this node. Each has id, address and non_voter.",
    variable=False,
    type=FILE_OR_STREAM,
    metavar="FILE",
)
@BUFFER_DIR
@click.option(
    "--deliver-again", is_flag=True, help="Deliver all retained records again, instead of continuing after the position in the backup."
)
@click.option(
    "--skip-missed-runs",
    is_flag=True,
    help="Don't repeat or catch up runs of jobs. Each job continues at its first due time after it starts.",
)
@OUTPUT
def restore(
    file: str,
    data_dir: Path,
    at: str | None,
    lineage: str | None,
    id: str | None,  # noqa: A002 - the flag's name
    raft_addr: str | None,
    peers: str | None,
    repl_buffer_dir: Path | None,
    deliver_again: bool,
    skip_missed_runs: bool,
    output: str | None,
) -> None:
    """Create a new cluster's data from a backup or an archive.

    The new cluster has the records of the old cluster, and continues its sequence numbers. DATA_DIR must be new or empty.
    FILE may be a pipe, or - for standard input. An encrypted archive needs COTERIE_ARCHIVE_KEY or COTERIE_ARCHIVE_KEY_FILE.
    A replica with --hosts needs no further flags. Start it before the other replicas.
    With --peers, restore the same backup on each server. Otherwise, let the other nodes join this node.
    Lists the runs of jobs and the tasks that the new cluster will carry out, although the old one may have done so.
    """
    if file == peers == streams.STANDARD:
        raise CommandError("FILE and --peers can't both be standard input (-); give the name of a file for one of them")
    for_replica = id is None and raft_addr is None and peers is None
    if for_replica:  # it reads its id from the directory, and corrects its address at its start
        id, raft_addr = f"restored-{secrets.token_hex(4)}", "127.0.0.1:9520"  # noqa: A001
    if id is None:
        raise CommandError("give --id with --raft-addr or --peers; for a replica with --hosts, give none of them")
    if (raft_addr is None) == (peers is None):
        raise CommandError("give either --raft-addr, for a quorum of only this node, or --peers, for several servers")
    from coterie.node.archive.lineage import iso
    from coterie.node.maintenance.backup import restore
    from coterie.node.maintenance.configuration import check_among, peers_document
    from coterie.node.maintenance.restore_mark import RestoreMark

    configuration = _read_peers(peers) if peers is not None else _single_server(id, str(raft_addr))
    from_archive = _names_archive(file, at, lineage)
    moment = archive.parse_moment(at) if at is not None else None
    joined: Joined | None = None
    with _as_command_errors():
        check_among(id, configuration)
        # The nodes of --peers get no mark, because each would take the others for another cluster.
        mark = RestoreMark.now(archive.names_of_lineages(file, lineage) if from_archive else ()) if peers is None else None
        try:
            with _temporary_copy() if from_archive else _open_backup(file) as content, Progress() as tell:
                if from_archive:
                    lineage, joined = archive.join(file, lineage, moment, content)
                verified = joined.verified if joined is not None else _verify(content)
                tell("restoring")
                made = restore(verified, data_dir, repl_buffer_dir, id, configuration, not deliver_again, skip_missed_runs, mark)
        except OSError as error:
            raise CommandError(f"{file}: {error.strerror}; give a backup that you can read") from None
    as_of = verified.header.as_of or verified.header.created
    if joined is None:
        _warn_if_stale(verified.header.node_id, verified.header.stale, verified.header.as_of)
    else:
        as_of = iso(joined.reached)
        for note in joined.notes:
            print_note(f"warning: {note}")
    tasks = sum(sum(counts.values()) for counts in made.pending.tasks.values())
    if not as_table(output):
        print_json(
            {
                "path": str(data_dir),
                "node": id,
                "from": verified.header.node_id,
                "lineage": lineage,
                "as_of": as_of,
                "records": verified.records,
                "first_index": made.first_index,
                "last_index": made.last_index,
                "term": made.term,
                "servers": peers_document(configuration),
                "runs": [run._asdict() | {"due": run.due.isoformat(), "skipped": skip_missed_runs} for run in made.pending.runs],
                "tasks": made.pending.tasks,
                "locks": made.pending.locks,
                "actors": _actors_document(lambda: made.pending.actors),
                "unlisted": made.pending.unknown or None,
            }
        )
        return
    actors = made.pending.actors
    keys, rows = (actors.keys, actors.rows) if actors is not None else (0, 0)
    counted = "" if made.pending.unknown else f", {keys:,} keys, {rows:,} rows and {tasks:,} unfinished tasks,"
    print_line(f"restored {verified.records:,} records of {verified.header.node_id}{counted} to {data_dir}, as of {as_of}")
    if joined is not None:
        print_line(f"the lineage {lineage} stays until you delete it, and the new cluster writes its own")
        print_line(f"handlers of topics continue where they were at {iso(joined.base)}, and all work since {as_of} may happen again")
    print_line(f"the log of {id} continues after entry {made.last_index}, in term {made.term}")
    for line in _pending_lines(made.pending, skip_missed_runs):
        print_line(line)
    if others := [server.id for server in configuration.servers if server.id != id]:
        flags = "--peers and --skip-missed-runs" if skip_missed_runs else "--peers"
        same = "the same backup" if joined is None else f"the same lineage --at {as_of}"
        print_line(f"next: restore {same} with the same {flags} for {', '.join(others)}, then start all of them")
    elif for_replica:
        print_line(f"next: start one replica with COTERIE_DATA={data_dir}, and when it is ready the others, with empty directories")
    else:
        print_line(f"next: start {id} without --bootstrap, then let other nodes join it")


def _pending_lines(pending: Pending, skipped: bool) -> Iterator[str]:
    if pending.unknown:
        yield f"runs of jobs and tasks may happen again, and can't be listed: {pending.unknown}"
    if pending.runs:
        yield "these runs are skipped:" if skipped else "these runs will happen, although the old cluster may have completed them:"
        yield from (f"  {run.job}, due {run.due:%Y-%m-%d %H:%M:%S} UTC ({run.reason})" for run in pending.runs)
        if not skipped:
            yield "to skip them, restore into an empty directory with --skip-missed-runs"
    if pending.tasks:
        yield "these tasks will run, although the old cluster may have completed them:"
        for name, counts in pending.tasks.items():
            yield f"  {name}: {', '.join(f'{count} {state}' for state, count in counts.items() if count)}"
        yield f"to review them, start the node with {program()} run before any worker, and see {program()} tasks"
    if (actors := pending.actors) is not None:
        yield f"actors: {actors.actors:,}, with {actors.keys:,} keys and {actors.timers:,} timers, of which {actors.due_timers:,} are due"
        if actors.timers:
            yield "a tick that comes again keeps the ids of self.node.uuid, unless it first came before the upgrade to 0.9.0"
            yield "a timer that you set or import again gets new ids, so it may charge twice; bill with a key of customer and period"
        if actors.due_timers:
            yield "the due timers will fire, although the old cluster may have handled them"
        if actors.waiting_calls:
            yield f"calls that sleep or wait for a signal: {actors.waiting_calls:,}, of which {actors.due_calls:,} are overdue"
            yield "they will continue, although the old cluster may have ended them, and they lack the signals sent after the backup"
        if actors.due_calls:
            yield "the overdue sleeps and timeouts end as soon as the node starts, so a signal that you send again comes too late for them"
        if actors.due_timers or actors.waiting_calls:
            yield f"to review them, start the node with {program()} run before the application, and see {program()} actors"
    if pending.locks:
        yield "these locks stay held, because their holders may still run; if those have ended, start the node and run:"
        yield from (f"  {program()} locks break --token {token} {as_argument(name)}" for name, token in pending.locks.items())


def _single_server(node: str, raft_addr: str) -> Configuration:
    from coterie.actors.errors import InvalidRequest
    from coterie.node.maintenance.configuration import parse_peers

    try:
        return parse_peers(json.dumps([{"id": node, "address": raft_addr}]))
    except InvalidRequest as error:
        raise CommandError(str(error).replace("peers[0].id", "--id").replace("peers[0].address", "--raft-addr")) from None


def _read_peers(path: str) -> Configuration:
    from coterie.actors.errors import InvalidRequest
    from coterie.node.maintenance.configuration import parse_peers

    try:
        with streams.reading(path) as file:
            return parse_peers(file.read(CHUNK))
    except OSError as error:
        raise CommandError(f"--peers {path!r}: {error.strerror}; give a file that you can read") from None
    except InvalidRequest as error:
        raise CommandError(f"--peers {path!r}: {error}") from None


# -- recover ----------------------------------------------------------------------------------------------------------------------


@command("recover", "/var/lib/shop --alone --dry-run", "/var/lib/n3 --peers peers.json --dry-run", "/var/lib/n3 --peers peers.json")
@click.argument("data_dir", type=PATH, metavar="DATA_DIR")
@flag(
    "peers",
    "File with a JSON list of the servers in the new quorum. Each has id, address and non_voter. Use the same file on each remaining server.",
    variable=False,
    type=FILE_OR_STREAM,
    metavar="FILE",
)
@click.option("--alone", is_flag=True, help="Make this node the only server, instead of --peers. Other nodes then join it.")
@click.option("--quorum-lost", is_flag=True, help="With --alone, accept a damaged node although its cluster has other voters.")
@click.option("--dry-run", is_flag=True, help="Show what would change, without changing anything.")
@flag(
    "copy-to",
    "New directory for a copy of DATA_DIR. Default: a directory beside DATA_DIR, with the time in its name.",
    variable=False,
    type=PATH,
    metavar="DIRECTORY",
)
@BUFFER_DIR
@OUTPUT
def recover(
    data_dir: Path,
    peers: str | None,
    alone: bool,
    quorum_lost: bool,
    dry_run: bool,
    copy_to: Path | None,
    repl_buffer_dir: Path | None,
    output: str | None,
) -> None:
    """Replace a lost quorum, or repair a damaged single host.

    Use this only as a last resort, if too few servers are left for a quorum.
    Stop all remaining servers, then run the command on each of them with the same file, or on only one with --alone.
    Entries that only the lost servers had are lost. Never start a lost server again.
    If the only voter of a cluster is damaged, --alone drops the damaged rows and lists what is lost.
    """
    from coterie.node.comparison import odd_in
    from coterie.node.maintenance.configuration import peers_document
    from coterie.node.maintenance.own_files import LOST_FILE
    from coterie.node.maintenance.recover import plan, recover
    from coterie.node.maintenance.salvage.swap import Salvaged, preview, salvage, unreported_losses

    if alone == (peers is not None):
        raise CommandError("give either --alone, for a quorum of only this node, or --peers, for several servers")
    listed = _read_peers(peers) if peers is not None else None
    damage = [finding for finding in _check_directory(data_dir, repl_buffer_dir)["findings"] if finding["damage"]]
    for finding in damage:
        refusal = f"{data_dir} is damaged, and nothing was changed: {finding['where']}: {finding['what']}"
        if finding["kind"] in ("node.json", "quorum.json"):
            raise CommandError(f"{refusal}; {finding['remedy']}", REFUSED)
        if not alone:
            remedy = "If this server has the latest log, use --alone --quorum-lost instead"
            raise CommandError(f"{refusal}. --peers never accepts a damaged node, even with --quorum-lost. {remedy}", REFUSED)
    if quorum_lost and not alone:
        print_note("--quorum-lost has no effect with --peers; it only lets --alone accept a damaged node, and this one is intact")
    if odd := odd_in(repl_buffer_dir or data_dir / "buffer"):
        print_note(f"warning: this replica is odd, and the new cluster gets its state: {odd}. Unless you trust it, recover another one")
    copy: Path | None = None
    salvaged: Salvaged | None = None
    with _as_command_errors(), Progress(logs=True) as tell:
        tell("recovering")
        losses = unreported_losses(data_dir)
        if dry_run and damage:
            with preview(data_dir, repl_buffer_dir, copy_to, quorum_lost, tell) as (repaired, salvaged):
                planned = plan(repaired, None, _only_server(repaired, None))
        elif dry_run:
            planned = plan(data_dir, repl_buffer_dir, listed or _only_server(data_dir, repl_buffer_dir))
        else:
            beside = data_dir.absolute()
            copy = copy_to or beside.with_name(f"{beside.name}.before-recover-{datetime.now(UTC):%Y%m%dT%H%M%SZ}")
            if damage:
                salvaged = salvage(data_dir, repl_buffer_dir, copy, quorum_lost, tell)
            configuration = listed or _only_server(data_dir, repl_buffer_dir)
            planned = recover(data_dir, repl_buffer_dir, configuration, None if damage else copy, tell)
    if salvaged is not None:
        losses = salvaged.losses
        planned = salvaged.with_original_log(planned)
    before, after = planned.hard_state
    document: dict[str, Any] = {
        "path": str(data_dir),
        "node": planned.node_id,
        "changed": copy is not None,
        "copy": None if copy is None else str(copy),
        "log": {"first": planned.first, "last": planned.last[0], "last_term": planned.last[1], "applied": planned.applied},
        "lost_to_damage": None if planned.doubt is None else {"up_to": planned.doubt.last or None},
        "damage": [f"{finding['where']}: {finding['what']}" for finding in damage],
        "lost": [loss._asdict() for loss in losses],
        "taken_as_committed": planned.taken_as_committed,
        "entry": {"index": planned.entry.index, "term": planned.entry.term},
        "term": {"before": before.term, "after": after.term},
        "configuration": {
            "index": planned.configuration_index,
            "before": peers_document(planned.before),
            "after": peers_document(planned.after),
        },
    }
    print_answer(document, "recover_view", output)
    if not dry_run:
        (data_dir / LOST_FILE).unlink(missing_ok=True)


def _only_server(data_dir: Path, buffer_dir: Path | None) -> Configuration:
    """Return a quorum of only the node of this directory, at its last address."""
    from coterie.node.maintenance.stopped import stopped_node

    with stopped_node(data_dir, buffer_dir) as node:
        server = node.configuration.get(node.identity.node_id)
        if server is None:
            raise CommandError(
                f"{node.identity.node_id} is in no quorum, so its data may be incomplete; recover another node, or use --peers"
            )
    return _single_server(server.id, server.address)


COMMANDS: Final = (check, compact, backup, restore, recover)
