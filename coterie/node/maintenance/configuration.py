"""The configuration that an operator forces on stopped nodes.

It serves to recover from a lost quorum or to restore a backup. We append it to the log of each stopped server. All earlier entries in that
log then count as committed.
"""

from __future__ import annotations

import json
from typing import Any, Final

from coterie.actors.errors import InvalidRequest
from coterie.actors.raft.log import FORCED_TERMS, HardState
from coterie.proto.command import ORIGIN_BYTES, STATE_TOPIC, encode_command
from coterie.proto.raft_codec import encode_configuration
from coterie.proto.raft_messages import COMMAND, CONFIGURATION, NONVOTER, VOTER, Configuration, LogEntry, Server
from coterie.proto.record_batch import encode_batch, encode_entry
from coterie.state.codec import encode
from coterie.state.commands import Command, SkipRevisions
from coterie.state.jobs.commands import SkipMissedRuns
from coterie.transport.addresses import parse_address
from coterie.transport.errors import AddressError
from coterie.transport.text_files import exact_text

MAX_ID: Final = 128
FORM: Final = 'give [{"id": "n1", "address": "10.0.0.1:9520", "non_voter": false}, …]'


def parse_peers(text: str | bytes) -> Configuration:
    """Parse a list of servers in the format of hashicorp/raft's peers.json.

    Unknown fields are refused, since one may be a misspelled `non_voter`.

    Raises:
        InvalidRequest: The message names the row, the field and the value.
    """
    try:
        rows = json.loads(exact_text(text) if isinstance(text, bytes) else text)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"peers: the file is not JSON ({error}); {FORM}") from None
    if not isinstance(rows, list) or not rows:
        raise InvalidRequest(f"peers: the file has no list of servers; {FORM}")
    servers = tuple(_server(f"peers[{number}]", row) for number, row in enumerate(rows))
    for field, values in (("id", [server.id for server in servers]), ("address", [server.address for server in servers])):
        for number, value in enumerate(values):
            if value in values[:number]:
                raise InvalidRequest(f"peers[{number}].{field}={value!r} is listed twice; give each server its own {field}")
    configuration = Configuration(servers)
    if not configuration.voters():
        raise InvalidRequest("peers: every server is a non_voter; at least one must be a voter")
    return configuration


def peers_document(configuration: Configuration) -> list[dict[str, Any]]:
    """Return a configuration in the format that `parse_peers` reads."""
    return [{"id": s.id, "address": s.address, "non_voter": s.suffrage != VOTER} for s in configuration.servers]


def check_among(me: str, configuration: Configuration) -> None:
    """Raise InvalidRequest if the server `me` is not in the configuration."""
    if configuration.get(me) is None:
        servers = ", ".join(server.id for server in configuration.servers)
        raise InvalidRequest(
            f"peers: the data directory belongs to {me!r}, which is not one of {servers}; add it to the file, or leave this server stopped"
        )


def _server(where: str, row: Any) -> Server:
    if not isinstance(row, dict):
        raise InvalidRequest(f"{where}={row!r} is not an object with id and address; {FORM}")
    unknown = row.keys() - {"id", "address", "non_voter"}
    if unknown:
        raise InvalidRequest(f"{where}.{min(unknown)}: no such field; the fields are id, address and non_voter")
    name, address, non_voter = row.get("id"), row.get("address"), row.get("non_voter", False)
    if not isinstance(name, str) or not 0 < len(name.encode(errors="replace")) <= MAX_ID or not name.isprintable():
        raise InvalidRequest(f"{where}.id={name!r}: give the server's id, 1 to {MAX_ID} bytes without control characters")
    if not isinstance(non_voter, bool):
        raise InvalidRequest(f"{where}.non_voter={non_voter!r}: give true or false")
    try:
        parsed = parse_address(address if isinstance(address, str) else "")
    except AddressError as error:
        raise InvalidRequest(f"{where}.address={address!r}: {error}") from None
    if not parsed.dialable:
        raise InvalidRequest(f"{where}.address={address!r}: give the host and port at which the other nodes reach its Raft server")
    return Server(name, str(address), NONVOTER if non_voter else VOTER)


# The servers append these entries independently, and their logs may have different lengths. We choose the terms so that Raft's rules hold:
#
# - The comparison of two logs does not change, since the new last term grows with the old one. So the log with the latest entries wins an
#   election (Raft paper, 5.4.1).
# - Two entries with the same index and term are equal (5.3), since only logs that end with the same entry get the same new entry. For this,
#   each of the new entries has a term of its own. These terms are also higher than that of any election that another server may have seen.
# - No later leader uses the new terms again, since the server's own term is increased by FORCED_TERMS twice.


def forced_entries(last_index: int, last_term: int, configuration: Configuration, shared: bool, skip_runs: bool = False) -> list[LogEntry]:
    """Return the entries for a log that ends at this index and term.

    The last of them is the configuration.

    Args:
        shared: Whether the log has commands for the shared state. The old cluster may have had more of them, so the first new entry makes
            the shared state skip their revisions and fencing tokens.
        skip_runs: Add `SkipMissedRuns`. It has its own entry and term, so Raft notices if only some servers have it.
    """
    commands: list[Command] = [SkipRevisions(), SkipMissedRuns()] if skip_runs else [SkipRevisions()]
    entries = []
    for number, command in enumerate(commands if shared else ()):
        record = encode_command(*encode(command), origin=bytes(ORIGIN_BYTES), ticket=0)
        data = encode_entry([encode_batch(STATE_TOPIC, 0, [record]).data], shared=True)
        entries.append(LogEntry(last_index + number + 1, last_term + FORCED_TERMS * (2 + number) // 4, COMMAND, data))
    return [*entries, LogEntry(last_index + len(entries) + 1, last_term + FORCED_TERMS, CONFIGURATION, encode_configuration(configuration))]


def forced_state(before: HardState, last_term: int, me: str, configuration: Configuration) -> HardState:
    """Return the new term and vote of the server `me`.

    A sole voter has voted for itself, so that it leads at once (`Node.decides_alone`).
    """
    alone = [server.id for server in configuration.voters()] == [me]
    return HardState(max(before.term + 1, last_term + 2 * FORCED_TERMS), me if alone else "")
