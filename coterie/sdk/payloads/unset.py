"""Names the unset fields of a value's models, and marks them in its copy.

The names travel beside the whole JSON. So the reader gets the sender's values, and can tell an unset field from one that the sender lacks.
`docs/internals/formats.md` describes the form of the names.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

from coterie.sdk.payloads.defaults import defaults_of, is_constant_default
from coterie.sdk.payloads.exact import tags
from coterie.sdk.payloads.former_fields import former_keys
from coterie.sdk.payloads.reading import read_json
from coterie.sdk.payloads.shapes import has_fields, is_model, keys_of
from coterie.sdk.payloads.shortcuts import is_plain
from coterie.sdk.payloads.unknown_fields import keys_by_field
from coterie.sdk.payloads.writing import write
from coterie.transport.interruptions import ignoring_errors
from coterie.transport.logs import Log

NONE_UNSET: Final = "[[],{}]"  # These names mark no field.
_log: Final = Log("coterie.payloads")
_warned: Final[set[str]] = set()
_keys_of: Final = lru_cache(maxsize=4096)(keys_of)


class _Unset(NamedTuple):
    """The unset fields of a value, and those of its parts."""

    keys: list[str]
    parts: dict[str, _Unset]


def unset_fields(value: object) -> str:
    """Return the names for `mark_unset`, or "" if no field is unset."""
    if "pydantic" in sys.modules:
        with ignoring_errors():  # The application's type can raise anything. All fields then count as set.
            if (found := _unset_in(value)) is not None:
                return write(found).decode()
    return ""


def _unset_in(value: Any) -> _Unset | None:
    if is_plain(value):
        return None
    cls: Any = type(value)
    if getattr(cls, "__pydantic_root_model__", False):
        return _unset_in(value.root)
    keys = [key for name, key in _keys_of(cls).items() if _is_unset(value, name)] if is_model(cls) else []
    parts = {key: found for key, part in _parts(value) if (found := _unset_in(part)) is not None}
    return _Unset(keys, parts) if keys or parts else None


def _is_unset(model: Any, name: str) -> bool:
    # A generated id, a list that was changed in place and a tag say something about the value, although nobody has set them.
    cls: type = type(model)
    return name not in model.model_fields_set and _is_at_default(model, name) and name not in _tags_of(cls)


def _is_at_default(instance: object, name: str) -> bool:
    cls: type = type(instance)
    return is_constant_default(getattr(instance, name), defaults_of(cls)[name])


@lru_cache(maxsize=4096)
def _tags_of(cls: type) -> frozenset[str]:
    return frozenset(name for name, field in tags.shape_of(cls).fields.items() if len(field.shape.choices) == 1)


def _parts(value: Any) -> Iterable[tuple[str, object]]:
    """Return the fields or items of a value, each with a key that its copy has too."""
    cls: Any = type(value)
    if has_fields(cls):
        return ((key, getattr(value, name, None)) for name, key in _keys_of(cls).items())
    if isinstance(value, Mapping):
        return ((_text_of(key), part) for key, part in value.items() if not is_plain(part))
    if isinstance(value, (set, frozenset)):  # The copy of a set has another order.
        return ((_text_of(part), part) for part in value if not is_plain(part))
    return ((str(place), part) for place, part in enumerate(value)) if isinstance(value, (list, tuple, deque)) else ()


def _text_of(key: object) -> str:
    return key if type(key) is str else write(key).decode().strip('"')


def mark_unset(value: object, names: str) -> None:
    """Mark fields of a decoded value as unset, given `unset_fields` of the original."""
    if names:
        with ignoring_errors():  # The application's type can raise anything. The remaining fields then count as set.
            _mark(value, _Unset(*read_json(names.encode())))


def _mark(value: Any, unset: _Unset) -> None:
    cls: Any = type(value)
    if getattr(cls, "__pydantic_root_model__", False):
        _mark(value.root, unset)
        return
    parts = list(_parts(value))
    if has_fields(cls):
        parts += [(key, getattr(value, name, None)) for key, name in _other_keys(cls).items() if _keys_of(cls)[name] not in unset.parts]
    if is_model(cls):
        own = {name for name, key in _keys_of(cls).items() if key in unset.keys}
        # A sender may have both an earlier and today's key of a field, and have set only today's.
        renamed = {name for key, name in _other_keys(cls).items() if key in unset.keys and _is_at_default(value, name)}
        value.model_fields_set.difference_update(own, renamed)
    for key, part in parts:
        if key in unset.parts:
            _mark(part, _Unset(*unset.parts[key]))


@lru_cache(maxsize=4096)
def _other_keys(cls: type) -> dict[str, str]:
    """Return the field for each alias and each former key of a class."""
    names = {key: name for name, keys in keys_by_field(tags.shape_of(cls)).items() for key in keys}
    names |= {old: names[new] for old, new in former_keys(cls).items() if new in names}
    return {key: name for key, name in names.items() if key not in _keys_of(cls).values()}


def warn_of_size(subject: str) -> None:
    """Warn once that a value travels without the details that travel beside its JSON."""
    if subject not in _warned:
        _warned.add(subject)
        _log.warning("%s is too large to keep its unset fields or time zones, so it loses them; make it smaller", subject)
