"""Lets the processes of a web server run the project's functions.

Django doesn't report that a server has started, so this module wraps the method with which each server's worker begins to serve.
A reloader and a master never get there. Under other servers, the first request starts the work.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import sys
import threading
import time
from importlib import import_module
from typing import Any, Final

import pykka
from django.apps import apps
from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler
from django.core.signals import request_started

from coterie.actors.errors import CoterieError, describe
from coterie.actors.host_process import forks
from coterie.actors.host_process.imports import IMPORTING
from coterie.actors.host_process.patches import patching
from coterie.actors.runtime import LightFuture
from coterie.django import loading, preloads, surroundings
from coterie.django.options import has_channel_layer
from coterie.transport.escaping import escaping_logger

LOG: Final = escaping_logger("coterie.django")
LONGEST_PAUSE: Final = 30.0  # seconds between two attempts to start
# A WebSocket's handshake needs the channel layer, and daphne allows it less time than a node may need to start.
START_PATIENCE: Final = 20.0  # seconds for which a server with the channel layer waits; gunicorn kills a worker after 30
_LATE_START: Final = "tasks and jobs start only with the first request"

# Resolved after the first attempt to start. By process id, since the next worker may be a fork of this process.
_serving: Final[dict[int, LightFuture[None]]] = {}


@functools.cache
def watch() -> None:
    """Arrange to call `serve` if this process, or a fork of it, serves requests.

    Raises:
        ImproperlyConfigured: A server loads the project, and a setting of coterie is invalid.
    """
    if surroundings.in_server():
        with IMPORTING:
            from coterie.sdk.link import ending

        ending.prepare(loading.project_cluster().config)  # invalid settings fail the deploy here, and not each request
    request_started.connect(_on_request)
    with patching("runserver.Command.on_bind", _LATE_START):
        _serve_before(import_module("django.core.management.commands.runserver").Command, "on_bind")
    if (gunicorn := sys.modules.get("gunicorn.workers.base")) is not None:
        with patching("gunicorn.Worker.run", _LATE_START):
            _watch_gunicorn(gunicorn.Worker)
    if (uvicorn := sys.modules.get("uvicorn.server")) is not None:
        with patching("uvicorn.Server.startup", _LATE_START):
            _watch_uvicorn(uvicorn.Server)
    if (daphne := sys.modules.get("daphne.server")) is not None:
        with patching("daphne.Server.run", _LATE_START):
            _watch_daphne(daphne.Server)
    if surroundings.uwsgi_worker() is not None:
        _watch_uwsgi(sys.modules["uwsgi"])


def serve() -> LightFuture[None]:
    """Start the work of this process, once. Doesn't wait for the cluster.

    Returns a future that resolves when the first attempt has ended, also if it has failed.
    """
    forks.notice()
    preloads.preload()  # under `runserver`, the process has looked like any command so far
    cluster = loading.project_cluster()
    mine: LightFuture[None] = LightFuture()
    if (tried := _serving.setdefault(os.getpid(), mine)) is not mine:
        return tried
    if cluster.in_tests():
        tried.set()
    else:
        cluster._functions.wanted = True  # a request may start the cluster before the thread does
        forks.own_thread("coterie/django", functools.partial(_start, tried)).start()
    return tried


def _start(tried: LightFuture[None]) -> None:
    apps.ready_event.wait()
    try:
        if urls := getattr(settings, "ROOT_URLCONF", None):
            import_module(urls)  # views may define functions
    except Exception as error:  # noqa: BLE001 - each request reports it
        LOG.warning("the functions in views may not run, because importing the URLs failed: %s", describe(error))
    pause = 1.0
    while True:
        try:
            return loading.project_cluster().work()
        except CoterieError as error:
            LOG.error("this process runs no tasks or jobs yet: %s; trying again in %g s", describe(error), pause)
        finally:
            if not tried.done:
                tried.set()
        time.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE)


def _on_request(sender: object, **_: object) -> None:
    if os.getpid() not in _serving and isinstance(sender, type) and issubclass(sender, (WSGIHandler, ASGIHandler)):  # not the test client
        serve()


def _serve_before(owner: Any, name: str) -> None:
    method = getattr(owner, name)
    if name not in vars(owner):  # the class inherits the wrapper
        return

    @functools.wraps(method)
    def serving(*args: Any, **kwargs: Any) -> Any:
        serve()
        return method(*args, **kwargs)

    setattr(owner, name, serving)


def _watch_gunicorn(worker: Any) -> None:
    """Wrap `run`, which follows the fork, the change of user and gevent's patches."""
    _serve_before(worker, "run")
    for subclass in worker.__subclasses__():
        _watch_gunicorn(subclass)


def _watch_uvicorn(server: Any) -> None:
    with IMPORTING:
        from coterie.sdk.futures import resolved

    startup = server.startup

    async def start(self: Any, *args: Any, **kwargs: Any) -> None:
        ours = threading.current_thread() is threading.main_thread()  # a node in a thread has a uvicorn too
        if ours and has_channel_layer():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(resolved(serve()), START_PATIENCE)
        await startup(self, *args, **kwargs)
        if ours and self.started:
            serve()

    server.startup = start


def _watch_daphne(server: Any) -> None:
    run = server.run

    def start(self: Any) -> None:
        tried = serve()
        if has_channel_layer():
            with contextlib.suppress(pykka.Timeout):
                tried.get(timeout=START_PATIENCE)  # the event loop doesn't run yet
        run(self)

    server.run = start


def _watch_uwsgi(uwsgi: Any) -> None:
    earlier = getattr(uwsgi, "post_fork_hook", lambda: None)

    def after_fork() -> None:
        earlier()
        if surroundings.uwsgi_worker():  # not a mule or the spooler
            serve()

    if surroundings.uwsgi_worker():  # lazy-apps
        serve()
    else:
        uwsgi.post_fork_hook = after_fork
