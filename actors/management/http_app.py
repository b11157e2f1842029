"""The management API over HTTP: paths, methods and status codes.

`requests` defines the JSON documents. All answers are JSON, except those of `/`, `/healthz`, `/livez`, `/readyz`, `/metrics` and `/backup`.
Each kind of error has a status code. The exception is a join, leave or similar change on a node that does not lead. It gets a 200, because
go-cluster's clients read `leader` only from a 200.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Collection, Mapping
from functools import partial
from typing import Any, Final

import attrs
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response, StreamingResponse
from starlette.routing import Route

from coterie.actors.errors import InvalidRequest, NotLeader, Overloaded, PayloadTooLarge
from coterie.actors.management import actor_routes, key_import
from coterie.actors.management.access import Access, NoToken, describe_caller, role_of, shown_error, shown_status
from coterie.actors.management.audit import log_act
from coterie.actors.management.cache_api import CACHE_OPERATIONS, CacheRemoval, remove
from coterie.actors.management.failures import http_status, to_coterie_error
from coterie.actors.management.http_streams import Backups, EventFeed, RecordFeed
from coterie.actors.management.jobs_api import JOB_OPERATIONS
from coterie.actors.management.messages import TakeBackup
from coterie.actors.management.private_names import check_map, shown_lock
from coterie.actors.management.requests import (
    GO_OPERATIONS,
    OPERATIONS,
    Operation,
    letters_document,
    optional,
    parse_allow_stale,
    parse_letters,
    parse_object,
    raft_document,
    refusal_document,
    status_json,
)
from coterie.actors.management.service import ClusterService, result_of
from coterie.actors.management.spans import Endpoint, keep_trace, traced_endpoint
from coterie.actors.management.state_api import (
    READ_LOCKS,
    READ_MAPS,
    STATE_OPERATIONS,
    locks_document,
    map_body,
    maps_document,
    read_map,
)
from coterie.actors.management.status_page import status_page
from coterie.actors.management.subscriptions import ReplicationPorts
from coterie.actors.management.tasks_api import TASK_OPERATIONS, read_task, read_tasks, task_document, tasks_document
from coterie.actors.management.web_pages import RefuseWebPages
from coterie.actors.messages import NO_LEADER, Join, Leave, Requeue, Status, TransferLeadership
from coterie.actors.messages.requests import Operate
from coterie.actors.raft.messages import GetRaftReport
from coterie.actors.runtime.durations import seconds
from coterie.actors.state.commands import MAX_VALUE
from coterie.proto.untrusted import dump_json
from coterie.transport.http_server import Bodies, BodiesFull, BodyTooLarge, BodyTooSlow
from coterie.transport.tokens import Role

METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
READY_TIMEOUT: Final = 2.0
MAX_TIMEOUT: Final = 600.0  # seconds that a client may let its request occupy the node
HEADROOM: Final = 64 << 10  # bytes that a request may have in addition to its payload


def http_app(
    service: ClusterService,
    feed: EventFeed | None = None,
    hosts: Collection[str] = (),
    access: Access | None = None,
    records: RecordFeed | None = None,
) -> Starlette:
    """Return the ASGI application of a node.

    Args:
        feed: Serves GET /events. The caller must close the feed before it stops the server.
        hosts: Host names that clients may use for this node over plain HTTP. IP addresses and names without a dot are always allowed.
        access: Checks the roles of callers. If None, every caller may call everything.
        records: Serves GET /records.
    """
    endpoints, feed, access = Endpoints(service), feed or EventFeed(service), access or Access()
    records = records or RecordFeed(service.node_id, ReplicationPorts().tail)

    def route(path: str, role: Role, endpoint: Endpoint, method: str = "GET") -> Route:
        return Route(path, _guarded(access, role, endpoint), methods=[method])

    operations = OPERATIONS | STATE_OPERATIONS | TASK_OPERATIONS | JOB_OPERATIONS | CACHE_OPERATIONS
    operations |= {name: Operation(Role.OPERATE, partial(_operate, name), json.loads, refusal_document) for name in actor_routes.CHANGES}
    routes = [
        route("/", Role.PROBE, endpoints.page),
        route("/status", Role.READ, endpoints.status),
        route("/healthz", Role.PROBE, endpoints.healthy),
        route("/livez", Role.PROBE, endpoints.alive),
        route("/readyz", Role.PROBE, endpoints.ready),
        route("/metrics", Role.READ, endpoints.metrics),
        route("/events", Role.READ, feed.answer),
        route("/records", Role.OPERATE, records.answer),
        route("/dead-letters", Role.OPERATE, endpoints.dead_letters),
        route("/raft", Role.READ, endpoints.raft),
        route("/maps", Role.READ, endpoints.maps),
        route("/map", Role.READ, endpoints.map),
        route("/map-changes", Role.READ, feed.map_changes),
        route("/locks", Role.READ, endpoints.locks),
        route("/tasks", Role.READ, endpoints.tasks),
        route("/task", Role.READ, endpoints.task),
        *(
            route(f"/{name}", Role.READ if name in actor_routes.TOTALS else Role.OPERATE, partial(endpoints.read_actor, name))
            for name in actor_routes.READS
        ),
        route("/backup", Role.ADMIN, endpoints.backup),
        *(
            route(f"/{name}", operation.role, traced_endpoint(service.node_id, f"/{name}", endpoints.post(name, operation)), "POST")
            for name, operation in operations.items()
        ),
    ]
    return Starlette(routes=routes, middleware=[Middleware(RefuseWebPages, hosts=hosts)], exception_handlers={HTTPException: _http_error})


def _guarded(access: Access, role: Role, endpoint: Endpoint) -> Endpoint:
    """Wrap `endpoint` to check the caller's role and turn exceptions into answers."""

    async def serve(request: Request) -> Response:
        request.state.role = Role.PROBE
        try:
            peer = request.client.host if request.client is not None else ""
            if access.owner_only and request.client is not None:
                await asyncio.to_thread(access.check_user, role, peer, request.client.port, request.scope["server"][1])
            request.state.role = access.check(role, request.headers.getlist("authorization"), peer)
            return await endpoint(request)
        except NoToken as error:
            response = _json(refusal_document(error), 401)
            response.headers["www-authenticate"] = "Bearer"
            return response
        except Exception as error:  # noqa: BLE001 - sent to the caller
            ours = shown_error(to_coterie_error(error), role_of(request))
            return _json(refusal_document(ours), http_status(ours))

    return serve


class Endpoints:
    def __init__(self, service: ClusterService) -> None:
        self._service, self._backups = service, Backups(service)
        self._bodies = Bodies((service.max_payload * 4 + 2) // 3 + HEADROOM)
        self._map_bodies = Bodies(3 * MAX_VALUE + HEADROOM)  # escapes in JSON take up to three times the bytes of UTF-8

    async def page(self, request: Request) -> Response:
        """Return the static status page, which fetches its data with the user's token."""
        text, headers = status_page()
        return Response(text, headers=headers)

    async def status(self, request: Request) -> Response:
        status = await self._service.answer(Status())
        return Response(status_json(shown_status(status, role_of(request))), media_type="application/json")

    async def healthy(self, request: Request) -> Response:
        """Answer "ok" as long as the process runs, like go-cluster."""
        return PlainTextResponse("ok")

    async def alive(self, request: Request) -> Response:
        """Answer 503 if the node has failed and must be restarted."""
        condition = self._service.condition()
        failed = condition.state == "failed"
        return PlainTextResponse(condition.reason if failed else "ok", status_code=503 if failed else 200)

    async def ready(self, request: Request) -> Response:
        """Answer 503 while clients should send their requests to another node."""
        condition = self._service.condition()
        if condition.state != "running":
            return PlainTextResponse(condition.reason, status_code=503)
        try:
            status = await result_of(self._service.request(Status(local=True)), READY_TIMEOUT)
            reason = "" if status.leader_id else NO_LEADER
        except Exception as error:  # noqa: BLE001 - after any error, the node is not ready
            reason = str(to_coterie_error(error))
        ok = f"ok, but {condition.reason}" if condition.reason else "ok"
        return PlainTextResponse(reason or ok, status_code=503 if reason else 200)

    async def metrics(self, request: Request) -> Response:
        # We use a thread because many topics make this slow, and other requests must not wait.
        text = await asyncio.to_thread(self._service.metrics)
        return Response(text, headers={"content-type": METRICS_TYPE})

    async def dead_letters(self, request: Request) -> Response:
        return _json(letters_document(await self._service.answer(parse_letters(request.query_params))))

    async def raft(self, request: Request) -> Response:
        return _json(raft_document(await self._service.answer(GetRaftReport())))

    async def maps(self, request: Request) -> Response:
        return _json(maps_document(await self._service.answer(READ_MAPS)))

    async def map(self, request: Request) -> Response:
        check_map(request.query_params.get("map", ""), role_of(request))
        answer = await self._service.answer(read_map(request.query_params))
        return Response(await asyncio.to_thread(map_body, answer), media_type="application/json")  # a large map takes long

    async def locks(self, request: Request) -> Response:
        document = locks_document(await self._service.answer(READ_LOCKS))
        for lock in document["locks"]:
            lock["lock"] = shown_lock(lock["lock"], lock["token"], role_of(request))
        document["locks"].sort(key=lambda lock: lock["lock"])  # the order must say nothing about hidden keys
        return _json(document)

    async def tasks(self, request: Request) -> Response:
        read, limit = read_tasks(request.query_params)
        return _json(tasks_document(await self._service.answer(read), limit, role_of(request)))

    async def task(self, request: Request) -> Response:
        answer = await self._service.answer(read_task(request.query_params))
        return _json(await asyncio.to_thread(task_document, answer, role_of(request)))  # its arguments may have 1 MiB

    async def read_actor(self, route: str, request: Request) -> Response:
        return Response(await self._service.answer(_operate(route, request.query_params)) + b"\n", media_type="application/json")

    async def backup(self, request: Request) -> Response:
        if request.method == "HEAD":  # the caller gets no content, so it must not count as a backup
            return StreamingResponse(iter(()), media_type="application/octet-stream")
        return await self._backups.answer(TakeBackup(allow_stale=parse_allow_stale(request.query_params)))

    async def _carry_out(self, message: Any) -> Any:
        return await (remove(self._service, message) if isinstance(message, CacheRemoval) else self._service.answer(message))

    def post(self, name: str, operation: Operation) -> Endpoint:
        if name == "map-put":
            bodies, limit = self._map_bodies, f"a map takes up to {MAX_VALUE} bytes per key"
        elif name == "import-keys":
            bodies, limit = Bodies(key_import.MAX_BODY), "the lines may have 12 MiB"
        elif name in ("replace-actor", "replace-key"):
            bodies, limit = self._map_bodies, "the state of an actor may have 1 MiB"
        else:
            bodies, limit = self._bodies, f"data may have max_payload={self._service.max_payload} bytes"

        async def serve(request: Request) -> Response:
            message = None
            try:
                # The request may wait a long time for its reply. Keep only the message in memory until then, not the body.
                async with bodies.read(request.receive, request.headers.get("content-length")) as body:
                    message = _with_caller(_message(name, operation, parse_object(body), request), request)
                    message = keep_trace(message, request.headers, self._service.max_payload)
                del body
                answer = operation.answer(await self._carry_out(message))
            except BodyTooLarge as error:
                return _json(operation.refuse(PayloadTooLarge(f"{error}: {limit}")), 413)
            except BodyTooSlow as error:
                return _json(operation.refuse(InvalidRequest(str(error))), 408, close=True)
            except BodiesFull as error:
                return _json(operation.refuse(Overloaded(f"{error}; publish slower")), 429, close=True)
            except Exception as error:  # noqa: BLE001 - sent to the caller
                log_act(self._service.node_id, name, message, _caller(request), {"error": str(error)})  # it may have taken effect
                return _refusal(operation, error, role_of(request))
            log_act(self._service.node_id, name, message, _caller(request), answer)
            return _json(answer)

        return serve


def _operate(route: str, fields: Mapping[str, object]) -> Operate:
    return Operate(route, json.dumps(dict(fields)).encode())


def _refusal(operation: Operation, error: BaseException, role: Role) -> Response:
    """Convert an error to an answer.

    This is a separate function because an error variable in `serve` would keep the request in memory until the next garbage collection.
    """
    ours = shown_error(to_coterie_error(error), role)
    document = operation.refuse(ours)
    return _json(document, 200 if isinstance(ours, NotLeader) and "accepted" in document else http_status(ours))


def _with_caller(message: Any, request: Request) -> Any:
    """Add the caller, for the log, to messages whose receiver logs them."""
    if not isinstance(message, (Join, Leave, TransferLeadership, Operate, Requeue)) or request.client is None:
        return message
    return attrs.evolve(message, by=_caller(request))


def _caller(request: Request) -> str:
    return describe_caller(f"{request.client.host}:{request.client.port}" if request.client else "a client", role_of(request))


def _message(name: str, operation: Operation, document: dict[str, Any], request: Request) -> Any:
    """Convert a body to a message. Our routes also take `timeout` and a query."""
    if name in GO_OPERATIONS:
        return operation.parse(document)
    if request.scope["query_string"]:
        document = {**request.query_params, **document}
    timeout = optional(document, "timeout", seconds)
    if timeout is None:
        return operation.parse(document)
    if not 0 < timeout <= MAX_TIMEOUT:
        raise InvalidRequest(f"timeout={timeout:g}: give more than 0 and at most {MAX_TIMEOUT:g} seconds")
    del document["timeout"]
    return attrs.evolve(operation.parse(document), timeout=timeout)


def _json(document: dict[str, Any], status: int = 200, close: bool = False) -> Response:
    body = dump_json(document) + b"\n"
    return Response(body, status_code=status, media_type="application/json", headers={"connection": "close"} if close else None)


async def _http_error(request: Request, error: Exception) -> Response:
    """Answer a request with an unknown path or method."""
    assert isinstance(error, HTTPException)
    response = _json({"error": f"{request.method} {request.scope['path']}: {error.detail.lower()}"}, error.status_code)
    response.headers.update(error.headers or {})
    return response
