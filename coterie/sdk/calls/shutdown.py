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
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from coterie.actors.errors import CoterieError, Unreachable
from coterie.actors.host_process import forks
from coterie.actors.host_process.patches import patching
from coterie.actors.runtime import run_in_thread
from coterie.actors.runtime.futures import LightFuture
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
    request: weakref.ref[object] | None  # This is uvicorn's task for the request that has opened it, or else the opener's own task.
    is_wait: bool  # A wait feeds no response but that of its own request.


# This variable holds uvicorn's task for the current request. The tasks of middlewares inherit it, and so do the threads of plain handlers.
_REQUEST: Final = contextvars.ContextVar["weakref.ref[object] | None"]("coterie_request", default=None)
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
        _mark_requests(server)


def end_with_server[E: Endless](stream: E, actor: str = "", is_wait: bool = False) -> E:
    """Keep a stream or a wait from holding up the stop of uvicorn, and return it."""
    _streams[stream] = _Holder(actor, _REQUEST.get() or _own_task(), is_wait)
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

    def __init__(self, answer: LightFuture) -> None:
        self.outcome: LightFuture = LightFuture()
        self._answer = answer
        self._began = time.monotonic()
        self._lock = threading.Lock()
        answer.on_done(self._pass_on)  # The answer keeps this object alive.

    def _pass_on(self) -> None:
        with self._lock:
            self._answer.pass_to(self.outcome)

    def _interrupt(self, error: CoterieError) -> None:
        with self._lock:
            if not self.outcome.done and time.monotonic() - self._began >= BRIEF_WAIT:
                self.outcome.fail(error)


def in_request() -> bool:
    """Return whether the caller works for a request of uvicorn."""
    return _REQUEST.get() is not None


def until_server_stops[T](answer: LightFuture[T]) -> LightFuture[T]:
    """Return the answer as a future that can't hold up the stop of uvicorn."""
    return end_with_server(_Wait(answer), is_wait=True).outcome if in_request() else answer


def outlast_server[E: Endless](stream: E) -> E:
    """Undo `end_with_server` for a stream that serves coterie itself, and return it."""
    _streams.pop(stream, None)
    return stream


async def _end_streams(requests: Collection[object], connections: Collection[object]) -> None:
    """Interrupt each stream whose grace has passed, until no request is open.

    It repeats that, because a request may read again, or open another stream.
    A stream that no open request has opened may feed responses, or serve the lifespan, where an error would fail all requests.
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
            is_of_request = known.request is not None and known.request() in requests
            may_feed_response = only_streaming and not known.is_wait
            if (is_of_request or may_feed_response) and time.monotonic() - began >= grace_of(known.actor):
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


class _Marking:
    """An ASGI middleware that tells streams which request has opened them."""

    def __init__(self, app: Callable[..., Awaitable[None]]) -> None:
        self.app = app

    async def __call__(self, scope: dict[str, Any], *channels: object) -> None:
        if scope["type"] != "lifespan":
            _REQUEST.set(_own_task())
        await self.app(scope, *channels)


@functools.cache
@patching("uvicorn.Server.on_tick", "a long poll behind a middleware keeps uvicorn from stopping")
def _mark_requests(server: Any) -> None:
    """Put `_Marking` around the application of the main thread's server.

    The first tick comes before the first request. Later ticks reach a server that ran before the process had a cluster.
    """
    on_tick = server.on_tick

    @functools.wraps(on_tick)
    async def tick(self: Any, *args: object, **kwargs: Any) -> object:
        app = getattr(self.config, "loaded_app", None)
        if app is not None and not isinstance(app, _Marking) and threading.current_thread() is threading.main_thread():
            self.config.loaded_app = _Marking(app)
        return await on_tick(self, *args, **kwargs)

    server.on_tick = tick


def _ends_process(server: Any) -> bool:
    """Return whether the process ends with this uvicorn server.

    A program may also stop a server of its own and go on, and a node in a thread has one.
    """
    ends = getattr(server, "_captured_signals", None) or server.config.limit_max_requests is not None
    return bool(ends) and threading.current_thread() is threading.main_thread()
