"""Checks everything that a stopped node has on disk, without changing anything.

Damaged LMDB pages can crash the process that reads them. So `check_directory` starts a child process: `python -m
coterie.node.maintenance.check DIRECTORY [BUFFER]`. The child writes a line of JSON for each finding, each progress report, and the
summary.
"""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, TypeVar

import attrs

from coterie.actors.buffer import lmdb_buffer
from coterie.actors.disk.data_dir import (
    NODE_FILE,
    locked_for_reading,
    read_node,
)
from coterie.actors.disk.lmdb_format import DATA_FILE, KEY_FORMAT, KEY_INCARNATION, KEY_NODE, META, Damaged, Identity, Layout, unpack_format
from coterie.actors.disk.lmdb_view import LmdbView
from coterie.actors.disk.os_errors import Inaccessible
from coterie.actors.disk.platform_files import is_of_platform
from coterie.actors.disk.remedies import REPLACE
from coterie.actors.disk.rewriting import refuse_unfinished
from coterie.actors.errors import StorageError
from coterie.actors.quorum.identities import DAMAGED_FILE_REMEDY, read_quorum_file
from coterie.actors.quorum.topology import SOME_CLUSTER
from coterie.actors.raft import lmdb_log
from coterie.node.maintenance.buffer_check import BufferCheck, BufferSummary
from coterie.node.maintenance.configuration import peers_document
from coterie.node.maintenance.findings import Finding, Reporter, Tell
from coterie.node.maintenance.log_check import LogCheck, LogSummary
from coterie.node.maintenance.own_files import UNHANDLED_FILE, is_own
from coterie.node.maintenance.stopped import stopped_node
from coterie.node.maintenance.stores import check_return
from coterie.node.maintenance.tree_check import check_trees, finding_of_exit, limit_processor_time
from coterie.proto.command import COMMANDS_TOPIC, STATE_TOPIC
from coterie.proto.raft_messages import BARRIER, COMMAND, CONFIGURATION, NOOP

T = TypeVar("T")
Document = dict[str, Any]

WHERE: Final = "data directory"
MOST_OF_A_KIND: Final = 20  # The report lists this many findings of a kind, since a badly damaged file can have one for each record.
KINDS: Final = {COMMAND: "commands", NOOP: "no-ops", BARRIER: "barriers", CONFIGURATION: "configurations"}
# -P ignores a directory `coterie` in the working directory.
READER: Final = [sys.executable, "-P", "-m", "coterie.node.maintenance.check"]


@attrs.define
class Inspection:
    """The result of a check.

    Attributes:
        identity: The identity in `node.json`. This attribute, `log` and `buffer` are None if that part can't be read.
        findings: At most `MOST_OF_A_KIND` findings of each kind.
        more: How many findings were left out, by part and kind.
        damage: How many findings are damage, including those that were left out.
    """

    path: str
    identity: Identity | None = None
    created: str = ""
    log: LogSummary | None = None
    buffer: BufferSummary | None = None
    findings: list[Finding] = attrs.field(factory=list)
    more: Counter[tuple[str, str]] = attrs.field(factory=Counter)
    damage: int = 0


def inspect(
    directory: Path,
    buffer_path: Path | None = None,
    tell: Tell = lambda *_: None,
    found: Callable[[Finding], object] = lambda _: None,
) -> Inspection:
    """Check a data directory in this process.

    Args:
        buffer_path: The path of the replication buffer, if it is outside of the data directory.
        found: Called at once with each finding that is not left out.

    Raises:
        StorageError: The directory can't be checked, because a node is running there, or it is not the data directory of a node.
    """
    if not directory.is_dir():
        raise StorageError(f"{directory}: is not a directory; name the data directory of a node")
    result = Inspection(str(directory))
    counts: Counter[tuple[str, str]] = Counter()

    def add(finding: Finding) -> None:
        kind = finding.where, finding.kind
        counts[kind] += 1
        result.damage += finding.damage
        if counts[kind] > MOST_OF_A_KIND:
            result.more[kind] += 1
        else:
            result.findings.append(finding)
            found(finding)

    with locked_for_reading(directory):
        report = Reporter(WHERE, add, tell)
        _check_files(directory, buffer_path, result, report)
        returns_to = _check_quorum_file(directory, report)
        log_path, buffer = directory / "raft", buffer_path or directory / "buffer"
        refuse_unfinished(log_path)
        refuse_unfinished(buffer)
        if not any((path / DATA_FILE).exists() for path in (log_path, buffer)):
            if result.identity is None:
                raise StorageError(f"{directory}: has neither {NODE_FILE} nor a Raft log; name the data directory of a node")
            report.note("empty", "the directory has neither a Raft log nor a replication buffer yet: the node's first start did not finish")
            return result
        of_buffer, of_log = Reporter("replication buffer", add, tell), Reporter("raft log", add, tell)
        result.buffer = _check_part(buffer, lmdb_buffer.LAYOUT, result.identity, of_buffer, lambda view: BufferCheck(view, of_buffer).run())
        result.log = _check_part(log_path, lmdb_log.LAYOUT, result.identity, of_log, lambda view: LogCheck(view, of_log).run())
        if result.log is not None and result.buffer is not None and result.identity is not None:
            _check_start(directory, buffer_path, result.identity.node_id, result.log, returns_to, report)
    return result


def _check_files(directory: Path, buffer_path: Path | None, result: Inspection, report: Reporter) -> None:
    remedy = f"restore {NODE_FILE} from a copy of this node's directory, if you have one. {REPLACE}"
    try:
        result.identity, result.created = read_node(directory)
    except FileNotFoundError:
        if (directory / "raft" / DATA_FILE).exists():
            report.damage("node.json", f"{NODE_FILE} is missing", remedy)
    except StorageError as error:
        if "is newer than" in str(error):
            raise
        report.damage("node.json", f"{NODE_FILE} is damaged", remedy)
    except OSError as error:
        raise StorageError(f"{directory}: {NODE_FILE} cannot be read: {error.strerror}; run this as the user of the node") from None
    for path in sorted(directory.iterdir()):
        if ".damaged-" in path.name:
            keep = "keep it until the node has caught up with a healthy cluster"
            if (path / UNHANDLED_FILE).exists():
                keep += f", and you have dealt with the records that its {UNHANDLED_FILE} lists"
            report.note("moved aside", f"{path.name} is damaged, and was replaced when the node started; {keep}")
        elif ".second-cluster-" in path.name:
            report.note("moved aside", f"{path.name} belongs to a cluster that this node formed alone and left; you can delete it")
        elif not is_own(path.name) and not is_of_platform(path.name) and path != buffer_path:
            report.note("other files", f"{path.name} does not belong to a node")


def _check_quorum_file(directory: Path, report: Reporter) -> str:
    """Check quorum.json. Returns its `returns_to`, "" if the file is damaged."""
    try:
        return read_quorum_file(directory / "quorum.json").returns_to
    except StorageError as error:
        cause = error.__cause__
        if isinstance(cause, PermissionError):
            raise StorageError(f"{directory}: quorum.json cannot be read: {cause.strerror}; run this as the user of the node") from None
        report.damage("quorum.json", f"the node cannot start: quorum.json is damaged ({cause!r})", DAMAGED_FILE_REMEDY)
        return ""


def check_store(path: Path, layout: Layout, identity: Identity, report: Reporter) -> None:
    """Check a closed log or buffer in this process, without locking its directory."""
    check = BufferCheck if layout is lmdb_buffer.LAYOUT else LogCheck
    _check_part(path, layout, identity, report, lambda view: check(view, report).run())


def _check_part[T](path: Path, layout: Layout, identity: Identity | None, report: Reporter, check: Callable[[LmdbView], T]) -> T | None:
    """Check one LMDB environment. Returns None if the environment can't be read."""
    if not (path / DATA_FILE).exists():
        elsewhere = "; if the node has a repl_buffer_dir, add --repl-buffer-dir" if layout is lmdb_buffer.LAYOUT else ""
        report.damage("missing", f"{path / DATA_FILE} is missing{elsewhere}", f"Check that first. {REPLACE}" if elsewhere else REPLACE)
        return None
    report.progress(0, 0)  # This report names the part, in case LMDB crashes at once.
    try:
        with contextlib.closing(LmdbView.open(path, layout)) as view:
            if not _check_owner(view, identity, report):
                return None
            summary = check(view)
            check_trees(view, report)
            return summary
    except StorageError as error:
        if isinstance(error, Inaccessible) or isinstance(error.__cause__, PermissionError) or "Permission denied" in str(error):
            raise
        report.damage("file", f"{error}; the rest of the file was not read")
        return None


def _check_owner(view: LmdbView, identity: Identity | None, report: Reporter) -> bool:
    """Check format and owner. Returns whether the rest can be checked."""
    file, layout = view.path / DATA_FILE, view.layout
    if META not in view.tables():
        report.damage("file", f"{file} is not a {layout.kind}, or its table of tables is damaged")
        return False

    def record(key: bytes, unpack: Callable[[bytes], T]) -> T | None:
        value = view.get(META, key)
        if value is None:
            report.damage("meta", f"its record {key.decode()} is missing")
        return report.unpack("meta", f"its record {key.decode()}", key, value, unpack)

    kind, version = record(KEY_FORMAT, unpack_format) or (layout.kind, layout.known)
    if kind != layout.kind:
        report.damage("file", f"{file} is a {kind}, but must be a {layout.kind}")
        return False
    if version > layout.known:
        report.damage(
            "file",
            f"its format {version} is newer than the latest format that this version of coterie supports ({layout.known})",
            "upgrade coterie",
        )
        return False
    owner = Identity(record(KEY_NODE, bytes.decode) or "", record(KEY_INCARNATION, bytes.decode) or "")
    for name, found, wanted in zip(Identity._fields, owner, identity or owner, strict=True):
        if found and found != wanted:
            report.damage("meta", f"it belongs to {name} {found!r}, but the directory belongs to {wanted!r}")
    for table in layout.databases:
        if table not in view.tables():
            report.damage("file", f"its table {table!r} is missing")
    return True


def _check_start(directory: Path, buffer_path: Path | None, node_id: str, log: LogSummary, returns_to: str, report: Reporter) -> None:
    """Check that the node can start with this log and buffer."""
    try:
        with stopped_node(directory, buffer_path) as node:
            if returns_to:
                check_return(directory, node.log, "another cluster" if returns_to == SOME_CLUSTER else f"cluster {returns_to}")
            if node.installing:
                report.note(
                    "snapshot",
                    f"the buffer has a snapshot up to entry {node.last[0]}, and the log ends at {log.last}: the next start continues the log after the snapshot",
                )
                return
    except Damaged:  # The checks of the log and the buffer have already reported this damage.
        pass
    except Inaccessible:
        raise
    except StorageError as error:
        report.damage("start", f"the node cannot start: {error}", remedy="")
    if log.configuration.servers and log.configuration.get(node_id) is None:
        report.note(
            "configuration", f"{node_id!r} is not in the quorum: the configuration of entry {log.configuration_index} does not list it"
        )


# -- in a child process ---------------------------------------------------------------------------------------------------------------


def check_directory(path: Path, buffer_path: Path | None, tell: Tell) -> Document:
    """Check a data directory in a child process.

    Returns:
        The findings and the summary, in the form that `coterie check` prints.

    Raises:
        StorageError: The directory can't be checked.
    """
    findings: list[Document] = []
    summary: Document = {"path": str(path), "node": None, "created": None, "damage": 0, "not_shown": [], "raft": None, "buffer": None}
    for what, value in _read(path, buffer_path):
        if what == "finding":
            findings.append(value)
        elif what == "progress":
            if value[2]:
                tell(*value)
        elif what == "refused":
            raise StorageError(value)
        else:
            summary = value
    return {"sound": not any(finding["damage"] for finding in findings), **summary, "findings": findings}


def _read(path: Path, buffer_path: Path | None) -> Iterator[tuple[str, Any]]:
    where = WHERE
    command = [*READER, str(path), *([str(buffer_path)] if buffer_path else [])]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as reader:
        assert reader.stdout is not None
        try:
            for line in reader.stdout:
                what, value = next(iter(json.loads(line).items()))
                where = value[0] if what == "progress" else where
                yield what, value
        except BaseException:
            reader.kill()
            raise
    if (finding := finding_of_exit(where, reader.returncode)) is not None:
        yield "finding", attrs.asdict(finding)
    elif reader.returncode < 0:  # The signal came from outside, and says nothing about the files.
        name = signal.Signals(-reader.returncode).name
        raise StorageError(f"{path}: the process that reads it was killed ({name}); check that it has enough memory, and try again")
    elif reader.returncode > 0:
        raise StorageError(f"{path}: the process that reads it ended with code {reader.returncode}; see its last messages above")


def main(arguments: Sequence[str]) -> None:
    directory, *buffer = map(Path, arguments)
    size = 0
    for path in (directory / "raft", directory / "buffer", *buffer):
        with contextlib.suppress(OSError):  # The check itself reports a file that it can't read.
            size += (path / DATA_FILE).stat().st_size

    def tell(where: str, done: int, total: int) -> None:
        if done <= total:  # A scan beyond its total may be going in circles, so its time limit no longer grows.
            limit_processor_time(size)
        _write("progress", (where, done, total))

    try:
        result = inspect(
            directory,
            buffer[0] if buffer else None,
            tell=tell,
            found=lambda finding: _write("finding", attrs.asdict(finding)),
        )
        _write("end", _summary(result))
    except StorageError as error:
        _write("refused", str(error))


def _write(what: str, value: Any) -> None:
    sys.stdout.write(json.dumps({what: value}, ensure_ascii=False) + "\n")
    sys.stdout.flush()


def _summary(result: Inspection) -> Document:
    return {
        "path": result.path,
        "node": result.identity.node_id if result.identity is not None else None,
        "created": result.created or None,
        "damage": result.damage,
        "not_shown": [{"where": where, "kind": kind, "count": count} for (where, kind), count in result.more.items()],
        "raft": result.log and _log_document(result.log),
        "buffer": result.buffer and _buffer_document(result.buffer),
    }


def _log_document(log: LogSummary) -> Document:
    return {
        "first": log.first,
        "last": log.last,
        "last_term": log.last_term,
        "entries": log.entries,
        "bytes": log.data_bytes,
        "kinds": {KINDS.get(kind, str(kind)): count for kind, count in sorted(log.kinds.items())},
        "term": log.hard_state.term,
        "voted_for": log.hard_state.voted_for,
        "configuration": {"index": log.configuration_index, "servers": peers_document(log.configuration)},
    }


def _buffer_document(buffer: BufferSummary) -> Document:
    states = {
        channel: {"command": state.index, "entry": state.log_index, "blocks": state.blocks, "bytes": state.size}
        for channel, state in buffer.states.items()
    }
    return {
        "applied": buffer.applied[0],
        "applied_term": buffer.applied[1],
        "topics": {
            name: {"next_seq": topic.next_seq, "first_seq": topic.first_seq, "cursor": topic.cursor, "batches": topic.batches}
            for name, topic in buffer.topics.items()
        },
        "batches": buffer.batches,
        "records": buffer.records,
        "bytes": buffer.data_bytes,
        "message_ids": buffer.message_ids,
        "roster": buffer.members,
        "state": states.get(COMMANDS_TOPIC),
        "shared_state": states.get(STATE_TOPIC),
        "rows": buffer.rows,
        "row_bytes": buffer.row_bytes,
        "results": buffer.results,
    }


if __name__ == "__main__":
    main(sys.argv[1:])
