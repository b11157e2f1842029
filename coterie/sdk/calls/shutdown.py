"""Gives functions their grace period when the process ends by itself.

`atexit` is too late for that: Python first closes `concurrent.futures`, on which boto3 and `asyncio.to_thread` rely.
The only earlier point is `threading._shutdown`, which the interpreter and `multiprocessing` call by name. So this module wraps it.
"""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import functools
import importlib
import inspect
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from coterie.actors import sender
from coterie.actors.errors import CoterieError, DeadlineExceeded, Unreachable
from coterie.actors.host_process import forks
from coterie.actors.host_process.contexts import Assignment
from coterie.actors.host_process.patches import patching
from coterie.actors.runtime import run_in_thread
from coterie.actors.runtime.futures import LightFuture
from coterie.sdk.actor_call import CURRENT_CALL
from coterie.sdk.calls.interruptions import OURS
from coterie.sdk.link import ending, masters

JOIN_PATIENCE: Final = 5.0  # The hand-over waits this many seconds for the threads that Python joins, which may be working for a function.
THREAD_CHECK: Final = 0.1  # This many seconds pass between checks whether the application's threads have ended.
STREAM_GRACE: Final = 10.0  # Streams get the default `grace`, in seconds, unless they follow an actor whose class this process has.
STREAM_CHECK: Final = 0.1  # A stopping server checks its streams at this interval, in seconds.
BRIEF_WAIT: Final = 1.0  # Even after the grace, a request may wait this many seconds for a lock or a result.
POOL_MODULES: Final = ("concurrent.futures.thread", "concurrent.futures.process")

_threading: Final[Any] = threading  # The type `Any` allows access to the module's private names.


class Stoppable(Protocol):
    """The functions of one cluster object. See `Functions`."""

    @property
    def busy(self) -> bool: ...

    def leave(self) -> None: ...

    def drain(self) -> None: ...

    def end(self) -> None: ...

    def stop_node(self) -> None: ...

    def release(self) -> None: ...

    def grace_of(self, actor: str) -> float | None: ...


class Endless(Protocol):
    """A follower, a watch or a listener, which may keep a request open for ever."""

    def _interrupt(self, error: CoterieError) -> None:
        """Let the reader raise the error. Any thread may call this."""


class ServerStopping(Unreachable):
    """The web server is stopping, and the grace of a stream or a wait has passed."""


ServerStopping.__name__ = "Unreachable"  # Logs should show the name that the manual documents.


class _Holder(NamedTuple):
    """Says when a stream ends."""

    actor: str  # This is the name of the actor that the stream follows, or "".
    is_wait: bool  # A wait feeds no response but that of its own request.
    task: weakref.ref[object] | None  # This asyncio task has opened it.
    thread: weakref.ref[threading.Thread]
    starter: weakref.ref[Any] | None  # This is the opener's `_STARTER`.


# This variable holds the asyncio task that has started a cluster, which is usually the lifespan's. The tasks that it creates inherit it.
_STARTER: Final = contextvars.ContextVar["weakref.ref[Any] | None"]("coterie_starter", default=None)
_watched: Final[weakref.WeakSet[Stoppable]] = weakref.WeakSet()
_streams: Final[weakref.WeakKeyDictionary[Endless, _Holder]] = weakref.WeakKeyDictionary()
forks.reset_after_fork(_streams.clear)


def watch(functions: Stoppable) -> None:
    """Stop these functions gracefully at the end of the process."""
    _watched.add(functions)
    _install()
    watch_server()


def has_ended() -> bool:
    """Return whether the caller is an exit handler, which no grace period follows."""
    return bool(getattr(threading, "_SHUTTING_DOWN", False)) and threading.current_thread() is threading.main_thread()


@functools.cache
def watch_main_thread() -> None:
    """Begin the grace periods when the main thread ends."""
    with patching("threading._shutdown", "functions can't use thread pools in their grace period"):
        _threading._shutdown = partial(_shut_down, _threading._shutdown)


@functools.cache
def _install() -> None:
    atexit.register(_at_exit)


@functools.cache
@patching("threading._register_atexit", "a program must stop its cluster before it ends")
def stop_nodes_at_exit() -> None:
    """Stop the nodes in threads before Python waits for their threads of gRPC."""
    with contextlib.suppress(RuntimeError):  # Python refuses the handler if its shutdown has already begun.
        _threading._register_atexit(_stop_nodes)


def _stop_nodes() -> None:
    forks.notice()
    for functions in tuple(_watched):
        functions.stop_node()


def _at_exit() -> None:
    _end(_drain())  # This drains the functions that started after the main thread had ended.
    for functions in tuple(_watched):
        functions.release()


def _drain() -> list[Stoppable]:
    """Let all grace periods pass together. Returns the functions that had one."""
    forks.notice()
    busy = [functions for functions in tuple(_watched) if functions.busy]
    for functions in busy:
        functions.leave()
    for functions in busy:
        functions.drain()
    return busy


def _end(drained: list[Stoppable]) -> None:
    for functions in drained:
        functions.end()


# -- the end of the main thread -------------------------------------------------------------------------------------------------------


def _shut_down(original: Callable[[], object]) -> None:
    """Replace `threading._shutdown`, which closes the pools and joins all threads."""
    forks.notice()
    if not any(functions.busy for functions in tuple(_watched)):
        original()
    elif not _application_threads():
        _drain_before(original)
    else:  # The program continues in the application's threads, and so do its functions.
        try:
            forks.own_thread("coterie/exit", partial(_outlast_threads, _postpone_pools()), daemon=False).start()
        finally:
            original()


def _drain_before(close: Callable[[], object]) -> None:
    """Let the grace periods pass, call `close`, and hand over what still runs.

    `close` waits for pools, and meanwhile a function that was cut off would overlap with its repeat.
    But if it takes long, the server kills this process, and that would cost the function a retry.
    """
    closed = threading.Event()
    try:
        drained = _drain()
        ended = run_in_thread("coterie/hand-over", partial(_end_after, closed, drained))
    finally:  # `close` must run even after Ctrl+C.
        close()
        closed.set()
    ended.get()


def _end_after(closed: threading.Event, drained: list[Stoppable]) -> None:
    closed.wait(JOIN_PATIENCE)
    _end(drained)


def _application_threads() -> list[threading.Thread]:
    """Return the threads that keep the program running. Those of pools end with it."""
    threads, processes = (sys.modules.get(name) for name in POOL_MODULES)
    alive = threading.enumerate()
    while True:
        with contextlib.suppress(RuntimeError):  # If a pool starts a thread during the iteration, the loop tries again.
            others = {*getattr(threads, "_threads_queues", ()), *getattr(processes, "_threads_wakeups", ())}
            break
    others |= {threading.main_thread(), threading.current_thread()}
    return [thread for thread in alive if not thread.daemon and thread not in others]


def _postpone_pools() -> Callable[[], None]:
    """Keep Python from closing the pools. Returns a function that closes them."""
    for name in POOL_MODULES:  # Importing these modules later, during Python's shutdown, would fail.
        importlib.import_module(name)
    postponed: list[Callable[[], object]] = []
    with patching("threading._threading_atexits", "functions can't use thread pools after the main thread has ended"):
        postponed = [call for call in _threading._threading_atexits if _module_of(call) in POOL_MODULES]
        for call in postponed:
            _threading._threading_atexits.remove(call)

    def close() -> None:
        for call in reversed(postponed):
            call()

    return close


def _module_of(call: object) -> str:
    """Return the module of a function that `threading._register_atexit` has wrapped."""
    function = inspect.getclosurevars(call).nonlocals.get("func") if inspect.isfunction(call) else getattr(call, "func", None)
    return str(getattr(function, "__module__", ""))


def _outlast_threads(close: Callable[[], None]) -> None:
    while threads := _application_threads():
        with contextlib.suppress(RuntimeError):  # A thread that is just starting can't be joined yet.
            threads[0].join(THREAD_CHECK)
    _drain_before(close)


# -- servers that end without Python's shutdown -------------------------------------------------------------------------------------


def watch_server() -> None:
    """Let this process's server wait for the functions. Cheap to call again."""
    if (server := getattr(sys.modules.get("uvicorn.server"), "Server", None)) is not None:
        _watch_uvicorn(server)


def note_start() -> None:
    """Note that the caller starts a cluster, so that it is probably the lifespan."""
    if (task := _own_task()) is not None:
        _STARTER.set(task)


def implicit_start() -> contextlib.AbstractContextManager[object]:
    """Return a block that undoes `note_start`, since a request may be the caller."""
    return Assignment(_STARTER, _STARTER.get())


def may_hold_server() -> bool:
    """Return whether the caller's wait may keep uvicorn from stopping.

    The functions that coterie calls have their own grace.
    """
    return "uvicorn.server" in sys.modules and not _is_in_function()


def _is_in_function() -> bool:
    runs = sys.modules.get("coterie.sdk.calls.run")  # A service without tasks and jobs must not load this module.
    run = variable.get(None) if (variable := getattr(runs, "CURRENT", None)) is not None else None
    return OURS.get() or any(each is not None for each in (run, CURRENT_CALL.get(), sender.current.get()))


def end_with_server[E: Endless](stream: E, actor: str = "", is_wait: bool = False) -> E:
    """Keep a stream or a wait from holding up the stop of uvicorn, and return it."""
    if not _is_in_function():
        _streams[stream] = _Holder(actor, is_wait, _own_task(), weakref.ref(threading.current_thread()), _STARTER.get())
    watch_server()
    return stream


def _own_task() -> weakref.ref[object] | None:
    if (asyncio := sys.modules.get("asyncio")) is not None:
        with contextlib.suppress(RuntimeError):  # This thread may have no event loop.
            if (task := asyncio.current_task()) is not None:
                return weakref.ref(task)
    return None


class _Wait:
    """Passes on an answer that may never come, or else the interruption."""

    def __init__(self, answer: LightFuture, patience: float = BRIEF_WAIT) -> None:
        self.outcome: LightFuture = LightFuture()
        self._answer = answer
        self._until = time.monotonic() + patience
        self._lock = threading.Lock()
        answer.on_done(self._pass_on)  # The answer keeps this object alive.

    def _pass_on(self) -> None:
        with self._lock:
            self._answer.pass_to(self.outcome)

    def _interrupt(self, error: CoterieError) -> None:
        with self._lock:
            if not self.outcome.done and time.monotonic() >= self._until:
                self.outcome.fail(error)


class _Ask(_Wait):
    """Ends like a timeout, because the actor may still handle the message."""

    def _interrupt(self, error: CoterieError) -> None:
        super()._interrupt(
            DeadlineExceeded(
                "this process's web server is stopping, and the actor may still handle the message; "
                "to wait for it elsewhere, repeat the ask with the same message_id"
            )
        )


def until_server_stops[T](answer: LightFuture[T]) -> LightFuture[T]:
    """Return the answer as a future that can't hold up the stop of uvicorn."""
    return end_with_server(_Wait(answer), is_wait=True).outcome if may_hold_server() else answer


def is_long_ask(timeout: float) -> bool:
    """Return whether the caller's ask needs `ask_until_server_stops`."""
    return timeout > STREAM_GRACE and may_hold_server()


def ask_until_server_stops[T](reply: LightFuture[T], actor: str) -> LightFuture[T]:
    """Like `until_server_stops`, but each ask gets as long as the default timeout."""
    return end_with_server(_Ask(reply, STREAM_GRACE), actor, is_wait=True).outcome


def outlast_server[E: Endless](stream: E) -> E:
    """Undo `end_with_server` for a stream that serves coterie itself, and return it."""
    _streams.pop(stream, None)
    return stream


def _may_be_of_request(holder: _Holder, requests: Collection[object]) -> bool:
    """Return whether a request may hold a stream. Call it in the server's context.

    A middleware runs its handler in another task, and nothing links that task to its request. So we rule out what can't be a request.
    """
    if holder.task is not None and holder.task() in requests:
        return True
    starter = None if holder.starter is None or holder.starter is _STARTER.get() else holder.starter()  # Requests inherit the server's.
    if starter is not None and starter not in requests and not starter.done():
        return False
    if (thread := holder.thread()) is threading.main_thread():
        return holder.task is not None
    # Plain handlers run in the pools of anyio or `concurrent.futures`.
    return type(thread).__module__.startswith("anyio.") or (
        thread is not None and thread in getattr(sys.modules.get(POOL_MODULES[0]), "_threads_queues", ())
    )


async def _end_streams(requests: Collection[object], connections: Collection[object]) -> None:
    """Interrupt each stream whose grace has passed, until no request is open.

    It repeats that, because a request may read again, or open another stream.
    A stream of the lifespan or of the application's own thread may feed responses, but an error there could fail all requests.
    So such a stream ends only when nothing but streaming responses holds up the stop.
    """
    import asyncio

    began = time.monotonic()
    while requests:
        grace_of = functools.cache(_grace_of)  # Thousands of streams may follow one class.
        cycles = (getattr(connection, "cycle", None) for connection in connections)
        only_streaming = {each.response_started for each in cycles if each is not None and not each.response_complete} == {True}
        for reference in _streams.keyrefs():
            if (stream := reference()) is None or (known := _streams.get(stream)) is None:
                continue
            may_feed_response = only_streaming and not known.is_wait
            if time.monotonic() - began >= grace_of(known.actor) and (may_feed_response or _may_be_of_request(known, requests)):
                stream._interrupt(
                    ServerStopping("this process's web server is stopping; end the response, so that its client resumes elsewhere")
                )
        await asyncio.sleep(STREAM_CHECK)


def _grace_of(actor: str) -> float:
    graces = (functions.grace_of(actor) for functions in tuple(_watched))
    return max((grace for grace in graces if grace is not None), default=STREAM_GRACE)


@functools.cache
@patching("uvicorn.Server.shutdown", "functions get no grace period when uvicorn stops")
def _watch_uvicorn(server: Any) -> None:
    """Stop the functions while uvicorn's event loop runs.

    Afterwards uvicorn raises the signal again, which kills the process.
    """
    shutdown = server.shutdown

    @functools.wraps(shutdown)
    async def stop(self: Any, *args: object, **kwargs: Any) -> None:
        import asyncio

        from coterie.sdk.futures import resolved

        # uvicorn waits for its open requests before it ends the lifespan, in which the cluster would end their streams.
        state = getattr(self, "server_state", None) if _ends_process(self) else None
        ending_streams = asyncio.create_task(_end_streams(getattr(state, "tasks", ()), getattr(state, "connections", ())))
        try:
            await shutdown(self, *args, **kwargs)
        finally:
            ending_streams.cancel()
        if _ends_process(self):
            masters.uvicorn_has_stopped(self)
            await resolved(run_in_thread("coterie/exit", lambda: _end(_drain())))
            if signal.SIGTERM in getattr(self, "_captured_signals", ()):  # uvicorn raises SIGTERM again, so no exit handler will run.
                await resolved(run_in_thread("coterie/exit", ending.tell_nodes))

    server.shutdown = stop


def _ends_process(server: Any) -> bool:
    """Return whether the process ends with this uvicorn server.

    A program may also stop a server of its own and go on, and a node in a thread has one.
    """
    ends = getattr(server, "_captured_signals", None) or server.config.limit_max_requests is not None
    return bool(ends) and threading.current_thread() is threading.main_thread()
