"""Passes log records, spans and Sentry's events of a child to its worker.

An application may set these up at import, and a child then does the same. Or it does so in its main function or its server's hooks,
which no child runs. So a child forwards whatever it has no handler, tracer provider or Sentry client for.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from coterie.actors.errors import describe
from coterie.actors.tracing import TRACING
from coterie.node.ipc.telemetry import Spanned, export, forward_spans
from coterie.taskqueue.tasks.children import log_files
from coterie.transport import logs

LOG: Final = logs.Log("coterie.functions")
FLUSH_TIMEOUT: Final = 2.0  # A flush of the child's telemetry may take this many seconds.
_FORMATTER: Final = logging.Formatter()
# These options of Sentry shape an event. The worker's client samples, filters and sends the event.
_SENTRY_OPTIONS: Final = (
    *("dsn", "release", "environment", "server_name", "dist", "send_default_pii", "data_collection", "event_scrubber", "ignore_errors"),
    *("traces_sample_rate", "traces_sampler", "trace_propagation_targets", "propagate_traces", "before_breadcrumb", "max_breadcrumbs"),
    *("default_integrations", "auto_enabling_integrations", "disabled_integrations", "in_app_include", "in_app_exclude", "project_root"),
    *("include_local_variables", "include_source_context", "attach_stacktrace", "max_value_length"),
    *("trace_lifecycle", "ignore_spans", "enable_logs", "before_send_span", "before_send_log", "before_send_metric"),
)
_SENTRY_FILTERS: Final = ("before_breadcrumb", "before_send_log", "before_send_metric")


class Sentry(NamedTuple):
    """The worker's client, with pickled `options` and `integrations`."""

    options: dict[str, bytes]
    integrations: list[bytes]
    tags: dict[str, str]


class Observers(NamedTuple):
    """The setup of a worker."""

    levels: dict[str, int]  # This maps the name of each logger to its level.
    early: bool  # This is true if the worker's logging was set up before the import, so that `logging.basicConfig` had no effect.
    traces: bool
    sentry: Sentry | None
    files: tuple[str, ...]  # The worker rotates these log files.


class Logged(NamedTuple):
    """A log record."""

    fields: dict[str, bytes]  # Each value is pickled.
    handled: tuple[str, ...]  # These loggers have already handled the record in the child.
    file: str = ""  # If this is set, the record goes only to the handler of this file. See `log_files`.


class Captured(NamedTuple):
    """An event for Sentry, and its pickled exception or b""."""

    event: bytes
    error: bytes


class Enveloped(NamedTuple):
    """Other data for Sentry, such as spans, as its transport takes them."""

    data: bytes


def _pickled(value: object) -> bytes:
    try:
        return pickle.dumps(value)
    except Exception:  # noqa: BLE001 - Pickling a value of the application can raise anything.
        return b""


def _unpickled(data: bytes) -> Any:
    try:
        return pickle.loads(data)
    except Exception:  # noqa: BLE001 - Unpickling a value of the application can raise anything.
        return None


def _chain(logger: logging.Logger) -> Iterator[logging.Logger]:
    """Yield the loggers whose handlers get the records of `logger`."""
    yield logger
    if logger.propagate and logger.parent is not None:
        yield from _chain(logger.parent)


@contextlib.contextmanager
def _optional(library: str) -> Iterator[None]:
    """Let a child start although a version of a library doesn't work as expected."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - Tasks matter more than telemetry.
        LOG.warning("child processes run without %s, because setting it up has failed: %s; upgrade it", library, describe(error))


def _global_scope() -> Any:
    sdk = sys.modules["sentry_sdk"]
    # sentry-sdk has the module-level function only from version 2.12 on.
    return (sdk if hasattr(sdk, "get_global_scope") else sdk.Scope).get_global_scope()


def _sentry_client() -> Any:
    client = getattr(sys.modules.get("sentry_sdk"), "get_client", lambda: None)()
    return client if client is not None and client.is_active() else None


# -- in the worker --------------------------------------------------------------------------------------------------------------------


def observers() -> Observers:
    root = logging.getLogger()
    loggers = [root, *(each for each in tuple(root.manager.loggerDict.values()) if isinstance(each, logging.Logger))]
    early = any(type(handler).__module__ == "coterie.logs" for handler in root.handlers)
    sentry = None
    with _optional("Sentry"):
        sentry = _sentry()
    levels = {each.name: each.level for each in loggers if each.level}
    return Observers(levels, early, TRACING.refresh(), sentry, tuple(log_files.rotating()))


def _sentry() -> Sentry | None:
    if (client := _sentry_client()) is None:
        return None
    options = {name: _pickled(client.options[name]) for name in _SENTRY_OPTIONS if client.options.get(name) is not None}
    integrations = [_pickled(each) or _pickled(type(each)) for each in client.options.get("integrations") or ()]
    scopes = _global_scope(), getattr(client.integrations.get("coterie"), "_base", None)
    tags = {name: str(value) for scope in scopes for name, value in dict(getattr(scope, "_tags", {})).items()}
    return Sentry(options, integrations, tags)


def deliver(message: Logged | Spanned | Captured | Enveloped) -> None:
    """Pass a child's message to this process's log handlers, tracing or Sentry."""
    if isinstance(message, Spanned):
        export(message)
    elif isinstance(message, Logged):
        record = logging.makeLogRecord({name: _unpickled(data) for name, data in message.fields.items()})
        if message.file:
            log_files.write(message.file, record)
        else:
            _log(record, message.handled)
    elif (client := _sentry_client()) is None:
        return
    elif isinstance(message, Enveloped):
        client.transport.capture_envelope(sys.modules["sentry_sdk.envelope"].Envelope.deserialize(message.data))
    else:
        error = _unpickled(message.error)
        client.capture_event(_unpickled(message.event), {"exc_info": (type(error), error, None)} if error is not None else {})


def _log(record: logging.LogRecord, handled: tuple[str, ...]) -> None:
    """Call the handlers directly, so that Sentry doesn't report the record twice."""
    loggers = list(_chain(logging.getLogger(record.name)))
    handlers = [handler for logger in loggers if logger.name not in handled for handler in logger.handlers]
    if not handlers and not handled and logging.lastResort is not None:
        handlers = [logging.lastResort]
    for handler in handlers:
        if record.levelno >= handler.level:
            handler.handle(record)


# -- in the child ---------------------------------------------------------------------------------------------------------------------


class _Forwarder(logging.Handler):
    def __init__(self, send: Callable[[object], object]) -> None:
        super().__init__()
        self._send, self._pid = send, os.getpid()

    def emit(self, record: logging.LogRecord) -> None:
        if os.getpid() != self._pid:  # A fork of a function has no channel to the worker.
            logging.StreamHandler().emit(record)
            return
        self.forward(record)

    def forward(self, record: logging.LogRecord, file: str = "") -> None:
        try:
            fields = logs.span_fields() | vars(record) | {"args": None, "exc_info": None}
            if not isinstance(record.msg, dict) or record.args:  # structlog's formatter needs its dict.
                fields["msg"] = record.getMessage()
            if record.exc_info:
                fields["exc_text"] = _FORMATTER.formatException(record.exc_info)
            handled = tuple(logger.name for logger in _chain(logging.getLogger(record.name)) if _handles(logger))
            self._send(Logged({name: _pickled(value) or _pickled(str(value)) for name, value in fields.items()}, handled, file))
        except Exception:  # noqa: BLE001 - The `__str__` of a value can raise any exception.
            self.handleError(record)


def _handles(logger: logging.Logger) -> bool:
    return any(not isinstance(handler, (_Forwarder, logging.NullHandler)) for handler in logger.handlers)


class Forwarding:
    """The child's side. Create it before the import, and call `complete` after it."""

    def __init__(self, worker: Observers, send: Callable[[object], object]) -> None:
        self._worker, self._send, self._handler = worker, send, _Forwarder(send)
        self._set_levels()
        logging.lastResort = self._handler
        log_files.leave_to_worker(worker.files, self._handler.forward, LOG)
        if worker.early:
            logging.getLogger().addHandler(self._handler)

    def _set_levels(self) -> None:
        for name, level in self._worker.levels.items():
            logging.getLogger(name).setLevel(level)

    def complete(self) -> None:
        """Forward what the import has not set up."""
        self._set_levels()
        if not _handles(root := logging.getLogger()):
            root.addHandler(self._handler)
        if self._worker.traces:
            # The import fails if the worker's tracer provider doesn't come from OpenTelemetry's SDK.
            with _optional("OpenTelemetry"), contextlib.suppress(ImportError):
                forward_spans(self._send)
        with _optional("Sentry"):
            if self._worker.sentry is not None and _sentry_client() is None:
                self._start_sentry(*self._worker.sentry)

    def _start_sentry(self, pickled: dict[str, bytes], pickled_integrations: list[bytes], tags: dict[str, str]) -> None:
        import sentry_sdk

        options = {name: value for name, data in pickled.items() if (value := _unpickled(data)) is not None}
        integrations = [each() if isinstance(each, type) else each for each in map(_unpickled, pickled_integrations) if each is not None]
        lost = pickled.keys() - options.keys()  # Some options, such as lambdas, can't be pickled.
        if "traces_sampler" in lost:
            # The child then follows the sampling decision of the request that enqueued the task.
            options.setdefault("traces_sample_rate", 0.0)
        # A filter may remove secrets, so a lost filter is replaced by one that drops everything.
        options |= dict.fromkeys(lost.intersection(_SENTRY_FILTERS), lambda *_: None)
        if "before_send_span" in lost:
            options |= {"traces_sample_rate": None, "traces_sampler": None}
        options |= dict.fromkeys({"before_send", "before_send_transaction"} & sentry_sdk.consts.DEFAULT_OPTIONS.keys(), self._capture)
        send = self._send

        class ToWorker(sentry_sdk.transport.Transport):
            def capture_envelope(self, envelope: Any) -> None:
                send(Enveloped(envelope.serialize()))

        if _sentry_client() is None:  # Unpickling may have imported the module that starts Sentry.
            sentry_sdk.init(**options, integrations=integrations, transport=ToWorker)
            for name, value in tags.items():
                _global_scope().set_tag(name, value)

    def _capture(self, event: object, hint: Any) -> None:
        self._send(Captured(_pickled(event), _pickled(hint["exc_info"][1]) if hint.get("exc_info") else b""))

    def after_call(self) -> None:
        """Pass on what waits in this process, because the next function may crash it."""
        logs.backlog.drain(FLUSH_TIMEOUT)
        TRACING.finished.drain(FLUSH_TIMEOUT)
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):  # The application may have closed or replaced the stream.
                stream.flush()
