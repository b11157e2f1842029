"""Checks each option of a task. It is quick to import, for Django's start."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any, Final

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime.arguments import items, plain, switch
from coterie.actors.runtime.durations import seconds

DEFAULT_QUEUE: Final = "default"
MAX_QUEUE: Final = 200  # The name of a queue has at most this many bytes.
MAX_SECONDS: Final = 1e16  # A command holds milliseconds in 64 bits, so it has no room for a much longer time.
_PERIODS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}  # A rate counts in one of these periods, which are in seconds.


def queue_name(value: object) -> str:
    """Return the name of a queue, which must fit into a list. Raises ValueError."""
    name = plain(value)
    if not isinstance(name, str) or not name.isprintable() or items(name) != [name] or len(name.encode()) > MAX_QUEUE:
        raise ValueError(f"give a name of 1 to {MAX_QUEUE} bytes without spaces, commas and semicolons")
    return name


def storable_seconds(value: object) -> float:
    """Convert a duration that a command holds as milliseconds. Raises ValueError."""
    if (number := seconds(value)) > MAX_SECONDS:
        raise ValueError(f"give at most {MAX_SECONDS:g} seconds")
    return number


def _interval_of(rate: object) -> int:
    """Return the microseconds between two starts, or 0 for None. Raises ValueError."""
    if rate is None:
        return 0
    found = re.fullmatch(r"([0-9]{1,7})/([smhd])", rate) if isinstance(rate, str) else None
    if found is None or not 1 <= int(found[1]) <= 1_000_000:
        raise ValueError('give 1 to 1000000 starts for each s, m, h or d, such as "20/s" or "100/m", or None for no limit')
    return math.ceil(_PERIODS[found[2]] * 1_000_000 / int(found[1]))


def option_values(name: str, given: Mapping[str, object]) -> dict[str, Any]:
    """Return the fields of `TaskOptions` for some options. Raises InvalidRequest."""
    values: dict[str, Any] = {}
    for option, value in given.items():
        least = {"concurrency": 1, "limit": 1, "retries": 0}.get(option)
        try:
            if value is None and option in ("limit", "timeout"):
                values[option] = 0
            elif value is None and option == "concurrency":
                values["shared"] = True
            elif option == "rate":
                values["interval"] = _interval_of(value)
            elif option in ("queue", "process"):
                values[option] = queue_name(value) if option == "queue" else switch(value)
            elif least is None:
                values[option] = storable_seconds(value) if option == "keep" else seconds(value)
                if option == "timeout" and not values[option]:
                    raise ValueError("give a time above zero, or None for no limit")
            elif isinstance(value, int) and not isinstance(value, bool) and least <= value <= 1_000_000:
                values[option] = int(value)
            else:
                raise ValueError(f"give a whole number from {least} to 1000000")
        except ValueError as error:
            raise InvalidRequest(f"task {name!r}: {option}={value!r}: {error}") from None
    return values
