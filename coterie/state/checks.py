"""Checks the types and limits of a command, the same way on every node.

The commands of actors are checked by their annotations instead.
"""

from __future__ import annotations

import math
import types
from collections.abc import Sequence
from typing import Any, Final, get_origin, get_type_hints

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime.durations import LONGEST
from coterie.proto.record_batch import MAX_NAME
from coterie.state.commands import ACTOR_OPS, MAX_KEY, MAX_VALUE, OPS, OUTCOMES, Command, PutKey
from coterie.state.jobs.commands import CHANGES
from coterie.state.limits import UNLIMITED
from coterie.state.stores.commands import MAX_CONTENT, MAX_PARTS
from coterie.state.tasks.commands import (
    ACTIONS,
    CAUSES,
    ENDINGS,
    EVENTS,
    HOOK_PREFIX,
    MAX_ARGUMENTS,
    MAX_HEADER_BYTES,
    MAX_HEADERS,
    MAX_HOOKS,
    MAX_MESSAGE,
    MAX_PRIORITY,
    MAX_SHORT,
)

# -- checks ---------------------------------------------------------------------------------------------------------------------

_BYTES: Final = dict.fromkeys(("map", "lock", "job", "node", "process", "task", "id", "store"), MAX_NAME)
_BYTES.update(dict.fromkeys(("key", "schedule", "part"), MAX_KEY))


def _accepted(hint: Any) -> Any:
    """Return what `isinstance` needs to check a field."""
    if hint is float:
        return int | float
    if hint == float | None:
        return int | float | None
    if hint == dict[str, str] | None:
        return dict | None
    if get_origin(hint) is Sequence:
        return list | tuple
    return hint if isinstance(hint, types.UnionType) else get_origin(hint) or hint


_CHOICES: Final = {"outcome": OUTCOMES, "ending": ENDINGS, "action": ACTIONS, "change": CHANGES, "cause": CAUSES, "event": EVENTS}
_CONTENT: Final = frozenset({"leases", "keys", "positions", "arguments", "data", "order_key", *_CHOICES})
_OF_STORES: Final = frozenset({"content", "budget", "parts", "reason"})
_SHORT: Final = frozenset({"label", "queue", "function", "pool", "module"})
_APPENDED_CONTENT: Final = _SHORT | {"headers", "priority", "hooks", "overdue", "awaited", "interval"}
_FIELDS: Final = {
    kind: tuple((name, _accepted(hint), _BYTES.get(name)) for name, hint in get_type_hints(kind).items())
    for op, kind in OPS.items()
    if op not in ACTOR_OPS
}


def check(command: Command) -> None:
    """Check the types and limits of a command. Raises InvalidRequest."""
    if type(command) is PutKey and _is_usual(command):
        return
    for (name, accepted, most), value in zip(_FIELDS[type(command)], command, strict=True):
        if not isinstance(value, accepted):
            shown = (
                name if name in ("arguments", "data", "headers", "value", "content") else f"{name}={value!r:.80}"
            )  # these are users' data
            raise InvalidRequest(f"{shown} has the type {type(value).__name__}; use {getattr(accepted, '__name__', accepted)}")
        if most is not None:
            assert isinstance(value, str)
            size = len(value) if value.isascii() else len(utf8(name, value))
            if not 0 < size <= most:
                raise InvalidRequest(f"{name} must have 1 to {most} bytes in UTF-8, got {size}")
        elif name == "value":
            assert isinstance(value, bytes)
            if len(value) > MAX_VALUE:
                raise InvalidRequest(f"the value has {len(value)} bytes; a map takes up to {MAX_VALUE} bytes per key")
        elif name in ("ttl", "seconds") and value is not None:
            assert isinstance(value, (int, float))
            if not 0 < value <= LONGEST or math.isnan(value):
                raise InvalidRequest(f"{name} must be more than 0 seconds and at most 30 years, got {value}")
        elif name in _CONTENT:
            _check_content(name, value)
        elif name in _OF_STORES:
            _check_for_store(name, value)
        elif value and name in _APPENDED_CONTENT:
            _check_appended(name, value)


def _check_content(name: str, value: Any) -> None:
    if name == "leases" and not all(isinstance(node, str) and isinstance(ttl, int | float) for node, ttl in value.items()):
        raise InvalidRequest(f"leases must be {{node: seconds}}, got {value!r:.80}")
    if name == "keys" and not all(isinstance(each, list | tuple) and [*map(type, each)] == [str, str, int] for each in value):
        raise InvalidRequest(f"keys must be [[map, key, revision], …], got {value!r:.80}")
    if name == "positions" and not all(type(topic) is str and type(seq) is int and seq > 0 for topic, seq in value.items()):
        raise InvalidRequest(f"positions must be {{topic: next record}}, got {value!r:.80}")
    if name in _CHOICES and value not in _CHOICES[name]:
        raise InvalidRequest(f"{name} must be one of {', '.join(_CHOICES[name])}, got {value!r:.80}")
    if name == "arguments" and len(value) > MAX_MESSAGE:
        raise InvalidRequest(f"a message takes up to {MAX_MESSAGE} bytes, got {len(value)}")
    if name == "data" and len(value) > MAX_ARGUMENTS:
        raise InvalidRequest(f"a task takes up to {MAX_ARGUMENTS} bytes of result, got {len(value)}")
    if name == "order_key" and len(utf8("key", value)) > MAX_KEY:
        raise InvalidRequest(f"key must have up to {MAX_KEY} bytes in UTF-8, got {len(value.encode())}")


def _check_for_store(name: str, value: Any) -> None:
    if name == "content" and len(value) > MAX_CONTENT:
        raise InvalidRequest(f"the value has {len(value)} bytes; a store takes up to {MAX_CONTENT} bytes per key or part")
    if name == "budget" and not 0 < value <= UNLIMITED:
        raise InvalidRequest(f"budget must be from 1 to {UNLIMITED} bytes, got {value}")
    if name == "parts" and not 0 <= value <= MAX_PARTS:
        raise InvalidRequest(f"parts must be from 0 to {MAX_PARTS}, got {value}")
    if name == "reason" and len(utf8(name, value)) > MAX_KEY:
        raise InvalidRequest(f"reason must have up to {MAX_KEY} bytes in UTF-8, got {len(value.encode())}")


def _check_appended(name: str, value: Any) -> None:
    if name in _SHORT and len(utf8(name, value).decode()) > MAX_SHORT:
        raise InvalidRequest(f"{name} must have up to {MAX_SHORT} characters, got {len(value)}")
    if name == "priority" and abs(value) > MAX_PRIORITY:
        raise InvalidRequest(f"priority must be from {-MAX_PRIORITY} to {MAX_PRIORITY}, got {value}")
    if name == "interval" and not 0 < value <= LONGEST * 1_000_000:
        raise InvalidRequest(f"interval must be from 0 microseconds to 30 years, got {value}")
    if name == "headers":
        _check_headers(value)
    if name == "hooks":
        named = all(isinstance(each, str) and each.startswith(HOOK_PREFIX) and len(utf8(name, each)) <= MAX_NAME for each in value)
        if not named or len(value) > MAX_HOOKS:
            raise InvalidRequest(f"hooks must be up to {MAX_HOOKS} names of up to {MAX_NAME} bytes, each after {HOOK_PREFIX!r}")
    if name == "overdue" and not all(isinstance(each, list | tuple) and [*map(type, each)] == [str, int] for each in value):
        raise InvalidRequest(f"overdue must be [[id, since], …], got {value!r:.80}")
    if name == "awaited" and not all(isinstance(each, str) for each in value):
        raise InvalidRequest(f"awaited must be [id, …], got {value!r:.80}")


def _check_headers(headers: dict[Any, Any]) -> None:
    if len(headers) > MAX_HEADERS:
        raise InvalidRequest(f"a task takes up to {MAX_HEADERS} headers, got {len(headers)}; pass other data as arguments")
    size = 0
    for name, value in headers.items():
        if not (isinstance(name, str) and name and isinstance(value, str)):
            raise InvalidRequest(f"the header {name!r:.80} has a value of type {type(value).__name__}; names and values must be strings")
        try:
            size += len(name.encode()) + len(value.encode())
        except UnicodeEncodeError:
            raise InvalidRequest(f"the header {name!r:.80} is not valid Unicode; remove the lone surrogates") from None
    if size > MAX_HEADER_BYTES:
        raise InvalidRequest(f"a task takes up to {MAX_HEADER_BYTES} bytes of headers, got {size}; pass large data as arguments")


def _is_usual(put: PutKey) -> bool:
    """Recognize the most frequent valid command without the loop in `check`."""
    name, key, value, if_revision, ttl = put
    return (
        type(name) is type(key) is str
        and type(value) is bytes
        and (if_revision is None or type(if_revision) is int)
        and ttl is None
        and name.isascii()
        and key.isascii()
        and 0 < len(name) <= MAX_NAME
        and 0 < len(key) <= MAX_KEY
        and len(value) <= MAX_VALUE
    )


def utf8(name: str, value: str) -> bytes:
    """Encode a text. Raises InvalidRequest."""
    try:
        return value.encode()
    except UnicodeEncodeError:
        raise InvalidRequest(f"{name}={value!r:.80} is not valid Unicode; remove the lone surrogates") from None
