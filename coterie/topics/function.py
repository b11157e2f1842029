"""Topic functions, which receive records decoded by their parameter's type."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from inspect import Parameter
from typing import TYPE_CHECKING, Any, Final, Literal, cast, get_args, get_origin

from coterie.actors.deliberate import mark_unfit
from coterie.actors.errors import InvalidRequest, RejectRecord, UndecodablePayload, meaning
from coterie.actors.handler import Record
from coterie.actors.handler_messages import FOR_HANDLER, REQUEUED
from coterie.actors.handler_registration import check_strict
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.messages import DeadLetter, Each, StartAt
from coterie.actors.messages.fields import Unfit
from coterie.actors.runtime.arguments import plain
from coterie.sdk.calls.annotations import Annotations, UnresolvedAnnotation
from coterie.sdk.calls.interruptions import Began
from coterie.sdk.calls.loop import EventLoop
from coterie.sdk.calls.signatures import annotation_text, body_runs, fingerprint, is_option, name_of, unsupplied
from coterie.sdk.link import Link
from coterie.sdk.shared.number_checks import Numbers
from coterie.transport.logs import Log

if TYPE_CHECKING:
    from coterie.sdk.payloads.record_classes import RecordReader

LOG: Final = Log("coterie.functions")
_NO_TYPE: Final = Parameter.empty
MAX_CLUSTER_NAME: Final = 244  # bytes; with its prefix, it names a lock and a map

# Libraries such as Sentry put these around each call. Each gets the name of the function, and the record.
SCOPES: Final[list[Callable[[str, Record], AbstractContextManager[object]]]] = []


class TopicFunction:
    """A function with its topics. It is one of the handlers in `Config.app_handlers`.

    With `each="cluster"`, a `turns.TurnHandler` calls it instead.

    Args:
        loop: Runs `async` functions. See `runners.loop.EventLoop`.
        names: The local variables of the scope that defines the function. Its annotations may refer to them.
        kind: The type of the records. None: that of the function's parameter.
    """

    def __init__(
        self,
        function: Callable[..., object],
        topics: str,
        name: str | None,
        each: Each | Literal["cluster"] | None,
        start: StartAt,
        loop: EventLoop,
        names: Mapping[str, object] | None = None,
        kind: object = None,
        strict: bool = True,
        unfit: Unfit = "letter",
    ) -> None:
        topics, name, each, start = plain(topics), plain(name), plain(each), plain(start)
        if not callable(function):
            raise InvalidRequest(f"{function!r:.80} is not a function; write @cluster.on({topics!r}, …) in the line before `def`")
        for field, value, valid in (("each", each, ("node", "process", "cluster")), ("start", start, ("now", "oldest"))):
            if value is not None and value not in valid:
                raise InvalidRequest(f"{field}={value!r}: use {' or '.join(map(repr, valid))}")
        self.handler_name = name or f"{getattr(function, '__name__', type(function).__name__)} on {topics}"
        if each is None or not (name or each == "process"):
            raise InvalidRequest(_missing_options(function, topics, each, self.handler_name))
        if not (kind is None or isinstance(kind, type) or get_origin(kind) or type(kind).__module__.startswith("typing")):
            raise InvalidRequest(f"type={kind!r:.80}: pass a type, such as a dataclass or `Order | Refund`")
        self.strict = check_strict(strict)
        if unfit not in get_args(Unfit):
            raise InvalidRequest(f"unfit={unfit!r:.80}: use 'wait' or 'letter'")
        self._given_type = kind
        self._unfit = unfit
        self.defined, self._loop = function, loop
        self.function = body_runs(function)
        self.handler_topics, self.each, self.start_at = topics, each, start
        self.handler_function = fingerprint(function)
        if each == "cluster" and len(self.handler_name.encode()) > MAX_CLUSTER_NAME:
            raise InvalidRequest(f"the name {self.handler_name!r:.80} has more than {MAX_CLUSTER_NAME} bytes; pass a shorter name=…")
        self.began: Began = lambda cancel: None  # a `TurnHandler` replaces it, to cancel a coroutine
        self._reader: RecordReader | None = None
        self.node: Callable[[], Link] | None = None  # `Registration` sets it
        self._numbering: str | None = None  # that of the type, from the first record on
        self._type: object = bytes
        self._positional: list[str] | None = None  # what the function gets: `data` or `record`
        self._named: dict[str, str] = {}  # the same for parameters that must be passed by keyword
        self._annotations = Annotations(function, names or {})
        with contextlib.suppress(UnresolvedAnnotation, NameError):  # the type may be defined later in the module
            self._prepare(may_import=False)

    def __str__(self) -> str:
        return f"the function {name_of(self.defined)}"

    @property
    def takes(self) -> object:
        """The type into which records are decoded."""
        return self._type

    def prepare(self) -> None:
        """Work out which arguments the function takes, and log it if that fails.

        The fault of one function must not stop the others. Its own records wait.
        """
        try:
            self._prepare()
        except InvalidRequest as error:
            LOG.error("%s. Until then, its records wait", error)

    def _prepare(self, may_import: bool = True) -> None:
        """Resolve the annotations of the function's arguments. Raises InvalidRequest."""
        if self._positional is not None:
            return
        positional, named, kind = list[str](), dict[str, str](), cast(object, bytes)
        signature, certain = unsupplied(self.defined)
        parameters = [each for each in signature.parameters.values() if each.kind is not each.VAR_KEYWORD]
        record = next((each for each in parameters if self._takes_record(each, may_import)), None)
        data = self._content([each for each in parameters if each is not record], certain, may_import)
        for place, parameter in enumerate(parameters):
            if parameter is not record and parameter is not data:
                continue
            value = "record" if parameter is record else "data"
            if parameter.kind is not parameter.KEYWORD_ONLY and len(positional) == place:
                positional.append(value)
            else:
                named[parameter.name] = value
        if self._given_type is not None:
            kind = self._given_type
        elif data is not None and data.annotation is not _NO_TYPE:
            kind = self._type_of(data, may_import)
        if kind not in (bytes, DeadLetter):
            self._reader = self._reader_of(kind)
        self._type, self._named, self._positional = kind, named, positional

    def _takes_record(self, parameter: Parameter, may_import: bool) -> bool:
        named = bool(re.search(r"\bRecord\b", annotation_text(parameter.annotation)))
        needed = named or parameter.default is _NO_TYPE
        try:
            annotation = self._annotations.resolve(parameter.name, may_import and needed)
        except UnresolvedAnnotation:
            if needed and not may_import:  # decide at the start, when the module has loaded
                raise
            return named
        return Record in (annotation, *get_args(annotation)) or (parameter.name == "record" and annotation in (_NO_TYPE, Any))

    def _content(self, parameters: list[Parameter], certain: bool, may_import: bool) -> Parameter | None:
        """Return the parameter that gets the content, if there is one. See `unsupplied`."""
        takers = [each for each in parameters if not is_option(self.defined, each)]
        required = [each for each in takers if each.default is _NO_TYPE and each.kind is not each.VAR_POSITIONAL]
        if len(required) > 1 and not certain:  # a decorator supplies the others
            typed = [each for each in required if each.annotation is not _NO_TYPE and self._may_be_content(each, may_import)]
            if found := typed[:1] or [each for each in required if each.name in ("data", "payload")]:
                return found[0]
        if extra := [each for each in required if each is not takers[0]]:
            if takers[0].name in ("self", "cls"):
                raise InvalidRequest(
                    f"{self} is a method, and no object supplies its {takers[0].name!r}; decorate a plain function, "
                    f"or register the method of an object with cluster.on({self.handler_topics!r}, …)(obj.{self.defined.__name__})"
                )
            raise InvalidRequest(
                f"{self} has the parameter {extra[0].name!r}; take only the content, and if you need it, a parameter of the type Record"
            )
        return takers[0] if takers else None

    def _may_be_content(self, parameter: Parameter, may_import: bool) -> bool:
        try:
            kind = self._type_of(parameter, may_import)
            return kind is DeadLetter or self._reader_of(kind) is not None
        except InvalidRequest as error:
            if not may_import and isinstance(error, (UnresolvedAnnotation, NameError)):
                raise
            return False

    def _type_of(self, parameter: Parameter, may_import: bool) -> object:
        try:
            return self._annotations.resolve(parameter.name, may_import)
        except UnresolvedAnnotation as error:
            raise UnresolvedAnnotation(f"{self}, parameter {parameter.name!r}: {error}") from None

    def _reader_of(self, kind: object) -> RecordReader:
        with IMPORTING:
            from coterie.sdk.payloads.record_classes import RecordReader
        try:
            return RecordReader(kind)
        except InvalidRequest as error:
            raise type(error)(f"{self}: {error}") from None

    def handle_sync(self, topic: str, data: bytes, record: Record) -> None:
        headers = record.headers
        if headers and REQUEUED in headers and headers.get(FOR_HANDLER) != self.handler_name:
            return  # another handler had failed on this record
        try:
            value = self._read(topic, data, record)
        except UndecodablePayload as error:
            text = f"the record doesn't fit {self}: {error}"
            raise mark_unfit(RejectRecord(text) if self._unfit == "letter" else UndecodablePayload(text)) from None
        except InvalidRequest as error:  # The fault is in the code, so the record waits for a deploy, whatever `unfit` says.
            raise mark_unfit(InvalidRequest(str(error))) from None
        self._call(value, record)

    def _read(self, topic: str, data: bytes, record: Record) -> object:
        """Decode a record.

        Raises:
            UndecodablePayload: The record doesn't fit.
            InvalidRequest: The function's annotations are broken, or its type has other numbers than the topic.
        """
        self._prepare()
        if self._reader is None:
            return data
        decode = self._reader.decoder_for(record._class_name)
        if self._numbering != "":
            self._check_numbers(topic)
        return decode(data)

    def _check_numbers(self, topic: str) -> None:
        if self._numbering is None:
            with IMPORTING:
                from coterie.sdk.payloads.numbering import BY_CLASS, numbering_at
            self._numbering = numbering_at(BY_CLASS, self._type)
        if self.node is not None:
            Numbers("topic", topic, self._numbering).check_briefly(self.node)

    def handle_dead_letter(self, letter: DeadLetter, record: Record) -> None:
        """Pass a dead letter to the function, if its parameter has the type `DeadLetter`."""
        with contextlib.suppress(InvalidRequest):  # otherwise each dead letter would cause another one
            self._prepare()
        if self._type is DeadLetter:
            self._call(letter, record)

    def _call(self, data: object, record: Record) -> None:
        assert self._positional is not None
        values = {"data": data, "record": record}
        named = {name: values[value] for name, value in self._named.items()}
        call = partial(self.function, *[values[value] for value in self._positional], **named)
        try:
            self._loop.call(partial(self._in_scopes, call, record) if SCOPES else call, began=self.began, kind=self._kind)
        except BaseExceptionGroup as group:
            if isinstance(meant := meaning(group), RejectRecord):
                raise meant from None
            raise

    @property
    def _kind(self) -> str:
        return f"on {self.handler_name}"  # a task may have the same name

    def _in_scopes(self, call: Callable[[], object], record: Record) -> None:
        with contextlib.ExitStack() as stack:
            for scope in SCOPES:
                stack.enter_context(scope(self.handler_name, record))
            self._loop.resolve(call(), self.began, self._kind)


def _missing_options(function: object, topics: str, each: str | None, name: str) -> str:
    """Return the error for a missing `each` or `name`, with the defaults of 0.11.0."""
    if each is None:
        problem = "needs `each`: 'cluster' handles a record once, 'node' once on each host, and 'process' in every process"
    else:
        problem = "needs a `name`, under which its position is stored, so that renaming the function loses no records"
    return (
        f"the function {name_of(function)} {problem}. If it has run with coterie 0.11.0 or earlier, "
        f"@cluster.on({topics!r}, each={each or 'node'!r}, name={name!r}) keeps its behaviour and its position"
    )
