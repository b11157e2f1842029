"""Checks the files of a starting node, and saves what a repair keeps.

Damaged pages can crash LMDB, so a child process does the work, and writes lines of JSON. The caller has locked the data directory.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from coterie.actors.buffer.contract import TopicState
from coterie.actors.buffer.format import unpack_topic
from coterie.actors.buffer.lmdb_buffer import LmdbBuffer
from coterie.actors.disk.lmdb_format import DATA_FILE, Identity
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.disk.presence import describe_exit
from coterie.actors.errors import StorageError
from coterie.actors.raft import recovery
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.node.maintenance.check import check_store
from coterie.node.maintenance.findings import Finding, Reporter, Tell
from coterie.node.maintenance.live_steps import LAYOUTS
from coterie.node.maintenance.tree_check import finding_of_exit, limit_processor_time
from coterie.proto.raft_codec import decode_configuration

Line = tuple[str, Any]


class Unsalvageable(StorageError):
    """The log can't be replaced with its intact part. Nothing was changed."""


class Cursors(NamedTuple):
    """The handler's position in each topic, which no other node has."""

    intact: dict[str, int]
    complete: bool
    retained: dict[str, range]  # This dict holds the retained sequence numbers of each topic.


def first_damage(where: str, path: Path, identity: Identity) -> str:
    """Check a closed store. Returns "" if it is intact. Raises StorageError."""
    for what, value in _run("check", path, identity, where):
        if what == "refused":
            raise StorageError(value)
        return str(value)
    return ""


def read_cursors(path: Path, identity: Identity) -> Cursors:
    """Read the cursors of a damaged buffer. Raises StorageError."""
    lines = _run("cursors", path, identity, None)
    topics = {value[0]: TopicState(*value[1]) for what, value in lines if what == "topic"}
    return Cursors(
        {name: topic.cursor for name, topic in topics.items() if topic.cursor},
        ("complete", True) in lines,
        {name: range(topic.first_seq, topic.next_seq) for name, topic in topics.items()},
    )


def read_voters(path: Path, identity: Identity) -> list[str] | None:
    """Read the voters of a damaged log, or None if in doubt. Raises StorageError."""
    return dict(_run("voters", path, identity, None)).get("voters")


def salvage_log(path: Path, identity: Identity, applied: tuple[int, int]) -> str:
    """Like `recovery.salvage`. Raises Unsalvageable, StorageError."""
    what, text = _run("log", path, identity, applied)[0]
    if what != "kept":
        raise Unsalvageable(text)
    return str(text)


def _run(job: str, path: Path, identity: Identity, detail: object) -> list[Line]:
    """Return the lines that the child has written before it ended or crashed."""
    lines: list[Line] = []
    if getattr(sys, "frozen", False) or not Path(sys.executable or "").name.lower().startswith("python"):
        _do(job, path, identity, detail, lines.append)  # This program can't start Python, so it does the job in its own process.
        return lines
    code = f"import sys; sys.path[:] = {list(map(str, sys.path))!r}; from {__name__} import main; main()"
    request = json.dumps([job, str(path), identity, detail]).encode()
    try:
        child = subprocess.run([sys.executable, "-c", code], input=request, capture_output=True, check=False)
    except OSError as error:
        raise StorageError(f"no process can read {path}: {error}; start the node with `coterie run`") from error
    # Other lines are skipped, because a `sitecustomize` module may print too.
    lines += [tuple(json.loads(line)) for line in child.stdout.splitlines() if line.startswith(b'["')]
    if (crash := finding_of_exit("", child.returncode)) is not None:
        lines.append(("crashed", crash.what))
    elif child.returncode:
        output = child.stderr[-300:].decode(errors="replace")
        raise StorageError(f"the process that reads {path} {describe_exit(child.returncode)}; start the node again. {output}")
    return lines


def main() -> None:
    def write(line: Line) -> None:
        sys.stdout.write(json.dumps(line) + "\n")
        sys.stdout.flush()
        if line[0] == "damage":  # The first damage is enough for a verdict.
            sys.exit()

    def tell(where: str, done: int, total: int) -> None:
        if done <= total:  # A scan beyond its total may be going in circles, so its time limit no longer grows.
            limit_processor_time(size)

    job, path, identity, detail = json.load(sys.stdin)
    file = Path(path, DATA_FILE)
    size = file.stat().st_size if file.exists() else 0
    limit_processor_time(size)
    _do(job, Path(path), Identity(*identity), detail, write, tell)


def _do(job: str, path: Path, identity: Identity, detail: Any, write: Callable[[Line], None], tell: Tell = lambda *_: None) -> None:
    def found(finding: Finding) -> None:
        if finding.damage and not finding.may_be_bug:
            # A wrong setting or version is no reason to replace a file. Opening it gives the right error.
            is_mistake = finding.kind == "missing" or finding.remedy == "upgrade coterie" or finding.what.startswith("it belongs to")
            write(("damage", "" if is_mistake else finding.what))

    try:
        if job == "check":
            check_store(path, LAYOUTS[detail], identity, Reporter(detail, found, tell))
        elif job == "cursors":
            _write_cursors(path, write)
        elif job == "voters":
            _write_voters(path, write)
        else:
            write(("kept", recovery.salvage(path, identity, tuple(detail))))
    except StorageError as error:
        write(("refused", str(error)))


def _write_cursors(path: Path, write: Callable[[Line], None]) -> None:
    with contextlib.closing(LmdbView.open(path, LmdbBuffer.layout)) as view:
        intact = 0
        for name, topic in view.records("topics", lambda _, body: unpack_topic(body)[1]):
            if not isinstance(topic, ValueError):
                intact += 1
                write(("topic", (name.decode(), topic)))
        write(("complete", "topics" in view.tables() and intact == view.count("topics")))


def _write_voters(path: Path, write: Callable[[Line], None]) -> None:
    with contextlib.closing(LmdbView.open(path, LmdbLog.layout)) as view:
        intact = [entry for _, entry in recovery.stored_entries(view, "configurations") if not isinstance(entry, ValueError)]
        # All configurations must be intact, since an earlier one may show a sole voter that has peers by now.
        if intact and len(intact) == view.count("configurations"):
            write(("voters", [server.id for server in decode_configuration(intact[-1].data or b"").voters()]))
