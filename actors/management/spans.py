"""Creates a span for each HTTP or gRPC request, as a child of the caller's span.

The headers `traceparent` and `tracestate`, or gRPC metadata with the same names, contain the context of the caller's span.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from opentelemetry.trace import SpanKind
from starlette.requests import Request
from starlette.responses import Response

from coterie.actors.messages import Publish
from coterie.actors.tracing import HEADER_RESERVE, TRACING, context_of, headers_of, with_context
from coterie.transport.grpc_server import Call, Method

Endpoint = Callable[[Request], Awaitable[Response]]


def traced_endpoint(node: str, path: str, serve: Endpoint) -> Endpoint:
    """Wrap a POST endpoint to create a span for each request while tracing is on."""

    async def traced(request: Request) -> Response:
        if not TRACING.on:
            return await serve(request)
        attributes = {"http.request.method": "POST", "http.route": path, "url.path": path, "coterie.node": node}
        with TRACING.current(TRACING.start(f"POST {path}", SpanKind.SERVER, _parents(request.headers), attributes)) as span:
            response = await serve(request)
            span.set_attribute("http.response.status_code", response.status_code)
            return response

    return traced


def traced_services(node: str, services: Mapping[str, Mapping[str, Method]]) -> dict[str, dict[str, Method]]:
    """Return the services with methods that create spans.

    Only calls of the kind "work" have spans, not control calls and streams.
    """
    return {
        service: {
            name: method._replace(serve=_traced_call(node, f"{service}/{name}", method.serve)) if method.kind == "work" else method
            for name, method in methods.items()
        }
        for service, methods in services.items()
    }


def _traced_call(node: str, name: str, serve: Callable[[Any, Call], Any]) -> Callable[[Any, Call], Any]:
    def traced(body: Any, call: Call) -> Any:
        if not TRACING.on:
            return serve(body, call)
        attributes = {"rpc.system.name": "grpc", "rpc.method": name, "coterie.node": node}
        with TRACING.current(TRACING.start(name, SpanKind.SERVER, _parents(call.metadata), attributes)):
            return serve(body, call)

    return traced


def _parents(headers: Mapping[str, Any]) -> list[Any]:
    context = context_of(headers)
    return [context] if context is not None else []


def keep_trace(message: Any, headers: Mapping[str, Any], max_payload: int = 1 << 20) -> Any:
    """Copy the caller's trace context into a Publish if tracing is off on this node.

    The context goes into the headers, for handlers that trace. An existing context stays, and other messages are returned unchanged.
    """
    if (
        TRACING.on
        or message.__class__ is not Publish
        or "traceparent" in (message.headers or ())
        or (context := context_of(headers)) is None
    ):
        return message
    return with_context(message, headers_of(context), max_payload - HEADER_RESERVE)
