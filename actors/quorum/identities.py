"""Tracks the addresses of the quorum's servers, and stores `quorum.json`.

Gossip reports the addresses of servers, and anyone with access to gossip can forge them. Therefore Raft uses the new address of a server
only if the server still has the same data directory, and `may_follow` allows the address. The directory's id is public, so it protects
against mistakes but not against attacks.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

import attrs
from attrs.validators import deep_mapping, instance_of

from coterie.actors.config import Config
from coterie.actors.disk.data_dir import write_durably
from coterie.actors.errors import StorageError
from coterie.actors.membership.messages import Member
from coterie.actors.quorum.topology import LIVE, META_CLUSTER, META_DAMAGED, META_DIRECTORY, META_RAFT, META_SAW, NO_CLUSTER, SOME_CLUSTER
from coterie.actors.raft.log import FORCED_TERMS
from coterie.actors.raft.messages import RaftView, ServerView
from coterie.transport.addresses import is_loopback, parse_address
from coterie.transport.background import Background
from coterie.transport.errors import AddressError

FORMAT = 1
CLOSE_PATIENCE = 1.0  # Closing waits this many seconds for the last write.
DAMAGED_FILE_REMEDY = (
    "If this node has a Raft log, move the file away, and the node writes a new one. Otherwise start it with a new data_dir"
)


class Identities:
    """Finds servers whose address has changed or whose data directory was replaced.

    Args:
        me: This node's id.
        known: {server: id of its data directory}, as stored by an earlier run.
        follows: Returns whether Raft may use a new address of a server.

    Attributes:
        known: The same mapping, kept up to date.
        elsewhere: {server: Raft address}, for servers that Raft may reach at an address that differs from the configured one.
        warnings: Warnings about servers whose new address Raft doesn't use.
    """

    def __init__(self, me: str, known: Mapping[str, str], follows: Callable[[str], bool] = lambda address: True) -> None:
        self._me, self._follows = me, follows
        self._addresses: dict[str, str] = {}  # This maps each server of the last configuration to its Raft address.
        self.known = dict(known)
        self.elsewhere: dict[str, str] = {}
        self.warnings: list[str] = []

    def update(self, servers: Collection[ServerView], members: Iterable[Member]) -> None:
        """Update the attributes from the quorum's configuration and from gossip."""
        addresses = {server.id: server.address for server in servers if server.id != self._me}
        if servers:
            # If a server has left, or has joined at another address, accept its new data directory. An operator has approved it.
            stayed = {server for server, address in addresses.items() if self._addresses.get(server, address) == address}
            self.known = {server: directory for server, directory in self.known.items() if server in stayed}
            self._addresses = addresses
        self.elsewhere, self.warnings = {}, []
        for member in members:
            repairs = META_DAMAGED in member.meta and META_RAFT not in member.meta  # A member that repairs its files runs only gossip.
            if member.id in addresses and member.state in LIVE and not repairs:
                self._compare(member, addresses[member.id])

    def _compare(self, member: Member, configured: str) -> None:
        name, address, directory = member.id, member.meta.get(META_RAFT, ""), member.meta.get(META_DIRECTORY, "")
        if directory and (name not in self.known or address == configured):
            self.known[name] = directory
        if address == configured:
            return
        if self.known.get(name, directory) != directory:
            self.warnings.append(
                f"{name} at {member.addr} has the id of a server of the quorum, but another data directory: it was emptied, or two nodes have the same id. "
                f"Raft doesn't use its address {address}; remove {name} from the quorum and join it again"
            )
        elif not _dialable(address):
            return
        elif self._follows(address):
            self.elsewhere[name] = address
        else:
            self.warnings.append(
                f"{name} reports in gossip that its Raft address is now {address}, but nothing proves that. Raft doesn't use it; use certificates that name "
                f"the node ids (tls_verify_ids), or remove {name} from the quorum and join it again"
            )


def may_follow(config: Config) -> Callable[[str], bool]:
    """Return a function that tells whether Raft may use an address from gossip.

    It may if certificates prove the server's id, if the network is trusted, or if both nodes use loopback addresses.
    """
    proven = config.mutual_tls and config.tls_verify_ids and not config.tls_skip_verify
    if proven or config.insecure_network:
        return lambda address: True
    here = is_loopback(parse_address(config.raft_addr).host)
    return lambda address: here and is_loopback(parse_address(address).host)


def _dialable(text: str) -> bool:
    try:
        return parse_address(text).dialable
    except AddressError:
        return False


# -- two clusters ---------------------------------------------------------------------------------------------------------


def known_cluster(meta: Mapping[str, str]) -> str:
    """Return the id of the cluster that a member has or knows of, or ""."""
    ids = (meta.get(META_CLUSTER, ""), meta.get(META_SAW, ""))
    return next((cluster for cluster in ids if cluster not in ("", NO_CLUSTER, SOME_CLUSTER)), "")


def cluster_ids(members: Iterable[Member]) -> dict[str, str]:
    """Return {member: id of its cluster} for live members that know their cluster."""
    reported = {member.id: member.meta.get(META_CLUSTER, "") for member in members if member.state in LIVE}
    return {member: cluster for member, cluster in reported.items() if cluster not in ("", NO_CLUSTER, SOME_CLUSTER)}


def strangers(cluster: str, members: Iterable[Member]) -> dict[str, str]:
    """Return {member: id of its cluster} for the members of other clusters.

    Args:
        cluster: This node's cluster, "" if unknown.
    """
    return {member: other for member, other in cluster_ids(members).items() if other != cluster} if cluster else {}


def two_clusters(cluster: str, servers: Iterable[ServerView], strange: Mapping[str, str]) -> list[str]:
    """Return a warning for each member in `strange`, the result of `strangers`."""
    ours = {server.id for server in servers}
    return [
        f"{member} is a server of this cluster ({cluster}) but has the log of another one ({other}). It lost its disk and formed its own cluster. "
        f"Restart {member} with the other nodes as seeds; see docs/reference/quorum.md"
        if member in ours
        else f"{member} belongs to another cluster ({other}, this one is {cluster}). The two don't exchange records. "
        "To keep both, give each its own seeds or hosts, and its own secret. To keep one, check which has your data. Then stop the other, "
        "move its data directories away, and let its nodes join the one that you keep"
        for member, other in sorted(strange.items())
    ]


def formed_alone(raft: RaftView, me: str) -> bool:
    """Return whether this node is the only server, and formed its cluster itself.

    A term of `FORCED_TERMS` or more shows that `coterie recover` formed the cluster instead.
    """
    return [server.id for server in raft.servers] == [me] and raft.term < FORCED_TERMS


# -- quorum.json ----------------------------------------------------------------------------------------------------------


@attrs.define(frozen=True)
class QuorumState:
    """The content of quorum.json.

    Attributes:
        cluster: Id of this node's cluster, "" if it has none.
        directories: See `Identities.known`.
        founder, promises, saw: See `founding.Decision`.
        returns_to: The cluster that this node rejoins at its next start, "" if it stays in its own.
    """

    cluster: str = attrs.field(default="", validator=instance_of(str))
    directories: dict[str, str] = attrs.field(factory=dict, validator=deep_mapping(instance_of(str), instance_of(str), instance_of(dict)))
    founder: str = attrs.field(default="", validator=instance_of(str))
    promises: int = attrs.field(default=0, validator=instance_of(int))
    returns_to: str = attrs.field(default="", validator=instance_of(str))
    saw: str = attrs.field(default="", validator=instance_of(str))


class QuorumFile:
    """Stores a `QuorumState` on the disk.

    Args:
        path: The file. None: keep the content in memory.
        failed: Called in another thread when a write in the background has failed.

    Raises:
        StorageError: The file can't be read.

    Attributes:
        now: The current content, which may not be on the disk yet.
    """

    def __init__(self, path: Path | None, node: str = "", failed: Callable[[StorageError], object] = lambda error: None) -> None:
        self._path = path
        self._writing = threading.Lock()
        # One waiting item is enough, because each write stores the latest content.
        self._writer: Background[None] = Background(
            f"{node}/quorum-file",
            lambda _: self._write(),
            most=1,
            failed=lambda error: failed(error if isinstance(error, StorageError) else StorageError(f"quorum.json: {error!r}")),
        )
        self.now = QuorumState() if path is None else read_quorum_file(path)

    def keep(self, cluster: str | None = None, directories: Mapping[str, str] | None = None) -> None:
        """Change the given fields, and write the file in the background."""
        before = self.now
        self.now = attrs.evolve(
            before,
            cluster=before.cluster if cluster is None else cluster,
            directories=before.directories if directories is None else dict(directories),
        )
        if self.now != before and self._path is not None:
            self._writer.put(None)

    def promise(self, founder: str, promises: int, saw: str = "") -> None:
        """Store which node may form the cluster, or that one exists.

        Returns when the file is on the disk. Raises StorageError.
        """
        saw = saw or self.now.saw
        if (founder, promises, saw) != (self.now.founder, self.now.promises, self.now.saw):
            self._write(founder=founder, promises=promises, saw=saw)

    def belong(self, cluster: str, returns_to: str) -> None:
        """Store which cluster this node belongs to.

        Returns when the file is on the disk. Raises StorageError.
        """
        # Clear the founder. It would prove that this node never had a log, so the node could vote before it has caught up.
        self.now = attrs.evolve(self.now, cluster=cluster, returns_to=returns_to, founder="")
        self._write()

    def leave_own_cluster(self, why: str, cluster: str = SOME_CLUSTER) -> StorageError:
        """Make this node return to the other cluster at its next start.

        Returns:
            The error with which the node must stop now.
        """
        remedy = "Start this node with the other nodes as seeds"
        if self._path is not None:
            remedy = "Restart this node. It returns to that cluster, unless records were published here"
        text = f"{why}. This node has stopped, so that no more records are published here. {remedy}"
        try:
            self.belong(self.now.cluster, cluster)
        except StorageError as error:
            text += f"; {error}"
        return StorageError(text)

    def close(self) -> None:
        """Wait for the last write, but not forever if the disk hangs."""
        self._writer.close(CLOSE_PATIENCE)

    def _write(self, **changes: Any) -> None:
        """Write the current content with `changes`, which take effect once on the disk."""
        with self._writing:  # The content is read under the lock, so that a write that had to wait does not undo a later one.
            if self._path is not None:
                text = json.dumps({"format": FORMAT, **attrs.asdict(self.now), **changes}, ensure_ascii=False, indent=1)
                try:
                    write_durably(self._path, text.encode() + b"\n")
                except OSError as error:
                    raise StorageError(f"{self._path}: cannot be written: {error.strerror}. Check that file system") from error
            if changes:
                self.now = attrs.evolve(self.now, **changes)


def read_quorum_file(path: Path) -> QuorumState:
    """Read quorum.json. A missing file counts as empty. Raises StorageError."""
    try:
        document = json.loads(path.read_bytes())
        if document["format"] != FORMAT:
            raise ValueError(f"format {document['format']} is unknown, this version reads {FORMAT}")
        document = {"promises": 0, "returns_to": "", "saw": "", **document}  # Files of earlier versions lack these fields.
        return QuorumState(**{field.name: document[field.name] for field in attrs.fields(QuorumState)})
    except FileNotFoundError:
        return QuorumState()
    except (OSError, ValueError, KeyError, TypeError) as error:
        remedy = "Run this as the user of the node" if isinstance(error, PermissionError) else DAMAGED_FILE_REMEDY
        raise StorageError(f"{path}: cannot be read: {error!r}. {remedy}") from error
