"""The messages between a worker and a child, besides those of `telemetry`."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from coterie.actors.config import Config
    from coterie.sdk.calls.core import Call, Ending
    from coterie.sdk.link.child_role import Identity
    from coterie.state.tasks.commands import Progress
    from coterie.taskqueue.tasks.children.application import Application
    from coterie.taskqueue.tasks.children.telemetry import Observers

# -- to the child ---------------------------------------------------------------------------------------------------------------------


class Setup(NamedTuple):
    """The first message. The child answers with `Ready` or `CannotStart`."""

    node: Config
    cluster: Identity
    application: Application
    observers: Observers
    argv: list[str]
    measures: bool  # This is true if the worker limits the child's memory.
    recursion_limit: int
    max_str_digits: int


class Lease(NamedTuple):
    """Whether the worker holds an execution, and until when that is certain.

    It also answers `Confirm`. Both processes read the same clock.
    """

    token: int
    held: bool
    until: float
    why: str = ""


class Perform(NamedTuple):
    """Call a function. `application` is None unless it has changed."""

    call: Call
    lease: Lease
    limit: float  # `Item` documents this field.
    application: Application | None


class Verdict(NamedTuple):
    """Answers `Judge`."""

    token: int
    ending: Ending | None


class Stop(NamedTuple):
    """Ask a function to end. See `Execution` for the difference between the degrees."""

    token: int
    interrupted: bool
    lost: str  # This says why the execution is lost, or is "" if it is not lost.


class Quit(NamedTuple):
    """Exit, and run the application's exit handlers."""


# -- to the worker --------------------------------------------------------------------------------------------------------------------


class Ready(NamedTuple):
    memory: int  # This is the child's resident memory in bytes.


class CannotStart(NamedTuple):
    error: str
    traceback: str


class Began(NamedTuple):
    """The function is about to be called. An earlier death uses no retry."""


class Confirm(NamedTuple):
    """Ask for a `Lease`."""

    token: int


class Judge(NamedTuple):
    """Ask `Execution.judge`."""

    token: int
    own: Ending


class Reported(NamedTuple):
    token: int
    progress: Progress


class Waits(NamedTuple):
    """The function begins or ends to wait for the result of another task."""

    token: int
    waits: bool


class Ended(NamedTuple):
    """The function has ended. `last`: the child has had SIGTERM, and exits now."""

    ending: Ending
    memory: int
    last: bool
