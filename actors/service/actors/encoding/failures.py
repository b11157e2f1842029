"""Carries the error of a call to its caller.

The caller gets a subclass of `HandlerFailed` only if it has imported that class itself. Nothing is unpickled, imported or evaluated.
"""

from __future__ import annotations

import contextlib
import re
import traceback
from collections.abc import Callable, Iterator
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from types import MemberDescriptorType
from typing import Any, Final
from uuid import UUID

import msgspec

from coterie.actors.errors import (
    CoterieError,
    Deadlock,
    HandlerFailed,
    InvalidRequest,
    PayloadTooLarge,
    RejectRecord,
    UndecodablePayload,
    describe,
    meaning,
)
from coterie.actors.service.payloads.exact import ExactCodec
from coterie.actors.state.actors.commands import Output
from coterie.transport.interruptions import ignoring_errors

DETAILS: Final = "\x1fe"  # the header of a reply with `_Details`
MAX_TRACEBACK: Final = 16_000  # characters
MAX_VALUE: Final = 64 << 10  # bytes of one attribute
MAX_ATTRIBUTES: Final = 16
_UNSTORABLE: Final = "_coterie_unstorable"
_UNFIT: Final = "_coterie_unfit"
_DELIBERATE: Final = "_coterie_deliberate"  # marks a plain `HandlerFailed` that stands for a callee's deliberate error
# Replies of 0.8.0 say only in their text that the callee has raised `RejectRecord`, and whether that came from `unfit`.
_REJECTED_BY_0_8: Final = re.compile(rb"RejectRecord: (?!the message doesn't fit |\S+ takes no messages; )")
_AS_JSON: Final = (type(None), bool, int, str)
_CONTAINERS: Final[dict[str, type]] = {each.__name__: each for each in (list, tuple, set, frozenset)}
_AS_TEXT: Final[dict[type, tuple[Callable[[Any], str], Callable[[str], object]]]] = {
    float: (repr, float),
    bytes: (bytes.hex, bytes.fromhex),
    Decimal: (str, Decimal),
    UUID: (str, UUID),
    date: (date.isoformat, date.fromisoformat),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    timedelta: (lambda span: str(span // timedelta.resolution), lambda text: int(text) * timedelta.resolution),
}
_TIMES: Final = ExactCodec(datetime | time, "time")
_ARGS: Final = "*args"  # stands among the names of the attributes
_READERS: Final = {kind.__name__: read for kind, (_, read) in _AS_TEXT.items()} | {"zoned": lambda text: _TIMES.decode(text.encode())}


class ActorTraceback(Exception):
    """The `__cause__` of a caller's error. Its text is the traceback in the actor."""


class _Details(msgspec.Struct, omit_defaults=True):
    traceback: str = ""
    classes: list[tuple[str, str]] = []  # the module and the name of each class below `HandlerFailed`, the error's own first
    text: str = ""
    args: object = None
    attributes: dict[str, object] = {}
    # The attributes with times once more, with their zones. Callers of 0.7.0 ignore this field, and can't read its forms.
    zoned: dict[str, object] = {}
    deliberate: bool | None = None  # None: the callee has version 0.8.0 or earlier, or has not raised the error


def is_answer(error: BaseException) -> bool:
    """Return whether the application has defined this error for its callers.

    A group, as `asyncio.TaskGroup` raises it, is an answer if all its errors are.
    """
    return all(isinstance(each, HandlerFailed) and type(each) not in (HandlerFailed, Deadlock) for each in _ungrouped(error))


def is_deliberate(error: BaseException) -> bool:
    """Return whether an error ends its message although the class has `finish`.

    `Deadlock` counts, since its circle would otherwise never open. A group is deliberate if all its errors are.
    """
    return all(map(_is_deliberate, _ungrouped(error)))


def is_refusal(error: BaseException) -> bool:
    """Return whether an error is deliberate, and no `Deadlock`, which may pass."""
    return is_deliberate(error) and not isinstance(meaning(error), Deadlock)


def _is_deliberate(error: BaseException) -> bool:
    if isinstance(error, RejectRecord):
        return not is_unfit(error)
    return isinstance(error, HandlerFailed) and (type(error) is not HandlerFailed or _DELIBERATE in vars(error))


def unstorable(error: CoterieError) -> CoterieError:
    """Mark the error of a state, a reply or a result that can't be stored."""
    vars(error)[_UNSTORABLE] = True  # a subclass would change the name in the error's text
    return error


def is_unstorable(error: BaseException) -> bool:
    return any(_UNSTORABLE in vars(each) for each in _ungrouped(error))


def unfit(text: str) -> RejectRecord:
    """Return the error for a message that this version of a class can't take."""
    error = RejectRecord(text)
    vars(error)[_UNFIT] = True
    return error


def is_unfit(error: BaseException) -> bool:
    return _UNFIT in vars(error)


def is_over_limit(error: BaseException) -> bool:
    return any(_UNSTORABLE in vars(each) and isinstance(each, PayloadTooLarge) for each in _ungrouped(error))


def _ungrouped(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, HandlerFailed) or not isinstance(error, BaseExceptionGroup):
        yield error
    else:
        for each in error.exceptions:
            yield from _ungrouped(each)


def reply_for(error: BaseException) -> Output:
    """Return the reply to an `ask` that has raised."""
    details = _Details(deliberate=is_deliberate(error))
    with ignoring_errors():  # the application's class may misbehave
        details.traceback = _shortened("".join(traceback.format_exception(error)))
    if isinstance(meant := meaning(error), Deadlock):
        error = meant
    elif is_answer(error):
        error = next(_ungrouped(error))
    if is_answer(error) or isinstance(error, Deadlock):
        below = [each for each in type(error).__mro__ if issubclass(each, HandlerFailed) and each is not HandlerFailed]
        details.classes = [(each.__module__, each.__qualname__) for each in below]
        details.text = describe(error).removeprefix(f"{type(error).__name__}: ")
        values = [*list(_attributes_of(error).items())[:MAX_ATTRIBUTES], (_ARGS, error.args)]
        details.attributes = dict(_plain(values, with_zones=False))
        details.zoned = {name: each for name, each in _plain(values, with_zones=True) if each != details.attributes.get(name)}
        details.args = details.attributes.pop(_ARGS, None)
    return Output("error", "", describe(error).encode(), {DETAILS: msgspec.json.encode(details).decode()})


def error_of(actor: str, reply: Output) -> HandlerFailed:
    """Return the error that the caller raises."""
    error = HandlerFailed(f"the actor {actor!r} failed: {reply.data.decode(errors='replace')}")
    details = _Details()
    with ignoring_errors():  # a class that can't be rebuilt leaves the plain error
        details = msgspec.json.decode((reply.headers or {}).get(DETAILS, "{}"), type=_Details)
        error = _rebuilt(details) or error
    was_deliberate = details.classes or _REJECTED_BY_0_8.match(reply.data) if details.deliberate is None else details.deliberate
    if was_deliberate and type(error) is HandlerFailed:
        vars(error)[_DELIBERATE] = True
    if details.traceback:
        BaseException.__setattr__(error, "__cause__", ActorTraceback(f"in the actor {actor!r}:\n{details.traceback.rstrip()}"))
    return error


def _shortened(text: str) -> str:
    """Keep the first cause and the last error."""
    half = MAX_TRACEBACK // 2
    return (text if len(text) <= MAX_TRACEBACK else f"{text[:half]}\n…\n{text[-half:]}").encode(errors="replace").decode()


def _slots_of(cls: type) -> dict[str, MemberDescriptorType]:
    """Return the slots, in which attrs and some dataclasses keep their fields."""
    bases = [base for base in reversed(cls.__mro__) if "__slots__" in vars(base)]
    return {name: each for base in bases for name, each in vars(base).items() if isinstance(each, MemberDescriptorType)}


def _attributes_of(error: BaseException) -> dict[str, object]:
    attributes = dict(vars(error))
    for name, slot in _slots_of(type(error)).items():
        with contextlib.suppress(AttributeError):  # it is empty
            attributes[name] = slot.__get__(error)
    return attributes


def _rebuilt(details: _Details) -> HandlerFailed | None:
    cls = next(filter(None, (_imported(*each) for each in details.classes)), None)
    if cls is None:
        return None
    error = cls.__new__(cls)  # its constructor may take other arguments than it passes on
    args = (details.text,) if details.args is None else _read(details.args)
    attributes = {"reason": ""} | {name: _read(value) for name, value in details.attributes.items()}
    for name, value in details.zoned.items():
        with contextlib.suppress(UndecodablePayload):  # this host lacks the zone, so the offset stays
            attributes[name] = _read(value)
    BaseException.__setattr__(error, "args", attributes.pop(_ARGS, args))  # its class may be frozen
    slots = _slots_of(cls)
    for name, value in attributes.items():
        if name in slots:
            slots[name].__set__(error, value)
        else:
            vars(error)[name] = value
    str(error)  # raises if it needs an attribute that was not plain
    return error


def _imported(module: str, name: str) -> type[HandlerFailed] | None:
    """Return the latest class with this name. A program's own module has two names."""
    same = [each for each in _subclasses(HandlerFailed) if each.__qualname__ == name]
    exact = [each for each in same if each.__module__ == module]
    of_program = [each for each in same if {"__main__", "__mp_main__"} & {module, each.__module__}]
    return next(reversed(exact or of_program), None)


def _subclasses(cls: type[HandlerFailed]) -> Iterator[type[HandlerFailed]]:
    for each in cls.__subclasses__():
        yield each
        yield from _subclasses(each)


def _plain(values: list[tuple[str, object]], with_zones: bool) -> Iterator[tuple[str, object]]:
    """Yield the values that come back exactly, in their form for JSON."""
    for name, value in values:
        with contextlib.suppress(KeyError, ValueError, RecursionError, InvalidRequest):
            if not name.startswith("__") and len(msgspec.json.encode(written := _write(value, with_zones))) <= MAX_VALUE:
                yield name, written


def _write(value: Any, with_zones: bool) -> object:
    kind = type(value)
    if kind in _AS_JSON:
        return value
    if with_zones and kind in (datetime, time):
        return ["zoned", _TIMES.unchecked(value).decode()]
    if kind is dict:
        return ["dict", [[_write(key, with_zones), _write(each, with_zones)] for key, each in value.items()]]
    if _CONTAINERS.get(kind.__name__) is kind:
        return [kind.__name__, [_write(each, with_zones) for each in value]]
    return [kind.__name__, _AS_TEXT[kind][0](value)]


def _read(written: Any) -> Any:
    if not isinstance(written, list):
        return written
    name, content = written
    if name == "dict":
        return {_read(key): _read(each) for key, each in content}
    return _CONTAINERS[name](map(_read, content)) if name in _CONTAINERS else _READERS[name](content)
