"""Checks the class of an actor, and reads its types from the annotations."""

from __future__ import annotations

import inspect
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

import pykka

from coterie.actors.errors import InvalidRequest
from coterie.actors.runtime.arguments import plain
from coterie.actors.service.actors.actor import ClusterActor
from coterie.actors.service.actors.codec import Classes
from coterie.actors.service.actors.state import StateCodec
from coterie.actors.service.topics.function import MAX_CLUSTER_NAME


class ActorClass:
    """A class with the arguments of its constructor. Raises InvalidRequest.

    Args:
        takes: The type of its messages. None: the annotation of `on_receive`.
    """

    def __init__(
        self, cls: type[pykka.Actor], args: Sequence[object] = (), kwargs: Mapping[str, object] | None = None, takes: object = None
    ) -> None:
        self.cls = cls
        self.replies = replies_of(cls)
        for hook in (cls.on_start, cls.on_receive, cls.on_stop):
            if inspect.iscoroutinefunction(hook) or inspect.isgeneratorfunction(hook) or inspect.isasyncgenfunction(hook):
                raise InvalidRequest(f"{hook.__qualname__} would never run; define it as a plain method, without `async` or `yield`")
        try:
            self.create: partial[Any] = partial(cls, *args, **(kwargs or {}))
            inspect.signature(cls.__init__).bind(None, *self.create.args, **self.create.keywords)
        except TypeError as error:
            raise InvalidRequest(f"the constructor of {cls.__name__} can't be called: {error}; correct args=… or kwargs=…") from None
        parameters = list(inspect.signature(cls.on_receive).parameters)
        self.messages = Classes(_annotation(cls, parameters[:2][-1]) if takes is None else takes)
        self.state = StateCodec(_checked_state_type(cls)) if issubclass(cls, ClusterActor) else None

    @property
    def receives(self) -> bool:
        return self.cls.on_receive is not pykka.Actor.on_receive


def check_actor_name(name: object) -> str:
    """Return a valid name of an actor. Raises InvalidRequest."""
    if not (isinstance(name, str) and name.isprintable() and 0 < len(name.encode()) <= MAX_CLUSTER_NAME):
        raise InvalidRequest(f"name={name!r:.80}: an actor needs a name of 1 to {MAX_CLUSTER_NAME} bytes of printable text")
    return plain(name)


def replies_of(cls: object) -> Classes:
    """Return the types of a class's replies. Raises InvalidRequest."""
    if not (isinstance(cls, type) and callable(getattr(cls, "on_receive", None))):
        raise InvalidRequest(f"{cls!r:.80} is not the class of an actor; pass the class that has on_receive")
    return _replies_of(cls)


@lru_cache(maxsize=1024)  # callers may look an address up for each message
def _replies_of(cls: type[pykka.Actor]) -> Classes:
    return Classes(_annotation(cls, "return"))


def _annotation(cls: type[pykka.Actor], name: str) -> object:
    nested = {key: each for base in reversed(cls.__mro__) for key, each in vars(base).items() if isinstance(each, type)}
    method = inspect.unwrap(cls.on_receive)
    try:
        one = SimpleNamespace(__annotations__={name: inspect.get_annotations(method).get(name, Any)})  # `type=` may replace the other
        return get_type_hints(one, getattr(method, "__globals__", {}), nested, include_extras=True)[name]
    except (NameError, AttributeError, TypeError, SyntaxError) as error:
        raise InvalidRequest(
            f"an annotation of {cls.__name__}.on_receive can't be resolved: {error}; "
            "define or import its classes at the top level of the module, outside `if TYPE_CHECKING`"
        ) from None


def _checked_state_type(cls: type) -> object:
    hint = _state_type(cls)
    if isinstance(hint, TypeVar) or hasattr(hint, "__forward_arg__"):
        name = cls.__name__
        raise InvalidRequest(
            f"{name} has no type of state; write `class {name}(ClusterActor[State])` without quotes, or ClusterActor[None]"
        )
    return hint


def _state_type(cls: Any) -> Any:
    """Return the parameter of `ClusterActor`, through any generic base classes."""
    if cls is ClusterActor:
        return vars(cls)["__parameters__"][0]
    hints = []
    for base in vars(cls).get("__orig_bases__", cls.__bases__):
        origin: Any = get_origin(base) or base
        if ClusterActor in getattr(origin, "__mro__", ()):
            hint = _state_type(origin)
            given = dict(zip(origin.__parameters__, get_args(base), strict=False))
            if get_origin(hint) and (open_ones := getattr(hint, "__parameters__", ())):
                hint = hint[tuple(given.get(each, each) for each in open_ones)]
            hints.append(given.get(hint, hint) if isinstance(hint, TypeVar) else hint)
    return next((hint for hint in hints if not isinstance(hint, TypeVar)), hints[0])
