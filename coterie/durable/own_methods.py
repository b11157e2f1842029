"""Wraps the `async` methods of a class, so that a call sees their coroutines.

A mixin may belong to a library, so it stays unchanged. The actor's class gets methods that forward to it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from types import CoroutineType, FunctionType
from typing import Any, Final
from weakref import WeakSet

import pykka

from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.calls.wrappers import layers

_WRAPPERS: Final = WeakSet[Callable[..., object]]()
_FORWARDERS: Final = WeakSet[Callable[..., object]]()  # These wrappers stand for a method of a mixin.


def watch_methods(cls: type) -> None:
    """Let a call fail if nobody awaits one of the methods of this new class."""
    members = {name: (base, value) for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    for name, (base, value) in members.items():
        if base is cls and type(value) in (staticmethod, classmethod) and _needs_wrapper(value.__func__):
            setattr(cls, name, type(value)(_wrap(value.__func__, value.__func__)))
        elif base is cls and _needs_wrapper(value):
            setattr(cls, name, _wrap(value, value))
        # A hook gets no forwarder, since the engine reads its annotations from the class.
        elif _needs_wrapper(value) and not hasattr(pykka.Actor, name):
            setattr(cls, name, _forwarder(cls, name, value))


def as_written[T](function: T) -> T:
    """Return a function without the wrapper of this module."""
    return vars(function)["__wrapped__"] if type(function) is FunctionType and function in _WRAPPERS else function


def is_forwarder(value: object) -> bool:
    return type(value) is FunctionType and value in _FORWARDERS


def _needs_wrapper(value: object) -> bool:
    return type(value) is FunctionType and value not in _WRAPPERS and any(map(inspect.iscoroutinefunction, layers(value)))


def _forwarder(cls: Any, name: str, method: Callable[..., object]) -> Callable[..., object]:
    def forward(self: object, /, *args: object, **kwargs: object) -> object:
        # A subclass may put another class before the mixin, so each call looks the method up.
        return getattr(super(cls, self), name)(*args, **kwargs)

    forwarder = _wrap(method, forward)
    # pickle finds a function by its module and its name.
    forwarder.__module__ = cls.__module__
    forwarder.__qualname__ = f"{cls.__qualname__}.{name}"
    _FORWARDERS.add(forwarder)
    return forwarder


def _wrap(method: Callable[..., object], run: Callable[..., object]) -> Callable[..., object]:
    label = method.__qualname__.rpartition("<locals>.")[2]

    @wraps(method)
    def create(*args: object, **kwargs: object) -> object:
        result = run(*args, **kwargs)
        call: Any = CURRENT_CALL.get()
        # A background task inherits a call that has ended, and that call must collect nothing.
        if type(result) is CoroutineType and getattr(call, "unawaited", None) is not None and call.is_open:
            call.unawaited.add(result, None, label)
        return result

    _WRAPPERS.add(create)
    return inspect.markcoroutinefunction(create) if inspect.iscoroutinefunction(method) else create
