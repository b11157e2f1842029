"""If a library renames what coterie looks for on the stack, coterie warns once."""

import re
import subprocess
import sys

import pytest

PROGRAM = """
import functools, inspect, sys, types
import celery.app.trace, celery.signals, celery.worker.request, django.core.management, gunicorn.arbiter, kombu.connection

def rename(module, old, new):
    exec(inspect.getsource(module).replace(old, new), vars(module))

{change}
import coterie.celery.channel
from django.conf import settings
settings.configure(INSTALLED_APPS=["coterie.django"])
django.setup()
coterie.Cluster(node_id="n1")
for _ in range(2):
    celery.signals.worker_ready.send(type("Consumer", (), dict(pool=object()))())
"""
MONITORED = """
build = celery.app.trace.build_tracer
celery.app.trace.build_tracer = functools.wraps(build)(lambda *args, **more: build(*args, **more))
retry = celery.Task.retry
celery.Task.retry = lambda *args, **more: retry(*args, **more)
"""
RENAMED = """
rename(celery.app.trace, "on_error", "after_error")
rename(celery.worker.request, "_announce_revoked", "_report_revoked")
celery.Task.replace = celery.Task.retry
rename(kombu.connection, "_ensured", "_repeated")
rename(gunicorn.arbiter, "spawn_worker", "fork_worker")
rename(django.core.management, ".argv", ".arguments")
sys.modules["daphne"] = types.ModuleType("daphne")
sys.modules["daphne"].__path__ = []
"""
MISSED = """
celery.app.trace.build_tracer.<locals>.trace_task celery.worker.request.Request._announce_revoked celery.app.task.Task.replace
kombu.connection.Connection.ensure.<locals>._ensured gunicorn.arbiter.Arbiter.spawn_worker
django.core.management.ManagementUtility.execute daphne.cli
"""


@pytest.mark.parametrize(("change", "missed"), [(MONITORED, ""), (RENAMED, MISSED)], ids=["monitored", "renamed"])
def test_only_a_missing_name_gets_a_warning(change, missed, tmp_path):
    command = [sys.executable, "-c", PROGRAM.format(change=change)]
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode == 0, ran.stderr
    assert sorted(re.findall(r"can't recognize calls from (\S+)", ran.stderr)) == sorted(missed.split())
