"""Attributes that a subclass inherits, unless it uses their names for its own."""

from __future__ import annotations


class Alias[T]:
    """A second name for an attribute.

    Unlike a property, it has no `__set__`. So an assignment hides the alias, and leaves the original alone.
    """

    def __init__(self, original: str) -> None:
        self._original = original

    def __get__(self, instance: object, owner: type | None = None) -> T:
        return self if instance is None else getattr(instance, self._original)  # type: ignore[return-value]
