"""Has a child process salvage a directory, checks the result, and installs it.

The directory changes only by one rename for each file. The old log also continues the new buffer, so a second run completes an
interrupted one.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import attrs

from coterie.actors.disk.data_dir import DAMAGE_FILE, DataDir, locked_for_reading, make_directory, read_node, write_durably
from coterie.actors.disk.flush import flush, sync_directory
from coterie.actors.disk.lmdb_format import COPY_FILE, DATA_FILE
from coterie.actors.disk.rewriting import refuse_unfinished
from coterie.actors.errors import StorageError
from coterie.node.maintenance.check import check_directory
from coterie.node.maintenance.findings import Tell
from coterie.node.maintenance.own_files import LOST_FILE
from coterie.node.maintenance.recover import Plan, copy_directory
from coterie.node.maintenance.salvage.losses import Loss
from coterie.node.maintenance.tree_check import CRASHES

BUILDER: Final = [sys.executable, "-P", "-m", "coterie.node.maintenance.salvage.build"]
RESTORE: Final = "create a new directory from a backup with `coterie restore`"
ROOM: Final = "If the disk is full or read-only, name a place on another one with --copy-to"


class Salvaged(NamedTuple):
    """What the new files lack, and the log from which they were built."""

    losses: list[Loss]
    first: int
    last: tuple[int, int]
    applied: int

    def with_original_log(self, plan: Plan) -> Plan:
        """Return a plan whose log an operator can compare with those of other nodes."""
        return attrs.evolve(plan, first=self.first, last=self.last, applied=self.applied)


@contextlib.contextmanager
def preview(
    directory: Path, buffer_path: Path | None, copy_to: Path | None, quorum_lost: bool, tell: Tell
) -> Iterator[tuple[Path, Salvaged]]:
    """Give a temporary, salvaged copy of a directory, and what it lacks."""
    with (
        _explained(directory, "nothing was changed. " + ROOM),
        locked_for_reading(directory),
        tempfile.TemporaryDirectory(prefix="coterie-salvage-", dir=copy_to.parent if copy_to else None) as work,
    ):
        yield Path(work), _build(directory, buffer_path, Path(work), quorum_lost, tell)


def salvage(directory: Path, buffer_path: Path | None, copy_to: Path, quorum_lost: bool, tell: Tell) -> Salvaged:
    """Copy a damaged directory, and replace its log and buffer. Raises StorageError."""
    identity, _ = read_node(directory)
    work = copy_to.with_name(f"coterie-salvage-{identity.incarnation_id[:8]}-{directory.stat().st_ino}")
    with contextlib.closing(DataDir.open(directory, identity.node_id)), contextlib.ExitStack() as cleanup:
        with _explained(directory, "nothing was changed. " + ROOM):
            shutil.rmtree(work, ignore_errors=True)  # A salvage that was killed may have left this directory.
            work.mkdir(mode=0o700)
            cleanup.callback(shutil.rmtree, work, ignore_errors=True)
            salvaged = _build(directory, buffer_path, work, quorum_lost, tell)
            copy_directory(directory, buffer_path, copy_to, tell, without=work)
            report = json.dumps([loss._asdict() for loss in salvaged.losses], indent=1).encode()
            write_durably(copy_to / LOST_FILE, report)
        # The buffer is first, because a second run may need entries that the new log lacks.
        places = {"buffer": buffer_path or directory / "buffer", "raft": directory / "raft"}
        with _explained(directory, "nothing was changed. Free space on its disk, or move it to a larger one"):
            for name, place in places.items():
                cleanup.callback((place / COPY_FILE).unlink, missing_ok=True)
                _put_beside(work / name / DATA_FILE, place)
            write_durably(directory / LOST_FILE, report)
        with _explained(directory, f"the original is in {copy_to}. Run this command again"):
            for place in places.values():
                (place / COPY_FILE).replace(place / DATA_FILE)
                sync_directory(place)
            (directory / DAMAGE_FILE).unlink(missing_ok=True)
    return salvaged


def unreported_losses(directory: Path) -> list[Loss]:
    """Return the losses of an interrupted run, which the files may no longer show."""
    file = directory / LOST_FILE
    try:
        return [Loss(**loss) for loss in json.loads(file.read_bytes())]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, TypeError) as error:
        raise StorageError(f"{file}: the losses of an earlier run can't be read ({error}); move the file away, and try again") from None


@contextlib.contextmanager
def _explained(directory: Path, remedy: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageError(f"{directory}: the repair has failed ({error}); {remedy}") from None


def _build(directory: Path, buffer_path: Path | None, work: Path, quorum_lost: bool, tell: Tell) -> Salvaged:
    def refusal(text: str) -> StorageError:
        return StorageError(f"{directory} is damaged, and nothing was changed: {text}")

    def hopeless(why: str) -> StorageError:
        return refusal(f"{why}. If no other copy has its data, {RESTORE}")

    for path in (directory / "raft", buffer_path or directory / "buffer"):
        refuse_unfinished(path)
    command = [*BUILDER, str(directory), str(buffer_path or directory / "buffer"), str(work)]
    if quorum_lost:
        command.append("--quorum-lost")
    child = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=False)
    if -child.returncode in CRASHES:
        raise hopeless(f"LMDB can't read its pages ({signal.Signals(-child.returncode).name})")
    if child.returncode < 0:
        raise refusal("the process that repairs it was killed; check that it has enough memory, and try again")
    if child.returncode:
        raise hopeless("the repair has failed with the error above")
    answer = json.loads(child.stdout)
    if "voters" in answer:
        raise refusal(
            f"its cluster has the voters {answer['voters']}, and recovering it alone would split that. Start this node while the others "
            "run, and it gets a good copy from them. If most voters are lost or damaged for good, stop all nodes. Then compare their "
            "logs with --quorum-lost --dry-run, and recover the latest one, whether it is damaged or not"
        )
    if "unsalvageable" in answer:
        raise hopeless(answer["unsalvageable"])
    if "failed" in answer:
        raise refusal(f"the new files could not be written ({answer['failed']}). {ROOM}")
    for finding in check_directory(work, None, tell)["findings"]:
        if finding["damage"]:
            raise hopeless(f"a repaired copy fails the check too ({finding['where']}: {finding['what']})")
    losses = [*unreported_losses(directory), *(Loss(*loss) for loss in answer["losses"])]
    first, last, term, applied = answer["log"]
    return Salvaged(list(dict.fromkeys(losses)), first, (last, term), applied)


def _put_beside(file: Path, place: Path) -> None:
    """Move a new file into the directory of the one that it will replace."""
    make_directory(place)
    copy = place / COPY_FILE
    copy.unlink(missing_ok=True)
    try:
        file.rename(copy)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        with file.open("rb") as read, os.fdopen(os.open(copy, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as write:
            shutil.copyfileobj(read, write)
    with copy.open("rb") as written:
        model = (place / DATA_FILE if (place / DATA_FILE).exists() else place).stat()
        os.fchmod(written.fileno(), model.st_mode & 0o660)
        if os.geteuid() == 0:
            os.chown(copy, model.st_uid, model.st_gid, follow_symlinks=False)
        flush(written.fileno())
