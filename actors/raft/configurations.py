"""Configurations in the log, and single-server changes (Raft thesis, chapter 4).

A configuration is in force as soon as its entry is appended, even if it is not committed yet. If a new leader truncates that entry, the
previous configuration is in force again. We don't use joint consensus because the wire format of hashicorp/raft has only single-server
changes. These are safe together with the rule in `refusals.NoEntryInTerm`.
"""

from __future__ import annotations

from collections.abc import Callable

import attrs

from coterie.actors.raft.refusals import AddressInUse, AlreadyMember, LastVoter, UnknownServer
from coterie.proto.raft_messages import NONVOTER, VOTER, Configuration, Server


@attrs.define(frozen=True)
class AddVoter:
    """Add a voter, promote a nonvoter, or give a voter a new address."""

    id: str
    address: str


@attrs.define(frozen=True)
class AddNonvoter:
    """Add a learner, which gets the log but has no vote, or give it a new address."""

    id: str
    address: str


@attrs.define(frozen=True)
class RemoveServer:
    id: str


Change = AddVoter | AddNonvoter | RemoveServer


def changed(configuration: Configuration, change: Change) -> Configuration:
    """Return the configuration after `change`.

    Raises:
        Refusal: AlreadyMember, AddressInUse, UnknownServer or LastVoter.
    """
    present = configuration.get(change.id)
    if isinstance(change, RemoveServer):
        if present is None:
            raise UnknownServer(change.id)
        rest = Configuration(tuple(server for server in configuration.servers if server.id != change.id))
        if not rest.voters():
            raise LastVoter(change.id)
        return rest
    wanted = Server(change.id, change.address, VOTER if isinstance(change, AddVoter) else NONVOTER)
    holder = next((server for server in configuration.servers if server.address == wanted.address and server.id != wanted.id), None)
    if holder is not None:
        raise AddressInUse(holder)
    if present is None:
        return Configuration((*configuration.servers, wanted))
    if present == wanted or (present.suffrage == VOTER and wanted.suffrage != VOTER):
        raise AlreadyMember(present)
    return Configuration(tuple(wanted if server.id == wanted.id else server for server in configuration.servers))


class Configurations:
    """The configuration in force, and the earlier ones that a truncation can restore.

    These are plain attributes, since the core reads them many times for each entry.

    Attributes:
        latest: The configuration in force.
        index: The index of the entry with that configuration.
        voters: The ids of the voters.
        quorum: How many voters form a quorum.
    """

    def __init__(self, latest: tuple[int, Configuration], before: Callable[[int], tuple[int, Configuration]]) -> None:
        """Start with the `latest` configuration and its index.

        Args:
            before: Reads the last configuration below an index from storage.
        """
        self._history: list[tuple[int, Configuration]] = [latest]
        self._before = before
        self._update()

    def _update(self) -> None:
        self.index, self.latest = self._history[-1]
        self.voters = [server.id for server in self.latest.voters()]
        self.quorum = quorum(len(self.voters))

    def lists(self, server_id: str) -> bool:
        """Return whether the server is in the current or a restorable configuration."""
        return any(configuration.get(server_id) is not None for _, configuration in self._history)

    def has_voter(self, server_id: str) -> bool:
        """Return whether the server is a voter in any of these configurations."""
        return any(configuration.is_voter(server_id) for _, configuration in self._history)

    def started(self, commit: int) -> None:
        """At the start, load the previous configuration if the latest may be uncommitted."""
        if self.index > commit:
            self._history.insert(0, self._before(self.index))

    def append(self, index: int, configuration: Configuration) -> None:
        self._history.append((index, configuration))
        self._update()

    def truncate(self, index: int) -> bool:
        """Drop the configurations from `index` on. Returns True if there were any."""
        if self.index < index:
            return False
        while self._history and self._history[-1][0] >= index:
            self._history.pop()
        if not self._history:
            self._history.append(self._before(index))
        self._update()
        return True

    def reset(self, index: int, configuration: Configuration) -> None:
        """Replace all configurations with the one from a snapshot."""
        self._history = [(index, configuration)]
        self._update()

    def committed(self, commit: int) -> None:
        """Drop the configurations that a committed one has replaced.

        A truncation never removes committed entries, so it cannot restore them.
        """
        while len(self._history) > 1 and self._history[1][0] <= commit:
            del self._history[0]


def quorum(voters: int) -> int:
    return voters // 2 + 1
