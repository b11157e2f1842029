"""Calls of methods as messages: which methods qualify, and their encoding."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from functools import cached_property, lru_cache, partial
from types import FunctionType, MethodType
from typing import Final, NamedTuple

import pykka

from coterie.actors.errors import InvalidRequest
from coterie.durable.encoding.codec import Classes, Encoded, encode_message, limited
from coterie.durable.encoding.exact_messages import as_sent, with_details
from coterie.durable.own_methods import as_written, is_forwarder
from coterie.proto.record_batch import CLASS_HEADER, UNSET_HEADER
from coterie.sdk.calls.annotations import RESULT, Annotations
from coterie.sdk.payloads import renames
from coterie.sdk.payloads.exact import ExactCodec
from coterie.sdk.payloads.unset import mark_unset, unset_fields
from coterie.state.durable.messages import METHOD
from coterie.taskqueue.tasks.task_codec import TaskCodec, _Codec

_OF_PYKKA: Final = frozenset({*dir(pykka.ThreadingActor), "actor_urn", "actor_inbox", "actor_stopped"})
_OURS: Final = _OF_PYKKA | {"state", "node", "token", "record", "key", "timers", "delete_key", "migrate_state"}
_OPTIONS: Final = ("timeout", "message_id")


class MethodCall(NamedTuple):
    """A call of a method, as the sender has written it."""

    method: Callable[..., object]
    args: tuple[object, ...] = ()
    kwargs: Mapping[str, object] = {}


class _Arguments(TaskCodec):
    """Encodes a call as that of a task, but takes all the types of a state."""

    _takes_subclasses = True
    method = ""

    def _place(self, parameter: str) -> str:
        return f"{self.method}({parameter})"

    def _typed(self, annotation: object, parameter: str) -> _Codec:
        exact = ExactCodec(annotation, "argument", place=f"the parameter {parameter!r} of {self._name}")
        return _Codec(exact.encode, partial(renames.read, exact.shape, exact.decode), partial(renames.unknown_fields, exact.shape))


class Method:
    """A public method of an actor. Its annotations are resolved on demand.

    Raises InvalidRequest.
    """

    def __init__(self, owner: type, name: str, function: FunctionType) -> None:
        self.name = name
        self.function = function = as_written(function)
        self._label = function.__qualname__ if owner is object else f"{owner.__name__}.{name}"
        if name.startswith("_"):
            raise InvalidRequest(f"{self._label} is private, so it is no message; call a public method")
        if name in _OURS:
            raise InvalidRequest(f"{self._label} is a hook, or a name of pykka or coterie; call a method of your own, or send a message")
        if issubclass(owner, pykka.Actor):
            check_handler(owner, function)
        self._bound = MethodType(function, owner)  # The method is bound only so that its parameters can be inspected without `self`.
        self.arguments = _Arguments(self._label, self._bound, {}, noun="method")
        self.arguments.method = name

    @cached_property
    def replies(self) -> Classes:
        """The types of its results. Raises InvalidRequest."""
        hint = Annotations(self._bound, {}).resolve(RESULT)
        return Classes(object if hint is inspect.Parameter.empty else hint, self._label)

    def encode(self, call: MethodCall) -> Encoded:
        """Raises TypeError, InvalidRequest or PayloadTooLarge, as `Task.enqueue` does."""
        try:
            data = self.arguments.encode_values(call.args, call.kwargs)
        except TypeError as error:
            if option := next((name for name in _OPTIONS if name in call.kwargs), ""):
                raise TypeError(f"{error}; for the option of the call, write address.using({option}=…)") from None
            raise
        unset = unset_fields(self.arguments.by_parameter(call.args, call.kwargs))
        encoded = Encoded(limited("call", data), {CLASS_HEADER: self.name + METHOD})
        return with_details(encoded, {UNSET_HEADER: unset}, f"a call of {self._label}") if unset else encoded

    def decode(self, data: bytes, headers: dict[str, str] | None, unknown: set[str]) -> MethodCall:
        """Like `TaskCodec.decode`. Raises UndecodablePayload."""
        args, kwargs = self.arguments.decode(data, unknown)
        if headers and (unset := headers.get(UNSET_HEADER)):
            mark_unset(self.arguments.by_parameter(args, kwargs), unset)
        return MethodCall(self.function, args, kwargs)


def check_handler(cls: type, function: Callable[..., object]) -> None:
    """Raise InvalidRequest if a call would not run the body of this method."""
    name = function.__qualname__
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidRequest(f"{name} would never run; define it as a plain method, without `yield`")
    if inspect.iscoroutinefunction(function) and not hasattr(cls, "_coterie_awaits"):
        raise InvalidRequest(never_awaited(cls, name))


def never_awaited(cls: type, what: str) -> str:
    return f"{what} would never run, because it is `async`; derive {cls.__name__} from AsyncClusterActor, or use a plain method"


def _is_function(value: object) -> bool:
    # `isinstance` also accepts a decorator's proxy that poses as a function. The test for `__get__` first excludes lazy objects, which
    # `isinstance` would evaluate.
    return hasattr(type(value), "__get__") and isinstance(value, FunctionType)


def methods_of(cls: type) -> list[str]:
    """Return the names of the methods that messages can reach."""
    members = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    names = [name for name, value in members.items() if _is_function(value) and not name.startswith("_") and name not in _OURS]
    return names if members["on_receive"] is pykka.Actor.on_receive else ["on_receive", *names]


@lru_cache(maxsize=4096)
def method_named(cls: type, name: str) -> Method:
    """Return a method of a class. Raises InvalidRequest."""
    function = next((vars(base)[name] for base in cls.__mro__ if name in vars(base) and not is_forwarder(vars(base)[name])), None)
    if not isinstance(function, FunctionType):
        raise InvalidRequest(f"{cls.__name__} has no method {name!r:.80} that takes `self`; deploy an actor's methods before their callers")
    return Method(cls, name, function)


@lru_cache(maxsize=4096)
def method_of(cls: type | None, function: Callable[..., object]) -> Method:
    """Return the method that a sender means. Raises InvalidRequest."""
    owner, _, name = function.__qualname__.rpartition(".")
    if not isinstance(function, FunctionType):
        raise InvalidRequest(
            f"{function.__qualname__} is bound to an object or a class; pass a method that takes `self`, as in Class.method"
        )
    if cls is None:
        if not owner or owner.endswith("<locals>"):
            raise InvalidRequest(f"{function.__qualname__} is no method; pass one of the actor's class, as in Class.method")
        return Method(object, name, function)
    names = [each for base in cls.__mro__ for each, value in vars(base).items() if as_written(value) is as_written(function)]
    # A matching class name is enough, since a notebook may have defined the class again.
    if names or any(base.__qualname__ == owner for base in cls.__mro__):
        return method_named(cls, name if name in names or not names else names[0])
    raise InvalidRequest(f"{function.__qualname__} is no method of {cls.__name__}; use the address of its own class")


def read_call(args: tuple[object, ...], kwargs: dict[str, object], allowed: tuple[str, ...]) -> tuple[object, dict[str, object]]:
    """Split the arguments of `tell` or `ask` into the content and the options.

    All keywords of a method's call belong to the method. Raises TypeError.
    """
    if args and isinstance(args[0], (FunctionType, MethodType)):
        return MethodCall(args[0], args[1:], kwargs), {}
    if not args and "message" in kwargs:
        args = (kwargs.pop("message"),)
    if len(args) != 1:
        raise TypeError(f"got {len(args)} arguments; give one message, or a method and its arguments")
    for name in kwargs:
        if name not in allowed:
            raise TypeError(f"got the unexpected keyword argument {name!r}; a message takes only {', '.join(allowed) or 'its value'}")
    return args[0], kwargs


def encode_content(cls: type | None, content: object) -> Encoded:
    """Encode a message or a `MethodCall` for an actor of this class."""
    return method_of(cls, content.method).encode(content) if isinstance(content, MethodCall) else as_sent(content, encode_message(content))
