"""Implements `coterie run`, which runs a node as a process.

Handles signals, systemd notifications and tracing.

The exit code is 2 if the configuration must be changed.
It is 1 if another attempt may succeed, for example if a port was in use or a disk was full.
"""

from __future__ import annotations

import contextlib
import difflib
import faulthandler
import gc
import importlib
import logging
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

import attrs
import pykka
from opentelemetry import trace
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SimpleSpanProcessor, SpanExporter, SpanExportResult

from coterie import __version__
from coterie.actors.config import SETTINGS, Config, environment
from coterie.actors.disk.node_id import with_node_id
from coterie.actors.errors import ConfigError, CoterieError
from coterie.actors.host_process import green
from coterie.actors.messages import NO_LEADER, ElectionEnd, ElectionStart, Event, GetFailure, LeaderChanged, MemberEvent, Subscribe
from coterie.actors.runtime.arguments import trimmed
from coterie.cli.flags import SETTING_NAMES, TLS_NAMES, variable_of
from coterie.cli.output import FAILED, REFUSED, CommandError
from coterie.logs import FLUSH_TIMEOUT, LEVELS, STYLES, configure
from coterie.node.ipc.launch import LOCAL
from coterie.node.messages import GetReadiness
from coterie.node.process.heap import share_one_heap
from coterie.transport import logs
from coterie.transport.connection_limit import raise_file_limit
from coterie.transport.logs import Log

LOGGED_BY_NODE: Final = (LeaderChanged, ElectionStart, ElectionEnd, MemberEvent)
CHECK_INTERVAL: Final = 1.0  # seconds between checks of a running node
START_CHECK_INTERVAL: Final = 0.2  # seconds between checks while the node is starting
LEADERLESS_START: Final = 10.0  # seconds after which a node counts as started even if it knows no leader
START_EXTENSION: Final = 60.0  # seconds of additional start time that a node requests from systemd while it catches up
MAX_REPAIRS: Final = 3  # restarts for a repair within `REPAIR_WINDOW`, after which the process ends
REPAIR_WINDOW: Final = 90.0  # seconds
EXPORT_TIMEOUT: Final = 5.0  # seconds to export the last spans

# The flags whose name differs from the name of the field in Config.
FLAGS: Final = environment.SHORT_NAMES
FIELDS: Final = {flag: field for field, flag in FLAGS.items()}
# The settings of a node that only a variable sets. click reads the variables of the flags.
WITHOUT_FLAG: Final = frozenset(SETTINGS) - LOCAL - {FIELDS.get(flag, flag) for flag in SETTING_NAMES}
# If one of these files is invalid, the operator can replace it without changing the configuration.
FILES: Final = {"tls_ca", "tls_cert", "tls_key", "auth_file", "secret_file", "archive_key_file"}
# Fields that error messages mention. We replace them with the names of the flags.
FIELDS_IN_TEXTS: Final = {*FIELDS.values(), *TLS_NAMES, "tls_verify_ids", "gossip_key", "insecure_network", "file_path", "file_env"}


def configuration(given: Mapping[str, Any]) -> Config:
    """Create a Config from flags and variables. A ConfigError names the wrong one.

    Args:
        given: {name of a flag, with underscores: value}.
    """
    variables = environment.read_variables(os.environ, WITHOUT_FLAG)
    settings: dict[str, Any] = {field: text for field, text in variables.items() if trimmed(text)}
    settings |= environment.empty_archive_key(variables)
    settings |= {FIELDS.get(flag, flag): value for flag, value in given.items()}
    try:
        if settings.get("hosts"):
            environment.require_secret(settings)
            if not settings.get("data_dir"):
                raise ConfigError("hosts", settings["hosts"], "needs data_dir (COTERIE_DATA), because a replica keeps its id and its votes")
        # A bare node has no functions, so COTERIE_WORKER must not matter.
        return Config(worker=True, **settings)
    except ConfigError as error:
        remedy = re.sub(
            r"\b([a-z]+(?:_[a-z]+)+)\b(=True)?", lambda word: flag_of(word[1]) if word[1] in FIELDS_IN_TEXTS else word[0], error.remedy
        )
        if error.field in WITHOUT_FLAG:
            raise ConfigError(environment.variable(error.field), error.value, remedy) from None
        raise ConfigError(flag_of(error.field) + variable_of(FLAGS.get(error.field, error.field)), error.value, remedy) from None


def flag_of(field: str) -> str:
    """Return the flag that sets a field of Config."""
    return "--" + FLAGS.get(field, field).replace("_", "-")


def ignored_variables(environ: Mapping[str, str], known: Collection[str]) -> list[str]:
    """Return warnings about variables that look like settings, but are none.

    With `COTERIE_DATA_DIR` instead of `COTERIE_DATA`, for example, the node has no directory.

    Args:
        known: The variables of all commands.
    """
    # The variables of a service are known too, because it may run beside the node.
    known = {*known, *environment.known_variables(SETTINGS), environment.DEVELOPMENT_VARIABLE}
    warnings = []
    for name in sorted(name for name in environ if name.startswith("COTERIE_") and name not in known):
        if environment.is_service_link(name, environ[name]):
            continue
        field = name.removeprefix("COTERIE_").lower()
        of_field = f"COTERIE_{FLAGS.get(field, field).upper()}"
        near = difflib.get_close_matches(field.upper(), [each.removeprefix("COTERIE_") for each in known], 1, 0.8)
        if field in attrs.fields_dict(Config) and of_field not in known:
            warnings.append(f"{name} is ignored: only `Config` in Python has the setting {field}")
        elif (meant := of_field if of_field in known else f"COTERIE_{near[0]}" if near else "") and meant not in environ:
            warnings.append(f"{name} is ignored: use {meant}")
    return warnings


# -- the process ----------------------------------------------------------------------------------------------------------------------


def run_node(given: Mapping[str, Any], log_level: str = "info", log_format: str = "text", variables: Collection[str] = ()) -> None:
    """Run a node until a signal arrives or the node fails.

    Args:
        given: The flags, as {name with underscores: value}.

    Raises:
        CommandError: The node failed. The exit code is 2 if the configuration must be changed, and 1 otherwise.
    """
    for flag, value, known in (("--log-level", log_level, LEVELS), ("--log-format", log_format, STYLES)):
        if value not in known:
            raise CommandError(f"{flag} {value!r}: give one of {', '.join(known)}")
    ignored = ignored_variables(os.environ, variables)
    if "id" not in given and not given.get("hosts"):
        raise CommandError(
            "; ".join(["give --hosts (COTERIE_HOSTS) for identical replicas, or --id for a node that you set up by hand", *ignored])
        )
    try:
        config = configuration({flag: value for flag, value in given.items() if flag != "trace"})
    except ConfigError as error:
        raise CommandError("; ".join([str(error), *ignored])) from None
    try:
        config = with_node_id(config)  # the log, the spans and the socket for services all need it
    except CoterieError as error:
        raise CommandError(f"the node did not start: {error}", REFUSED) from None
    share_one_heap()
    handler = configure(log_level, log_format, sys.stderr)
    try:
        end_tracing = start_tracing(config.node_id, console=bool(given.get("trace")))
        try:
            raise_file_limit()
            log = Log(f"coterie.{config.node_id}.node", config.node_id, "node")
            for warning in ignored:
                log.warning("%s", warning)
            _run(config, ServiceManager(), log)
        except CommandError:
            raise
        except Exception as error:
            if os.environ.get("COTERIE_TRACEBACK"):
                raise
            raise CommandError(f"{type(error).__name__}: {error}", REFUSED) from error
        finally:
            end_tracing()
    finally:
        logs.backlog.drain(FLUSH_TIMEOUT)
        handler.close()


def _run(config: Config, manager: ServiceManager, log: Log) -> None:
    faulthandler.disable()  # so that the node can point it at its `CrashFile`
    over = threading.Event()
    restarts: list[float] = []
    with stop_signals(over, manager, log) as stopped_by:
        # The node's modules last as long as this process. Freezing them keeps them out of each full collection, as in `ipc.launch`.
        importlib.import_module("coterie.node.process.serving")
        gc.freeze()
        while not stopped_by:
            _run_once(config, manager, log, over, stopped_by)
            over.clear()
            now = time.monotonic()
            restarts = [*(each for each in restarts if now - each < REPAIR_WINDOW), now]
            if len(restarts) > MAX_REPAIRS and not stopped_by:
                raise CommandError(
                    f"node {config.node_id} failed again after {MAX_REPAIRS} restarts; see its log, and check its disk", REFUSED
                )


def _run_once(config: Config, manager: ServiceManager, log: Log, over: threading.Event, stopped_by: list[str]) -> None:
    """Run the node until a signal arrives, or it must restart to repair its files."""
    from coterie.node.process.server import ServiceServer, stop_node
    from coterie.node.process.serving import StandaloneSupervisor
    from coterie.sdk.link.local import replacing

    try:
        with replacing(Path(config.data_dir)) if config.data_dir else contextlib.nullcontext():
            node = StandaloneSupervisor.start(config)
            # For services on this machine.
            stop = partial(stop_node, node, ServiceServer.start(config, node)) if config.data_dir else node.stop
    except CoterieError as error:
        for_good = isinstance(error, ConfigError) and error.field not in FILES
        raise CommandError(f"node {config.node_id} did not start: {error}", FAILED if for_good else REFUSED) from None
    supervisor = node.actor
    supervisor.restart = over.set
    events = node.ask(Subscribe())
    reporter = threading.Thread(target=_report_events, args=(events, over, manager, log), name=f"{config.node_id}/cli-events", daemon=True)
    reporter.start()
    where = node.addresses()
    listens = ", ".join(f"{what} {where[what]}" for what in ("raft", "gossip", "http", "grpc"))
    log.info("node %s is running: %s; SIGTERM or Ctrl+C stops it", config.node_id, listens)
    failure = _watch(node, over, manager)
    if supervisor.needs_repair and not stopped_by:
        manager.status("restarting to repair its files")
        with contextlib.suppress(pykka.ActorDeadError):
            stop()
        reporter.join(EXPORT_TIMEOUT)  # it sets `over`
        return
    manager.stopping(f"failed: {failure}" if failure is not None else "stopping")
    if stopped_by:
        log.info("node %s is stopping (%s)", config.node_id, stopped_by[0])
        stop()
        return
    with contextlib.suppress(pykka.ActorDeadError):
        stop()
    raise CommandError(f"node {config.node_id} failed: {failure or 'its supervisor stopped'}", REFUSED)


def _watch(node: Any, over: threading.Event, manager: ServiceManager) -> object:
    """Wait until `over` is set or the node fails.

    Returns the failure, or None if there is none.
    """
    failure, pause = None, min(CHECK_INTERVAL, manager.ping_interval or CHECK_INTERVAL)
    started, ready = time.monotonic(), not manager.active
    while failure is None:
        ready = ready or _is_ready(node, manager, time.monotonic() - started)
        if over.wait(pause if ready else min(pause, START_CHECK_INTERVAL)):
            break
        failure = _failure(node, manager if ready else None)
    return failure


def _is_ready(node: Any, manager: ServiceManager, age: float) -> bool:
    """Return whether the node is ready, and report that to the service manager.

    After `LEADERLESS_START` seconds, a node without a leader counts as ready too.
    The other nodes of a new cluster may start only after this one.

    Args:
        age: Seconds since the start.
    """
    try:
        reason = node.ask(GetReadiness(), timeout=CHECK_INTERVAL)
    except pykka.Timeout, pykka.ActorDeadError, CoterieError:  # `_failure` finds the reason
        return False
    if reason and (reason != NO_LEADER or age < LEADERLESS_START):
        manager.extend_start(reason, START_EXTENSION)
        return False
    manager.ready("running")
    return True


def _failure(node: Any, manager: ServiceManager | None) -> object:
    """Return why the node has failed.

    If it has not failed, ping the service manager and return None.
    """
    try:
        failure = node.ask(GetFailure(), timeout=CHECK_INTERVAL)
    except pykka.Timeout:  # the node is busy
        return None
    except pykka.ActorDeadError as error:
        return error
    if failure is None and manager is not None:
        manager.ping()
    return failure


@contextlib.contextmanager
def stop_signals(over: threading.Event, manager: ServiceManager, log: Log) -> Iterator[list[str]]:
    """Handle SIGTERM, SIGINT and SIGHUP.

    The first signal adds its name to the list and sets `over`. A second SIGTERM or SIGINT ends the process.
    SIGHUP stops only a process on a terminal. It never counts as one of the two, because a closing session sends several signals.

    Python runs signal handlers only between two instructions of the main thread.
    If the signal arrives just before the main thread waits for a lock, the handler may never run.
    So a separate thread reads the signals from the wake-up descriptor, to which Python's C code writes immediately.
    """
    seen: list[str] = []
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    is_service = _is_service(manager)

    def next_signal() -> int:
        green.wait_readable(reading)
        return int.from_bytes(os.read(reading, 1))

    def listen() -> None:
        has_counted_one = False
        while number := next_signal():
            if number in (signal.SIGTERM, signal.SIGINT):
                if has_counted_one:
                    os._exit(128 + number)
                has_counted_one = True
            elif number != signal.SIGHUP or signal.getsignal(signal.SIGHUP) != _leave_to_listener:  # The application handles it.
                continue
            elif is_service:
                log.warning("SIGHUP reloads nothing, and this process continues; restart it to apply new settings or code")
                continue
            seen.append(signal.Signals(number).name)
            over.set()
        os.close(reading)

    # With `own_thread`, a forked child would end its listener, and so remove the pipe from the epoll that eventlet shares with the parent.
    threading.Thread(target=listen, name="cli-signals", daemon=True).start()
    numbers = [signal.SIGTERM, signal.SIGINT]
    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:  # `nohup` ignores it, and an application may have a handler.
        numbers.append(signal.SIGHUP)
    handlers = {number: signal.signal(number, _leave_to_listener) for number in numbers}
    before = signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    try:
        yield seen
    finally:
        signal.set_wakeup_fd(before)
        for number, handler in handlers.items():
            signal.signal(number, handler)
        os.close(writing)  # Nothing waits for the listener to end, because a forked child may keep the pipe open.


def _leave_to_listener(number: int, frame: object) -> None:
    """Make Python write the signal to the wake-up descriptor."""


def _is_service(manager: ServiceManager) -> bool:
    """Return whether SIGHUP asks for a reload, and doesn't report a closed terminal."""
    if manager.active:
        return True
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))  # This works even if all streams are redirected.
    except OSError:
        return not any(map(os.isatty, range(3)))
    return False


def outlive_reloads() -> None:
    """Keep SIGHUP from ending a service while it imports its application."""
    if _is_service(ServiceManager()) and signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        signal.signal(signal.SIGHUP, _leave_to_listener)


def restore_signals() -> None:
    """Keep the signals of a forked child from stopping its parent.

    A task may use `multiprocessing`, which ends its children with SIGTERM.
    """
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) == _leave_to_listener:
        signal.signal(signal.SIGHUP, signal.SIG_DFL)


def _report_events(events: Any, over: threading.Event, manager: ServiceManager, log: Log) -> None:
    """Log the events of the cluster, and report each new leader to systemd.

    Sets `over` when the node stops.
    """
    for event in events:
        if not isinstance(event, LOGGED_BY_NODE):
            log.info("%s", describe(event), extra={"event": type(event).__name__, **_fields(event)})
        if isinstance(event, LeaderChanged):
            manager.status(f"running; {event.leader_id or 'no node'} leads in term {event.term}")
    over.set()


def describe(event: Event) -> str:
    """Convert an event to text, with its name and all fields except the time."""
    return " ".join([type(event).__name__, *(f"{name}={value}" for name, value in _fields(event).items())])


def _fields(event: Event) -> dict[str, Any]:
    return attrs.asdict(event, filter=lambda a, value: a.name != "time" and not (a.name == "current" and not value))


# -- the service manager --------------------------------------------------------------------------------------------------------------


class ServiceManager:
    """Reports the state of the node to systemd, with the protocol of sd_notify(3).

    Does nothing if systemd did not start the process with `Type=notify`.

    If `WatchdogSec` is set, systemd restarts a process that sends no pings. We send a ping only after the node's supervisor has answered.

    Attributes:
        ping_interval: Seconds between pings, which is a third of `WatchdogSec`. 0 if systemd expects no pings.
    """

    def __init__(self, environment: Mapping[str, str] = os.environ) -> None:
        path = environment.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path
        self._broken = False
        self._status = ""
        usec, pid = environment.get("WATCHDOG_USEC", ""), environment.get("WATCHDOG_PID", "")
        self.ping_interval = int(usec) / 3e6 if usec.isdigit() and pid in ("", str(os.getpid())) else 0.0

    @property
    def active(self) -> bool:
        """Whether a service manager started this process."""
        return bool(self._address)

    def ready(self, status: str) -> None:
        """Report that the node is ready.

        Args:
            status: The text to show, unless `status()` has already set another text.
        """
        self._send("READY=1", f"STATUS={self._status or status}")

    def extend_start(self, reason: str, seconds: float) -> None:
        """Report that the node is not ready yet, and request more time.

        Args:
            seconds: How long systemd should wait before it considers the start failed.
        """
        self._send(f"EXTEND_TIMEOUT_USEC={round(seconds * 1e6)}", f"STATUS={reason}")

    def status(self, text: str) -> None:
        self._status = " ".join(text.split())
        self._send(f"STATUS={self._status}")

    def ping(self) -> None:
        if self.ping_interval:
            self._send("WATCHDOG=1")

    def stopping(self, reason: str) -> None:
        self._send("STOPPING=1", f"STATUS={reason}")

    def _send(self, *lines: str) -> None:
        if not self._address:
            return
        try:
            with contextlib.closing(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)) as sock:
                sock.settimeout(1.0)
                sock.sendto("\n".join(lines).encode(), self._address)
        except OSError as error:
            if not self._broken:
                Log("coterie.node").warning("cannot notify the service manager: NOTIFY_SOCKET=%s: %s", self._address, error)
            self._broken = True


# -- tracing --------------------------------------------------------------------------------------------------------------------------

# Attributes to hide, because the name of the span or the logger already contains them.
HIDDEN: Final = {
    "milliseconds",
    "messaging.system",
    "messaging.operation.name",
    "messaging.operation.type",
    "messaging.client.id",
    "coterie.node",
}
_OTLP: Final = {
    "http/protobuf": ("opentelemetry.exporter.otlp.proto.http.trace_exporter", "coterie[otlp]"),
    "grpc": ("opentelemetry.exporter.otlp.proto.grpc.trace_exporter", "opentelemetry-exporter-otlp-proto-grpc"),
}


def start_tracing(node: str, console: bool, environ: Mapping[str, str] = os.environ) -> Callable[[], None]:
    """Set a tracer provider, unless the process already has one or needs none.

    Returns a function that exports the last spans.

    Args:
        console: Whether to write spans to the log.
        environ: The environment, with the standard variables of OpenTelemetry (OTEL_TRACES_EXPORTER, OTEL_EXPORTER_OTLP_*, …).

    Raises:
        CommandError: The exporter that the environment selects cannot be used.
    """
    names = exporters_wanted(console, environ)
    try:
        present = trace.get_tracer_provider()
    except Exception as error:  # noqa: BLE001 - a provider that an environment variable selects can raise any exception
        raise CommandError(
            f"OTEL_PYTHON_TRACER_PROVIDER={environ.get('OTEL_PYTHON_TRACER_PROVIDER')!r} cannot be loaded: {error!r}"
        ) from None
    if not isinstance(present, trace.ProxyTracerProvider):  # the application's own provider, with its own exporters
        if console and hasattr(present, "add_span_processor"):
            present.add_span_processor(SimpleSpanProcessor(LogExporter(node)))
        return lambda: None
    if not names:
        return lambda: None
    processors = [BatchSpanProcessor(_otlp(environ)) if name == "otlp" else SimpleSpanProcessor(LogExporter(node)) for name in names]
    provider = TracerProvider(resource=resource_of(node), shutdown_on_exit=False)
    for processor in processors:
        provider.add_span_processor(processor)
    trace.set_tracer_provider(provider)

    def end() -> None:  # in a thread, because a collector that does not answer must not delay the end of the process
        thread = threading.Thread(target=provider.shutdown, name="coterie/trace-flush", daemon=True)
        thread.start()
        thread.join(EXPORT_TIMEOUT)

    return end


def exporters_wanted(console: bool, environ: Mapping[str, str]) -> list[str]:
    """Return the exporters to use: "otlp", "console", both or none.

    Raises CommandError.
    """
    if environ.get("OTEL_SDK_DISABLED", "").strip().lower() == "true":
        return []
    asked = environ.get("OTEL_TRACES_EXPORTER", "").strip()
    endpoint = any(environ.get(f"OTEL_EXPORTER_OTLP_{kind}ENDPOINT") for kind in ("", "TRACES_"))
    names = [name.strip() for name in asked.split(",") if name.strip()] if asked else ["otlp"] * endpoint
    for name in names:
        if name not in ("otlp", "console", "none"):
            raise CommandError(f"OTEL_TRACES_EXPORTER={asked!r}: give otlp, console or none")
    return list(dict.fromkeys([name for name in names if name != "none"] + ["console"] * console))


def resource_of(node: str) -> Resource:
    """Return the resource that describes this node in its spans.

    Values from the environment override ours.
    """
    given = OTELResourceDetector().detect().attributes
    ours = {"service.name": "coterie", "service.instance.id": node, "service.version": __version__}
    return Resource.create({name: value for name, value in ours.items() if name not in given})


def _otlp(environ: Mapping[str, str]) -> SpanExporter:
    variable = next((name for name in ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL") if environ.get(name)), "")
    protocol = environ.get(variable, "http/protobuf")
    if protocol not in _OTLP:
        raise CommandError(f"{variable}={protocol!r}: give http/protobuf or grpc")
    module, package = _OTLP[protocol]
    try:
        exporter: SpanExporter = importlib.import_module(module).OTLPSpanExporter()
    except ImportError:
        raise CommandError(f"exporting traces by OTLP ({protocol}) needs another package: run pip install '{package}'") from None
    except Exception as error:  # noqa: BLE001 - the exporter can raise any exception if a variable is invalid
        raise CommandError(f"the OTLP exporter ({protocol}) can't start: {error}; check the variables OTEL_EXPORTER_OTLP_*") from None
    return exporter


class LogExporter(SpanExporter):
    """Writes each span to the log as one line, regardless of the log level.

    The logger is `coterie.<node>.trace`.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._log = logging.getLogger(f"coterie.{node}.trace")
        self._log.setLevel(logging.INFO)

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        for span in spans:
            fields = _span_fields(span)
            shown = {name.removesuffix("_id"): value for name, value in fields.items() if name not in HIDDEN}
            text = " ".join([f"{span.name} {fields['milliseconds']:.2f} ms", *(f"{name}={value}" for name, value in shown.items())])
            self._log.info("%s", text, extra={"node": self._node, "concern": "trace", "span": span.name, **fields})
        return SpanExportResult.SUCCESS


def _span_fields(span: ReadableSpan) -> dict[str, Any]:
    context = span.get_span_context()
    assert context is not None
    fields: dict[str, Any] = {
        "milliseconds": ((span.end_time or 0) - (span.start_time or 0)) / 1e6,
        "trace_id": f"{context.trace_id:032x}",
        "span_id": f"{context.span_id:016x}",
    }
    if span.parent is not None:
        fields["parent_id"] = f"{span.parent.span_id:016x}"
    if span.links:
        fields["links"] = ",".join(f"{link.context.span_id:016x}" for link in span.links)
    if not span.status.is_ok and span.status.description:
        fields["error"] = span.status.description
    return fields | dict(span.attributes or {})
