"""Deletes an actor of a single host while its node is stopped.

A sole server commits its whole log when it starts, so we only append the commands. Starting a node instead would apply default settings,
such as those for retention, to the application's data.
"""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

from coterie.actors.disk.data_dir import DataDir
from coterie.actors.errors import InvalidRequest, StorageError
from coterie.actors.raft.lmdb_log import LmdbLog
from coterie.node.maintenance.pending import replayed
from coterie.node.maintenance.stopped import StoppedNode, stopped_node
from coterie.node.maintenance.stores import read_entries
from coterie.proto.command import ORIGIN_BYTES, STATE_TOPIC, encode_command
from coterie.proto.raft_messages import COMMAND, LogEntry
from coterie.proto.record_batch import encode_batch, encode_entry
from coterie.state.codec import encode
from coterie.state.commands import BreakLock, Command
from coterie.state.durable.commands import DeleteActor
from coterie.state.durable.keys import DELETE_STEP
from coterie.state.durable.replies import unknown_actor
from coterie.state.positions import PREFIX


def delete_actor(directory: Path, buffer_path: Path | None, name: str) -> None:
    """Delete an actor with its state and its mailbox.

    Raises:
        InvalidRequest: The actor is unknown, or the node is not alone in its cluster.
        StorageError: The node can't be opened. See `stopped_node`.
    """
    with stopped_node(directory, buffer_path) as node:
        me = node.identity.node_id
        if [server.id for server in node.configuration.servers] != [me]:
            raise InvalidRequest(f"the node in {directory} is stopped, and is not a cluster by itself; start it, or ask a running node")
        if node.installing or node.log.doubt() is not None:
            raise StorageError(f"{directory}: the Raft log is incomplete; start the node, and repeat the command")
        index, term = node.last
        now = int(time.time() * 1000)
        records = [encode_command(*encode(each), origin=bytes(ORIGIN_BYTES), ticket=0) for each in _commands(node, name, now)]
    entry = LogEntry(index + 1, term, COMMAND, encode_entry([encode_batch(STATE_TOPIC, now, [*records]).data], shared=True))
    with closing(DataDir.open(directory, me)) as held, closing(LmdbLog.open(held.raft_path, held.identity)) as log:
        if log.last_index != index:
            raise StorageError(f"{directory}: a node has run since the log was read; nothing was deleted; try again")
        log.append([entry], log.hard_state())


def _commands(node: StoppedNode, name: str, now: int) -> list[Command]:
    state = replayed(node.buffer, read_entries(node.log, max(node.applied[0] + 1, node.first), node.last[0]))
    with closing(state.tables):
        if (actor := state.actors.get(name)) is None:
            raise InvalidRequest(unknown_actor(name))
        # Processes that were killed still hold the turn or wait for it. Each break passes it to the next one.
        breaks = [BreakLock(PREFIX + name, time=now) for _ in state.locks.get(PREFIX + name, ())]
        steps = 1
        if (keys := state.actors.keyed.get(name)) is not None:
            breaks += [BreakLock(lock, time=now) for lock in keys.grants.workers]
            # A step may count one head a second time. Spare steps have no effect.
            steps += (len(keys.rows.heads) + len(keys.rows.mail) + len(keys.timers.rows)) // (DELETE_STEP - 1)
        return [*breaks, *[DeleteActor(name, step_bytes=actor.mail_bytes)] * steps]
