"""The HTTP paths for maps, locks, tasks, jobs, the cache and durable actors.

The node passes `feature_paths` to the management server, which knows only the paths of the cluster itself.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from functools import partial
from typing import Final

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from coterie.actors.errors import InvalidRequest
from coterie.actors.management.access import role_of
from coterie.actors.management.http_app import HEADROOM, BodyLimit, Endpoints, HttpPath, json_response
from coterie.actors.management.http_streams import EventFeed
from coterie.actors.management.requests import Operation, refusal_document
from coterie.actors.management.service import ClusterService
from coterie.actors.messages.requests import Operate
from coterie.node.operations import actor_routes, key_import, record_routes
from coterie.node.operations.audit import log_act
from coterie.node.operations.cache_api import CACHE_OPERATIONS, remove
from coterie.node.operations.jobs_api import JOB_OPERATIONS
from coterie.node.operations.private_names import check_map, shown_lock
from coterie.node.operations.state_api import (
    READ_LOCKS,
    READ_MAPS,
    STATE_OPERATIONS,
    MapStream,
    changes_lines,
    locks_document,
    map_body,
    maps_document,
    read_map,
)
from coterie.node.operations.tasks_api import TASK_OPERATIONS, read_task, read_tasks, task_document, tasks_document
from coterie.state.commands import MAX_VALUE
from coterie.state.messages import MapChanges, StopWatch, WatchMap
from coterie.transport.http_server import Bodies
from coterie.transport.tokens import Role

# Escapes in JSON take up to three times the bytes of UTF-8.
_VALUE_BODY: Final = 3 * MAX_VALUE + HEADROOM


def feature_paths(endpoints: Endpoints, feed: EventFeed) -> list[HttpPath]:
    """Return the paths of all features."""
    service = endpoints.service
    reads = _Reads(service, feed)
    values = Bodies(_VALUE_BODY)
    states = BodyLimit(values, "the state of an actor may have 1 MiB")
    limits = {
        "map-put": BodyLimit(values, f"a map takes up to {MAX_VALUE} bytes per key"),
        "import-keys": BodyLimit(Bodies(key_import.MAX_BODY), "the lines may have 12 MiB"),
        "signal-message": BodyLimit(values, "the value of a signal may have 64 KiB"),
        "replace-actor": states,
        "replace-key": states,
    }
    audit = partial(log_act, service.node_id)
    changes = STATE_OPERATIONS | TASK_OPERATIONS | JOB_OPERATIONS
    changes |= {
        name: Operation(Role.OPERATE, partial(_operate, name), json.loads, refusal_document)
        for name in (*actor_routes.CHANGES, *record_routes.ROUTES)
    }
    return [
        HttpPath("/maps", Role.READ, reads.maps),
        HttpPath("/map", Role.READ, reads.map),
        HttpPath("/map-changes", Role.READ, reads.map_changes),
        HttpPath("/locks", Role.READ, reads.locks),
        HttpPath("/tasks", Role.READ, reads.tasks),
        HttpPath("/task", Role.READ, reads.task),
        *(
            HttpPath(f"/{name}", Role.READ if name in actor_routes.TOTALS else Role.OPERATE, partial(reads.read_actor, name))
            for name in actor_routes.READS
        ),
        *(endpoints.post(name, operation, limits.get(name), audit=audit) for name, operation in changes.items()),
        *(endpoints.post(name, operation, carry_out=partial(remove, service)) for name, operation in CACHE_OPERATIONS.items()),
    ]


class _Reads:
    """Answers the GET requests."""

    def __init__(self, service: ClusterService, feed: EventFeed) -> None:
        self._service = service
        self._feed = feed

    async def maps(self, request: Request) -> Response:
        return json_response(maps_document(await self._service.answer(READ_MAPS)))

    async def map(self, request: Request) -> Response:
        check_map(request.query_params.get("map", ""), role_of(request))
        answer = await self._service.answer(read_map(request.query_params))
        # A thread encodes the body, because a large map takes long.
        return Response(await asyncio.to_thread(map_body, answer), media_type="application/json")

    async def locks(self, request: Request) -> Response:
        document = locks_document(await self._service.answer(READ_LOCKS))
        for lock in document["locks"]:
            lock["lock"] = shown_lock(lock["lock"], lock["token"], role_of(request))
        document["locks"].sort(key=lambda lock: lock["lock"])  # The order must say nothing about hidden keys.
        return json_response(document)

    async def tasks(self, request: Request) -> Response:
        read, limit = read_tasks(request.query_params)
        return json_response(tasks_document(await self._service.answer(read), limit, role_of(request)))

    async def task(self, request: Request) -> Response:
        answer = await self._service.answer(read_task(request.query_params))
        # A thread builds the document, because a task's arguments may have 1 MiB.
        return json_response(await asyncio.to_thread(task_document, answer, role_of(request)))

    async def read_actor(self, route: str, request: Request) -> Response:
        return Response(await self._service.answer(_operate(route, request.query_params)) + b"\n", media_type="application/json")

    async def map_changes(self, request: Request) -> StreamingResponse:
        """Return a map and its changes as a stream. Raises as `EventFeed.answer` does."""
        name = request.query_params.get("map", "")
        if not name:
            raise InvalidRequest("map='': give the name of a map")
        check_map(name, role_of(request))
        changes = MapStream(lambda stream: self._service.request(StopWatch(stream)))

        async def lines(some: MapChanges) -> list[bytes]:
            # A large map takes long to encode, and other requests must not wait.
            return await asyncio.to_thread(lambda: list(changes_lines(some)))

        return self._feed.response(await self._feed.open_stream(WatchMap(name, changes), lambda _: changes), lines)


def _operate(route: str, fields: Mapping[str, object]) -> Operate:
    return Operate(route, json.dumps(dict(fields)).encode())
