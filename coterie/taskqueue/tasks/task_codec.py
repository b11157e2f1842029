"""Encodes a task's call and result by the annotations of its function.

The worker makes exactly the call that the caller made. `docs/internals/formats.md` describes the two forms of the arguments.
The named form is shorter, so the exact form serves only calls that need it.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import operator
import re
from collections.abc import Awaitable, Callable, Collection, Container, Coroutine, Hashable, Iterable, Iterator, Mapping, Sized
from inspect import Parameter
from itertools import starmap
from types import FunctionType, GenericAlias, UnionType
from typing import Any, Final, NamedTuple, Union, Unpack, cast, get_args, get_origin, get_type_hints

import msgpack

from coterie.actors.errors import InvalidRequest, PayloadTooLarge, UndecodablePayload
from coterie.proto.packing import small_packer
from coterie.sdk import payloads
from coterie.sdk.calls import wrappers
from coterie.sdk.calls.annotations import RESULT, Annotations
from coterie.sdk.calls.signatures import name_of, signature_of
from coterie.sdk.payloads import renames
from coterie.sdk.payloads.meaning import meaning_of_call
from coterie.sdk.payloads.numbering import numbering_of
from coterie.sdk.payloads.shapes import Shape, has_fields, is_typed_dict
from coterie.sdk.payloads.unset import mark_unset, unset_fields, warn_of_size
from coterie.state.tasks.commands import MAX_ARGUMENTS
from coterie.transport.interruptions import ignoring_errors
from coterie.transport.logs import Log

LOG: Final = Log("coterie.payloads")
EXACT: Final = "a call of coterie 0.3.0"  # This is the first key of the exact form. Stored tasks have it.
# This count of positional arguments marks the pair that names the unset fields. No call has it, so 0.11.0 passes the arguments by name.
_UNSET: Final = -1
PLAIN: Final = ""  # This marker replaces a parameter's name if the value is plain JSON, whatever the annotations say.
RAW: Final = "<bytes>"  # This marker replaces a parameter's name if the value is raw bytes.
PLAIN_RESULT: Final = b" "  # This byte precedes a result that is plain JSON in spite of its annotation.
MEMBER: Final = "|"  # This character separates a parameter from the class of one member of its union. In a result, it encloses that class.

_POSITIONAL: Final = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
# `*args` and `**kwargs` are packed into the types that `decode` unpacks.
_PACKING: Final[dict[object, type]] = {Parameter.VAR_POSITIONAL: list, Parameter.VAR_KEYWORD: tuple}

Call = tuple[tuple[object, ...], dict[str, object]]
_Pairs = list[tuple[str, Any]]  # These are the pairs of a msgpack map, in which a key may be repeated.


class _Codec(NamedTuple):
    encode: Callable[[object], bytes]
    decode: Callable[[bytes], object]
    # This function names the fields of the data that a decoded value has lost.
    unknown_fields: Callable[[bytes, object], Iterable[str]] | None = None


class _Value(NamedTuple):
    """An argument of the exact form."""

    keyword: str | None
    parameter: str  # The annotation of this parameter decodes `data`. The value may also be `PLAIN` or `RAW`.
    data: bytes


def _released(annotation: object) -> _Codec:
    return _Codec(payloads.encoder(annotation), renames.decoder(annotation))


def _codec(annotation: object, strict: bool = False, typed: Callable[[object], _Codec] = _released) -> _Codec:
    """Return the codec of a type.

    Without a type, `strict` also refuses subclasses of plain JSON.
    """
    annotation = _readable(annotation)
    if annotation is bytes or (annotation is not Parameter.empty and Shape(annotation).cls is not object):
        return typed(annotation)
    encode, decode = payloads.encoder(), payloads.decoder()

    def unchanged(value: object) -> bytes:
        data = encode(value)
        if (back := decode(data)) != value or (strict and not _same(back, value)):
            raise InvalidRequest(f"without an annotation, this {type(value).__name__} would arrive as plain JSON; annotate its type")
        return data

    return _Codec(unchanged, decode)


def _readable(hint: object) -> object:
    """Replace an abstract class that says nothing about JSON by a type that does."""
    origin, arguments = get_origin(hint) or hint, get_args(hint)
    if origin is Hashable or origin is Sized:
        return Any
    if origin is Iterable or origin is Container:
        return GenericAlias(Collection, arguments or (Any,))
    if origin in (Union, UnionType) and any(cast(object, get_origin(each)) is Iterable for each in arguments):
        return functools.reduce(operator.or_, map(_readable, arguments))
    return hint


class TaskCodec:
    """The codec of one function, which resolves annotations on demand.

    Args:
        noun: What errors call the function.
    """

    _takes_subclasses = False

    def __init__(self, name: str, function: Callable[..., object], names: Mapping[str, object], noun: str = "task") -> None:
        self._name = name
        self._subject = f"{noun} {name!r}"
        self._function, self._annotations = function, Annotations(function, names)
        self._signature = signature_of(function)
        self._parameters = self._signature.parameters
        self._positional = [name for name, each in self._parameters.items() if each.kind in _POSITIONAL]
        self._variable = {each.kind: name for name, each in self._parameters.items()}
        self._packing = {name: _PACKING.get(each.kind) for name, each in self._parameters.items()}
        self._counts = {count for count in range(len(self._positional) + 1) if _accepts(self._signature, count)}
        self._wrapped = bool(wrappers.wrappers(function))
        self._own = signature_of(function, own=True) if type(function) is FunctionType else None
        # This returns whether the function's parameters describe what a caller passes.
        self._trusted = functools.cache(lambda: wrappers.passing(function) == "same")
        self._codecs = {PLAIN: _codec(Parameter.empty), RAW: _codec(bytes)}
        self._numbering = "", 0  # The second part is the number of codecs for which the first one was found.
        self.may_lack_numbers = True  # This is true while an import for type checkers could resolve a further annotation.

    def _typed(self, annotation: object, parameter: str) -> _Codec:
        """Return the codec of a declared type. Raises InvalidRequest."""
        return _released(annotation)

    def _codec(self, parameter: str) -> _Codec:
        """Return the codec of a parameter, `RESULT`, `kwargs.key` or `parameter|Class`.

        Raises InvalidRequest.
        """
        if (codec := self._codecs.get(parameter)) is None:
            whole, _, member = parameter.partition(MEMBER)
            hint, strict = self._hint(whole)
            if member and (hint := _members(hint).get(member)) is None:
                raise InvalidRequest(f"its annotation has no member {member}")
            codec = _codec(hint, strict, functools.partial(self._typed, parameter=whole))
            if _is_loose(hint):
                codec = _warning_once(codec, self._where("result" if whole == RESULT else f"argument {whole!r}"))
            self._codecs[parameter] = codec
        return codec

    def _hint(self, parameter: str) -> tuple[object, bool]:
        """Return the type of one value, and `strict` for `_codec`. Raises InvalidRequest."""
        name, _, key = parameter.partition(".")
        hint = self._annotations.resolve(name)
        if name == RESULT and get_origin(hint) in (Awaitable, Coroutine) and get_args(hint):
            return get_args(hint)[-1], False
        if get_origin(hint) is Unpack and is_typed_dict(keys := get_args(hint)[0]):
            with contextlib.suppress(NameError):
                return get_type_hints(keys).get(key, Parameter.empty), True
            return Parameter.empty, True
        return hint, False

    def _members(self, parameter: str) -> list[str]:
        """Return a name for each member of a union that JSON can't tell apart."""
        with contextlib.suppress(InvalidRequest):
            if not self._is_usable(parameter):
                return [f"{parameter}{MEMBER}{name}" for name in _members(self._hint(parameter)[0])]
        return []

    def _place(self, parameter: str) -> str:
        """Return the name under which the cluster records the numbers of a parameter."""
        return parameter

    def hints(self, may_import: bool = False) -> dict[str, object]:
        """Return the known types of the arguments and the result, by their places."""
        hints = {}
        for name in (*self._parameters, RESULT):
            with contextlib.suppress(InvalidRequest):
                hint = self._annotations.resolve(name, may_import)
                is_wrapped = get_origin(hint) is Unpack or (name == RESULT and get_origin(hint) in (Awaitable, Coroutine))
                hints[self._place(name)] = _readable(get_args(hint)[-1] if is_wrapped and get_args(hint) else hint)
        return hints

    def numbering(self, may_import: bool = False) -> str:
        """Return the numbering of `hints`, which covers all values coded so far."""
        numbering, codecs = self._numbering
        if codecs != len(self._codecs) or (may_import and self.may_lack_numbers):
            codecs = len(self._codecs)
            hints = self.hints(may_import)
            numbering = numbering_of(hints, self._takes_subclasses)
            self._numbering = numbering, codecs
            self.may_lack_numbers &= not may_import and len(hints) <= len(self._parameters)
        return numbering

    def _where(self, what: str) -> str:
        return f"{self._subject}, {what} of {name_of(self._function)}"

    def by_parameter(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> dict[str, object]:
        """Return the arguments under names that don't depend on how they are passed."""
        more = {str(place): each for place, each in enumerate(args[len(self._positional) :])}
        return {**dict(zip(self._positional, args, strict=False)), **more, **kwargs}

    # -- the caller's side ------------------------------------------------------------------------------------------------------

    def encode(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        """Like `encode_values`, but with the names of the unset fields of models."""
        data = self._limited("arguments have", _packed_pairs(pairs := self._pairs(args, kwargs)))
        if not (unset := unset_fields(self.by_parameter(args, kwargs))):
            return data
        if pairs[0][0] == EXACT:
            pairs.append((unset, {}))  # An empty map shows as no argument.
        else:
            pairs.insert(len(pairs) - len(dict(pairs)), (pairs[0][0], (_UNSET, unset)))
        if len(longer := _packed_pairs(pairs)) <= MAX_ARGUMENTS:
            return longer
        warn_of_size(f"a call of the {self._subject}")
        return data

    def meaning(self, args: tuple[object, ...], kwargs: Mapping[str, object], data: bytes) -> bytes:
        """Return bytes that are equal for equal calls. `data` is the encoded call."""
        return meaning_of_call(self._name, self._signature, args, kwargs, data)

    def encode_values(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        """Encode the arguments of a call.

        Raises:
            TypeError: They don't fit the parameters, as in a plain call.
            InvalidRequest, PayloadTooLarge: A value would not arrive as it is.
        """
        return self._limited("arguments have", _packed_pairs(self._pairs(args, kwargs)))

    def _pairs(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> _Pairs:
        try:
            pairs = self._named(args, kwargs)
        except InvalidRequest:
            pairs = None
        except TypeError as error:
            if self._trusted():
                raise TypeError(f"{self._subject}: {error}") from None
            pairs = None
        if pairs is None:
            self._check_wrapper(args, kwargs)
            pairs = [(EXACT, self._values(args, kwargs))]
        return pairs

    def _values(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> list[_Value]:
        return [*starmap(self._exact, enumerate(args)), *starmap(self._exact, kwargs.items())]

    def _named(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> _Pairs | None:
        """Return the named form, or None if it can't express the call."""
        if not kwargs and len(args) in self._counts:  # This shortcut avoids `bind`, which takes longer than all the rest.
            given: Mapping[str, object] = dict(zip(self._positional, args, strict=False))
        else:
            given = self._signature.bind(*args, **kwargs).arguments
        encoded, converts = {}, False
        for name, value in given.items():
            packing = self._packing[name]
            try:
                encoded[name] = _each(packing, self._codec(name).encode, value)
            except InvalidRequest:
                # With `copy_to: str = None`, None doesn't fit the annotation. It is left out, and the worker passes it again.
                if value is None and self._parameters[name].default is None:
                    continue
                raise
            # With a wrapper that supplies the first argument, this may be the annotation of another value.
            if self._wrapped and not self._trusted() and not _same(_each(packing, self._codec(name).decode, encoded[name]), value):
                converts = True
        if not self._wrapped:  # Only a wrapper can tell `f(1)` from `f(n=1)`.
            return [*encoded.items()]
        try:
            self._check_wrapper(args, kwargs)
        except TypeError:  # The worker then passes keywords by position, so a wrapper can do without `**kwargs`.
            self._check_wrapper(*self._by_name(dict(given)))
            return [*encoded.items()]
        if not given:
            return [*encoded.items()]
        if not encoded:
            return None
        # The form comes first, under a repeated key. So a reader that builds a dict sees only the arguments.
        form = next(iter(encoded)), (EXACT, self._values(args, kwargs)) if converts else (len(args), list(kwargs))
        pairs: _Pairs = [form, *encoded.items()]
        # If the data is too large, the caller uses the exact form, which has each value only once.
        return None if converts and len(_packed_pairs(pairs)) > MAX_ARGUMENTS else pairs

    def _check_wrapper(self, args: tuple[object, ...], kwargs: Mapping[str, object]) -> None:
        """Raise TypeError if the outermost wrapper would refuse a call."""
        if self._own is not None:
            try:
                self._own.bind(*args, **kwargs)
            except TypeError as error:
                raise TypeError(f"{self._subject}: {error}") from None

    def _exact(self, place: int | str, value: object) -> _Value:
        """Encode an argument by the first annotation with which it arrives as it is."""
        keyword, expected = place if isinstance(place, str) else None, self._expected(place)
        fitting: list[_Value] = []
        error: InvalidRequest | None = None
        for parameter in self._candidates(expected, value):
            try:
                codec = self._codec(parameter)
                found = _Value(keyword, parameter, codec.encode(value))
            except InvalidRequest as refusal:
                error = error or refusal
                continue
            if _same(codec.decode(found.data), value):
                return found
            # The value fits but arrives converted, such as a tuple for a `list`.
            fitting += [found] if parameter == expected != PLAIN else []
        if fitting:
            return fitting[0]
        why = error or f"this {type(value).__name__} would arrive as plain JSON; annotate its type"
        raise InvalidRequest(f"{self._where(f'argument {keyword or expected or place!r}')}: {why}")

    def _expected(self, place: int | str) -> str:
        """Return the parameter that gets an argument if no wrapper interferes."""
        if isinstance(place, int):
            return self._positional[place] if place < len(self._positional) else self._variable.get(Parameter.VAR_POSITIONAL, PLAIN)
        if place in self._parameters and self._parameters[place].kind in (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY):
            return place
        if (rest := self._variable.get(Parameter.VAR_KEYWORD)) is None:
            return PLAIN
        with contextlib.suppress(InvalidRequest):
            if get_origin(self._annotations.resolve(rest)) is Unpack:
                return f"{rest}.{place}"
        return rest

    def _candidates(self, expected: str, value: object) -> Iterator[str]:
        yield expected
        parameter = self._parameters.get(expected)
        if not self._trusted() or not self._is_usable(expected) or (value is None and parameter and parameter.default is None):
            yield from (PLAIN, RAW)
        yield from self._members(expected)
        for other in () if self._trusted() else self._parameters:
            yield from (other, *self._members(other))

    def _is_usable(self, parameter: str) -> bool:
        """Return whether an annotation can be resolved, and describes JSON."""
        try:
            self._codec(parameter)
        except InvalidRequest:
            return False
        return True

    # -- the worker's side ------------------------------------------------------------------------------------------------------

    def decode(self, data: bytes, unknown: set[str] | None = None) -> Call:
        """Return the positional and the keyword arguments.

        Args:
            unknown: Gets the names of the fields that were dropped, if the codecs of `_typed` look for them.

        Raises:
            UndecodablePayload: They don't fit this version of the function.
        """
        pairs = list(msgpack.unpackb(data, object_pairs_hook=tuple))
        if len(pairs) in self._counts:  # Most calls pass plain values for the first parameters. They need none of the rules below.
            for (name, value), expected in zip(pairs, self._positional, strict=False):
                if name != expected or type(value) is not bytes:
                    break
            else:
                return tuple([self._decoded(name, value, unknown) for name, value in pairs]), {}
        unset = _take_unset(pairs)
        call = self._call_of(pairs, unknown)
        if unset:
            mark_unset(self.by_parameter(*call), unset)
        return call

    def _call_of(self, pairs: _Pairs, unknown: set[str] | None) -> Call:
        if pairs and pairs[0][0] == EXACT:
            return self._exactly(pairs[0][1], unknown)
        named = dict(pairs)
        if len(pairs) > len(named) and pairs[0][1][0] == EXACT:
            return self._exactly(pairs[0][1][1], unknown)
        given = {name: self._argument(name, value, unknown) for name, value in named.items()}
        if len(pairs) > len(given):
            return self._as_called(given, *pairs[0][1])
        if len(given) in self._counts and list(given) == self._positional[: len(given)]:
            return tuple(given.values()), {}
        return self._by_name(given)

    def _exactly(self, encoded: list[_Value], unknown: set[str] | None) -> Call:
        values = [(keyword, self._decoded(parameter, each, unknown)) for keyword, parameter, each in encoded]
        return tuple(value for keyword, value in values if keyword is None), {key: value for key, value in values if key is not None}

    def _argument(self, name: str, encoded: Any, unknown: set[str] | None) -> object:
        self._check_known(name)
        packing = self._packing[name]
        given: object = type(encoded)
        if given is not (packing or bytes):
            raise self._other_version(f"has another kind of parameter {name!r}")
        decode = functools.partial(self._decoded, name, unknown=unknown)
        return _each(packing, decode, dict(encoded) if packing is tuple else encoded)

    def _check_known(self, name: str) -> None:
        if name not in self._parameters:
            raise self._other_version(f"has no parameter {name!r}")

    def _other_version(self, what: str) -> UndecodablePayload:
        return UndecodablePayload(f"this version of the function {name_of(self._function)} {what}; deploy workers before their callers")

    def _decoded(self, parameter: str, data: bytes, unknown: set[str] | None) -> object:
        if parameter not in self._codecs:
            self._check_known(re.split(r"[.|]", parameter)[0])
        try:
            codec = self._codec(parameter)
            value = codec.decode(data)
        except (UndecodablePayload, InvalidRequest) as error:
            raise UndecodablePayload(
                f"the argument {parameter!r} of {name_of(self._function)} doesn't fit its annotation: {error}"
            ) from None
        if unknown is not None and codec.unknown_fields is not None:
            unknown.update(codec.unknown_fields(data, value))
        return value

    def _as_called(self, given: dict[str, Any], count: int, keywords: list[str]) -> Call:
        """Rebuild a call with `count` positional arguments. One that is absent was None."""
        more = given.pop(self._variable.get(Parameter.VAR_POSITIONAL, PLAIN), ())
        rest = given.pop(self._variable.get(Parameter.VAR_KEYWORD, PLAIN), {})
        names = self._positional[: count - len(more)]
        if len(names) + len(more) != count or not given.keys() <= {*names, *keywords} or (more and names != self._positional):
            return self._by_name(given | self._packed(more, rest))  # This version of the function has its parameters in another order.
        return (*map(given.get, names), *more), {name: rest[name] if name in rest else given.get(name) for name in keywords}

    def _packed(self, more: tuple[object, ...], rest: dict[str, object]) -> dict[str, object]:
        return {self._variable[kind]: each for kind, each in ((Parameter.VAR_POSITIONAL, more), (Parameter.VAR_KEYWORD, rest)) if each}

    def _by_name(self, given: dict[str, object]) -> Call:
        """Build a call that gives each parameter its value, and leaves out the others."""
        needed = self._positional  # These parameters must be passed by position.
        if self._variable.get(Parameter.VAR_POSITIONAL) not in given:
            ends = [end for end, name in enumerate(needed, 1) if name in given and self._parameters[name].kind is Parameter.POSITIONAL_ONLY]
            needed = needed[: max(ends, default=0)]
        for name, parameter in self._parameters.items():
            if name in given or parameter.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
                continue
            if parameter.default is Parameter.empty and (name in needed or self._trusted()):
                raise self._other_version(f"needs the argument {name!r}")
            if name in needed:  # A gap would shift the later arguments.
                given[name] = parameter.default
        call = inspect.BoundArguments(self._signature, given)
        return call.args, call.kwargs

    # -- results ----------------------------------------------------------------------------------------------------------------

    def encode_result(self, value: object) -> bytes:
        """Encode a result. Raises InvalidRequest, PayloadTooLarge."""
        try:
            data = self._codec(RESULT).encode(value)
        except InvalidRequest as error:
            if (data := self._plain_result(value) or self._member_result(value)) == b"":
                raise InvalidRequest(f"{self._where('result')}: {error}") from None
        return self._limited("result has", data)

    def _plain_result(self, value: object) -> bytes:
        """Encode a result whose annotation is of no use, or return b""."""
        usable, plain = self._is_usable(RESULT), self._codecs[PLAIN]
        # A wrapper may return another type than the function's annotation says.
        if not usable or (self._wrapped and self._codec(RESULT).decode is not bytes):
            with contextlib.suppress(InvalidRequest):
                if _same(plain.decode(data := plain.encode(value)), value):
                    return PLAIN_RESULT + data
        return b""

    def _member_result(self, value: object) -> bytes:
        """Encode a result by one member of its union, or return b""."""
        for member in self._members(RESULT):
            with contextlib.suppress(InvalidRequest):
                codec = self._codec(member)
                if _same(codec.decode(data := codec.encode(value)), value):
                    return f"{member.removeprefix(RESULT)}{MEMBER}".encode() + data
        return b""

    def decode_result(self, data: bytes) -> Any:
        """Decode a result. Raises UndecodablePayload."""
        if data.startswith(PLAIN_RESULT) and not (self._is_usable(RESULT) and self._codec(RESULT).decode is bytes):
            return self._codecs[PLAIN].decode(data)
        try:
            if data.startswith(MEMBER.encode()) and not self._is_usable(RESULT):
                _, member, data = data.split(MEMBER.encode(), 2)
                return self._codec(f"{RESULT}{MEMBER}{member.decode()}").decode(data)
            return self._codec(RESULT).decode(data)
        except InvalidRequest as error:
            raise UndecodablePayload(f"{self._where('result')}: {error}") from None

    def _limited(self, what: str, data: bytes) -> bytes:
        if len(data) > MAX_ARGUMENTS:
            raise PayloadTooLarge(
                f"{self._subject}: the {what} {len(data)} bytes, and the limit is {MAX_ARGUMENTS}; store the data elsewhere, and pass its id"
            )
        return data


def _packed_pairs(pairs: _Pairs) -> bytes:
    return bytes(small_packer().pack_map_pairs(pairs))


def _take_unset(pairs: _Pairs) -> str:
    """Remove the pair that names the unset fields, and return those names or ""."""
    if len(pairs) > 1 and pairs[0][0] == EXACT:
        return pairs.pop()[0]
    for place, (_, value) in enumerate(pairs[:2]):
        if isinstance(value, list) and value[:1] == [_UNSET]:
            return str(pairs.pop(place)[1][1])
    return ""


def _members(hint: object) -> dict[str, object]:
    """Return the members of a union by class name, which all processes share."""
    shape = Shape(hint)
    return {each.cls.__name__: each.hint for each in reversed(shape.args)} if shape.cls is Union else {}


def _is_loose(hint: object) -> bool:
    """Return whether a type, such as `dict`, turns some values into plain JSON."""
    shapes = [] if hint is Parameter.empty else [Shape(_readable(hint))]
    for shape in shapes:
        bare = shape.cls in (dict, list, tuple, set, frozenset) or shape.cls.__module__ == "collections.abc"
        if (bare and not shape.args) or (shape.cls is object and shape is not shapes[0]):
            return True
        if not has_fields(shape.cls):  # Classes with fields are skipped, because `payloads` warns about their fields.
            shapes += [each for each in shape.args if each not in shapes]
    return False


def _warning_once(codec: _Codec, where: str) -> _Codec:
    warned = False

    def encode(value: object) -> bytes:
        nonlocal warned
        data = codec.encode(value)
        with ignoring_errors():  # The `__eq__` of the application may raise.
            if not warned and codec.decode(data) != value:
                warned = True
                LOG.warning("%s: its contents arrive as plain JSON, such as text for a date or a key; annotate their types", where)
        return data

    return codec._replace(encode=encode)


def _accepts(signature: inspect.Signature, count: int) -> bool:
    """Return whether a call may consist of so many positional arguments."""
    try:
        signature.bind(*range(count))
    except TypeError:
        return False
    return True


def _each(packing: type | None, convert: Callable[[Any], object], value: Any) -> object:
    if packing is list:
        return tuple(map(convert, value))
    return {name: convert(each) for name, each in value.items()} if packing is tuple else convert(value)


def _same(back: Any, value: Any) -> bool:
    """Return whether a value that has come back equal has also kept its classes."""
    if type(back) is not type(value):
        return False
    if isinstance(value, dict):
        return all(map(_same, back, value, strict=False)) and all(map(_same, back.values(), value.values(), strict=False))
    return all(map(_same, back, value, strict=False)) if isinstance(value, (list, tuple)) else True
