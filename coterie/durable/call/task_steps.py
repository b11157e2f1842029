"""Prepares a step whose function is a task of the cluster."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

import msgspec

from coterie.actors.errors import InvalidRequest, PayloadTooLarge
from coterie.actors.host_process.imports import IMPORTING
from coterie.durable.call.call import Keeper
from coterie.durable.encoding.replies import results_of
from coterie.state import checks, codec
from coterie.state.tasks.commands import MAX_ARGUMENTS
from coterie.state.tasks.steps import with_step

if TYPE_CHECKING:
    from coterie.taskqueue.tasks.task import AnyTask


def prepare_step(
    keeper: Keeper, name: str, call: partial[Any], hint: object, attempt_timeout: float | None, is_async: bool
) -> tuple[partial[Any], bytes]:
    """Return a step's function, and its encoded `Enqueue` unless it runs in place.

    Args:
        is_async: Whether the method is a coroutine.

    Raises:
        TypeError, InvalidRequest, PayloadTooLarge, HookFailed: As in `Task.enqueue`.
    """
    if (task := _task_of(call)) is None:
        return call, b""
    using = task._using
    refused = {"id": using.id, "delay": using.delay, "run_after": using.run_after, "expires": using.expires or using.expires_at}
    if option := next((option for option, value in refused.items() if value), ""):
        raise InvalidRequest(
            f"the step {name!r} has got a task with {option}=…, which a step can't follow; remove it. "
            "A step needs no id, self.node.sleep delays it, and give_up_after limits its time"
        )
    if hint is not ... and results_of(task.defined, ..., name) is results_of(task.defined, object, name):
        raise InvalidRequest(f"the worker of the step {name!r} can't know the type from step_as; annotate the result of {task}")
    with task._command(call.args, call.keywords) as command:
        arguments = with_step(command.arguments, msgspec.json.encode(name))
    if len(arguments) > MAX_ARGUMENTS:
        raise PayloadTooLarge(f"the step {name!r} has {len(arguments):,} bytes of arguments, and the limit is {MAX_ARGUMENTS:,}; pass less")
    if attempt_timeout is not None:  # The worker enforces it, so the time in the queue doesn't count.
        command = command._replace(timeout=min(attempt_timeout, command.timeout or task.options.timeout or attempt_timeout))
    checks.check(command := command._replace(arguments=arguments))
    if not keeper.runs_tasks or task._eager() is not None:
        needs_loop = not is_async and inspect.iscoroutinefunction(task.defined)
        return (partial(_on_own_loop(task._origin), *using.first, *call.args, **call.keywords) if needs_loop else call), b""
    if (numbers := task._numbers()).numbering:
        keeper.check_numbers(numbers)
    # The inputs and the result are those of the plain function, so that a deploy may add or remove the decorator.
    return partial(task.defined, *using.first, *call.args, **call.keywords), codec.encode(command)[1]


def _on_own_loop(task: AnyTask) -> Callable[..., object]:
    """Return a plain function that runs an async task, as its worker would."""
    with IMPORTING:
        import asyncio

        from coterie.sdk.calls.green_loops import private_loop

    @wraps(task.defined)
    def run(*args: object, **kwargs: object) -> object:
        with private_loop():
            return asyncio.run(task(*args, **kwargs))

    return run


def _task_of(call: partial[Any]) -> AnyTask | None:
    # An application without tasks never pays for that import. No task exists until its class does.
    cls: type[AnyTask] | None = getattr(sys.modules.get("coterie.taskqueue.tasks.task"), "Task", None)
    return call.func if cls is not None and isinstance(call.func, cls) and call.func.step_codec is not None else None
