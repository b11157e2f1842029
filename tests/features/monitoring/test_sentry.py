"""What Sentry and OpenTelemetry get from tasks. Each program has its own process, because both are global."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

START = """
import json, logging, sys, threading
from coterie import Cluster, Retry, TaskFailed, current_run
from coterie.testing import FREE_PORT
from coterie.transport import logs
from tests.support.waiting import PATIENT

cluster = Cluster(node_id="n1", bootstrap=True, data_dir=sys.argv[1], **dict.fromkeys(("raft_addr", "mem_bind", "mgmt_addr"), FREE_PORT), **PATIENT)

def fail(task, *args):
    handle = task.enqueue(*args)
    try:
        handle.result(60)
    except TaskFailed:
        return handle.id
"""

SENTRY = """
import sentry_sdk, uuid
from sentry_sdk.integrations.logging import LoggingIntegration
from coterie.sentry import CoterieIntegration

events, job_reported = [], threading.Event()

def keep(event, hint):
    events.append(event)
    if "coterie.job" in event.get("tags", {}):
        job_reported.set()

class Nowhere(sentry_sdk.Transport):
    def capture_envelope(self, envelope): ...

integrations = [CoterieIntegration(), LoggingIntegration(event_level=logging.ERROR)]
sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Nowhere, before_send=keep, traces_sample_rate=1.0, integrations=integrations, auto_enabling_integrations=False)
sentry_sdk.set_tag("service", "shop")

@cluster.task(retries=0)
def bill(customer: str) -> None:
    if current_run().attempt == 1:
        raise Retry(after=0)
    sentry_sdk.set_user({"id": customer})
    raise ValueError(customer)

@cluster.task(retries=0)
async def anonymous() -> None:
    raise KeyError("nobody")

expected = []
with cluster:
    for task, args in ((bill, ["alice"]), (bill, ["bob"]), (anonymous, [])):
        with sentry_sdk.isolation_scope():
            sentry_sdk.continue_trace({"sentry-trace": f"{uuid.uuid4().hex}-{1:016x}"})
            expected.append([task.name, fail(task, *args), sentry_sdk.get_traceparent().split("-")[0], args[0] if args else None, "shop"])

    @cluster.job(every="1s")
    def sweep() -> None:
        if not job_reported.is_set():
            raise OSError("disk")

    assert job_reported.wait(60)
logs.backlog.drain(60)
tasks = [
    [tags.get("coterie.task"), tags.get("coterie.task_id"), each["contexts"]["trace"]["trace_id"], each.get("user", {}).get("id"), tags.get("service")]
    for each in events
    if "coterie.job" not in (tags := each.get("tags", {}))
]
print(json.dumps([expected, tasks, [each["tags"]["coterie.job"] for each in events if "coterie.job" in each.get("tags", {})][:1]]))
"""

TOPICS = """
import queue, sentry_sdk
from coterie import RejectRecord
from coterie.sentry import CoterieIntegration

events = queue.SimpleQueue()

def keep(event, hint):
    if "coterie.topic" in event.get("tags", {}):
        events.put([event["tags"]["coterie.function"], event["tags"]["coterie.seq"], event.get("user", {}).get("id")])

sentry_sdk.init("http://key@127.0.0.1:1/1", before_send=keep, integrations=[CoterieIntegration()], auto_enabling_integrations=False)

@cluster.on("orders", each="node", name="book on orders")
async def book(customer: str) -> None:
    if customer:
        sentry_sdk.set_user({"id": customer})
    raise ExceptionGroup("of a TaskGroup", [RejectRecord("unknown")])

with cluster:
    cluster.publish_many("orders", ["alice", "", "bob"])
    print(json.dumps([events.get(timeout=60) for _ in range(3)]))
"""

SPANS = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from coterie.actors.tracing import TRACING

exporter, provider = InMemorySpanExporter(), TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(exporter))
trace.set_tracer_provider(provider)

@cluster.task(retries=0)
def bill() -> None:
    raise Retry(after=0) if current_run().attempt == 1 else ValueError("no")

with cluster:
    fail(bill)
TRACING.finished.drain(60)
spans = sorted((each for each in exporter.get_finished_spans() if each.name.endswith(" bill")), key=lambda each: each.start_time)
assert len({each.context.trace_id for each in spans}) == 1
names = ("messaging.operation.name", "messaging.operation.type", "error.type")
print(json.dumps([[each.name, *map(each.attributes.get, names), [event.attributes["exception.message"] for event in each.events]] for each in spans]))
"""


def run(program, directory):
    done = subprocess.run([sys.executable, "-c", START + program, directory], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_each_error_is_one_event_with_its_task_user_and_trace(tmp_path):
    pytest.importorskip("sentry_sdk")
    expected, tasks, jobs = run(SENTRY, tmp_path)
    assert tasks == expected
    assert len({trace for _, _, trace, _, _ in tasks}) == 3
    assert jobs == ["sweep"]


def test_each_call_of_a_topic_function_has_its_own_user(tmp_path):
    pytest.importorskip("sentry_sdk")
    assert run(TOPICS, tmp_path) == [["book on orders", "1", "alice"], ["book on orders", "2", None], ["book on orders", "3", "bob"]]


def test_the_spans_of_a_task_follow_the_conventions(tmp_path):
    assert run(SPANS, tmp_path) == [
        ["enqueue bill", "enqueue", "send", None, []],
        ["run bill", "run", "process", None, []],
        ["run bill", "run", "process", "ValueError", ["no"]],
    ]


ACTOR = """
from coterie import ClusterActor, HandlerFailed

@cluster.actor(name="cart", each="key")
class Cart(ClusterActor[int]):
    def on_start(self) -> None:
        if self.key == "on_start":
            raise ValueError(self.key)

    def add(self) -> None:
        raise ValueError(self.key)

with cluster:
    for key in ("on_start", "add"):
        try:
            cluster.actor_named("cart", Cart, key=key).ask(Cart.add)
        except HandlerFailed:
            pass
print(json.dumps([(event["tags"].get("coterie.actor"), event["exception"]["values"][-1]["value"]) for event in events]))
"""


def test_each_error_of_an_actor_is_one_event(tmp_path):
    program = START + SENTRY.partition("@cluster.task")[0] + ACTOR
    output = subprocess.check_output([sys.executable, "-c", program, tmp_path], timeout=120)
    assert json.loads(output) == [["cart", "on_start"], ["cart", "add"]]
