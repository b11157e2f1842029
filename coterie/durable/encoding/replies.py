"""Finds the types of an actor's replies in its annotations."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints
from weakref import WeakKeyDictionary

import pykka

from coterie.actors.errors import InvalidRequest, UndecodablePayload
from coterie.actors.host_process.annotations import written_annotations
from coterie.durable.encoding.codec import Classes
from coterie.durable.encoding.methods import MethodCall, method_of
from coterie.sdk.calls.annotations import RESULT, Annotations
from coterie.state.durable.messages import Output
from coterie.transport.logs import Log

_log: Final = Log("coterie.payloads")
# This dict lists the unknown fields that this process has warned about. It needs no limit, since a class has few such fields.
_warned: Final[dict[str, object]] = {}
# This caches the result type of each step's function. A method's annotation may name a class that is nested in its object's class, so
# an entry begins with the class for which it holds.
_returned: Final[WeakKeyDictionary[FunctionType, tuple[type, object]]] = WeakKeyDictionary()


def replies_of(cls: object) -> Classes:
    """Return the types of a class's replies. Raises InvalidRequest."""
    if not (isinstance(cls, type) and callable(getattr(cls, "on_receive", None))):
        raise InvalidRequest(f"{cls!r:.80} is not the class of an actor; pass the class that has on_receive")
    return _replies_of(cls)


@lru_cache(maxsize=1024)  # The result is cached, because callers may look an address up for each message.
def _replies_of(cls: type[pykka.Actor]) -> Classes:
    return Classes(receive_annotation(cls, "return"))


def reply_decoder(actor: str, cls: type | None, content: object) -> Callable[[Output], Any]:
    """Return the decoder of the reply to a message or a call. Raises InvalidRequest."""
    replies = method_of(cls, content.method).replies if isinstance(content, MethodCall) else replies_of(pykka.Actor if cls is None else cls)
    return partial(_decode_reply, actor, replies)


def _decode_reply(actor: str, replies: Classes, reply: Output) -> object:
    try:
        value = replies.decode_reply(reply.data, reply.headers)
    except UndecodablePayload as error:
        raise UndecodablePayload(f"the actor {actor!r} has handled the message, but its reply doesn't fit: {error}") from None
    warn_of_unknown_fields(f"a reply of the actor {actor!r}", replies, reply, value)
    return value


def warn_of_unknown_fields(what: str, replies: Classes, reply: Output, value: object) -> None:
    for field in replies.unknown_fields(reply.data, reply.headers, value):
        if _warned.setdefault(field, mark := object()) is mark:  # `setdefault` is atomic, so only one of several threads warns.
            _log.warning("%s has the field %s, which this process lacks and drops; add it to the class", what, field)


def results_of(function: Callable[..., object], hint: object, step: str) -> Classes:
    """Return the types of a step's results, by its annotation if `hint` is `...`.

    Raises InvalidRequest.
    """
    try:
        hint = _returned_by(function) if hint is ... else hint
        try:
            results = _results_for(hint)
        except TypeError:  # A hint that is not hashable can't be cached.
            results = Classes(hint, "its function")
        results.check_replies()
    except InvalidRequest as error:
        raise InvalidRequest(f"the step {step!r} has not run: {error}; or give the type of its result with self.node.step_as") from None
    return results


@lru_cache(maxsize=1024)
def _results_for(hint: object) -> Classes:
    return Classes(hint, "its function")


def _returned_by(function: Callable[..., object]) -> object:
    while isinstance(function, partial):
        function = function.func
    defined = function.__func__ if type(function) is MethodType else function
    # A local function is usually new in each call. And its annotation could name a local class, which the cache would keep alive.
    if type(defined) is not FunctionType or "<locals>" in defined.__qualname__:
        return _resolve_result(function)
    owner = getattr(function, "__self__", None)
    owner = owner if isinstance(owner, type) else type(owner)
    known = _returned.get(defined)
    if known is None or known[0] is not owner:
        known = _returned[defined] = owner, _resolve_result(function)
    return known[1]


def _resolve_result(function: Callable[..., object]) -> object:
    if isinstance(function, type):
        return function
    try:
        hint = Annotations(function, {}).resolve(RESULT)
    except InvalidRequest:
        raise
    except ValueError, TypeError:  # Some built-in functions have no signature.
        return object
    while isinstance(origin := get_origin(hint), type) and issubclass(origin, Awaitable):
        hint = get_args(hint)[-1]
    return object if hint is inspect.Parameter.empty or isinstance(hint, TypeVar) else hint


def receive_annotation(cls: type[pykka.Actor], name: str) -> object:
    """Resolve one annotation of `on_receive`. Raises InvalidRequest."""
    nested = {key: each for base in reversed(cls.__mro__) for key, each in vars(base).items() if isinstance(each, type)}
    method = inspect.unwrap(cls.on_receive)
    try:
        # Only the requested annotation is resolved, since the option `type=` may replace the other annotation.
        one = SimpleNamespace(__annotations__={name: written_annotations(method).get(name, Any)})
        return get_type_hints(one, getattr(method, "__globals__", {}), nested, include_extras=True)[name]
    except (NameError, AttributeError, TypeError, SyntaxError) as error:
        raise InvalidRequest(
            f"an annotation of {cls.__name__}.on_receive can't be resolved: {error}; "
            "define or import its classes at the top level of the module, outside `if TYPE_CHECKING`"
        ) from None
