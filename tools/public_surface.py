"""`make reference`: writes the snapshot of the public interface, `tests/public_surface.txt`.

Each line is one fact, such as a name, a parameter or a flag. A test compares the file with the code, so a review sees each change.
"""

from __future__ import annotations

import inspect
import json
import pkgutil
import re
import typing
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints
from unittest import mock

import attrs
import click
from google.protobuf.descriptor import FileDescriptor

import coterie
from coterie import cli
from coterie.actors.management import http_app, requests
from coterie.actors.messages.requests import RegisterOptions
from coterie.actors.raft.messages import RaftReport
from coterie.node.metrics.metrics import Metrics
from coterie.node.operations.http_paths import feature_paths
from coterie.proto.generated import client_pb2, cluster_pb2
from coterie.testing import FREE_PORT
from tools import generate_api

ROOT = Path(__file__).resolve().parent.parent
LIST = ROOT / "tests" / "public_surface.txt"

# Names that the pages or the examples use, and whose members are not promised.
ELSEWHERE = """
    coterie.actors.config.Config coterie.actors.handler.HandlerActor coterie.actors.handler.Record coterie.actors.runtime.Actor
    coterie.aio.AsyncCluster coterie.cluster.Cluster coterie.cli.app coterie.cli.commands coterie.cli.main
    coterie.django.cluster coterie.django.TaskBackend coterie.django.management.commands.coterie_worker.Command
    coterie.cli.tables.show coterie.cli.tables.status_view coterie.pytest_plugin.coterie_cluster coterie.pytest_plugin.coterie_clusters
    coterie.adapters.use coterie.flask.Cache coterie.limits
    coterie.logs coterie.logs.configure coterie.logs.JsonFormatter coterie.logs.TextFormatter coterie.logs.BackgroundHandler coterie.logs.QuietLibraries
"""
# A request to each route whose answer has fields of its own, in an order in which all of them succeed but the last.
CALLS: tuple[tuple[str, Any], ...] = (
    ("/publish", {"topic": "t", "data": ""}),
    ("/apply", {"op": "o"}),
    ("/read", {"op": "o"}),
    ("/appwrite", {"op": "o"}),
    ("/map-put", {"map": "m", "key": "k", "value": 1}),
    ("/maps", None),
    ("/map?map=m", None),
    ("/locks", None),
    ("/dead-letters", None),
    ("/map-delete", {"map": "m", "key": "k"}),
    ("/break-lock", {"lock": "free"}),
    ("/leave", {"id": "nobody"}),
)


def python_names() -> Iterator[str]:
    """Yield the documented names, with their members and parameters."""
    for path in (path for path in generate_api.documented() if not path.startswith("coterie.logs.")):  # those are in ELSEWHERE
        yield from _described(path, pkgutil.resolve_name(path))
    for path in ELSEWHERE.split():
        pkgutil.resolve_name(path)
        yield f"python {path}"
    for name in coterie.__all__:
        module = ".".join(getattr(coterie, name).__module__.split(".")[:3])  # `messages` exports the names of its modules
        if module in ("coterie.actors.messages", "coterie.actors.errors"):
            yield f"python {module}.{name}"
    yield from _parameters("coterie.logs.configure", pkgutil.resolve_name("coterie.logs.configure"))


def _described(path: str, value: Any) -> Iterator[str]:
    yield f"python {path}"
    if inspect.isfunction(value):
        yield from _parameters(path, value)
    if not isinstance(value, type):
        return
    top_level = path.count(".") == 1 + path.startswith("coterie.testing") and value.__name__ not in ("Run", "Task", "TaskResult")
    if inspect.isfunction(value.__init__) and top_level:  # coterie creates the others
        yield from _parameters(path, value)
    for base in value.__mro__[1:-1]:
        if base.__name__ in coterie.__all__ or base.__module__ == "builtins":
            yield f"python {path} is a {base.__name__}"
    ours = [base for base in value.__mro__ if base.__module__.startswith("coterie") and ".runtime" not in base.__module__]
    for name in {name for base in ours for name in (*vars(base), *vars(base).get("__annotations__", ())) if name[0] != "_"}:
        yield f"python {path}.{name}"
        if inspect.isfunction(member := inspect.getattr_static(value, name, None)):
            yield from _parameters(f"{path}.{name}", member)


def _parameters(path: str, function: Any) -> Iterator[str]:
    for form in (function, *(typing.get_overloads(function) if _takes_anything(function) else ())):
        parameters = [parameter for parameter in inspect.signature(form).parameters.values() if parameter.name != "self"]
        for position, parameter in enumerate(parameters):
            if parameter.kind in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                yield f"python {path}({parameter.name}=)"
            if parameter.kind is parameter.POSITIONAL_OR_KEYWORD:
                yield f"python {path}({parameter.name}=) is argument {position + 1}"
            if parameter.kind is parameter.VAR_KEYWORD and parameter.annotation == "Unpack[RegisterOptions]":
                yield from (f"python {path}({name}=)" for name in RegisterOptions.__annotations__)


def _takes_anything(function: Any) -> bool:
    """Return whether only its overloads name the parameters of a function."""
    return inspect.isfunction(function) and list(inspect.signature(function).parameters) == ["self", "args", "kwargs"]


def commands(command: click.Command = cli.commands, path: str = "clusterctl") -> Iterator[str]:
    """Yield the commands with their flags and variables."""
    yield f"command {path}"
    for parameter in command.params:
        if isinstance(parameter, click.Option):
            yield from (f"command {path} {flag}" for flag in (*parameter.opts, *parameter.secondary_opts))
            variables = parameter.envvar or ()
            yield from (f"variable {name}" for name in ([variables] if isinstance(variables, str) else variables))
    for name, below in getattr(command, "commands", {}).items():
        yield from commands(below, f"{path} {name}")


def json_keys(*kinds: Any) -> Iterator[str]:
    """Yield `Class.Key` for the JSON form of the types and of all their parts."""
    for kind in kinds:
        if isinstance(kind, type) and attrs.has(kind):
            yield from (f"{kind.__name__}.{key}" for key in requests._keys(kind).values())
            yield from json_keys(*get_type_hints(kind).values())
        else:
            yield from json_keys(*get_args(kind))


def routes() -> Iterator[str]:
    """Yield the HTTP routes, the gRPC methods, and the fields of their messages."""
    app: Any = http_app.http_app(mock.Mock(max_payload=1), more_paths=feature_paths)
    yield from (f"route {method} {route.path}" for route in app.routes for method in route.methods - {"HEAD"})
    yield from (f"json {key}" for key in json_keys(coterie.ClusterStatus, RaftReport))
    file: FileDescriptor
    for file in (client_pb2.DESCRIPTOR, cluster_pb2.DESCRIPTOR):
        yield from (f"grpc {method.full_name}" for service in file.services_by_name.values() for method in service.methods)
        yield from (f"grpc {field.full_name} = {field.number}" for kind in file.message_types_by_name.values() for field in kind.fields)


class _Answers(coterie.HandlerActor):
    def handle_write(self, op: str, request: bytes) -> bytes:
        return b""

    def handle_read(self, op: str, request: bytes) -> bytes:
        return b""

    def handle_apply(self, index: int, op: str, data: bytes) -> None:
        return None


def answers() -> Iterator[str]:
    """Yield the JSON fields in `CALLS`, and those with which a node answers them."""
    here: dict[str, Any] = {"raft_addr": FREE_PORT, "mem_bind": FREE_PORT, "mgmt_addr": FREE_PORT}
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with (
        coterie.Cluster(handler=_Answers, node_id="n1", in_memory=True, bootstrap=True, request_timeout=60, **here) as cluster,
        cluster.lock("l", ttl=600),
    ):
        for target, body in CALLS:
            url, content = f"http://{cluster.ref.addresses()['http']}{target}", body and json.dumps(body).encode()
            try:
                answer = direct.open(urllib.request.Request(url, content, {"Content-Type": "application/json"}), timeout=60)
            except urllib.error.HTTPError as refusal:
                answer = refusal
            with answer:
                yield from _fields(f"json {target} {answer.status} ", json.load(answer))
            yield from _fields(f"json {target} {answer.status} for ", body)


def _fields(prefix: str, value: Any) -> Iterator[str]:
    for item in value if isinstance(value, list) else [value]:
        for key, inner in item.items() if isinstance(item, dict) else ():
            yield f"{prefix}{key}"
            yield from _fields(f"{prefix}{key}.", inner)


def surface() -> set[str]:
    """Return the lines that are true of this version."""
    settings = (f"setting {name}" for name in attrs.fields_dict(coterie.Config))
    metrics = (f"metric {found}" for found in re.findall(r"^# TYPE ((?:coterie|go_cluster)_.*)$", Metrics("n1").text().decode(), re.M))
    return {*python_names(), *settings, *commands(), *routes(), *answers(), *metrics}


if __name__ == "__main__":
    LIST.write_text("".join(f"{line}\n" for line in sorted(surface())))
    print(LIST.relative_to(ROOT))
