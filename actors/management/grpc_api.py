"""The public gRPC services, `cluster.v1.Management` and `coterie.v1.Client`.

go-cluster has only the first. The second offers all options of our requests.
Most replies of `Management` have a field for the text of an error. All other methods end with a status code instead. In both cases, the
trailing metadata `failures.TRAILER` contains the whole error.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, TypeVar

import attrs
from google.protobuf.message import Message

from coterie.actors.errors import CoterieError, DeadlineExceeded, Indeterminate, InvalidRequest, NotLeader
from coterie.actors.management.access import ON_BEHALF_OF, describe_caller, shown_error, shown_status
from coterie.actors.management.failures import KIND, TRAILER, grpc_code, to_coterie_error, to_failure
from coterie.actors.management.requests import status_json, to_message
from coterie.actors.management.service import ClusterService
from coterie.actors.management.spans import keep_trace
from coterie.actors.messages import Applied, ClusterStatus, Join, Leave, Published, Status
from coterie.actors.runtime import LightFuture
from coterie.proto import cluster_json
from coterie.proto.errors import WireError
from coterie.proto.generated import client_pb2 as client
from coterie.proto.generated import cluster_pb2 as cluster
from coterie.proto.untrusted import parse_protobuf
from coterie.transport.grpc_server import MAX_MESSAGE, Call, CallRefused, Kind, Method
from coterie.transport.tokens import Role

MAX_TEXT: Final = 1000  # An error's text in the metadata has at most this many bytes. Percent-encoding can make it three times as long.
MAX_NAMES: Final = 16  # The metadata of a NotDelivered error lists at most this many members.
FORWARDED: Final = ("coterie-forwarded", "1")  # This metadata marks a request that another node has forwarded.
MANAGEMENT: Final = "cluster.v1.Management"
CLIENT: Final = "coterie.v1.Client"

M = TypeVar("M", bound=Message)


def decode[M: Message](kind: type[M], body: bytes, parse: Callable[[type[M], bytes], M] = parse_protobuf) -> M:
    """Decode a request, by default from protobuf. Raises InvalidRequest."""
    try:
        return parse(kind, body)
    except WireError as error:
        raise InvalidRequest(f"bad request: {error}") from None


class RequestCodec:
    """Decodes a protobuf or JSON request, and encodes its answers in the same format.

    go-cluster's nodes send JSON. We detect the format from the body, because gRPC's core hides the suffix of the content type.
    """

    __slots__ = ("_body", "_json")

    def __init__(self, body: bytes) -> None:
        self._body, self._json = body, cluster_json.is_json(body)

    def decode(self, kind: type[M]) -> M:
        return decode(kind, self._body, cluster_json.read)

    def encode(self, message: Message) -> bytes:
        """Encode an answer. Raises Indeterminate if it is too large for gRPC."""
        return sendable(cluster_json.write(message, self._json))


def sendable(reply: bytes) -> bytes:
    """Return the reply if gRPC can send it.

    An oversized reply raises Indeterminate, because gRPC's own error would hide that the request was carried out.
    """
    if len(reply) > MAX_MESSAGE:
        raise Indeterminate(
            f"the answer has {len(reply)} bytes, and the limit is {MAX_MESSAGE}: the request was carried out, but its answer can't be sent"
        )
    return reply


def is_forwarded(call: Call) -> bool:
    return bool(call.metadata.get(FORWARDED[0]) == FORWARDED[1])


def describe(call: Call) -> str:
    """Return a description of the caller, for the log."""
    return describe_caller(call.peer, call.role, call.certificate, call.metadata.get(ON_BEHALF_OF))


def carry_out(service: ClusterService, message: Any, call: Call) -> Any:
    """Send a message to the cluster and return the reply.

    Blocks the calling thread. Raises the error of the cluster, or DeadlineExceeded.
    """
    remaining = call.remaining()
    return wait_for(service.request(message, forwarded=is_forwarded(call), remaining=remaining), call, service.patience(message, remaining))


def wait_for(future: LightFuture, call: Call, timeout: float) -> Any:
    """Wait for a future and return its result.

    Raises DeadlineExceeded when the call ends, or after `timeout` seconds.
    """
    call.wait(future.on_done, timeout)
    if not future.done:
        raise DeadlineExceeded(f"no answer within {timeout:.3g} s; the request may or may not take effect")
    return future.get(timeout=0)


@contextlib.contextmanager
def refuse_errors() -> Iterator[None]:
    """End the call with a status code if the `with` block raises a CoterieError."""
    try:
        yield
    except CoterieError as error:
        raise _refused(error) from error


def _refused(error: CoterieError) -> CallRefused:
    return CallRefused(grpc_code(error), _cut(str(error)), _trailer(error))


def _trailer(error: CoterieError) -> tuple[tuple[str, str | bytes], ...]:
    failure = to_failure(error)
    failure.text = _cut(failure.text)
    del failure.missing[MAX_NAMES:]
    return (KIND, failure.kind), (TRAILER, failure.SerializeToString())


def _cut(text: str) -> str:
    """Shorten a text to `MAX_TEXT` bytes.

    The text of a handler's exception can have any length, but a client accepts only 8 KiB of metadata.
    """
    raw = text.encode("utf-8", "replace")
    return text if len(raw) <= MAX_TEXT else raw[:MAX_TEXT].decode("utf-8", "ignore") + "…"


def management_services(service: ClusterService) -> Mapping[str, Mapping[str, Method]]:
    """Return the methods of `cluster.v1.Management`, for `GrpcServer`."""

    def status(status: ClusterStatus, call: Call) -> Message:
        return cluster.GetStatusResponse(data=status_json(shown_status(status, call.role)))

    def joined(reply: object, call: Call) -> Message:
        return cluster.JoinResponse(accepted=True)

    def left(reply: object, call: Call) -> Message:
        return cluster.LeaveResponse(accepted=True)

    def written(data: bytes, call: Call) -> Message:
        return cluster.AppWriteResponse(data=data)

    def published(reply: object, call: Call) -> Message:
        return cluster.AppSyncResponse()

    return {
        MANAGEMENT: {
            "GetStatus": _method(service, Role.READ, cluster.GetStatusRequest, status, kind="control"),
            "Join": _method(service, Role.ADMIN, cluster.JoinRequest, joined, cluster.JoinResponse),
            "Leave": _method(service, Role.ADMIN, cluster.LeaveRequest, left, cluster.LeaveResponse),
            "AppWrite": _method(service, Role.OPERATE, cluster.AppWriteRequest, written, cluster.AppWriteResponse),
            "AppSync": _method(service, Role.OPERATE, cluster.AppSyncRequest, published, cluster.AppSyncResponse),
        }
    }


def client_service(service: ClusterService) -> Mapping[str, Mapping[str, Method]]:
    """Return the methods of `coterie.v1.Client`, for `GrpcServer`."""

    def published(reply: Published, call: Call) -> Message:
        return client.PublishReply(topic=reply.topic, seq=reply.seq, index=reply.index)

    def applied(reply: Applied, call: Call) -> Message:
        return client.ApplyReply(index=reply.index, result=reply.result)

    def read(data: bytes, call: Call) -> Message:
        return client.ClientReadReply(data=data)

    return {
        CLIENT: {
            "Publish": _method(service, Role.OPERATE, client.PublishRequest, published),
            "Apply": _method(service, Role.OPERATE, client.ApplyRequest, applied),
            "Read": _method(service, Role.READ, client.ClientReadRequest, read),
        }
    }


def _method(
    service: ClusterService,
    role: Role,
    request: type[Message],
    answer: Callable[[Any, Call], Message],
    error_answer: Callable[..., Message] | None = None,
    kind: Kind = "work",
) -> Method:
    """Return a gRPC method that sends its request to the cluster.

    Args:
        answer: Converts the reply of the cluster to the answer for the caller.
        error_answer: The type of the answer, if it has a field for errors. If None, an error ends the call with a status code.
    """

    def serve(body: bytes, call: Call) -> bytes:
        codec = RequestCodec(body)
        try:
            message = keep_trace(to_message(codec.decode(request)), call.metadata, service.max_payload)
            if isinstance(message, (Join, Leave)):
                message = attrs.evolve(message, by=describe(call))
            elif isinstance(message, Status):
                message = Status(local=is_forwarded(call))
            return codec.encode(answer(carry_out(service, message, call), call))
        except Exception as error:
            ours = shown_error(to_coterie_error(error), call.role)
            if error_answer is None:
                raise _refused(ours) from error
            call.add_trailing(_trailer(ours))
            if isinstance(ours, NotLeader) and error_answer in (cluster.JoinResponse, cluster.LeaveResponse):
                return codec.encode(error_answer(error="not leader", leader=ours.leader_addr))
            return codec.encode(error_answer(error=str(ours)))

    return Method(kind, serve, role=role)
