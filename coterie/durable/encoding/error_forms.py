"""Takes an error apart for JSON, and rebuilds it without calling its constructor."""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence
from functools import lru_cache
from types import FunctionType, MemberDescriptorType, new_class
from typing import Any, Final, cast

import msgspec

from coterie.actors.deliberate import DELIBERATE
from coterie.actors.errors import CoterieError, describe
from coterie.durable.encoding.error_values import STAND_IN, Forms, path_of, read_value, required, write_values
from coterie.sdk.actor_call import warn_once
from coterie.transport.interruptions import ignoring_errors

ARGS: Final = "*args"  # An error's `args` are stored among its attributes, under this name.
# This attribute marks a plain `HandlerFailed` that stands for an error that the callee has raised on purpose.
# An error may take this many bytes, with all errors in its group. Past this size, a group keeps one bare error of each further class.
ROOM: Final = 256 << 10
MAX_DEPTH: Final = 32  # Exception groups may be nested this deep. Deeper groups are flattened.
_TEXT: Final = "_coterie_text"


class ErrorForm(msgspec.Struct, omit_defaults=True):
    """One error. Journals store this, so its fields can't change."""

    path: tuple[str, str]  # The path holds the module and the name of the error's class.
    text: str = ""  # This field holds the error's text, or the `message` of an exception group.
    values: dict[str, object] = {}
    lost: str = ""  # This text lists the names of the attributes that could not be encoded.
    members: list[ErrorForm] = []  # If the error is an exception group, this list holds the errors in the group.
    is_marked: bool = False  # This flag says whether the error has the attribute `DELIBERATE`.


class ErrorWriter:
    """Writes one error, and warns of all that it leaves out."""

    def __init__(self) -> None:
        self._room = ROOM
        self._classes: set[type] = set()

    def write(self, error: BaseException, carried: Collection[str] = (), depth: int = 0) -> ErrorForm:
        """Write all but the attributes in `carried`, which travel in another way."""
        form = ErrorForm(path_of(type(error)), text_of(error) if self._room > 0 else "", is_marked=DELIBERATE in vars(error))
        values = {name: value for name, value in values_of(error).items() if name not in carried}
        form.values = write_values(values, Forms.TYPED, self._room)
        form.lost = ", ".join(name.removeprefix("*") for name in values if name not in form.values)[:200]
        warn_of_loss(form)
        self._room -= len(msgspec.json.encode(form))
        self._classes.add(type(error))
        if isinstance(error, BaseExceptionGroup):
            for each in self._members(error, depth):
                if self._room > 0 or not form.members or type(each) not in self._classes:
                    form.members.append(self.write(each, depth=depth + 1))
                else:
                    warn_once(f"a group of errors has over {ROOM:,} bytes, so it travels without some {type(each).__name__}; raise fewer")
        return form

    def _members(self, group: BaseExceptionGroup[BaseException], depth: int) -> Iterator[BaseException]:
        pending = list(reversed(group.exceptions))
        while pending:
            each = pending.pop()
            if type(each) is ExceptionGroup and (depth >= MAX_DEPTH or self._room <= 0):
                pending += reversed(each.exceptions)
            else:
                yield each


def warn_of_loss(form: ErrorForm) -> None:
    if form.lost:
        warn_once(
            f"the error {form.path[1]} travels without {form.lost}, so callers and later attempts can't read that; "
            "give it only plain values, enums and dataclasses, with up to 64 KiB each and 256 KiB in all"
        )


def text_of(error: BaseException) -> str:
    shown = Exception(error.message) if isinstance(error, BaseExceptionGroup) else error
    return describe(shown).removeprefix(f"{type(shown).__name__}: ")


def values_of(error: BaseException) -> dict[str, object]:
    """Return the application's attributes, and the arguments."""
    values = dict(vars(error))
    for name, slot in _slots_of(type(error)).items():
        with contextlib.suppress(AttributeError):  # An empty slot raises `AttributeError`, and is left out.
            # The empty slots of `OSError` give None instead of raising, and are left out too.
            if (value := slot.__get__(error)) is not None or slot.__objclass__ is not OSError:
                values[name] = value
    if not isinstance(error, BaseExceptionGroup):
        values[ARGS] = error.args
    return {name: value for name, value in values.items() if not name.startswith(("__", "_coterie_"))}


def _slots_of(cls: type) -> dict[str, MemberDescriptorType]:
    """Return the slots, in which attrs and some dataclasses keep their fields."""
    bases = [base for base in reversed(cls.__mro__) if "__slots__" in vars(base) or base is OSError]
    return {name: each for base in bases for name, each in vars(base).items() if isinstance(each, MemberDescriptorType)}


def read_error(form: ErrorForm) -> BaseException:
    """Rebuild an error with its own class and all stored attributes, or else raise."""
    warn_of_loss(form)
    values = {name: read_value(each) for name, each in form.values.items()}
    if form.is_marked:
        values[DELIBERATE] = True
    return build(required(BaseException, *form.path), form.text, values, [read_error(each) for each in form.members])


def build[E: BaseException](cls: type[E], text: str, values: dict[str, object], members: Sequence[BaseException]) -> E:
    """Return an instance. If it can't make its text, one of a subclass has `text`."""
    error = _filled(cls, text, values, members)
    with ignoring_errors():  # The error's `__str__` may need an attribute that was not stored.
        str(error)
        return error
    # If the class refuses subclasses, the plain instance is returned, which still matches the same `except` clauses.
    with ignoring_errors():
        stand_in: type[E] = _with_stored_text(cast(type, cls))
        return _filled(stand_in, text, values | {_TEXT: text}, members)
    return error


def _filled[E: BaseException](cls: type[E], text: str, values: dict[str, object], members: Sequence[BaseException]) -> E:
    # Only the built-in base's `__new__` runs, since the application's `__new__` and `__init__` may take other arguments than they pass on.
    native: Any = cls
    while isinstance(native.__new__, FunctionType):
        native = native.__base__
    error: E = native.__new__(cls, text, members) if issubclass(cls, BaseExceptionGroup) else native.__new__(cls)
    if issubclass(cls, CoterieError):
        values = {"reason": "", **values}
    slots = _slots_of(cls)
    for name, value in {ARGS: error.args or (text,), **values}.items():
        if name == ARGS:
            # This call bypasses the `__setattr__` of the error's class, which may be frozen.
            BaseException.__setattr__(error, "args", value)
        elif name in slots:
            slots[name].__set__(error, value)
        else:
            vars(error)[name] = value
    return error


@lru_cache(maxsize=256)
def _with_stored_text(cls: type) -> type[Any]:
    body = {
        STAND_IN: True,
        "__module__": cls.__module__,
        "__qualname__": cls.__qualname__,
        "__str__": lambda self: vars(self).get(_TEXT, ""),
        "__repr__": lambda self: f"{cls.__name__}({str(self)!r})",
        "__reduce__": lambda self: (build, (cls, str(self), values_of(self), getattr(self, "exceptions", ()))),
    }
    return new_class(cls.__name__, (cls,), exec_body=lambda namespace: namespace.update(body))
