"""Encodes a task's arguments and result by the annotations of its function.

    arguments = msgpack {parameter: value}      a list of values for `*args`, and a dict for `**kwargs`

Each value is encoded like a value of a map. Parameters that the caller left out get their defaults in the process that runs the task.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from inspect import Parameter, Signature
from typing import Any, NamedTuple

import msgpack

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, UndecodablePayload
from coterie.actors.service import payloads
from coterie.actors.service.signatures import signature_of
from coterie.actors.state.task_commands import MAX_ARGUMENTS
from coterie.proto.packing import pack


class _Codec(NamedTuple):
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def _codec(annotation: Any) -> _Codec:
    if annotation not in (Parameter.empty, Any, object):
        kind = type(None) if annotation is None else annotation
        return _Codec(payloads.encoder(kind), payloads.decoder(kind))
    encode, decode = payloads.encoder(), payloads.decoder()

    def unchanged(value: Any) -> bytes:
        data = encode(value)
        if decode(data) != value:
            raise InvalidRequest(f"without an annotation, this {type(value).__name__} would arrive as plain JSON; annotate its type")
        return data

    return _Codec(unchanged, decode)


class TaskCodec:
    """The codec of one function.

    Args:
        names: The names beside the function's definition, which its annotations may use.

    Raises:
        InvalidRequest: An annotation can't be resolved, or does not describe JSON.
    """

    def __init__(self, name: str, function: Callable[..., Any], names: Mapping[str, Any]) -> None:
        self._name = name
        try:
            self._signature: Signature = signature_of(function, locals=names, eval_str=True)
        except NameError as error:
            raise InvalidRequest(f"task {name!r}: {error}; define or import its types, also if only annotations use them") from None
        self._codecs = {each.name: self._for(f"parameter {each.name!r}", each.annotation) for each in self._signature.parameters.values()}
        self._result = self._for("result", self._signature.return_annotation)

    def _for(self, what: str, annotation: Any) -> _Codec:
        try:
            return _codec(annotation)
        except InvalidRequest as error:
            raise InvalidRequest(f"task {self._name!r}, {what}: {error}") from None

    def encode(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Encode the arguments of a call.

        Raises:
            TypeError: They don't fit the parameters, as in a plain call.
            InvalidRequest, PayloadTooLarge: A value would not arrive as it is.
        """
        try:
            given = self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise TypeError(f"task {self._name!r}: {error}") from None
        encoded = {}
        for name, value in given.items():
            parameter = self._signature.parameters[name]
            if value is None and parameter.default is None:  # as in `copy_to: str = None`
                continue
            try:
                encoded[name] = _each(parameter, self._codecs[name].encode, value)
            except InvalidRequest as error:
                raise InvalidRequest(f"task {self._name!r}, argument {name!r}: {error}") from None
        return self._limited("arguments have", pack(encoded))

    def decode(self, data: bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and the keyword arguments. Raises UndecodablePayload."""
        call, parameters = self._signature.bind_partial(), self._signature.parameters
        for name, value in msgpack.unpackb(data).items():
            if name not in parameters:
                raise UndecodablePayload(f"this version of the function has no parameter {name!r}; deploy workers before their callers")
            try:
                call.arguments[name] = _each(parameters[name], self._codecs[name].decode, value)
            except UndecodablePayload as error:
                raise UndecodablePayload(f"the argument {name!r} doesn't fit its annotation: {error}") from None
        call.apply_defaults()  # otherwise a left-out parameter would shift the positional ones after it
        return call.args, call.kwargs

    def encode_result(self, value: Any) -> bytes:
        """Encode a result. Raises InvalidRequest, PayloadTooLarge."""
        return self._limited("result has", self._result.encode(value))

    def decode_result(self, data: bytes) -> Any:
        """Decode a result. Raises UndecodablePayload."""
        return self._result.decode(data)

    def _limited(self, what: str, data: bytes) -> bytes:
        if len(data) > MAX_ARGUMENTS:
            raise PayloadTooLarge(
                f"task {self._name!r}: the {what} {len(data)} bytes, and the limit is {MAX_ARGUMENTS}; store the data elsewhere, and pass its id"
            )
        return data


def _each(parameter: Parameter, convert: Callable[[Any], Any], value: Any) -> Any:
    if parameter.kind is Parameter.VAR_POSITIONAL:
        return tuple(map(convert, value))
    return {name: convert(each) for name, each in value.items()} if parameter.kind is Parameter.VAR_KEYWORD else convert(value)
