"""Encodes values as JSON, and decodes JSON into a given type.

Maps and typed topics use this module. Bytes stay unchanged.
Types can be dataclasses, attrs classes, msgspec structs, pydantic models, and built-in types such as `list[int]`.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable, Iterator
from typing import Any, get_args

import msgspec

from coterie.actors.errors import InvalidRequest, UndecodablePayload, describe

_BYTES = (bytes, bytearray, memoryview)


def encode(value: Any) -> bytes:
    """Return bytes as they are, and everything else as JSON. Raises InvalidRequest."""
    return bytes(value) if isinstance(value, _BYTES) else to_json(value)


def to_json(value: Any) -> bytes:
    """Encode a value as JSON.

    Raises:
        InvalidRequest: JSON can't represent the value. This includes NaN and infinity.
    """
    try:
        data = _ENCODER.encode(value)
        if b"null" in data:  # msgspec writes NaN as null
            _STRICT.encode(msgspec.to_builtins(value, str_keys=True, enc_hook=_to_python))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        text = f"a value of the type {type(value).__name__} can't be encoded as JSON: {error}"
        raise InvalidRequest(f"{text}; use bytes, JSON, or a dataclass, attrs, pydantic or msgspec type") from None
    return data


def decoder(kind: Any = None) -> Callable[[bytes], Any]:
    """Return a function that decodes values of a type.

    The function ignores unknown fields. If the data doesn't fit, it raises UndecodablePayload, which names any missing field.

    Args:
        kind: The type. With `bytes`, the function returns the data unchanged. With None, it returns any JSON.

    Raises:
        InvalidRequest: The type does not describe JSON.
    """
    if kind is bytes:
        return bytes
    try:
        decode = _decoder(kind)
    except (TypeError, RuntimeError) as error:  # pydantic raises RuntimeError
        raise InvalidRequest(f"{kind!r} does not describe JSON: {error}") from None

    def decoded(data: bytes) -> Any:
        try:
            return decode(data)
        except (ValueError, TypeError, RecursionError) as error:  # msgspec's and pydantic's errors are ValueErrors
            raise UndecodablePayload(f"{' '.join(str(error).split())}; the data begin with {bytes(data[:80])!r}") from None
        except Exception as error:  # noqa: BLE001 - raised by the application's type, for example in `__post_init__`
            raise UndecodablePayload(f"{describe(error)}; the data begin with {bytes(data[:80])!r}") from None

    return decoded


def _decoder(kind: Any) -> Callable[[bytes], Any]:
    of_pydantic = [part for part in _parts(kind) if hasattr(part, "__pydantic_validator__")]
    try:
        if all(map(_is_pydantic, of_pydantic)):  # msgspec would ignore the validators and some defaults of pydantic's dataclasses
            _check(kind)
            return msgspec.json.Decoder(Any if kind is None else kind, dec_hook=_from_other).decode
    except TypeError:
        if not of_pydantic:  # otherwise it may be a union of models, which msgspec refuses
            raise
    from pydantic import TypeAdapter

    return functools.partial(TypeAdapter(kind).validate_json, **_names())


def _parts(kind: Any) -> Iterator[Any]:
    """Yield a type and its arguments, such as those of a list or a union."""
    yield kind
    for part in get_args(kind):
        yield from _parts(part)


def _check(kind: Any) -> None:
    """Raise TypeError for a class that would otherwise fail on its first value."""
    if isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType) and not _is_pydantic(kind):
        raise TypeError("use a dataclass, or an attrs, pydantic or msgspec type")


def _is_pydantic(kind: Any) -> bool:
    return hasattr(kind, "model_validate_json")


def _to_other(value: Any) -> Any:
    if _is_pydantic(type(value)):
        return msgspec.Raw(value.model_dump_json(by_alias=True, round_trip=True).encode())
    for kind, plain in _PLAIN:
        if isinstance(value, kind):
            return plain(value)
    raise TypeError(f"it contains a value of the type {type(value).__name__}")


def _to_python(value: Any) -> Any:
    if isinstance(value, float):
        return float.__float__(value)
    return value.model_dump() if _is_pydantic(type(value)) else None


def _from_other(kind: type[Any], value: Any) -> Any:
    if _is_pydantic(kind):
        return kind.model_validate_json(msgspec.json.encode(value), **_names())
    raise TypeError(f"a value of the type {kind.__name__} can't be decoded from JSON")


@functools.cache
def _names() -> dict[str, Any]:
    """Return the options that let pydantic find fields by name as well as by alias.

    `encode` doesn't use aliases that are only for validation. Before version 2.11, pydantic lacks these options.
    """
    from pydantic import ConfigDict

    return {"by_alias": True, "by_name": True} if "validate_by_name" in ConfigDict.__annotations__ else {}


# Subclasses such as Django's SafeString and NumPy's float64. Their own conversion methods may return the same object.
_PLAIN: tuple[tuple[type, Callable[[Any], Any]], ...] = ((str, str.__str__), (int, int.__int__), (float, float.__float__))
_ENCODER = msgspec.json.Encoder(enc_hook=_to_other)
_STRICT = json.JSONEncoder(allow_nan=False)  # raises ValueError, where msgspec writes null
