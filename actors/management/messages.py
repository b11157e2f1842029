"""Messages from the management server to the node.

They request a backup, or the state that another node needs.
"""

from __future__ import annotations

from typing import IO, NamedTuple

import attrs

from coterie.actors.raft.messages import RaftSnapshot
from coterie.proto.backup import BackupHeader


@attrs.define(frozen=True)
class StateReach:
    """How far a node's state reaches.

    Attributes:
        applied: The index of the last log entry in the state.
        empty: Whether the node has never had a log or records.
    """

    applied: int
    empty: bool


class StateEnd(NamedTuple):
    """The end of another node's state.

    Contains its last log entry (index, term), the Raft configuration at that entry, and the state's size in bytes.
    """

    # This field hides `tuple.index()`, which no caller needs.
    index: int  # type: ignore[assignment]
    term: int
    configuration_index: int
    configuration: bytes
    size: int


@attrs.define(frozen=True)
class WholeState:
    """A node's state, with the Raft configuration that is valid at its end.

    Attributes:
        configuration_index: The index of the log entry with the configuration.
    """

    snapshot: RaftSnapshot
    configuration_index: int
    configuration: bytes


PATIENCE = 600.0  # Taking a snapshot may last this many seconds.


@attrs.define(frozen=True)
class TakeBackup:
    """Take a backup that contains everything acknowledged so far.

    Returns TakenBackup. Raises InvalidRequest if the node is in no quorum, or is behind while another server is not.

    Attributes:
        allow_stale: Take the backup even if the node is behind.
    """

    timeout: float = PATIENCE
    allow_stale: bool = False


@attrs.define(frozen=True)
class TakenBackup:
    """A backup.

    `proto.backup.frames(header, content)` encodes it. The receiver reads `content` from the start, and must close it.
    """

    header: BackupHeader
    content: IO[bytes]
