"""The functions through which the pure shared state reaches everything else.

The actor connects them to the node, and the simulator to its virtual cluster. None of them blocks, unless it says so.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs

from coterie.actors.commands.channel import ChannelPorts
from coterie.actors.replication.messages import ProposeCommands, ProposeEntry
from coterie.actors.runtime import LightFuture
from coterie.transport.logs import Log


@attrs.frozen(kw_only=True)
class Ports(ChannelPorts):
    """The surroundings of a `StateCore`.

    Attributes:
        wall: Returns the seconds since the epoch. They appear in commands, but decide nothing there.
        in_background: Runs work that grows with the data in another thread. Returns the future of its result.
        propose: Sends commands to the publisher. Returns False if that has stopped.
        propose_entry: Sends a whole entry to the publisher.
        confirm: Asks Raft to confirm that this node leads. Returns a future of ReadPoint.
        renew(leader, processes, timeout): Sends `RenewLease` to a leader, which may be this node. Returns the future of its answer.
        has_ended: Returns True if an absent process is proven dead. It reads the disk.
        has_begun(process, id, token): Returns True if a process has left proof that it began this attempt. It reads the disk.
        may_block: Returns False in a thread that must not wait for the disk, and so reads no tables.
        rule_failed(sign, read_disk): Reports a rule that raised. If it may have read the disk, this waits for a check of the files, and
            raises StorageError if they are damaged.
        query_failed: Reports a query that damage may have broken.
        lacks_room: Returns whether a disk of this node is below its reserve.
        is_odd: Returns whether this replica's state differs from that of the others. It then has a `refusal`.
    """

    log: Log
    wall: Callable[[], float]
    in_background: Callable[[Callable[[], Any]], LightFuture]
    propose: Callable[[ProposeCommands], bool]
    confirm: Callable[[], LightFuture]
    renew: Callable[[str, tuple[str, ...], float], LightFuture]
    has_ended: Callable[[str], bool]
    has_begun: Callable[[str, str, int], bool] = lambda process, task_id, token: False
    propose_entry: Callable[[ProposeEntry], bool] = lambda entry: False
    may_block: Callable[[], bool] = lambda: True
    rule_failed: Callable[[str, bool], object] = lambda sign, read_disk: None
    query_failed: Callable[[str], object] = lambda sign: None
    lacks_room: Callable[[], bool] = lambda: False
    is_odd: Callable[[], bool] = lambda: False
