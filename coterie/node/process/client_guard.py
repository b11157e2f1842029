"""Decides what a client on another machine may ask.

The roles are those of the management API. The actors check the public messages themselves, but trust the library's internal ones. So this
module checks those: a wrong field could crash an actor, and an unknown command would stop the shared state of every node.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import attrs
from opentelemetry.trace import SpanContext

from coterie.actors import messages
from coterie.actors.errors import AccessDenied, CoterieError, HandlerFailed, InvalidRequest, Overloaded, VersionMismatch
from coterie.actors.handler_messages import CommandSupport, Deliver, Delivered, GetTurn
from coterie.actors.management.access import describe_caller, shown_error, shown_status
from coterie.actors.messages.requests import shown_name
from coterie.actors.replication.publish_run import PublishRun
from coterie.actors.runtime import LightFuture
from coterie.actors.tracing import Traced
from coterie.mesh.broadcasts import messages as live
from coterie.mesh.cache.messages import CacheChange, CacheRead
from coterie.node.ipc.messages import Attach, ClientHello, CloseWatch, OfferHandler, OpenWatch, StartTracing
from coterie.node.ipc.telemetry import Losses
from coterie.node.operations.private_names import check_broadcast, check_map
from coterie.node.process.client_input import Forbidden
from coterie.node.process.client_roles import COMMANDS, REQUESTS, needed_role
from coterie.proto.client_names import client_node
from coterie.proto.command import UnknownCommand
from coterie.proto.errors import WireError, brief
from coterie.proto.packing import unpack
from coterie.proto.record_batch import MAX_NAME
from coterie.state import codec, commands
from coterie.state.messages import (
    MAX_BATCH,
    STATE_COMMANDS,
    FetchMessages,
    StateBatch,
    StateCommand,
    StateRead,
    WatchMap,
    WatchOwned,
    check_size,
)
from coterie.transport.certificate_ids import certified_role
from coterie.transport.quota import Quota
from coterie.transport.tokens import Role, Tokens

MAX_OPEN: Final = 65_536  # One client may have this many unanswered requests, not counting publishes, which the publisher limits.
MAX_OPEN_CONTROL: Final = 4096  # One client may have this many requests waiting in the inbox of the supervisor or of the port.
MAX_WATCHES: Final = 4096  # One client may have this many watches of maps.
MAX_OWN_WATCHES: Final = 1024  # The library may open this many watches for itself: of locks, jobs, tasks and the age of views.
MAX_HANDLERS: Final = 4096
MAX_REASONS: Final = 64  # All clients together may report this many reasons for lost publishes, since each is a label of a metric.
MAX_QUERY: Final = 1 << 18  # A query has at most this many bytes.
MAX_TICKET: Final = 16  # A ticket has at most this many bytes.
MAX_TEXT: Final = 1 << 16  # A name or a pattern in an internal message has at most this many characters.

_FOR_PORT: Final = frozenset(
    {ClientHello, Attach, OfferHandler, OpenWatch, CloseWatch, Losses, StartTracing, live.Listen, live.StopListening}
)
_FREQUENT: Final = frozenset(
    {
        messages.Publish,
        messages.PublishMany,
        messages.Apply,
        messages.Write,
        messages.Read,
        StateRead,
        CacheRead,
        CacheChange,
        *STATE_COMMANDS,
    }
    | {OpenWatch, CloseWatch}  # A client that moves to this node opens all its watches at once.
    | live.LIVE_REQUESTS
)
CLASSES: Final = frozenset(
    {*REQUESTS, Traced, WatchMap, WatchOwned, messages.RegisterHandler, messages.Retention, CommandSupport, Delivered}
)


def _text(value: object) -> bool:
    return value.__class__ is str and len(value) <= MAX_TEXT


def _name(value: object) -> bool:
    return value.__class__ is str and value.isprintable() and 0 < len(value.encode()) <= MAX_NAME


def _names(value: object) -> bool:
    return value.__class__ is tuple and len(value) <= live.NAMES_AT_ONCE and all(map(_name, value))


def _ticket(value: object) -> bool:
    return value.__class__ is bytes and len(value) <= MAX_TICKET


def _number(value: Any) -> bool:
    return value.__class__ is int and 0 <= value < 1 << 63


def _flag(value: object) -> bool:
    return value.__class__ is bool


def _time(value: Any) -> bool:
    return value.__class__ in (int, float) and math.isfinite(value) and 0 <= value < 1 << 40


def _counts(value: Any) -> bool:
    return value.__class__ is dict and all(_text(name) and _number(count) for name, count in value.items())


def _optional(check: Callable[[Any], bool]) -> Callable[[Any], bool]:
    return lambda value: value is None or check(value)


def _one_of(*classes: type) -> Callable[[Any], bool]:
    return lambda value: value.__class__ in classes


# This table maps each internal class to its fields, and each field to a function that checks its value.
_FIELDS: Final[dict[type, dict[str, Callable[[Any], bool]]]] = {
    **{
        kind: {"after": _number, "again": _flag, "moves": _flag, "op": _text, "data": _one_of(bytes), "awaits": _ticket}
        for kind in STATE_COMMANDS
    },
    StateRead: {"op": _text, "data": lambda data: data.__class__ is bytes and len(data) <= MAX_QUERY},
    OpenWatch: {"number": _number, "request": _one_of(WatchMap, WatchOwned)},
    FetchMessages: {"actor": _text, "topics": _text, "after": _number, "revision": _number},
    CloseWatch: {"number": _number},
    WatchMap: {"map": _text, "sliced": _flag, "after": _optional(_number), "group": _text},
    WatchOwned: {"process": _text, "kind": lambda kind: kind in ("", "lock", "job", "task"), "reopens": _flag},
    OfferHandler: {"number": _number, "handler": _one_of(messages.RegisterHandler), "support": _optional(_one_of(CommandSupport))},
    messages.RegisterHandler: {
        "name": _optional(_text),
        "topics": _optional(_text),
        "seen": _optional(_counts),
        "since": _optional(_time),
        "function": _optional(_text),
        "keeps_order": _flag,
        "holds": _flag,
    },
    messages.SetRetention: {"retention": _one_of(messages.Retention)},
    Losses: {"publishes": _counts, "events": _number},
    live.Broadcast: {"name": _name, "data": _one_of(bytes), "sender": _name, "number": _number},
    live.SendToOne: {"name": _name, "data": _one_of(bytes), "capacity": _number, "ttl": _time},
    live.DiscardKept: {"prefix": _name},
    live.Listen: {"names": _names, "again": _flag},
    live.StopListening: {"name": _optional(_name)},
    live.LiveDropped: {"count": lambda count: _number(count) and count < 1 << 32},
}


def _check_fields(message: Any) -> None:
    for field, valid in _FIELDS.get(message.__class__, {}).items():
        if not valid(value := getattr(message, field)):
            raise InvalidRequest(
                f"{type(message).__name__}.{field}={brief(value)} is not valid; see the protocol in docs/internals/formats.md"
            )
        if value.__class__ in _FIELDS:
            _check_fields(value)


def _check_commands(message: StateCommand, process: str) -> None:
    """Raise an error unless nodes can apply the commands and `process` may send them."""
    check_size(message, len(message.data))
    try:
        batch = unpack(message.data, "batch", MAX_BATCH) if isinstance(message, StateBatch) else [(message.op, message.data)]
        if batch.__class__ is not list or not batch:
            raise ValueError("a batch is a list of commands")
        for op, data in batch:
            if op in commands.OPS and op not in COMMANDS:
                raise AccessDenied(f"only nodes may send the command {op}")
            unpack(data, brief(op), MAX_QUERY)  # `unpack` checks the data within limits, which `decode` doesn't.
            command: Any = codec.decode(op, data)
            if hasattr(command, "process") and (command.node, command.process) != (client_node(process), process):
                raise AccessDenied(f"{op}: a client may act only for itself, not for {brief(command.process)}")
    except CoterieError:
        raise
    except UnknownCommand as error:
        raise VersionMismatch(f"{str(error)[:200]}; upgrade the nodes before their clients") from None
    except (WireError, ValueError, TypeError) as error:
        raise InvalidRequest(f"these are no commands of the shared state: {error}") from None


def _arguments(query: StateRead) -> list[object]:
    try:
        arguments = unpack(query.data, query.op[:80])
    except WireError as error:
        raise InvalidRequest(f"the data of the query is not valid: {error}") from None
    return list(arguments) if isinstance(arguments, Iterable) else []  # The node unpacks any iterable, not only a list.


def _check_names(request: object, role: Role) -> None:
    """Raise AccessDenied if a request names a private broadcast or map."""
    if isinstance(request, live.Listen):
        for name in request.names:
            check_broadcast(name, role)
    elif isinstance(request, OpenWatch) and isinstance(request.request, WatchMap):
        check_map(request.request.map, role)
    elif isinstance(request, StateRead) and request.op in ("get", "items", "keys"):
        arguments = _arguments(request)
        if arguments and isinstance(arguments[0], str):
            check_map(arguments[0], role)


class Guard:
    """The permissions and limits of one client. Only its reader calls `admit`.

    Args:
        tokens: The valid tokens. If None, only the role in its certificate limits the client.
        reasons: The reasons for lost publishes that the port's clients have reported.
        complain: Counts and logs a refusal, given its reason and details.
        certificate: The client's verified certificate in DER.

    Attributes:
        role: PROBE until the client has shown a valid token.
    """

    def __init__(
        self, peer: str, tokens: Tokens | None, reasons: set[str], complain: Callable[[str, str], object], certificate: bytes = b""
    ) -> None:
        self._peer, self._tokens, self._reasons, self._complain = peer, tokens, reasons, complain
        self._certified = certified_role(certificate)
        self.role, self._token, self._process, self._greeted = Role.PROBE, "", "", False
        self._open, self._control = Quota(MAX_OPEN, 0), Quota(MAX_OPEN_CONTROL, 0)
        self._watches: set[int] = set()
        self._own_watches: set[int] = set()
        self._handlers: set[str] = set()

    @property
    def revoked(self) -> bool:
        """Whether the client's token has lost or changed its role."""
        return self._tokens is not None and self.role is not Role.PROBE and self._tokens.role_of(self._token) is not self.role

    def admit(self, message: Any, reply: LightFuture) -> tuple[Any, LightFuture]:
        """Return the request to carry out, and the future for its answer.

        Raises:
            AccessDenied, InvalidRequest, Overloaded, PayloadTooLarge, VersionMismatch: The request is refused.
        """
        traced = message.__class__ is Traced
        request = message.message if traced else message
        kind = request.__class__
        if (kind is messages.Publish or kind is PublishRun) and not traced and self.role >= Role.OPERATE:
            return message, reply
        if kind not in REQUESTS or (traced and (kind in _FOR_PORT or message.context.__class__ is not SpanContext)):
            name = request.name if kind is Forbidden else kind.__name__
            raise InvalidRequest(f"a client can't send {name}; send it from a process on the node's machine")
        _check_fields(request)
        if kind is ClientHello:
            self._greet(request)
        self._check_role(request)
        quota = self._open if kind in _FREQUENT else self._control
        if not quota.take(0):
            self._complain("requests above the limit", f"a client may have {quota.most:,} such requests open")
            raise Overloaded(f"{shown_name(request)} was not carried out: {quota.most:,} requests of this client are open; wait for them")
        reply.on_done(partial(quota.release, 0))
        request = self._checked(request)
        if self.role < Role.OPERATE:
            shown, reply = reply, LightFuture()
            reply.on_done(partial(self._show, reply, shown))
        return Traced(request, message.context) if traced else request, reply

    def _greet(self, hello: ClientHello) -> None:
        if self._greeted:
            raise InvalidRequest("send ClientHello only once on each connection")
        self._greeted, self._process = True, hello.process  # The port checks the process's name.
        self._token = hello.token if hello.token.__class__ is str and hello.token.isascii() else ""
        of_certificate = Role.ADMIN if self._certified is None else self._certified
        role = of_certificate if self._tokens is None else self._tokens.role_of(self._token)
        if role is None:
            self._complain("clients without a valid token", "give it a token that auth_file contains")
            wrong = "this token is not in the auth_file of the node" if self._token else "the node needs a token"
            raise AccessDenied(f"{wrong}: set COTERIE_TOKEN_FILE to a file from `coterie token`")
        self.role = role

    def _check_role(self, request: Any) -> None:
        needed = needed_role(request, self.role)
        if self.role < needed:
            role, wanted = self.role.name.lower(), needed.name.lower()
            self._complain("requests above the client's role", f"it has {role}, and {shown_name(request)} needs {wanted}")
            proof = "a certificate from `coterie tls export`" if self._tokens is None and self._certified is not None else "a token"
            raise AccessDenied(f"the role {role} does not allow this request: give this client {proof} with the role {wanted}")
        if self.role < Role.OPERATE:
            try:
                _check_names(request, self.role)
            except AccessDenied as error:
                self._complain("requests above the client's role", str(error))
                raise

    def _checked(self, request: Any) -> Any:
        kind = request.__class__
        if kind in STATE_COMMANDS:
            _check_commands(request, self._process)
        elif kind is StateRead:
            _arguments(request)
        elif kind is OpenWatch:
            if request.number in self._watches or request.number in self._own_watches:
                raise InvalidRequest(f"this client has a watch with the number {request.number} already")
            if request.request.__class__ is WatchMap and request.request.map:
                _add(self._watches, request.number, MAX_WATCHES, "views and watches")
            else:
                _add(self._own_watches, request.number, MAX_OWN_WATCHES, "watches of locks, jobs and tasks")
        elif kind is CloseWatch:
            self._watches.discard(request.number)
            self._own_watches.discard(request.number)
        elif kind is OfferHandler and request.support is None:
            self._handlers.discard(request.handler.name)
        elif kind is OfferHandler:
            _add(self._handlers, request.handler.name, MAX_HANDLERS, "functions")
        elif kind is Losses:
            return Losses({self._reason(reason): count for reason, count in request.publishes.items()}, request.events)
        elif hasattr(request, "by"):  # The log names who has changed the quorum, so a client must not choose that name.
            return attrs.evolve(
                request, by=f"the client at {describe_caller(self._peer, Role.NODE if self._tokens is None else self.role)}"
            )
        return request

    def _reason(self, reason: str) -> str:
        if len(self._reasons) < MAX_REASONS and re.fullmatch(r"[ -~]{1,64}", reason):
            self._reasons.add(reason)
        return reason if reason in self._reasons else "other"

    def _show(self, answer: LightFuture, reply: LightFuture) -> None:
        """Pass on an answer without the texts of exceptions, which may quote data."""
        if (error := answer.error) is not None:
            reply.fail(shown_error(error, self.role) if isinstance(error, CoterieError) else error)
        else:
            value = answer.get()
            reply.set(shown_status(value, self.role) if isinstance(value, messages.ClusterStatus) else value)


def _add(items: set[Any], item: object, most: int, what: str) -> None:
    if item not in items and len(items) >= most:
        raise Overloaded(f"this client has {most:,} {what}, which is the limit; close some, or use several processes")
    items.add(item)


def checked_answer(call: object, answer: LightFuture) -> LightFuture:
    """Return a future that passes a handler's answer to `answer` if it is valid."""
    given = LightFuture()

    def pass_on() -> None:
        if given.error is not None:
            answer.fail(given.error)
        elif _answers(call, value := given.get()):
            answer.set(value)
        else:
            answer.fail(HandlerFailed(f"the client's answer to {type(call).__name__} is not valid"))

    given.on_done(pass_on)
    return given


def _answers(call: object, value: Any) -> bool:
    if not isinstance(call, Deliver):
        return _number(value) or not isinstance(call, GetTurn)
    if value.__class__ is not Delivered or not _number(value.count):
        return False
    sent = len(call.records) + sum(len(records) for records, _, _ in call.later)
    return bool(value.count <= sent if value.error is None else value.count < sent and isinstance(value.error, Exception))
