"""Encodes values as JSON so that they come back equal, and decodes them.

Maps and typed topics use this package. Bytes stay unchanged.
A writer reads its own JSON back and compares, unless a shortcut shows that the value is safe. See `docs/reference/values.md`.
"""

from __future__ import annotations

import codecs
import datetime as dt
import functools
import uuid
from collections.abc import Callable, Mapping, Sequence, Set
from decimal import Decimal
from enum import Enum
from itertools import combinations
from pathlib import PurePath
from typing import Any, Final

import msgspec

from coterie.actors.errors import InvalidRequest, UndecodablePayload, describe
from coterie.actors.runtime.arguments import if_valid
from coterie.sdk.payloads.comparing import Comparison, Loss, covers, refuse_masked
from coterie.sdk.payloads.reading import Reader, explain, read_json, reader
from coterie.sdk.payloads.shapes import ANY, Open, Shape, has_fields, is_model, is_pydantic, own_shape, tag_of, unfrozen
from coterie.sdk.payloads.shortcuts import JSON_LEAVES, is_plain, trusts_equality, with_shortcut
from coterie.sdk.payloads.writing import fixed_fields, may_have_long_number, set_fixed_fields, unwritable_part, write, writer
from coterie.transport.interruptions import raise_if_interrupted
from coterie.transport.logs import Log
from coterie.transport.text_files import exact_text

__all__ = ["class_name", "decoder", "encode", "encode_for", "encoder", "encoder_of_class", "name_of"]

Encoder = Callable[[Any], bytes]

# A record begins with one of these marks if it is a Windows file that was published unchanged.
_BYTE_ORDER_MARKS: Final = (codecs.BOM_UTF8[:2], codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
_BYTES: Final = (bytes, bytearray, memoryview)
_LEAVES: Final[frozenset[type]] = JSON_LEAVES | {dt.datetime, dt.date, uuid.UUID, Decimal}  # Untyped values of these classes need no check.
COLLECTIONS: Final = (list, tuple, set, frozenset)
_MAX_CLASSES: Final = 4096  # The cache of encoders is bounded, because an application may keep creating classes.
_log: Final = Log("coterie.payloads")
_by_class: Final[dict[type, Encoder]] = {}


class _UndefinedName(InvalidRequest, NameError):
    """A type names an unknown class. To try again later, catch NameError."""


def encode(value: Any) -> bytes:
    """Encode a value for unknown readers: bytes unchanged, all else as JSON.

    Raises:
        InvalidRequest: JSON can't represent the value, or an instance in it would lose data, in JSON or when it is read as its own class.
    """
    return (_by_class.get(type(value)) or _for_class(type(value)))(value)


@functools.lru_cache(maxsize=_MAX_CLASSES)
def class_name(cls: type) -> str:
    """Return the name that a published value of this class carries.

    It has no module and no type parameters. It is "" for plain data: bytes, text, numbers, containers, and what stands in for them.
    """
    if is_model(cls):
        generic = getattr(cls, "__pydantic_generic_metadata__", {}).get("origin")
        return (generic or cls).__name__
    if has_fields(cls) or issubclass(cls, Enum) or (issubclass(cls, tuple) and hasattr(cls, "_fields")):
        return cls.__name__
    is_plain_data = issubclass(cls, (int, float, Sequence, Mapping, Set))
    if is_plain_data or cls is Any or cls.__module__ in ("builtins", "numpy", "django.utils.functional", "msgspec"):
        return ""
    if issubclass(cls, PurePath):
        return "Path"  # The concrete class of a path depends on the operating system.
    return str(unfrozen(cls).__name__)


def encoder_of_class(cls: type) -> Encoder:
    """Return what `encode` calls for instances of exactly this class."""
    return _by_class.get(cls) or _for_class(cls)


def name_of(value: object) -> str:
    """Like `class_name`, but a list, tuple or set of instances gives "[A B]"."""
    cls: Any = type(value)
    if cls not in COLLECTIONS:
        return class_name(cls)
    items: Any = value
    names = " ".join(sorted({class_name(each) for each in set(map(type, items)) - JSON_LEAVES if has_fields(each)}))
    return f"[{names}]" if 0 < len(names.encode()) < 250 else ""


def encode_for(value: Any, readers: Sequence[Any]) -> bytes:
    """Encode a value that `encode` refuses, if its readers get all of it.

    Args:
        readers: The types of the readers.

    Raises:
        InvalidRequest: As from `encode`.
    """
    if not readers or (has_fields(type(value)) and type(value) in readers):
        return encode(value)
    data = _written(value)
    try:
        whole = all(kind is bytes or covers(read_json(write(_reader(Shape(kind))(data))), read_json(data)) for kind in readers)
    except Exception as error:  # noqa: BLE001 - The application's type can raise anything.
        raise_if_interrupted(error)
        whole = False
    if not whole:
        return encode(value)
    _refusing(Comparison(ANY, _check_whole).untyped, value, type(value).__name__)
    return data


def _check_whole(instance: object) -> None:
    """Raise Loss unless the JSON of an instance has all its data, at any depth."""
    doubt = "would not come back equal as its own class; readers of its topic need another type"
    cls: Any = type(instance)
    _comparison(cls, _check_whole).check_written(instance, doubt if if_valid(encode, instance) is instance else "")


@functools.lru_cache(maxsize=_MAX_CLASSES)
def _comparison(cls: Any, check_instance: Callable[[Any], object] = encode) -> Comparison:
    return Comparison(own_shape(cls), check_instance, any_reader=True)


def encoder(kind: Any = None) -> Encoder:
    """Return a function that encodes values for `decoder(kind)`.

    The function raises InvalidRequest for a value that would not come back. The error names the type and the field.

    Raises:
        InvalidRequest: The type does not describe JSON.
    """
    if kind is bytes:
        return _only_bytes
    shape = ANY if kind is None else Shape(kind)
    read = _reader(shape)
    if shape.cls is object:
        return _no_bytes
    # The encoder is built on first use, because a model may name classes that are defined later.
    checked = functools.cache(lambda: _checked(shape, read))
    return lambda value: checked()(value)  # noqa: PLW0108 - The lambda delays the call of `checked`.


def decoder(kind: Any = None) -> Callable[[bytes], Any]:
    """Return a function that decodes values of a type.

    The function ignores unknown fields. If the data doesn't fit, it raises UndecodablePayload, which names the field and quotes no data.

    Args:
        kind: The type. With `bytes`, the function returns the data unchanged. With None, it returns any JSON.

    Raises:
        InvalidRequest: The type does not describe JSON.
    """
    if kind is bytes:
        return bytes
    shape = ANY if kind is None else Shape(kind)
    read = _reader(shape)
    _warn_of_twins(shape)

    def decoded(data: bytes) -> Any:
        try:
            return read(exact_text(bytes(data)).encode() if data[:2] in _BYTE_ORDER_MARKS else data)
        except Exception as error:  # noqa: BLE001 - The application's type can raise anything.
            raise_if_interrupted(error)
            problem = explain(error)
        raise UndecodablePayload(problem)

    return decoded


def _reader(shape: Shape) -> Reader:
    try:
        return reader(shape)
    except NameError as error:
        raise _UndefinedName(f"{shape} has an annotation that can't be resolved: {error} at the top level of its module") from None
    except (TypeError, RuntimeError) as error:  # pydantic raises RuntimeError for a type that it can't handle.
        raise InvalidRequest(f"{shape.hint!r} does not describe JSON: {error}") from None


def _warn_of_twins(shape: Shape) -> None:
    """Warn if one model of a union also reads the JSON of a later one.

    A publisher can't notice that.
    """
    models = [each for each in shape.members if is_model(each.cls) and each.cls.__pydantic_complete__]
    for first, second in combinations(models, 2):
        required = {name for name, info in first.cls.model_fields.items() if info.is_required()}
        if required <= second.fields.keys() <= first.fields.keys() and tag_of([first, second]) is None:
            _log.warning(
                "in the type %s, a %s may be read as a %s; give each a `Literal` field with a value of its own", shape, second, first
            )
    if not shape.fields and not is_pydantic(shape.cls):
        for each in shape.args:
            _warn_of_twins(each)


def _only_bytes(value: Any) -> bytes:
    if not isinstance(value, _BYTES):
        raise InvalidRequest(f"got {type(value).__name__}, but the declared type is bytes; encode the value, or declare its type")
    return bytes(value)


def _no_bytes(value: Any) -> bytes:
    if isinstance(value, _BYTES):
        raise InvalidRequest("bytes would come back as text; declare the type `bytes`")
    return encode(value)


def _for_class(cls: type) -> Encoder:
    made: Encoder = _untyped
    if issubclass(cls, _BYTES):
        made = bytes
    elif has_fields(cls):
        shape = own_shape(cls)
        try:
            made = _checked(shape, _reader(shape), any_reader=True)
        except InvalidRequest:  # `decoder` refuses this class, so its readers use another type, such as `dict`.
            made = _unreadable
    if len(_by_class) >= _MAX_CLASSES:
        _by_class.clear()
    _by_class[cls] = made
    return made


def _checked(shape: Shape, read: Reader, any_reader: bool = False) -> Encoder:
    """Return an encoder that tries the shortcut, `==`, and a full comparison."""
    comparison, quickly = Comparison(shape, encode, any_reader), writer(shape.cls)
    has_fixed = any(each.cls is Open or fixed_fields(each.cls) for each in shape.walk())

    def careful(value: Any) -> bytes:
        data = _written(value)
        if has_fixed:
            set_fixed_fields(value)  # The fields are set only now, because the first write has shown that the value doesn't contain itself.
            data = _written(value)
        try:
            back = read(data)
        except Exception as error:  # noqa: BLE001 - The application's type can raise anything.
            raise_if_interrupted(error)
            if any_reader:
                _refusing(
                    comparison.check_written,
                    value,
                    f"doesn't fit its own annotations, so only readers with another type get it: {explain(error)}",
                )
                return data
            # Masked values get their own error, because the reader's error would only mention null or asterisks.
            _refusing(refuse_masked, value, str(shape))
            raise InvalidRequest(f"the value doesn't fit the type {shape}: {explain(error)}") from None
        _refusing(comparison.check, value, back)
        return data

    def if_equal(value: Any) -> bytes:
        try:
            data = quickly(value) if type(value) is shape.cls else write(value)
            if read(data) == value:
                return data
        except Exception as error:  # noqa: BLE001 - `careful` finds the cause, and names the field.
            raise_if_interrupted(error)
        return careful(value)

    return with_shortcut(shape, if_equal if trusts_equality(shape) and not has_fixed else careful)


def _untyped(value: Any) -> bytes:
    try:
        if is_plain(value, _LEAVES) and not may_have_long_number(data := write(value)):
            return data
    except ValueError, OverflowError, RecursionError:  # `_written` below reports the cause of the error.
        pass
    _written(value)
    _refusing(_PLAIN.untyped, value, type(value).__name__)
    return write(value)  # The value is written again, because the check may have set fixed fields.


def _unreadable(value: Any) -> bytes:
    data = _written(value)
    cls: Any = type(value)
    _refusing(_comparison(cls).check_written, value, "")
    return data


def _written(value: Any) -> bytes:
    name = type(value).__name__
    try:
        return _without_long_numbers(write(value))
    except RecursionError:
        raise InvalidRequest(f"a value of the type {name} can't be encoded as JSON: it contains itself, or is nested too deeply") from None
    except Exception as error:  # noqa: BLE001 - The application's serializers can raise anything.
        raise_if_interrupted(error)
        reason = str(error) if isinstance(error, (TypeError, ValueError, OverflowError)) else describe(error)
    try:
        path = unwritable_part(value)
    except Exception as error:  # noqa: BLE001 - The value contains itself, or reading a field fails.
        raise_if_interrupted(error)
        path = ""
    place = f" (at {name}{path})" if path else ""
    raise InvalidRequest(
        f"a value of the type {name} can't be encoded as JSON: {reason}{place}; use bytes, JSON, or a dataclass, attrs, pydantic or msgspec type"
    )


def _without_long_numbers(data: bytes) -> bytes:
    if may_have_long_number(data):
        try:
            read_json(data)
        except msgspec.ValidationError:
            raise ValueError("it contains an integer of more than 4,300 characters, which must be stored as text") from None
    return data


def _refusing(check: Callable[[Any, Any], None], value: Any, other: Any) -> None:
    try:
        check(value, other)
    except Loss as loss:
        raise InvalidRequest(str(loss)) from None
    except RecursionError:
        raise InvalidRequest(f"a value of the type {type(value).__name__} is nested too deeply; flatten it") from None


_PLAIN: Final = Comparison(ANY, encode)
