"""gRPC's standard services for health checks and server reflection."""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from google.protobuf.descriptor import FileDescriptor

from coterie.actors.management.grpc_api import CLIENT, MANAGEMENT
from coterie.actors.management.subscriptions import REPLICATION
from coterie.proto.errors import WireError
from coterie.proto.grpc_standard import POOL, message
from coterie.proto.untrusted import parse_protobuf
from coterie.transport.grpc_server import CLIENT_STREAMS, MAX_QUESTION, Call, CallRefused, Method
from coterie.transport.tokens import Role

SERVING, NOT_SERVING, SERVICE_UNKNOWN = 1, 2, 3
MAX_WATCHES: Final = CLIENT_STREAMS // 2  # A watch needs no token, so half of the streams stay free for authenticated clients.
PAUSE: Final = 1.0  # The node checks at this interval, in seconds, that the client of an idle watch is still connected.

_NOT_FOUND: Final = 5  # These two constants are values of google.rpc.Code.
_UNIMPLEMENTED: Final = 12

_HealthRequest: Final = message("grpc.health.v1.HealthCheckRequest")
_HealthResponse: Final = message("grpc.health.v1.HealthCheckResponse")


def _decode(kind: Any, body: bytes) -> Any:
    if len(body) > MAX_QUESTION:
        raise CallRefused("INVALID_ARGUMENT", f"the request has {len(body)} bytes, and the limit is {MAX_QUESTION}")
    try:
        return parse_protobuf(kind, body)
    except WireError as error:
        raise CallRefused("INVALID_ARGUMENT", str(error)) from None


# -- health -----------------------------------------------------------------------------------------------------------------------


class HealthBoard:
    """The health of a node's services. Any thread may call the methods.

    | service | SERVING while |
    |---|---|
    | `cluster.v1.Management`, `coterie.v1.Client` | the node is ready (`/readyz`): it knows a leader, has caught up, its disk responds |
    | `cluster.v1.Replication` | the node leads, since only the leader has subscribers |
    | "" (the node as a whole) and all others | the node has not failed |
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._known: frozenset[str] = frozenset(("",))
        self._leader_known = self._leads = self._failed = self._stalled = self._waits = False

    def serves(self, services: Iterable[str]) -> None:
        with self._changed:
            self._known = frozenset(("", *services))
            self._changed.notify_all()

    def topology(self, leader_known: bool, leads: bool) -> None:
        with self._changed:
            self._leader_known, self._leads = leader_known, leads
            self._changed.notify_all()

    def failed(self) -> None:
        """Record that the node has failed and must be restarted."""
        with self._changed:
            self._failed = True
            self._changed.notify_all()

    def stalled(self, stalled: bool) -> None:
        """Set whether the disk with the Raft log has stopped responding."""
        with self._changed:
            self._stalled = stalled
            self._changed.notify_all()

    def waits(self, waits: bool) -> None:
        """Set whether the node is behind.

        It is behind while it catches up after its start, or waits for state that its leader cannot send.
        """
        with self._changed:
            self._waits = waits
            self._changed.notify_all()

    def status(self, service: str) -> int:
        if service not in self._known:
            return SERVICE_UNKNOWN
        healthy = not self._failed
        if service in (MANAGEMENT, CLIENT):
            healthy = healthy and self._leader_known and not self._stalled and not self._waits
        elif service == REPLICATION:
            healthy = healthy and self._leads and not self._stalled
        return SERVING if healthy else NOT_SERVING

    def wait_for_change(self, service: str, last: int, timeout: float) -> int:
        """Wait until the status of `service` differs from `last`.

        Returns the status, after at most `timeout` seconds.
        """
        with self._changed:
            self._changed.wait_for(lambda: self.status(service) != last, timeout)
            return self.status(service)


def health_service(board: HealthBoard) -> Mapping[str, Method]:
    """Return the methods of `grpc.health.v1.Health`."""
    watches = threading.BoundedSemaphore(MAX_WATCHES)

    def check(body: bytes, call: Call) -> bytes:
        service = _decode(_HealthRequest, body).service
        status = board.status(service)
        if status == SERVICE_UNKNOWN:
            raise CallRefused("NOT_FOUND", f"this node has no service {service!r}")
        return bytes(_HealthResponse(status=status).SerializeToString())

    def watch(body: bytes, call: Call) -> Iterator[bytes]:
        service = _decode(_HealthRequest, body).service
        if not watches.acquire(blocking=False):
            raise CallRefused("RESOURCE_EXHAUSTED", f"{MAX_WATCHES} health watches are open, which is the limit; retry later")
        last = -1
        try:
            while not call.over:
                status = board.wait_for_change(service, last, PAUSE)
                if status != last:
                    last = status
                    yield _HealthResponse(status=status).SerializeToString()
        finally:
            watches.release()

    return {"Check": Method("control", check, role=Role.PROBE), "Watch": Method("server_stream", watch, role=Role.PROBE)}


# -- reflection -------------------------------------------------------------------------------------------------------------------


def reflection_service(name: str, services: Iterable[str]) -> Mapping[str, Method]:
    """Return the methods of a server reflection service.

    Args:
        name: The full name of the reflection service, including its version.
        services: The names that the reflection service lists.
    """
    package = name.rpartition(".")[0]
    request_class, response_class = message(f"{package}.ServerReflectionRequest"), message(f"{package}.ServerReflectionResponse")
    listed = sorted(services)

    def info(requests: Iterator[bytes], call: Call) -> Iterator[bytes]:
        for body in requests:
            request = _decode(request_class, body)
            response = response_class(valid_host=request.host, original_request=request)
            _reflect(request, response, listed)
            yield response.SerializeToString()

    return {"ServerReflectionInfo": Method("bidi", info, role=Role.READ)}


def _reflect(request: Any, response: Any, services: list[str]) -> None:
    """Fill in the response to a reflection request.

    If there is no answer, sets `error_response`, and the stream stays open.
    """
    # A reflection server must also send the descriptors of imported files, but our files import nothing.
    files = response.file_descriptor_response.file_descriptor_proto
    try:
        match request.WhichOneof("message_request"):
            case "list_services":
                for service in services:
                    response.list_services_response.service.add(name=service)
            case "file_by_filename":
                files.append(POOL.FindFileByName(request.file_by_filename).serialized_pb)
            case "file_containing_symbol":
                files.append(_file_containing(request.file_containing_symbol).serialized_pb)
            case "all_extension_numbers_of_type":  # Messages of proto3 have no extensions, so this case only checks that the type exists.
                POOL.FindMessageTypeByName(request.all_extension_numbers_of_type)
                response.all_extension_numbers_response.base_type_name = request.all_extension_numbers_of_type
            case "file_containing_extension":
                raise KeyError("the messages of this node have no extensions")
            case _:
                response.error_response.error_code = _UNIMPLEMENTED
                response.error_response.error_message = "this node doesn't know this kind of reflection request"
    except KeyError as error:
        response.error_response.error_code = _NOT_FOUND
        response.error_response.error_message = str(error.args[0] if error.args else error)


def _file_containing(symbol: str) -> FileDescriptor:
    """Return the file that defines a symbol.

    Also finds methods, which the pool itself does not find. Raises KeyError.
    """
    try:
        return POOL.FindFileContainingSymbol(symbol)
    except KeyError:
        service, _, method = symbol.rpartition(".")
        if service and method in POOL.FindServiceByName(service).methods_by_name:
            return POOL.FindFileContainingSymbol(service)
        raise
