"""Inspects the methods that the application's actors override."""

from __future__ import annotations

import inspect
from types import CodeType


def calls_inherited(kind: type, base: type, name: str) -> bool:
    """Return whether each override of a method may call the one that it inherits.

    It may if any method of its class refers to the name, as `super().on_receive` does.
    """
    subclasses = kind.__mro__[: kind.__mro__.index(base)]
    return all(any(_refers_to(member, name) for member in vars(each).values()) for each in subclasses if name in vars(each))


def _refers_to(code: object, name: str) -> bool:
    if inspect.isfunction(code):
        return _refers_to(code.__code__, name) or _refers_to(getattr(code, "__wrapped__", None), name)
    return isinstance(code, CodeType) and (name in code.co_names or any(_refers_to(inner, name) for inner in code.co_consts))


def needs_no_arguments(method: object) -> bool:
    """Return whether `method()` is a valid call."""
    if not callable(method):
        return False
    try:
        inspect.signature(method).bind()
    except TypeError:
        return False
    except ValueError:  # some built-in methods have no signature
        pass
    return True
