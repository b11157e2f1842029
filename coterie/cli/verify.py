"""Implements `coterie actors verify`, which never starts the application."""

from __future__ import annotations

import base64
import contextlib
import sys
import threading
from collections.abc import Callable

from coterie.actors.errors import InvalidRequest
from coterie.cli.output import FAILED, REFUSED, CommandError, Document, as_table, exit_with, print_json, print_line, print_note, printable
from coterie.cli.progress import Progress
from coterie.cli.worker import load_cluster
from coterie.durable.definition import ActorClass, Offer
from coterie.durable.verifying.replay import refuse_request
from coterie.durable.verifying.verifier import Verifier, calls_in_flight
from coterie.service import unstarted


def verify(name: str, app: str, key: str, patience: float, get: Callable[..., Document], output: str | None) -> None:
    """Print the calls that would stop, and exit. `get` reads GET /actor-replay."""
    lock = threading.Lock()

    def read(op: str, data: bytes) -> bytes:
        with lock:
            return base64.b64decode(get(query=op, data=base64.b64encode(data).decode())["data"])

    report: Document = {"passed": 0, "stopped": [], "unchecked": []}
    # The application may print, but standard output is only for the report.
    with contextlib.redirect_stdout(sys.stderr), Progress() as tell:
        try:
            calls = calls_in_flight(name, key, read)
            print_note("no step runs, and coterie stores and sends nothing; but the application's code outside steps does run")
            for count, (call, result) in enumerate(Verifier(*_load_class(name, app), read, patience).results(calls), 1):
                tell("calls replayed", count)
                if reason := result.error or result.unchecked:
                    report["stopped" if result.error else "unchecked"].append({"key": call.key, "method": call.label, "reason": reason})
                else:
                    report["passed"] += 1
        except InvalidRequest as error:
            raise CommandError(f"actor {name}: {error}") from None
    _print(name, report, output)
    exit_with(REFUSED if report["stopped"] else FAILED if report["unchecked"] else 0)


def _load_class(name: str, app: str) -> tuple[Offer, ActorClass]:
    unstarted.forbid_starts(refuse_request)
    functions = load_cluster(app)._functions
    if (message := functions.actors.get(name)) is None:
        known = ", ".join(functions.actors) or "none"
        raise CommandError(f"{app} has no class with @cluster.actor and the name {name!r}; its actors: {known}")
    offer = Offer.of(message)
    definition = ActorClass(message.ref, message.args or (), message.kwargs, message.type, offer.calls)
    definition.use_hooks(name, functions.receivers.around_actor)
    return offer, definition


def _print(name: str, report: Document, output: str | None) -> None:
    for kind in ("stopped", "unchecked"):
        report[kind].sort(key=lambda each: each["key"])
    if not as_table(output):
        print_json(report)
        return
    for kind, verdict in (("stopped", "would stop"), ("unchecked", "was not checked")):
        for each in report[kind]:
            print_line(printable(f"{each['key'] or name}: {each['method'] or 'on_receive'} {verdict}: {each['reason']}"))
    print_line(
        f"{name}: {report['passed']:,} would continue, {len(report['stopped']):,} would stop, {len(report['unchecked']):,} not checked"
    )
