"""The protocols from which type checkers infer the parameters of an address."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, ParamSpec, Protocol, TypeVar
from uuid import UUID

A = TypeVar("A")
M = TypeVar("M")
P = ParamSpec("P")
S = TypeVar("S")
T = TypeVar("T")
M_contra = TypeVar("M_contra", contravariant=True)
M_co = TypeVar("M_co", covariant=True)
A_co = TypeVar("A_co", covariant=True, default=Any)
R_co = TypeVar("R_co", covariant=True, default=Any)
S_co = TypeVar("S_co", covariant=True, default=Any)

Key = str | int | UUID
Awaited = Coroutine[Any, Any, T]  # Calling an `async def` function returns this type.


class Receives(Protocol[M_contra, R_co]):
    """Gives type checkers the messages and the replies of an actor's class."""

    def on_receive(self, message: M_contra, /) -> R_co: ...


class Keeps(Receives[M_contra, R_co], Protocol[M_contra, R_co, S_co]):
    """Gives type checkers the state of an actor's class too."""

    @property
    def state(self) -> S_co: ...


class Implements(Keeps[M_contra, R_co, S_co], Protocol[M_contra, R_co, S_co, A_co]):
    """Gives type checkers the class itself too, whose methods its address may call."""

    @property
    def _itself(self) -> A_co: ...


class NoActor(Protocol):
    """Matches every type but a `ClusterActor` or an `AsyncClusterActor`."""

    def __sizeof__(self) -> int: ...


class AddressOf(Protocol[M_co]):
    """Gives type checkers the class in an annotation like `ActorAddress[Cart]`."""

    @property
    def _first_parameter(self) -> M_co: ...


class AddressForClass(AddressOf[M_co], Protocol[M_co]):
    """Matches only an annotation without a state, such as `ActorAddress[Cart]`.

    Otherwise mypy would find `ActorAddress[Any, Any, int]` ambiguous, and infer Any.
    """

    def _take_state(self, state: object, /) -> None: ...


# This type matches an address whose first parameter names its messages, unlike that of `ActorAddress[Cart]`.
AddressForMessages = AddressOf[NoActor | None]
