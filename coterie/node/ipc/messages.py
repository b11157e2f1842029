"""The messages between a node and its service, besides the public ones."""

from __future__ import annotations

from typing import Any

import attrs

from coterie.actors.handler_messages import CommandSupport
from coterie.actors.messages import RegisterHandler, Request
from coterie.state.messages import WatchMap, WatchOwned


@attrs.define(eq=False)
class Hello:
    """The first message of a process.

    Returns Welcome, after events for the current leader and members. Raises ConfigError, VersionMismatch.

    Attributes:
        settings: The fields of its `Config` that concern the node.
        log_level: The lowest level of the log records that it wants.
        process: Its name as an owner of locks and runs.
        falls_back: It starts a node with `Welcome.settings` if none starts with its own. Only a node of the oldest supported release reads it.
        failure: Why it had to fall back for this node, or "".
        guest: The node never restarts for its settings or its version.
        reloader: The id of a process that replaces this one, such as a server's master, or 0. The node stays as long as that process.
        unit: The result of `attendance.own_unit`. "": that of the node.
        child: It runs the functions of another process, and ends with that one.
        project: The folder of its project, which the node marks as running with `hosts`, or empty.
    """

    version: str
    pid: int
    settings: dict[str, Any] = attrs.field(repr=False)  # The settings stay out of `repr`, because they include the secret and the keys.
    log_level: int
    process: str = ""
    falls_back: bool = True
    failure: str = ""
    guest: bool = False
    reloader: int = 0
    unit: str = ""
    child: bool = False
    project: bytes = b""


@attrs.define(eq=False)
class Welcome:
    """The node accepts a process.

    Attributes:
        addresses: The addresses that other nodes dial, by purpose.
        persistent: The node runs without processes too, and something else starts it.
        differing: Names of settings that differ from those of the node.
        settings: The settings of the node, if some differ.
        problem: Why no node can start with the settings of the process, or "".
        mirror_reader: The number under which the process counts its hits in the cache's mirror. None: it gets no mirror.
        lacks: The protections that the node lacks, if it is a standalone node. See `config.protections`.
        has_cache, has_classes, has_short_state: Always true. Only a process of the oldest supported release reads them.
    """

    version: str
    addresses: dict[str, str]
    persistent: bool
    differing: tuple[str, ...] = ()
    settings: dict[str, Any] | None = attrs.field(default=None, repr=False)
    problem: str = ""
    mirror_reader: int | None = None
    lacks: tuple[str, ...] = ()
    has_cache: bool = True
    has_classes: bool = True
    has_short_state: bool = True


@attrs.define(eq=False)
class OpenMirror:
    """Asks for the cache's mirror, on a connection of its own. See `mirror_access`."""

    layout: int
    clock_offsets: str


@attrs.define(eq=False)
class OfferHandler:
    """A process has a handler that the node may call.

    Returns True once it is registered, or waits behind those of other processes.

    Attributes:
        number: Chosen by the process.
        handler: Its registration, without `ref`.
        support: None if the handler has ended.
    """

    number: int
    handler: RegisterHandler
    support: CommandSupport | None


@attrs.define(eq=False)
class CallHandler:
    """The node sends `message` to the handler `number` of the process.

    Attributes:
        check: The number for `ConfirmLeadership`, or 0 for none.
    """

    number: int
    message: Any
    check: int = 0


@attrs.define(eq=False)
class ConfirmLeadership:
    """Ask whether the node still leads, for a write that the handler is about to run.

    Returns the term. Raises NotLeader.
    """

    check: int


@attrs.define(eq=False)
class OpenWatch:
    """A process watches the shared state.

    Returns True.

    Attributes:
        number: Chosen by the process.
        request: Without `ref`.
    """

    number: int
    request: WatchMap | WatchOwned


@attrs.define(eq=False)
class CloseWatch:
    """A process no longer needs a watch.

    Returns True.
    """

    number: int


@attrs.define(eq=False)
class CallWatch:
    """The node sends changes for the watch `number` of the process."""

    number: int
    message: Any


@attrs.define(eq=False)
class StartTracing:
    """The process has a tracer provider, and wants the node's spans."""


@attrs.define(eq=False)
class Restart(Request[bool]):
    """End the node, so that the processes that use it start it again.

    Raises InvalidRequest if something else started it.
    """


@attrs.define(eq=False)
class Replacement:
    """The answer to `Replace`.

    Attributes:
        restarts: Whether the node restarts by itself to get its copy.
        overruled: With `keep`, the replicas that are now odd.
    """

    node: str
    restarts: bool = False
    overruled: tuple[str, ...] = ()


@attrs.define(eq=False)
class Replace(Request[Replacement]):
    """Replace the node's files with a copy from the other replicas.

    With `keep`, make its state the right one instead. Raises InvalidRequest if that isn't safe.
    """

    keep: bool = False


@attrs.define(eq=False)
class Leaving:
    """The node is stopping, so processes keep new requests for the next node.

    Returns None when all earlier requests are answered.

    Attributes:
        requested: An operator has asked for a restart.
    """

    requested: bool = False


@attrs.define(eq=False)
class GetAccess(Request["Access"]):
    """Ask how the command can call the node's management API. Returns Access."""


@attrs.define(eq=False)
class Access:
    """The addresses and the credentials of a node, for a process of the same user.

    Attributes:
        security: Its id, its secret and its settings for TLS, by their names in `Config`. One host adds its `token`.
    """

    addresses: dict[str, str]
    security: dict[str, Any] = attrs.field(repr=False)


@attrs.define(eq=False)
class Detach:
    """The process stops using the node, which closes the connection.

    If it was the last one, the node ends first.
    """


@attrs.define(eq=False)
class Ending(Request[bool]):
    """A process is about to exit. It sends this on a new connection, without `Hello`.

    Returns whether the node stops. The process then waits until the connection closes.

    Attributes:
        pid, unit: As in `Hello`.
        master: The id of its server's master, or 0.
        master_stops: That master replaces no worker.
        ends_container: The end of the master, or else of the process, kills all others of the unit.
    """

    pid: int
    unit: str
    master: int = 0
    master_stops: bool = False
    ends_container: bool = False


# -- clients on other machines ----------------------------------------------------------------------------------------------------


@attrs.define(eq=False)
class ClientHello:
    """The first message of a client.

    Returns ClientWelcome, once the node has all changes of the shared state that were committed before. Raises AccessDenied, NoQuorum, VersionMismatch.

    Attributes:
        protocol: The version of the protocol.
        version: The version of coterie.
        process: The client's name as an owner of items. See `ownership.is_client`.
        token: Gives the client its role, if the node has an `auth_file`.
        data_dir: The directory that the node must have, if the client is another user of its host.
    """

    protocol: int
    version: str
    process: str
    token: str = attrs.field(default="", repr=False)
    data_dir: str = ""


@attrs.define(eq=False)
class ClientWelcome:
    """The node accepts a client.

    Attributes:
        history: Changes when the cluster is restored or replaced. Revisions and sequence numbers are comparable only within one history.
        index: The index of a command of the shared state that is applied.
        time: The node's clock, in seconds since the epoch.
        lacks, has_classes: As in `Welcome`.
    """

    protocol: int
    version: str
    node: str
    addresses: dict[str, str]
    history: str
    index: int
    time: float
    lacks: tuple[str, ...] = ()
    has_classes: bool = True


@attrs.define(eq=False)
class Attach:
    """The client has chosen this node, and wants events, heartbeats and renewals."""


@attrs.define(eq=False)
class Heartbeat:
    """The node is alive. The heartbeat of a client is an empty frame.

    Attributes:
        serving: Whether the node hears the client, has contact with a quorum, and can store.
        index: As in `ClientWelcome`.
    """

    serving: bool
    index: int
