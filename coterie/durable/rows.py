"""`Rows`, with which a class declares the rows of its keys."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any, Generic, Never, Self, get_args, overload

from coterie.actors.errors import InvalidRequest
from coterie.actors.replication.publish_checks import check_name
from coterie.durable.actor import AsyncClusterActor, ClusterActor
from coterie.durable.call.rows import AsyncOwnRows, K, OwnRows, V
from coterie.durable.encoding.rows import RowCodec
from coterie.state.durable.row_values import MAX_SHELVES


class Rows(Generic[K, V]):
    """Declares rows, which each key keeps in the order of their ids.

    Write `entries = Rows[int, Entry]()` in a class with `each="key"`. The ids are `int` or `str`, and a value may have any type that a
    state may have. Inside a call, `self.entries` is an `OwnRows`. From outside, use `address.rows(Account.entries)`.

    Args:
        name: The stored name. The default is that of the attribute, so pass the old one after a rename.
        migrate: Converts the plain JSON of a stored row that doesn't fit today's type, each time that it is read.
    """

    def __init__(self, *, name: str | None = None, migrate: Callable[[Any], object] | None = None) -> None:
        if migrate is not None and (inspect.iscoroutinefunction(migrate) or not callable(migrate)):
            raise InvalidRequest(f"migrate={migrate!r:.80}: give a function without `async`, which takes the plain JSON of a row")
        self._name = "" if name is None else check_name("the name of rows", name)
        self._migrate = migrate or (lambda stored: stored)
        self._attributes: set[str] = set()
        self._owner: type = object

    def __set_name__(self, owner: type, attribute: str) -> None:
        self._attributes.add(attribute)
        self._owner = owner

    @overload
    def __get__(self, actor: None, owner: type) -> Self: ...
    @overload
    def __get__(self, actor: AsyncClusterActor[Any], owner: type) -> AsyncOwnRows[K, V]: ...
    @overload
    def __get__(self, actor: ClusterActor[Any], owner: type) -> OwnRows[K, V]: ...

    def __get__(self, actor: object, owner: type) -> object:
        if actor is None:
            return self
        kind = AsyncOwnRows if isinstance(actor, AsyncClusterActor) else OwnRows
        return kind(self._codec, self._attribute, vars(actor).get("actor_inbox"))

    def __set__(self, actor: object, value: Never) -> None:
        raise InvalidRequest(f"self.{self._attribute} can't be replaced, since it stands for stored rows; use clear() and put(id, value)")

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            remedy = "declare rows in the body of the class, and use them through self, or from outside through address.rows(…)"
            raise AttributeError(f"a declaration of rows has no attribute {name!r}; {remedy}", name=name, obj=self)

    @property
    def _attribute(self) -> str:
        if len(self._attributes) != 1:
            raise InvalidRequest(
                "each declaration of rows needs one attribute; write `entries = Rows[int, Entry]()` in the body of the class"
            )
        return next(iter(self._attributes))

    @cached_property
    def _codec(self) -> RowCodec:
        example = f"write `{self._attribute} = Rows[int, Entry]()` or Rows[str, Entry](), with your type and without quotes"
        ids, values = get_args(vars(self).get("__orig_class__")) or (None, None)
        while hasattr(ids, "__supertype__"):  # A `NewType` is unwrapped to its underlying type.
            ids = vars(ids)["__supertype__"]
        if ids not in (int, str) or hasattr(values, "__forward_arg__"):
            raise InvalidRequest(
                f"{self._owner.__name__}.{self._attribute} needs ids of the type int or str, and a type of values; {example}"
            )
        return RowCodec(self._name or check_name("the name of rows", self._attribute), ids is str, values, self._migrate)


def declarations_in(cls: type) -> list[Rows[Any, Any]]:
    attributes = {name: each for base in reversed(cls.__mro__) for name, each in vars(base).items()}
    # This test avoids `isinstance`, which would make lazy objects among the attributes evaluate themselves.
    return [each for each in attributes.values() if issubclass(type(each), Rows)]


def codecs_in(cls: type) -> dict[str, RowCodec]:
    """Return the rows of a class by their stored names. Raises InvalidRequest."""
    codecs: dict[str, RowCodec] = {}
    for each in declarations_in(cls):
        if codecs.setdefault(each._codec.name, each._codec) is not each._codec:
            raise InvalidRequest(f"{cls.__name__} declares the rows {each._codec.name!r} twice; give each declaration its own name")
    if len(codecs) > MAX_SHELVES:
        raise InvalidRequest(f"{cls.__name__} has {len(codecs)} declarations of rows, and the limit is {MAX_SHELVES}; merge some")
    return codecs


def codecs_for(rows: object, cls: type | None) -> tuple[RowCodec, dict[str, RowCodec]]:
    """Return the codec of a declaration, and all of its class. Raises InvalidRequest."""
    if not isinstance(rows, Rows):
        raise InvalidRequest(f"rows({rows!r:.80}): give the attribute of the class, as in rows(Account.entries)")
    codec = rows._codec
    cls = cls or rows._owner
    if codec not in (codecs := codecs_in(cls)).values():
        raise InvalidRequest(f"{rows._owner.__name__}.{rows._attribute} doesn't belong to {cls.__name__}; use an address of its own class")
    return codec, codecs
