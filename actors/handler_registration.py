"""Starts handlers, completes their registrations, and lets them finish."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import Any, Final

import attrs

from coterie.actors.errors import InvalidRequest
from coterie.actors.handler import HandlerActor, ObjectHandler
from coterie.actors.handler_messages import (
    ALL_TOPICS,
)
from coterie.actors.messages import RegisterHandler
from coterie.actors.runtime import Ref

MAX_FUNCTION: Final = 255  # `RegisterHandler.function` has at most this many characters.


def start_handlers(applications: Any) -> Iterator[tuple[Any, bool]]:
    """Start the handlers in `Config.app_handlers`.

    Yields the reference of each handler, and whether this function started it. Raises the errors of their constructors.
    """
    for application in applications if isinstance(applications, (list, tuple)) else [applications]:
        if isinstance(application, type) and issubclass(application, HandlerActor):
            yield application.start(), True
        elif hasattr(application, "actor_urn") and hasattr(application, "ask"):
            yield application, False
        elif application is not None:
            yield ObjectHandler.start(application), True


def finish_records(handlers: Iterable[Ref[Any]], patience: float) -> None:
    """Let handlers finish their current records before the application stops.

    Waits up to `patience` seconds. The node keeps the other records.
    """
    actors = [handler.actor for handler in handlers if not handler.started_before_fork and isinstance(handler.actor, HandlerActor)]
    for actor in actors:
        actor._finish_records()
    until = time.monotonic() + patience
    for actor in actors:
        actor._finish_records(until)


def complete(registration: RegisterHandler) -> RegisterHandler:
    """Fill the missing fields of a registration from the handler's attributes.

    Raises:
        InvalidRequest: `ref` is not a running handler, or a value is not valid.
    """
    ref = registration.ref
    if not (isinstance(ref, Ref) and ref.is_alive() and not ref.started_before_fork):
        raise InvalidRequest(f"ref={ref!r} is not a running HandlerActor; pass the reference that its start() returned")
    values: dict[str, Any] = {}
    for field, attribute, valid in (
        ("name", "handler_name", None),
        ("each", "each", ("node", "process", "cluster") if getattr(ref.actor, "takes_turns", False) else ("node", "process")),
        ("start_at", "start_at", ("now", "oldest")),
        ("topics", "handler_topics", None),
    ):
        given = getattr(registration, field)
        values[field] = value = getattr(ref.actor, attribute, ALL_TOPICS if field == "topics" else None) if given is None else given
        if isinstance(value, str) and (not valid or value in valid):
            continue
        remedy = f"use {' or '.join(map(repr, valid)) if valid else 'a string'}"
        if field == "each" and value == "cluster":
            remedy += '; only a function with @cluster.on(topic, each="cluster", name=…) runs once in the cluster'
        raise InvalidRequest(f"{field if given is not None else attribute}={value!r:.80}: {remedy}")
    if values["each"] == "process" and not values["name"]:
        # A per-process handler needs a name, because each node has only one main handler.
        values["name"] = f"{ref.actor_class.__module__}.{ref.actor_class.__qualname__}"
    if values["topics"] != ALL_TOPICS and not values["name"]:
        raise InvalidRequest(f"topics={values['topics']!r}: the main handler gets all topics; give this handler a name")
    if registration.name is None and values["name"] and (unused := _only_for_main(ref.actor)):
        ref.actor._actor_log.warning(
            "%s of the handler %r never runs: only the main handler gets such calls, and it has no handler_name", unused, values["name"]
        )
    function = getattr(ref.actor, "handler_function", None)
    # The proxy for a handler in another process has no attribute `strict`, and that process has set `keeps_order`.
    is_strict = check_strict(registration.strict) and getattr(ref.actor, "strict", False) is not False
    values["keeps_order"] = values["each"] != "process" and (is_strict or registration.keeps_order)
    values["holds"] = registration.holds or hasattr(ref.actor, "handler_topics")  # A proxy lacks this attribute too.
    return attrs.evolve(registration, function=function[:MAX_FUNCTION] if isinstance(function, str) else None, **values)


def check_strict(strict: object) -> bool:
    """Return the option `strict`. Raises InvalidRequest."""
    if not isinstance(strict, bool):
        raise InvalidRequest(f"strict={strict!r:.80}: give True or False")
    return strict


def _only_for_main(handler: object) -> str:
    """Return an overridden method that only runs in a main handler, or ""."""
    for name in ("handle_write", "handle_read", "handle_apply"):
        if hasattr(handler, name) and getattr(getattr(handler, name), "__func__", None) is not getattr(HandlerActor, name):
            return name
    return ""
