"""Celery's soft time limit reaches the task from every point of our calls."""

from __future__ import annotations

import pytest

from tests.support.processes.programs import output_of

PROGRAM = """
import dataclasses, datetime, itertools, logging, sys
import django, pydantic
from celery.exceptions import SoftTimeLimitExceeded
from django.conf import settings

settings.configure(COTERIE=dict(SETTINGS, data_dir="data", worker=False), CACHES={"default": {"BACKEND": "coterie.django.Cache"}})
django.setup()
from django.core.cache import cache
from coterie.django import cluster

@dataclasses.dataclass
class Row:
    number: int

    def __setstate__(self, state):
        self.number = int(state["number"])

class Model(pydantic.BaseModel):
    number: int

    @pydantic.field_serializer("number")
    def write(self, number):
        return number

@cluster.task
def export(row: Row, more: dict): ...

@cluster.before_enqueue
def hook(headers): ...

def through(put, get, kind=Row):
    def call(number):
        put("key", kind(number=number))
        assert get("key") == kind(number=number)
    return call

def lock(number):
    with cluster.lock("lock", wait=5):
        pass

def batch(number):
    with cluster.batch():
        task = export.enqueue(Row(number), {})
    cluster.task_result(task.id).status()  # a batch that had stayed open would hold it back

rows, models, store = cluster.map("rows", Row), cluster.cache("models", Model), cluster.store("store", Row)
CALLS = {
    "django": through(cache.set, cache.get),
    "pydantic": through(models.put, models.get, Model),
    "map": through(rows.put, lambda key: rows.view[key]),
    "store": through(store.put, store.wait),
    "lock": lock,
    "enqueue": lambda number: export.enqueue(Row(number), {"a": 1}),
    "batch": batch,
    "queue": lambda number: cluster.queue("queue").put(b"x"),
    "publish": lambda number: cluster.publish("topic", Row(number)),
    "broadcast": lambda number: cluster.broadcast("name", Row(number)),
}

def interrupt(call, point):
    '''Raise the limit at one of the points where Python runs signal handlers. Returns False after the last.'''
    limit, points, places = SoftTimeLimitExceeded(), itertools.count(), []

    def profile(frame, event, argument):
        name = frame.f_code.co_name
        if event == "call" and (name == "__exit__" or frame.f_code.co_flags & 0x20):  # no code can guard these, or a generator's end
            return
        if event == "c_return" and argument.__name__ == "__enter__":  # Python runs no handler before the block has begun
            return
        if event in ("call", "c_return") and "weakref" not in frame.f_code.co_filename and frame.f_code is not interrupt.__code__:
            if next(points) == point:
                places.append(f"{frame.f_code.co_filename}:{frame.f_lineno}")
                raise limit

    seen = None
    try:
        sys.setprofile(profile)
        call(point)
    except Exception as error:
        seen = error
    sys.setprofile(None)
    assert repr(seen) == repr(limit if places else None), (places, seen)
    try:
        call(-point)
    except Exception as error:
        raise AssertionError(places) from error
    return bool(places)

for name in sys.argv[1:]:
    CALLS[name](0)
    assert next(point for point in itertools.count() if not interrupt(CALLS[name], point)) > 20

logging.disable()
cache.set("unloadable", Row("text"))
try:
    raise SoftTimeLimitExceeded
except SoftTimeLimitExceeded:  # the cleanup of a task
    print(cache.get("unloadable", "miss"))
"""


@pytest.mark.parametrize(
    "calls", ["django pydantic lock enqueue", pytest.param("map store batch queue publish broadcast", marks=pytest.mark.long)]
)
def test_the_limit_arrives_unchanged_and_the_next_call_works(tmp_path, calls):
    assert output_of(tmp_path, PROGRAM, *calls.split()) == "miss\n"


IN_FINALIZER = """
import sys, time
from celery.exceptions import SoftTimeLimitExceeded
from coterie.celery import time_limits

class Slow:
    def __del__(self):
        time.sleep(30)

try:
    with time_limits.restarted(0.2):
        Slow()
        time.sleep(30)
except SoftTimeLimitExceeded:
    print("stopped", sys.unraisablehook is sys.__unraisablehook__)
"""


def test_a_short_limit_that_arrives_in_a_finalizer_strikes_again(tmp_path):
    assert output_of(tmp_path, IN_FINALIZER) == "stopped True\n"
