"""Says which errors the application has raised on purpose.

Such an error ends its message or its record, so no retry follows.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from coterie.actors.errors import CoterieError, HandlerFailed, RejectRecord

DELIBERATE: Final = "_coterie_deliberate"  # With this attribute, a plain `HandlerFailed` counts as deliberate.
_UNFIT: Final = "_coterie_unfit"  # With this attribute, an error comes from coterie, and a deploy may end it.


class FreeAttempt(RuntimeError):
    """Ends a call through no fault of its own, so its record has not failed."""


def is_deliberate(error: BaseException) -> bool:
    """Return whether an error ends its message, so that no retry follows.

    `Deadlock` counts, since its circle would otherwise never open. A group is deliberate if all its errors are.
    """
    return all(map(_is_deliberate, ungrouped(error)))


def _is_deliberate(error: BaseException) -> bool:
    if isinstance(error, RejectRecord):
        return not is_unfit(error)
    return isinstance(error, HandlerFailed) and (type(error) is not HandlerFailed or DELIBERATE in vars(error))


def mark_unfit[E: CoterieError](error: E) -> E:
    """Mark the error for a message or a record that its receiver's code can't take."""
    vars(error)[_UNFIT] = True
    return error


def is_unfit(error: BaseException) -> bool:
    return _UNFIT in vars(error)


def ungrouped(error: BaseException) -> Iterator[BaseException]:
    """Yield the errors of a group, or else the error itself."""
    if isinstance(error, HandlerFailed) or not isinstance(error, BaseExceptionGroup):
        yield error
    else:
        for each in error.exceptions:
            yield from ungrouped(each)
