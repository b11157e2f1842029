"""Explains a call such as `address.add(1)`, for all kinds of addresses."""

from __future__ import annotations


def no_attribute(address: object, name: str) -> AttributeError:
    text = f"{type(address).__name__!r} object has no attribute {name!r}"
    if not name.startswith("_"):
        cls = vars(address).get("_cls")  # `_cls` may be missing, because `copy` looks up attributes on an object that has none yet.
        method = f"{getattr(cls, '__name__', 'TheClass')}.{name if cls is None or hasattr(cls, name) else 'method'}"
        text += f"; to call a method of the actor, write address.ask({method}, …) or address.tell({method}, …)"
    return AttributeError(text, name=name, obj=address)
