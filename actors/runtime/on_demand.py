"""An attribute that is made when it is first read."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


class OnDemand:
    """Like `cached_property`, but all threads get the same value, without a lock."""

    def __init__(self, make: Callable[[Any], object]) -> None:
        self._make = make

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> object:
        return self if instance is None else vars(instance).setdefault(self._name, self._make(instance))
