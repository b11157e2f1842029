"""Encodes values as JSON, and decodes JSON into a given type. Bytes stay unchanged.

Maps and typed topics use it. Types can be dataclasses, attrs classes, msgspec structs, pydantic models, and built-in types such as `list[int]`.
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
    """Return a value as JSON. Raises InvalidRequest, also for NaN and infinity, which JSON doesn't have."""
    try:
        data = _ENCODER.encode(value)
        if b"null" in data:  # perhaps from a NaN
            _STRICT.encode(msgspec.to_builtins(value, str_keys=True, enc_hook=_to_python))
    except (TypeError, ValueError, OverflowError, RecursionError) as error:
        text = f"a value of the type {type(value).__name__} can't be encoded as JSON: {error}"
        raise InvalidRequest(f"{text}; use bytes, JSON, or a dataclass, attrs, pydantic or msgspec type") from None
    return data


def decoder(kind: Any = None) -> Callable[[bytes], Any]:
    """Return a function that decodes values of a type. It ignores unknown fields, and raises UndecodablePayload, which names a missing field.

    kind: `bytes`: the function returns the data as they are. None: it returns any JSON.

    Raises:
        InvalidRequest: The type does not describe JSON.
    """
    if kind is bytes:
        return bytes
    try:
        decode = _decoder(kind)
    except (TypeError, RuntimeError) as error:  # RuntimeError: of pydantic
        raise InvalidRequest(f"{kind!r} does not describe JSON: {error}") from None

    def decoded(data: bytes) -> Any:
        try:
            return decode(data)
        except (ValueError, TypeError, RecursionError) as error:  # msgspec's and pydantic's errors are ValueErrors
            raise UndecodablePayload(f"{' '.join(str(error).split())}; the data begin with {bytes(data[:80])!r}") from None
        except Exception as error:  # noqa: BLE001 - of the application's type, for example in `__post_init__`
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
    """Raise TypeError for a class that only fails when its first value arrives."""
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
    """Let pydantic also find fields by their names, since `encode` doesn't use aliases that are only for reading. Before version 2.11 it can't."""
    from pydantic import ConfigDict

    return {"by_alias": True, "by_name": True} if "validate_by_name" in ConfigDict.__annotations__ else {}


# Subclasses such as Django's SafeString and NumPy's float64. Their own conversion methods may return the same object.
_PLAIN: tuple[tuple[type, Callable[[Any], Any]], ...] = ((str, str.__str__), (int, int.__int__), (float, float.__float__))
_ENCODER = msgspec.json.Encoder(enc_hook=_to_other)
_STRICT = json.JSONEncoder(allow_nan=False)  # raises ValueError, where msgspec writes null
