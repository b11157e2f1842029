"""Carries the error of a call to its caller.

The caller gets a subclass of `HandlerFailed` only if it has imported that class itself. Nothing is unpickled, imported or evaluated.
"""

from __future__ import annotations

import re
import traceback
from typing import Final

import msgspec

from coterie.actors.deliberate import DELIBERATE, is_deliberate, mark_unfit, ungrouped
from coterie.actors.errors import CoterieError, Deadlock, HandlerFailed, PayloadTooLarge, RejectRecord, describe, meaning
from coterie.durable.encoding.error_forms import (
    ARGS,
    ErrorForm,
    ErrorWriter,
    build,
    read_error,
    text_of,
    values_of,
    warn_of_loss,
)
from coterie.durable.encoding.error_values import Forms, imported, path_of, read_value, write_values
from coterie.sdk.actor_call import warn_once
from coterie.state.durable.messages import ERROR_DETAILS, Output
from coterie.transport.interruptions import ignoring_errors

DETAILS: Final = ERROR_DETAILS  # This header of an error reply holds the encoded `_Details`.
MAX_TRACEBACK: Final = 16_000  # A stored traceback keeps this many characters.
MAX_ATTRIBUTES: Final = 16  # Callers before 0.10.0 get at most this many attributes of an error.
_UNSTORABLE: Final = "_coterie_unstorable"
_OVERTIME: Final = "_coterie_overtime"
# Replies of 0.8.0 say only in their text that the callee has raised `RejectRecord`. This pattern matches that text, unless the error came
# from `unfit`.
_REJECTED_BY_0_8: Final = re.compile(rb"RejectRecord: (?!the message doesn't fit |\S+ takes no messages; )")


class ActorTraceback(Exception):
    """The `__cause__` of a caller's error. Its text is the traceback in the actor."""


class _Details(msgspec.Struct, omit_defaults=True):
    traceback: str = ""
    # This list holds the (module, name) of the error's class, and then of each of its bases that derives from `HandlerFailed`.
    classes: list[tuple[str, str]] = []
    text: str = ""
    args: object = None
    attributes: dict[str, object] = {}
    # This dict repeats the attributes that contain times, with their time zones. Callers of 0.7.0 can't read that form, and ignore this
    # field.
    zoned: dict[str, object] = {}
    # This field says whether the callee raised the error on purpose. It is None if the callee has version 0.8.0 or earlier, or has not
    # raised the error itself.
    deliberate: bool | None = None
    # The form holds all parts of the error that the fields above lack. Callers before 0.10.0 ignore this field.
    form: ErrorForm | None = None


def is_answer(error: BaseException) -> bool:
    """Return whether the application has defined this error for its callers.

    A group, as `asyncio.TaskGroup` raises it, is an answer if all its errors are.
    """
    return all(isinstance(each, HandlerFailed) and type(each) not in (HandlerFailed, Deadlock) for each in ungrouped(error))


def is_refusal(error: BaseException) -> bool:
    """Return whether an error is deliberate, and no `Deadlock`, which may pass."""
    return is_deliberate(error) and not isinstance(meaning(error), Deadlock)


def deliberate(error: BaseException) -> BaseException:
    """Let a plain `HandlerFailed` count as deliberate, and return it."""
    vars(error)[DELIBERATE] = True
    return error


def unstorable(error: CoterieError) -> CoterieError:
    """Mark the error of a state, a reply or a result that can't be stored."""
    vars(error)[_UNSTORABLE] = True  # The mark is an attribute, because a subclass would change the class name in the error's text.
    return error


def is_unstorable(error: BaseException) -> bool:
    return any(_UNSTORABLE in vars(each) for each in ungrouped(error))


def overtime(seconds: float | None) -> TimeoutError:
    """Return the error for a call that has exceeded the `timeout` of its class."""
    error = TimeoutError(f"the call has exceeded the actor's timeout of {seconds:g} s")
    vars(error)[_OVERTIME] = True
    return error


def is_overtime(error: BaseException) -> bool:
    return _OVERTIME in vars(error)


def unfit(text: str) -> RejectRecord:
    """Return the error for a message that this version of a class can't take."""
    return mark_unfit(RejectRecord(text))


def is_over_limit(error: BaseException) -> bool:
    return any(_UNSTORABLE in vars(each) and isinstance(each, PayloadTooLarge) for each in ungrouped(error))


def reply_for(error: BaseException) -> Output:
    """Return the reply to an `ask` that has raised."""
    details = _Details(traceback_of(error), deliberate=is_deliberate(error))
    if isinstance(meant := meaning(error), Deadlock):
        error = meant
    elif is_answer(error):
        error = next(ungrouped(error))
    if is_answer(error) or isinstance(error, Deadlock):
        below = [each for each in type(error).__mro__ if issubclass(each, HandlerFailed) and each is not HandlerFailed]
        details.classes = [path_of(each) for each in below]
        details.text = text_of(error)
        with ignoring_errors():  # The application's error class may raise while its attributes are read.
            _add_values(details, error)
    return Output("error", "", describe(error).encode(), {DETAILS: msgspec.json.encode(details).decode()})


def _add_values(details: _Details, error: BaseException) -> None:
    values = {name: each for place, (name, each) in enumerate(values_of(error).items()) if place < MAX_ATTRIBUTES or name == ARGS}
    details.attributes = write_values(values, Forms.PLAIN)
    details.zoned = {name: each for name, each in write_values(values, Forms.ZONED).items() if each != details.attributes.get(name)}
    carried = {*details.attributes, *details.zoned}
    details.args = details.attributes.pop(ARGS, None)
    form = ErrorWriter().write(error, carried)
    if form.values or form.lost or form.members:
        details.form = form


def error_of(actor: str, reply: Output) -> HandlerFailed:
    """Return the error that the caller raises."""
    error = HandlerFailed(f"the actor {actor!r} failed: {reply.data.decode(errors='replace')}")
    details = _Details()
    with ignoring_errors():  # If the error's class can't be rebuilt, the caller gets the plain `HandlerFailed`.
        details = msgspec.json.decode((reply.headers or {}).get(DETAILS, "{}"), type=_Details)
        error = _rebuilt(details) or error
    if details.classes and not isinstance(error, imported(HandlerFailed, *details.classes[0]) or ()):
        warn_once(
            f"the error {'.'.join(details.classes[0])} arrives as {type(error).__qualname__}, because this process can't rebuild it; "
            "import its class before the ask"
        )
    was_deliberate = details.classes or _REJECTED_BY_0_8.match(reply.data) if details.deliberate is None else details.deliberate
    if was_deliberate and type(error) is HandlerFailed:
        vars(error)[DELIBERATE] = True
    if details.traceback:
        BaseException.__setattr__(error, "__cause__", ActorTraceback(f"in the actor {actor!r}:\n{details.traceback.rstrip()}"))
    return error


def traceback_of(error: BaseException) -> str:
    with ignoring_errors():  # The application's error class may raise while it is formatted.
        return _shortened("".join(traceback.format_exception(error)))
    return ""


def _shortened(text: str) -> str:
    """Keep the first cause and the last error."""
    half = MAX_TRACEBACK // 2
    return (text if len(text) <= MAX_TRACEBACK else f"{text[:half]}\n…\n{text[-half:]}").encode(errors="replace").decode()


def _rebuilt(details: _Details) -> HandlerFailed | None:
    cls = next(filter(None, (imported(HandlerFailed, *each) for each in details.classes)), None)
    if cls is None:
        return None
    form = details.form or ErrorForm(path_of(cls))
    warn_of_loss(form)
    values = {name: read_value(each) for name, each in details.attributes.items()}
    if details.args is not None:
        values[ARGS] = read_value(details.args)
    for name, each in (details.zoned | form.values).items():
        with ignoring_errors():
            values[name] = read_value(each)
            continue
        # If the attribute has also arrived in its plain form, it keeps its UTC offset and loses only the time zone.
        what = "the time zone in " if name in values else ""
        warn_once(
            f"the error {cls.__qualname__} arrives without {what}{name.removeprefix('*')}, because this process can't rebuild that; "
            "import the same classes as the actor, and install tzdata for time zones"
        )
    return build(cls, details.text, values, [read_error(each) for each in form.members])
