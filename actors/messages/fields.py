"""The types and converters of the fields of requests.

A converter leaves an invalid value as it is. The node refuses it, so that the error arrives like every other reply.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime.arguments import if_valid, plain, size, switch, whole
from coterie.actors.runtime.durations import Duration, Seconds, age_seconds, known_seconds, seconds

if TYPE_CHECKING:
    from uuid import UUID

T = TypeVar("T")
Acks = Literal["quorum", "leader", "all"]
Consistency = Literal["linearizable", "lease", "local"]
Each = Literal["node", "process"]
StartAt = Literal["now", "oldest"]
Unfit = Literal["wait", "letter"]


def as_listed(data: Any) -> Any:
    """Copy the caller's list, which the caller may change later.

    Other values stay as they are, and the publisher refuses them.
    """
    return list(data) if isinstance(data, Iterable) and not isinstance(data, (bytes, bytearray, memoryview, str)) else data


def is_one_record(data: object) -> bool:
    """Return whether `data` is a single value, whose parts must not become records."""
    if isinstance(data, (bytes, bytearray, memoryview, str, Mapping)) or not isinstance(data, Iterable):
        return True
    return hasattr(data, "model_dump_json")  # A pydantic model is one value, although it iterates over its fields.


def as_records(data: Any) -> Any:
    return data if is_one_record(data) else list(data)


if TYPE_CHECKING:  # Type checkers don't follow a generic converter.

    def as_text(value: str) -> str: ...

    def as_name(value: str | None) -> str | None: ...

    def as_acks(value: Acks) -> Acks: ...

    def as_consistency(value: Consistency | None) -> Consistency | None: ...

    def as_each(value: Each | Literal["cluster", "key"] | None) -> Each | Literal["cluster", "key"] | None: ...

    def as_start_at(value: StartAt | None) -> StartAt | None: ...
else:
    as_text = as_name = as_acks = as_consistency = as_each = as_start_at = plain


def as_actor_name(value: str | int | UUID) -> str:
    """Let a whole number or a UUID stand for its text. The receiver checks the rest."""
    name: str = str(value) if type(value) is int else as_id(value)
    return name


def as_handler_name(value: str | int | UUID | None) -> str | None:
    return None if value is None else as_actor_name(value)


def to_seconds(value: Duration | None) -> float | None:
    """Convert a duration of a request to seconds."""
    return value if value is None or type(value) is float else if_valid(seconds, value)


def to_age(value: Duration | None) -> float | None:
    """Convert the age of a retention rule to seconds. Raises InvalidRequest."""
    try:
        return None if value is None else age_seconds(value)
    except ValueError as error:
        raise InvalidRequest(f"age={value!r}: {error}") from None


def as_age(value: Duration | None) -> float | None:
    """Like `to_age`, but leave what is no duration to the receiver's check."""
    number: float | None = known_seconds(value)
    if not isinstance(number, Seconds):
        return number
    to_age(value)
    return float(number)


def as_whole(value: int | None) -> int | None:
    return None if value is None else if_valid(whole, value)


def as_count(value: int) -> int:
    return if_valid(whole, value)  # type: ignore[no-any-return]


def as_size(value: int | str | None) -> int | None:
    return None if value is None else if_valid(size, value)


def as_switch(value: bool) -> bool:
    return if_valid(switch, value)  # type: ignore[no-any-return]


def as_id(value: Any) -> Any:
    uuid = sys.modules.get("uuid")  # If the value is a UUID, the caller has already imported the module.
    return str(value) if uuid is not None and isinstance(value, uuid.UUID) else plain(value)


def as_headers(value: Any) -> Any:
    return {plain(name): as_id(text) for name, text in value.items()} if isinstance(value, Mapping) else value


def as_names(value: Iterable[str]) -> Sequence[str]:
    names = as_listed(value)
    # The caller has passed one collection, as in `delete_topics(["a", "b"])`.
    if isinstance(names, list) and len(names) == 1 and isinstance(names[0], (list, tuple, set)):
        names = list(names[0])
    return tuple(map(plain, names)) if isinstance(names, list) else names
