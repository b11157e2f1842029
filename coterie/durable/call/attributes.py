"""Keeps an actor's data out of attributes that nothing stores.

An attribute that a message creates lasts for that attempt. Those of the constructor and of `on_start` last, so no message may replace them.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, Final

from coterie.actors.errors import InvalidRequest
from coterie.durable.call.call import ActorCall, InsideStep
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.payloads.exact.defaults import is_mutable
from coterie.sdk.payloads.shapes import has_fields, keys_of

FREE_NAMES: Final = frozenset({"state", "record", "token"})  # The engine assigns these attributes during a call.
_CREATED: Final = "_coterie_created"  # This attribute of an instance has the names of the attributes that its messages have created.
# Coterie gives these attributes to the instance of a key.
_GIVEN: Final = FREE_NAMES | {"actor_inbox", "node", "timers", "key", _CREATED}
_REMEDY: Final = "keep the value in self.state, or begin its name with _ if it may be lost"


def note_assignment(actor: object, name: str) -> None:
    """Note that a public attribute is about to be set. Raises InvalidRequest."""
    attributes = vars(actor)
    created = attributes.get(_CREATED, ())
    if (call := _message_of(attributes.get("actor_inbox"))) is None:
        if name in created:
            created.remove(name)
        return
    if name in created:
        return
    found = inspect.getattr_static(actor, name, ...)
    if inspect.isdatadescriptor(found) and not inspect.ismemberdescriptor(found):  # A property decides itself where its value goes.
        return
    if found is ...:
        attributes.setdefault(_CREATED, set()).add(name)
    else:
        call.refuse(f"a message of {type(actor).__qualname__} assigns self.{name}, but only the state is stored; {_REMEDY}")


def _message_of(inbox: object) -> ActorCall | InsideStep | None:
    call = CURRENT_CALL.get()
    if isinstance(call, InsideStep) or (isinstance(call, ActorCall) and call.has_message and call.is_open):
        return call if call.inbox is inbox else None
    return None


def drop_created(actor: object) -> None:
    """Remove the attributes that the attempt has created."""
    attributes = vars(actor)
    for name in tuple(attributes.get(_CREATED, ())):
        attributes.pop(name, None)


def has_own_attributes(actor: object) -> bool:
    """Return whether the application keeps something in a key's instance."""
    return not _GIVEN.issuperset(vars(actor))


def check_missing(actor: object, name: str) -> None:
    """Raise InvalidRequest if a missing attribute has ended with an earlier attempt."""
    if name in vars(actor).get(_CREATED, ()):
        raise InvalidRequest(
            f"{type(actor).__qualname__} reads self.{name}, which a message has created, so it has lasted only for that attempt; {_REMEDY}"
        )


def check_aliases(actor: object, names: Iterable[str]) -> None:
    """Raise InvalidRequest if such an attribute has a mutable part of the state."""
    attributes = vars(actor)
    public = [name for name in names if name[0] != "_" and name not in FREE_NAMES]
    if kept := {id(part): name for name in public for part in _mutable_parts(attributes[name])}:
        for part in _mutable_parts(attributes.get("state")):
            if (name := kept.get(id(part))) is not None:
                raise InvalidRequest(
                    f"{type(actor).__qualname__} keeps a part of its state in self.{name}, but coterie replaces the state's objects, "
                    "as after a failed call, and later changes would be lost; always go through self.state, as in a property"
                )


def _mutable_parts(value: object) -> Iterator[object]:
    """Yield the mutable objects that containers and declared fields lead to."""
    seen: dict[int, object] = {}
    unvisited: list[Any] = [value]
    while unvisited:
        if id(part := unvisited.pop()) in seen:
            continue
        cls = type(part)
        if issubclass(cls, dict):
            unvisited += list(part.values())
        elif issubclass(cls, (list, tuple, deque)):
            unvisited += list(part)
        elif has_fields(cls):
            unvisited += [getattr(part, name, None) for name in keys_of(cls)]
        elif not issubclass(cls, (set, bytearray)):
            continue
        seen[id(part)] = part
        if is_mutable(cls):
            yield part
