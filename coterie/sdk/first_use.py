"""Attributes that are created only for the few objects that need them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast


class _OnFirstUse:
    def __init__(self, create: Callable[[Any], object]) -> None:
        self._create = create

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type | None = None) -> object:
        return self if instance is None else vars(instance).setdefault(self._name, self._create(instance))


def on_first_use[T](create: Callable[[Any], T]) -> T:
    """Declare an attribute that `create(instance)` makes when it is first read.

    Unlike with `functools.cached_property`, threads that race get the same value.
    """
    return cast(T, _OnFirstUse(create))
