"""Functions that write down which process has run them."""

import contextlib
import os
import sys
import threading
import time
from contextvars import ContextVar
from pathlib import Path

from django.conf import settings
from django.contrib.auth.models import Group
from django.db import transaction

from coterie import Retry, current_run
from coterie.django import cluster

from .compat import task

flags = cluster.map("flags")
view = flags.view
billing = cluster.lock("billing", wait=0)
entered, release = threading.Event(), threading.Event()
tenant, failures = ContextVar("tenant", default=""), []


def note(what):
    with Path(settings.BASE_DIR, "ran").open("a") as file:
        file.write(f"{what} {os.getpid()}\n")


@cluster.task
def native(label: str) -> str:
    note(label)
    return label.upper()


@cluster.task
def enqueue_and_roll_back() -> None:
    with transaction.atomic():
        patient.using(id="undone").enqueue("undone")
        entered.set()
        release.wait(60)
        transaction.set_rollback(True)


@cluster.job()
def always(run):
    note("job")
    run.stopping.wait()


@cluster.on("orders", each="node", name="order on orders", start="oldest")
def order(label: str):
    note(label)


@task
def label(text):
    note(text)
    return text.upper()


@task
def wait_for_file(name):
    note("began")
    while not Path(settings.BASE_DIR, name).exists():
        time.sleep(0.01)
    return "finished"


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task
async def create_group(name):
    return (await Group.objects.acreate(name=name)).name


@task(takes_context=True)
def succeed_in(context, attempt, padding=0):
    if context.attempt < attempt:
        raise KeyError(f"{'ü' * padding} attempt {context.attempt}")
    return [context.task_result.id, context.task_result.status, len(context.task_result.errors)]


@task(takes_context=True)
def postpone_once(context):
    if context.attempt == 1:
        raise Retry(after=0)


@task(takes_context=True)
def postpone_in_group(context):
    if context.attempt == 1:
        raise ExceptionGroup("of a TaskGroup", [Retry(after=0)])


@task
def unstorable(size):
    return "x" * size or object()


@task
def block():
    entered.set()
    release.wait(60)


def undeclared():
    note("undeclared")


@task
def groups():
    return sorted(Group.objects.values_list("name", flat=True))


@cluster.task(on_commit=True)
def patient(label: str) -> str:
    return label


@cluster.task(on_commit=False)
def hasty(label: str) -> str:
    return label


@cluster.task(queue="ocr")
def scan(label: str) -> None:
    note(label)


@task
def whose():
    return [tenant.get(), current_run().name]


if "shop.backend" in sys.argv:  # the other tests count this project's tasks

    @cluster.on_task_failed
    def alert(failure):
        failures.append(failure)

    @cluster.before_enqueue
    def stamp(headers):
        if tenant.get():
            headers["tenant"] = tenant.get()

    @cluster.around_task
    @contextlib.contextmanager
    def scope(run):
        tenant.set(run.headers.get("tenant", ""))
        assert tenant.get() != "unknown"
        yield
        assert tenant.get() != "departed"
