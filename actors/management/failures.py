"""Carries errors between nodes, so that the caller gets the original exception.

A `Failure` message contains the error. It is a field of the reply. If the reply has no such field, it is in the call's trailing metadata.
"""

from __future__ import annotations

from typing import Any, Final

import pykka

from coterie.actors import errors
from coterie.actors.errors import (
    AccessDenied,
    ConfigError,
    CoterieError,
    DeadlineExceeded,
    Indeterminate,
    NotDelivered,
    NotLeader,
    Overloaded,
    Unreachable,
    VersionMismatch,
)
from coterie.proto.generated.node_pb2 import Failure
from coterie.transport.grpc_client import CallResult

TRAILER: Final = "coterie-failure-bin"
KIND: Final = "coterie-kind"  # This metadata key holds the name of the error's class, for clients that don't read protobuf.
TOO_MANY_CALLS: Final = "Concurrent RPC limit exceeded!"  # grpcio's server refuses a call with this text, before the method runs.

# This maps a kind of error to its (HTTP status, gRPC status). All other kinds have 500 and INTERNAL.
_STATUS: Final = {
    "InvalidRequest": (400, "INVALID_ARGUMENT"),
    "AlreadyMember": (400, "ALREADY_EXISTS"),
    "UnknownMember": (400, "NOT_FOUND"),
    "AccessDenied": (403, "PERMISSION_DENIED"),
    "SessionExpired": (409, "FAILED_PRECONDITION"),
    "AlreadyApplied": (409, "FAILED_PRECONDITION"),
    "IdConflict": (409, "ALREADY_EXISTS"),
    "RevisionConflict": (409, "FAILED_PRECONDITION"),
    "PayloadTooLarge": (413, "INVALID_ARGUMENT"),
    "Overloaded": (429, "RESOURCE_EXHAUSTED"),
    "NotLeader": (503, "FAILED_PRECONDITION"),
    "NoQuorum": (503, "UNAVAILABLE"),
    "Unreachable": (503, "UNAVAILABLE"),
    "Indeterminate": (504, "DEADLINE_EXCEEDED"),
    "DeadlineExceeded": (504, "DEADLINE_EXCEEDED"),
    "NotDelivered": (504, "DEADLINE_EXCEEDED"),
    "DiskFull": (507, "RESOURCE_EXHAUSTED"),
}
_KINDS: Final = {kind.__name__: kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, CoterieError)}


def http_status(error: CoterieError) -> int:
    return _STATUS.get(kind_of(error), (500, ""))[0]


def grpc_code(error: CoterieError) -> str:
    """Return the name of a `grpc.StatusCode`."""
    return _STATUS.get(kind_of(error), (0, "INTERNAL"))[1]


def to_coterie_error(error: BaseException) -> CoterieError:
    """Convert an exception to a CoterieError, unless it already is one.

    The error tells the caller whether the request may take effect.
    """
    if isinstance(error, CoterieError):
        return error
    if isinstance(error, pykka.ActorDeadError):  # The actor stopped before it read the message, so nothing was done.
        return Unreachable(f"this node is stopping or has stopped: {error}")
    if isinstance(error, pykka.Timeout):
        return DeadlineExceeded(f"no answer in time: {error}; the request may still take effect")
    return CoterieError(f"{type(error).__name__}: {error}")


def kind_of(error: CoterieError) -> str:
    """Return the name of the error's class, or of its nearest public base class."""
    if isinstance(error, errors.NoQuorumOrOverloaded):  # A reply has only one kind, and all clients retry after NoQuorum.
        return "NoQuorum"
    return next(kind.__name__ for kind in type(error).__mro__ if kind.__module__ == errors.__name__)


def to_failure(error: BaseException) -> Failure:
    ours = to_coterie_error(error)
    failure = Failure(kind=kind_of(ours), text=str(ours), reason=ours.reason)
    if isinstance(ours, NotLeader):
        failure.leader_id, failure.leader_addr = ours.leader_id, ours.leader_addr
    elif isinstance(ours, NotDelivered):
        failure.topic, failure.first_seq, failure.last_seq, failure.index = ours.topic, ours.first_seq, ours.last_seq, ours.index
        failure.missing.extend(ours.missing)
    return failure


def from_failure(failure: Failure) -> CoterieError:
    """Convert a `Failure` back to the exception.

    An unknown kind becomes a CoterieError.
    """
    match failure.kind:
        case "NotLeader":
            return NotLeader(failure.leader_id, failure.leader_addr)
        case "NotDelivered":
            place = failure.topic, failure.first_seq, failure.last_seq, failure.index
            return NotDelivered(failure.text, *place, missing=tuple(failure.missing))
        case "ConfigError":
            return ConfigError("request", "", failure.text)
    return _KINDS.get(failure.kind, CoterieError)(failure.text or failure.kind, reason=failure.reason)


def from_answer(answer: CallResult, address: str, repeatable: bool) -> CoterieError | None:
    """Return the error of a finished call, or None if the call succeeded.

    Args:
        repeatable: Whether the request is safe to repeat. If the answer to such a request is lost, the error is Unreachable. For other
            requests it is Indeterminate, unless the request was never sent.
    """
    trailer: Any = answer.trailing.get(TRAILER)
    if trailer:
        return from_failure(Failure.FromString(trailer))
    if answer.code == "OK":
        return None
    what = f"{address}: {answer.code}: {answer.text}"
    # gRPC uses this code also for an answer that is too large. In that case, the request was carried out.
    if answer.code == "RESOURCE_EXHAUSTED" and (repeatable or answer.text == TOO_MANY_CALLS):
        return Overloaded(what)
    if answer.code in ("UNAUTHENTICATED", "PERMISSION_DENIED"):
        return AccessDenied(f"{address}: {answer.text}")
    if answer.code == "UNIMPLEMENTED":
        return VersionMismatch(f"{what}; that node doesn't know this call; does it run the same version of coterie?")
    if not answer.sent or repeatable:
        return Unreachable(f"{what}; is the node up, and is this the address that it advertises?")
    return Indeterminate(f"{what}; the connection or the answer was lost, and the request may or may not take effect")
