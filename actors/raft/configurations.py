"""Single-server changes of the configuration (Raft thesis, chapter 4).

We don't use joint consensus because the wire format of hashicorp/raft has only single-server changes. These are safe together with the rule
in `refusals.NoEntryInTerm`.
"""

from __future__ import annotations

from typing import Final

import attrs

from coterie.actors.raft.refusals import AddressInUse, AlreadyConfigured, LastVoter, UnknownServer
from coterie.proto.raft_messages import NONVOTER, VOTER, Configuration, Server

# A server gets this address when another server has taken its own. No two servers may have the same address, so servers that have swapped
# theirs can't move without this step. Nobody dials this address: the others use the one that gossip reports.
PARKED: Final = "moving.invalid:1"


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
        raise AlreadyConfigured(present)
    return Configuration(tuple(wanted if server.id == wanted.id else server for server in configuration.servers))
