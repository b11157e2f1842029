"""Recognizes equal values and calls, although their encodings differ.

Sets have another order in each process, and one caller may pass a default that another omits.
Journals and ids store digests of these bytes, so the bytes of a value must never change.
"""

from __future__ import annotations

import contextlib
import inspect
import pickle
from collections.abc import Collection, Mapping, Sequence
from datetime import date
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from enum import Enum
from typing import Final, NamedTuple
from uuid import UUID

from coterie.proto.packing import pack
from coterie.sdk.payloads.defaults import CONTAINERS, Default, defaults_of
from coterie.sdk.payloads.shapes import has_fields
from coterie.sdk.payloads.writing import write
from coterie.transport.interruptions import ignoring_errors

SCALARS: Final = frozenset({str, int, float, bool, type(None)})
_EXACT: Final = Context(prec=MAX_PREC, Emin=MIN_EMIN, Emax=MAX_EMAX)


def meaning_of_value(value: object, data: bytes) -> bytes:
    """Return what an id stands for, given a value and its encoding.

    Pass the result to `sender.digest_of_caller`. For a value that can't be taken apart, the result is `data`.
    """
    with ignoring_errors():  # The application's type can raise anything.
        return _FOR_IDS.of_value(value)
    return data


def meaning_of_call(name: str, signature: inspect.Signature, args: Sequence[object], kwargs: Mapping[str, object], data: bytes) -> bytes:
    """Like `meaning_of_value`, for a call of the method or function `name`."""
    with ignoring_errors():
        return pack((name, _FOR_IDS.of_arguments(signature, args, kwargs)))
    return pack((name, data))


class Meanings(NamedTuple):
    """Writes values in one canonical form, by name and without defaults.

    Attributes:
        is_for_ids: Whether the set fields of a model count even at their defaults, and 1.0 equals 1.
    """

    is_for_ids: bool

    def of_arguments(self, signature: inspect.Signature, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        arguments = signature.bind(*args, **kwargs).arguments
        return self._of_fields(arguments, {name: Default(signature.parameters[name].default, None) for name in arguments})

    def of_value(self, value: object) -> bytes:
        cls: type = type(value)
        if cls in SCALARS:
            return write(int(value) if self.is_for_ids and isinstance(value, float) and value.is_integer() else value)
        if self.is_for_ids and isinstance(value, Decimal):  # A database returns 10.50 for the 10.5 of a form.
            return write(value.normalize(_EXACT))
        if has_fields(cls):
            defaults = defaults_of(cls)
            extra = self.of_value(getattr(value, "__pydantic_extra__", None) or None)
            # A partial update that sets a field to None differs from one that leaves the field alone.
            given = getattr(value, "__pydantic_fields_set__", ()) if self.is_for_ids else ()
            return pack((cls.__name__, self._of_fields({name: getattr(value, name, None) for name in defaults}, defaults, given), extra))
        if isinstance(value, Mapping):
            return pack(dict(sorted((self.of_value(key), self.of_value(each)) for key, each in value.items())))
        if isinstance(value, CONTAINERS):
            return pack((sorted if isinstance(value, (set, frozenset)) else list)(map(self.of_value, value)))
        with contextlib.suppress(TypeError, ValueError):  # A value that only its own serializer can write is pickled below instead.
            return write(value) + str(getattr(getattr(value, "tzinfo", None), "key", "")).encode()
        return pickle.dumps(value, 4)  # The pickle is only hashed, and never loaded.

    def _of_fields(self, values: Mapping[str, object], defaults: Mapping[str, Default], given: Collection[str] = ()) -> bytes:
        meanings = ((name, self.of_value(value)) for name, value in values.items())
        return pack(sorted((name, own) for name, own in meanings if name in given or own != self._of_default(defaults[name], values[name])))

    def _of_default(self, default: Default, value: object) -> bytes:
        with ignoring_errors():  # An error here means that the field has no default, or that its factory needs arguments.
            if default.factory is None:
                return self.of_value(default.value) if type(default.value) is type(value) or type(default.value) in SCALARS else b""
            # A factory of ids or times is not called: it may count its calls, and its values are part of what the message means.
            if not (value and isinstance(value, (int, str, UUID, date))) or isinstance(value, (bool, Enum)):
                return self.of_value(default.factory())
        return b""


FOR_JOURNALS: Final = Meanings(is_for_ids=False)
_FOR_IDS: Final = Meanings(is_for_ids=True)
