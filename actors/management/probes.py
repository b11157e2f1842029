"""The port `probe_addr`: `/livez` and `/readyz` over plain HTTP.

It needs no certificate and no token, so it tells only yes or no.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from typing import Final

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from coterie.actors.management.http_app import Endpoints
from coterie.actors.management.service import ClusterService
from coterie.actors.management.spans import Endpoint
from coterie.transport.addresses import parse_address
from coterie.transport.errors import BindError
from coterie.transport.http_server import HttpServer

REUSE: Final = 0.2  # An answer serves further callers for this many seconds, so that a flood does not reach the supervisor.


class _Probe:
    """Asks an endpoint of the management API, and passes on its status code."""

    def __init__(self, endpoint: Endpoint, what: str) -> None:
        self._endpoint, self._no = endpoint, f"not {what}; `coterie probe {what}` says why"
        self._asking = asyncio.Lock()
        self._well, self._until = False, -math.inf

    async def answer(self, request: Request) -> Response:
        async with self._asking:
            if time.monotonic() >= self._until:
                self._well = (await self._endpoint(request)).status_code == 200
                self._until = time.monotonic() + REUSE
        return PlainTextResponse("ok") if self._well else PlainTextResponse(self._no, status_code=503)


def serve_probes(service: ClusterService, bind: str, node: str) -> HttpServer:
    """Start the server. Raises BindError, AddressError."""
    endpoints = Endpoints(service)
    app = Starlette(
        routes=[Route("/livez", _Probe(endpoints.alive, "live").answer), Route("/readyz", _Probe(endpoints.ready, "ready").answer)]
    )
    if not (address := parse_address(bind)).host:  # A kubelet calls the pod's address, which may be IPv4 or IPv6.
        with contextlib.suppress(BindError, OSError):  # The kernel may lack IPv6.
            return HttpServer(f"[::]:{address.port}", app, f"{node}/probes", "probe_addr")
    return HttpServer(bind, app, f"{node}/probes", "probe_addr")
