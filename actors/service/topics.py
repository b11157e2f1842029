"""Topic functions, which receive records decoded by their parameter's type."""

from __future__ import annotations

import contextvars
import inspect
from collections.abc import Callable, Mapping
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, Final, Literal, get_args

from coterie.actors.errors import InvalidRequest, RejectRecord, UndecodablePayload
from coterie.actors.handler import FOR_HANDLER, REQUEUED, Record
from coterie.actors.messages import DeadLetter, Each, StartAt
from coterie.actors.runtime.arguments import plain
from coterie.actors.runtime.databases import FreshConnections
from coterie.actors.runtime.imports import IMPORTING
from coterie.actors.service.signatures import body_runs, is_option, name_of, signature_of

_NO_TYPE: Final = inspect.Parameter.empty
MAX_CLUSTER_NAME: Final = 244  # bytes; with its prefix, it names a lock and a map


class TopicFunction:
    """A function with its topics. It is one of the handlers in `Config.app_handlers`.

    With `each="cluster"`, a `turns.TurnHandler` calls it instead.

    Args:
        loop: Runs `async` functions. See `runners.loop.EventLoop`.
        names: The local variables of the scope that defines the function. Its annotations may refer to them.

    Attributes:
        began: See `runners.loop.EventLoop.call`.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        topics: str,
        name: str | None,
        each: Each | Literal["cluster"],
        start: StartAt,
        loop: Any,
        names: Mapping[str, Any] | None = None,
    ) -> None:
        topics, name, each, start = plain(topics), plain(name), plain(each), plain(start)
        if not callable(function):
            raise InvalidRequest(f"{function!r:.80} is not a function; write @cluster.on({topics!r}) in the line before `def`")
        for field, value, valid in (("each", each, ("node", "process", "cluster")), ("start", start, ("now", "oldest"))):
            if value not in valid:
                raise InvalidRequest(f"{field}={value!r}: use {' or '.join(map(repr, valid))}")
        self.defined, self._loop, self._names = function, loop, names
        self.function = body_runs(function)
        self.handler_topics, self.each, self.start_at = topics, each, start
        self.handler_name = name or f"{getattr(function, '__name__', type(function).__name__)} on {topics}"
        if each == "cluster" and len(self.handler_name.encode()) > MAX_CLUSTER_NAME:
            raise InvalidRequest(f"the name {self.handler_name!r:.80} has more than {MAX_CLUSTER_NAME} bytes; pass a shorter name=…")
        self.began: Callable[[Callable[[], object]], object] = lambda cancel: None
        self._decode: Callable[[bytes], Any] | None = None
        self._type: Any = bytes
        self._positional: list[str] | None = None  # what the function gets: `data` or `record`
        self._named: dict[str, str] = {}  # the same for parameters that must be passed by keyword
        try:
            self._prepare()
        except NameError:  # the type may be defined later in the module
            return

    def __str__(self) -> str:
        return f"the function {name_of(self.defined)}"

    @property
    def takes(self) -> Any:
        """The type into which records are decoded."""
        return self._type

    def prepare(self) -> None:
        """Work out which arguments the function takes. Raises InvalidRequest."""
        try:
            self._prepare()
        except NameError as error:
            raise InvalidRequest(
                f"{self}: {error}; define or import its types before the cluster starts, also if only annotations use them"
            ) from None

    def _prepare(self) -> None:
        if self._positional is not None:
            return
        positional, named = list[str](), dict[str, str]()
        for place, parameter in enumerate(signature_of(self.defined, locals=self._names, eval_str=True).parameters.values()):
            kind, annotation = parameter.kind, parameter.annotation
            wanted = [*positional, *named.values()]
            if kind is parameter.VAR_KEYWORD:
                continue
            about_record = Record in (annotation, *get_args(annotation)) or (parameter.name == "record" and annotation in (_NO_TYPE, Any))
            if about_record and "record" not in wanted:
                value = "record"
            elif "data" not in wanted and not is_option(self.defined, parameter):
                value, self._type = "data", bytes if annotation is _NO_TYPE else annotation
            elif parameter.default is _NO_TYPE and kind is not parameter.VAR_POSITIONAL:
                raise InvalidRequest(
                    f"{self} has the parameter {parameter.name!r}; take only the content, and if you need it, a parameter of the type Record"
                )
            else:
                continue
            if kind is not parameter.KEYWORD_ONLY and len(positional) == place:
                positional.append(value)
            else:
                named[parameter.name] = value
        if self._type not in (bytes, DeadLetter):
            with IMPORTING:
                from coterie.actors.service import payloads
            self._decode = payloads.decoder(self._type)
        self._positional, self._named, self._names = positional, named, None

    def handle_sync(self, topic: str, data: bytes, record: Any) -> None:
        if not fnmatchcase(topic, self.handler_topics):  # only from a node with an earlier version
            return
        headers = record.headers
        if headers and REQUEUED in headers and headers.get(FOR_HANDLER) != self.handler_name:
            return  # another handler had failed on this record
        value: Any = data
        if self._decode is not None:
            try:
                value = self._decode(data)
            except UndecodablePayload as error:
                raise RejectRecord(f"the record doesn't fit {self}: {error}") from None
        self._call({"data": value, "record": record})

    def handle_dead_letter(self, letter: DeadLetter, record: Record) -> None:
        """Pass a dead letter to the function, if its parameter has the type `DeadLetter`."""
        if self._type is DeadLetter:
            self._call({"data": letter, "record": record})

    def _call(self, values: dict[str, Any]) -> None:
        assert self._positional is not None
        named = {name: values[value] for name, value in self._named.items()}
        call = partial(self.function, *[values[value] for value in self._positional], **named)
        contextvars.copy_context().run(self._call_like_a_request, call)  # no call sees the variables of an earlier one

    def _call_like_a_request(self, call: Callable[[], Any]) -> None:
        with FreshConnections():
            self._loop.call(call, began=self.began)
