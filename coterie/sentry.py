"""Reports the errors of actors, tasks, jobs and topic functions to Sentry.

It needs sentry-sdk 2 or 3.

sentry_sdk.init(dsn=…, integrations=[CoterieIntegration()])
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import CancelledError
from typing import Any, Final

from coterie.actors.errors import Retry
from coterie.actors.handler import Record
from coterie.durable.running import hooks as actor_hooks
from coterie.sdk.calls import hooks
from coterie.sdk.calls.interruptions import LoopEnded
from coterie.sdk.calls.run import Run
from coterie.topics import function as topics

try:
    import sentry_sdk
    from sentry_sdk.integrations import Integration
    from sentry_sdk.scope import use_isolation_scope
    from sentry_sdk.utils import capture_internal_exceptions
except ImportError as missing:
    raise ImportError(f"coterie.sentry needs sentry-sdk 2 or 3 ({missing}); run `pip install -U sentry-sdk`") from None

__all__ = ["CoterieIntegration"]

_TRACE: Final = "sentry-trace"
_BAGGAGE: Final = "sentry-baggage"  # OpenTelemetry has the header `baggage`
_ORIGIN: Final = "auto.queue.coterie"
_sdk: Any = sentry_sdk  # its two versions start spans in different ways
_scopes: Any = sentry_sdk if hasattr(sentry_sdk, "get_isolation_scope") else sentry_sdk.Scope  # version 2.12 added the functions


class CoterieIntegration(Integration):
    """Gives each attempt of a task and each run of a job its own scope in Sentry.

    An attempt continues the trace of the request that enqueued the task. Its exception becomes an event with the tags `coterie.task`
    and `coterie.task_id`, or for a job `coterie.job` and `coterie.run_id`. `Retry` is no error.
    Each call of a topic function has a scope too, with the tags `coterie.function`, `coterie.topic` and `coterie.seq`.
    So has each call of an actor, with the further tag `coterie.actor`.
    """

    identifier = "coterie"

    def __init__(self) -> None:
        self._base = _scopes.get_isolation_scope()  # has the tags that the application sets next to `init`

    @staticmethod
    def setup_once() -> None:
        hooks.INTEGRATIONS.append(_Hooks())
        topics.SCOPES.append(_around_record)
        actor_hooks.INTEGRATIONS.append(_around_actor)


class _Hooks:
    """The hooks, which do nothing while Sentry's client lacks the integration."""

    def headers(self) -> Mapping[str, str]:
        with capture_internal_exceptions():
            if sentry_sdk.get_client().get_integration(CoterieIntegration) is not None:
                found = {_TRACE: sentry_sdk.get_traceparent(), _BAGGAGE: sentry_sdk.get_baggage()}
                return {name: value for name, value in found.items() if value}
        return {}

    @contextlib.contextmanager
    def around(self, run: Run, kind: str) -> Iterator[None]:
        integration: Any = sentry_sdk.get_client().get_integration(CoterieIntegration)
        if integration is None:
            yield
            return
        tags = {kind: run.name, "task_id" if kind == "task" else "run_id": run.id}
        with _own_scope(integration, tags) as scope, contextlib.ExitStack() as span:
            with capture_internal_exceptions():
                scope.set_context("coterie", {"name": run.name, "id": run.id, "attempt": run.attempt})
                span.enter_context(_harmless(_span(run, kind)))
            try:
                yield
            except Retry:
                span.close()
                raise
            except BaseException as error:
                if isinstance(error, Exception) or not run.stopping.is_set():  # otherwise coterie has cancelled the coroutine
                    _report(error, scope)
                raise


@contextlib.contextmanager
def _own_scope(integration: Any, tags: Mapping[str, str]) -> Iterator[Any]:
    """Give the block a scope, or None if Sentry fails. That must fail no call."""
    scope = None
    with contextlib.ExitStack() as stack:
        with capture_internal_exceptions():
            scope = integration._base.fork()
            stack.enter_context(_harmless(use_isolation_scope(scope)))
            scope.clear_breadcrumbs()
            scope.set_user(None)
            scope.set_new_propagation_context()
            for name, value in tags.items():
                scope.set_tag(f"coterie.{name}", value)
        yield scope


@contextlib.contextmanager
def _harmless(context: Any) -> Iterator[None]:
    """Enter a context of Sentry, whose end may not change the outcome of the block."""
    context.__enter__()
    error: tuple[Any, Any, Any] = None, None, None
    try:
        yield
    except BaseException:
        error = sys.exc_info()
        raise
    finally:
        with capture_internal_exceptions():
            context.__exit__(*error)


def _around_actor(run: actor_hooks.ActorRun) -> contextlib.AbstractContextManager[None]:
    return _around_record(run.name, run.record, actor=run.name)  # without the key, which often names a person


@contextlib.contextmanager
def _around_record(name: str, record: Record | None, **tags: str) -> Iterator[None]:
    if (integration := sentry_sdk.get_client().get_integration(CoterieIntegration)) is None:
        yield
        return
    if record is not None:
        tags |= {"topic": record.topic, "seq": str(record.seq)}
    with _own_scope(integration, {"function": name, **tags}) as scope:
        try:
            yield
        except Exception as error:
            if not isinstance(error, (CancelledError, LoopEnded)):  # the function has lost its turn or its event loop
                _report(error, scope)
            raise


def _span(run: Run, kind: str) -> Any:
    """Continue the caller's trace, or begin one, and start the call's root span."""
    incoming = {name: run.headers[ours] for name, ours in ((_TRACE, _TRACE), ("baggage", _BAGGAGE)) if ours in run.headers}
    operation = "queue.process" if kind == "task" else "function"
    attributes = {"messaging.system": "coterie", "messaging.destination.name": run.name, "messaging.message.id": run.id}
    if hasattr(_sdk, "start_transaction") and not _streams_spans():
        transaction = _sdk.continue_trace(incoming, op=operation, name=run.name, source="task")
        transaction.origin = _ORIGIN
        span = _sdk.start_transaction(transaction)
        for name, value in attributes.items():
            transaction.set_data(name, value)
    else:
        _sdk.traces.continue_trace(incoming)
        attributes |= {"sentry.op": operation, "sentry.origin": _ORIGIN, "sentry.segment.name.source": "task"}
        span = _sdk.traces.start_span(name=run.name, attributes=attributes, parent_span=None)
    _scopes.get_current_scope().set_transaction_name(run.name, source="task")
    return span


def _streams_spans() -> bool:
    """Return whether version 2 is set to trace as version 3 does."""
    enabled = getattr(_sdk.tracing_utils, "has_span_streaming_enabled", None)
    return enabled is not None and bool(enabled(_sdk.get_client().options))


def _options() -> dict[str, Any]:
    """Return the client's options for an event. Version 3 finds them itself."""
    return {"client_options": sentry_sdk.get_client().options} if sentry_sdk.VERSION.startswith("2.") else {}


def _report(error: BaseException, scope: Any) -> None:
    with capture_internal_exceptions():
        event, hint = _sdk.utils.event_from_exception(error, mechanism={"type": "coterie", "handled": False}, **_options())
        sentry_sdk.capture_event(event, hint=hint)
        # coterie logs the error next, in this scope, and version 2 would turn that record into a second event.
        reported = id(error)
        scope.add_event_processor(lambda event, hint: None if id((hint.get("exc_info") or (None, None))[1]) == reported else event)
