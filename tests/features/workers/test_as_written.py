"""Names, functions and requests mean what their author wrote, on a node in its own process."""

from __future__ import annotations

import enum
import functools
import json
import queue
import uuid
from datetime import timedelta
from zoneinfo import ZoneInfo

import pytest

from coterie import Cluster, InvalidRequest, Record, Run
from coterie.transport import logs
from tests.support.http import fetch
from tests.support.ports import free_address
from tests.support.processes.commands import clusterctl
from tests.support.waiting import eventually

WAIT = 30
ANY_PORT = {"raft_addr": "127.0.0.1:0", "mem_bind": "127.0.0.1:0", "grpc_addr": "127.0.0.1:0"}


class Name(str, enum.Enum):  # noqa: UP042 - `str()` of this kind of enum is not its text
    AUDIT = "audit"
    ALL = "all"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("written") / "n1"
    with Cluster(node_id="n1", bootstrap="yes", data_dir=directory, mgmt_addr=free_address(), max_payload="64KiB", **ANY_PORT) as cluster:
        yield cluster


def post(cluster, path, **body):
    status, text = fetch(f"http://{cluster.config.mgmt_addr}/{path}", json.dumps(body).encode(), WAIT)
    return status, json.loads(text)


def retention(cluster, topic):
    found = next(each.retention for each in cluster.status().topics if each.topic == topic)
    return found.records, found.size, found.age


# -- names and arguments ----------------------------------------------------------------------------------------------------------


def check_names(cluster):
    got, once = queue.SimpleQueue(), uuid.uuid4()

    @cluster.on(Name.AUDIT, each="node", name=Name.AUDIT)
    def note(record: Record):
        got.put((record.topic, record.headers))

    first = cluster.publish(Name.AUDIT, b"", acks=Name.ALL, message_id=once, headers={Name.ALL: Name.AUDIT}, timeout="30 s")
    assert got.get(timeout=WAIT) == ("audit", {"all": "audit"})
    assert cluster.publish("audit", b"", message_id=str(once), timeout=timedelta(seconds=30)).seq == first.seq
    assert cluster.publish_many(Name.AUDIT, [b""]).topic == "audit"
    with pytest.raises(InvalidRequest, match="age=30: needs a unit"):
        cluster.set_retention(Name.AUDIT, age=30)
    cluster.set_retention(Name.AUDIT, records=1e3, size="5MB", age="7d")
    eventually(lambda: retention(cluster, "audit") == (1000, 5_000_000, 604800))
    revision = cluster.map(Name.AUDIT).put(Name.ALL, 1, ttl="1d", timeout="30s")
    assert cluster.map("audit").items() == [("all", 1)]
    assert cluster.map(Name.AUDIT).entry(Name.ALL).ttl == 86400
    assert cluster.map(Name.AUDIT).view[Name.ALL] == 1
    assert cluster.map(Name.AUDIT).delete(Name.ALL, str(revision), timeout=timedelta(seconds=30))
    with cluster.lock(Name.AUDIT, wait="1 min"):
        assert [each["lock"] for each in json.loads(fetch(f"http://{cluster.ref.addresses()['http']}/locks")[1])["locks"]] == ["audit"]
    cluster.job(cron="@yearly", tz=ZoneInfo("Asia/Tokyo"), name=Name.AUDIT)(lambda: None)
    eventually(lambda: ("audit", "cron 0 0 1 1 * Asia/Tokyo") in [(job.name, job.schedule) for job in cluster.status().jobs])
    cluster.delete_topics([Name.AUDIT])
    eventually(lambda: not any(each.size for each in cluster.status().topics if each.topic == "audit"))


def test_an_enum_means_its_text(cluster):
    check_names(cluster)


def test_an_enum_means_its_text_in_a_thread_too():
    with Cluster(node_id="n1", in_memory=True, bootstrap=True, mgmt_addr="127.0.0.1:0", **ANY_PORT) as cluster:
        check_names(cluster)


# -- functions --------------------------------------------------------------------------------------------------------------------


def passing_through(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def with_session(function):
    return functools.wraps(function)(lambda: function("session"))


def test_a_job_is_called_as_its_author_expects(cluster):
    seen = {}

    def note(name, *values):
        seen[name] = tuple("run" if isinstance(value, Run) else value for value in values)

    def later(limit=5, context: Run | None = None):
        note("later", limit, context)

    class Service:
        def tick(self, run):
            note("method", run)

    for name, function in {
        "optional": lambda dry_run=False: note("optional", dry_run),
        "required": lambda it, dry_run=False: note("required", it, dry_run),
        "named": lambda run=None: note("named", run),
        "keyword": lambda *, run: note("keyword", run),
        "later": later,
        "options": lambda **options: note("options", options),
        "partial": functools.partial(lambda region: note("partial", region), region="eu"),
        "wrapped": passing_through(lambda before=None: note("wrapped", before)),
        "injected": with_session(lambda session: note("injected", session)),
        "method": Service().tick,
    }.items():
        cluster.job(name=name)(function)
    eventually(lambda: len(seen) == 10)
    assert seen == {
        "optional": (False,),
        "required": ("run", False),
        "named": ("run",),
        "keyword": ("run",),
        "later": (5, "run"),
        "options": ({},),
        "partial": ("eu",),
        "wrapped": (None,),
        "injected": ("session",),
        "method": ("run",),
    }


def supplying(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        kwargs.setdefault("db", "session")
        return function(*args, **kwargs)

    return wrapper


def test_a_decorator_supplies_an_argument_to_tasks_jobs_and_topic_functions(cluster):
    got = queue.SimpleQueue()

    @cluster.task(retries=0)
    @supplying
    def supplied_task(number: int, db: Session = None):  # noqa: F821
        return [number, db]

    @cluster.on("supplied", each="node", name="supplied_function on supplied")
    @supplying
    def supplied_function(db: Session, number: int, log: Logger | None = None):  # noqa: F821
        got.put((db, number))

    assert supplied_task.enqueue(1).result(WAIT) == [1, "session"]
    cluster.publish("supplied", 2)
    assert got.get(timeout=WAIT) == ("session", 2)

    @cluster.job()
    @supplying
    def supplied_job(db, run):
        got.put((db, run.attempt))
        run.stopping.wait()

    assert got.get(timeout=WAIT) == ("session", 1)


def test_a_function_that_cannot_be_called_so_is_refused():
    class Service:
        def tick(self):
            return self

        def __call__(self):
            yield

    def export(region: str):
        return region

    cluster = Cluster(node_id="n1")
    for decorator in (cluster.job(every="1h"), cluster.on("t", each="process")):
        for function, text in (
            (Service.tick, "method without an object"),
            (Service(), "generator"),
            (classmethod(export), "not a function"),
        ):
            with pytest.raises(InvalidRequest, match=text):
                decorator(function)
    with pytest.raises(InvalidRequest, match="needs 'region'; give it a default"):
        cluster.job(every="1h")(export)


def test_a_wrapped_generator_does_not_count_as_a_success(cluster):
    @cluster.job()
    @passing_through
    def lazy():
        yield

    eventually(lambda: any("generator" in run.text for job in cluster.status().jobs if job.name == "lazy" for run in job.runs))


def test_a_topic_function_keeps_its_options(cluster):
    got = queue.SimpleQueue()
    cluster.on("options", each="node", name="a")(functools.partial(lambda region, data: got.put((region, data)), region="eu"))
    cluster.on("options", each="node", name="b")(lambda dry_run=False: got.put(("dry_run", dry_run)))
    cluster.publish("options", b"x")
    assert {got.get(timeout=WAIT), got.get(timeout=WAIT)} == {("eu", b"x"), ("dry_run", False)}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_topic_function_reads_json_that_windows_has_saved(cluster, encoding):
    got = queue.SimpleQueue()

    @cluster.on(encoding, each="node", name=f"note on {encoding}")
    def note(order: dict):
        got.put(order)

    cluster.publish(encoding, '{"name": "Müller"}\r\n'.encode(encoding))
    assert got.get(timeout=WAIT) == {"name": "Müller"}


def test_a_function_runs_on_each_of_its_schedules(cluster):
    ran = queue.SimpleQueue()

    @cluster.job(cron="@yearly")
    @cluster.job(every="1s")
    def refresh(run):
        ran.put(run.id.partition("@")[0])

    expected = {"refresh": "cron 0 0 1 1 * UTC", "refresh (every 1s)": "every 1s"}
    eventually(lambda: {job.name: job.schedule for job in cluster.status().jobs if "refresh" in job.name} == expected)
    eventually(lambda: ran.get(timeout=WAIT) == "refresh (every 1s)")


def test_a_callback_may_be_async():
    leaders = queue.SimpleQueue()

    async def note(leader):
        leaders.put(leader.id)

    with Cluster(node_id="n1", in_memory=True, bootstrap=True, mgmt_addr="127.0.0.1:0", on_leader_change=note, **ANY_PORT):
        eventually(lambda: leaders.get(timeout=WAIT) == "n1")


def test_a_function_that_replaces_another_gets_a_warning(caplog):
    cluster = Cluster(node_id="n1")
    cluster.job(every="1h")(lambda: 1)
    cluster.job(every="2h")(lambda: 2)
    cluster.on("a", each="node", name="log")(cluster.on("b", each="node", name="log")(lambda data: None))
    logs.backlog.drain(WAIT)
    assert sum("replaces an earlier function" in text for text in caplog.messages) == 2


# -- HTTP and coterie ----------------------------------------------------------------------------------------------------------


def test_http_takes_the_names_of_python(cluster):
    assert [post(cluster, "publish", topic="http", data="", message_id="a", timeout="30s")[1]["seq"] for _ in range(2)] == [1, 1]
    assert post(cluster, "set-retention", pattern="http", records=7, size="2GB", age="1d")[0] == 200
    eventually(lambda: retention(cluster, "http") == (7, 2 * 10**9, 86400))
    assert post(cluster, "map-put?ttl=1h", map="http", key="k", value=1, comment="ignored")[0] == 200
    assert post(cluster, "map-put", map="http", key="k", value=2, if_revision=0)[0] == 409
    assert post(cluster, "map-delete", map="http", key="k", if_revision=0)[0] == 409
    entry = cluster.map("http").entry("k")
    assert (entry.value, entry.ttl) == (1, 3600)


@pytest.mark.parametrize(
    ("path", "body", "remedy"),
    [
        ("map-put", {"map": "m", "key": "k", "value": 1, "ifRevison": 0}, "use ifRevision"),
        ("map-put", {"map": "m", "key": "k", "value": 1, "revision": 0}, "use ifRevision"),
        ("map-put", {"map": "m", "key": "k", "value": 1, "ttl_seconds": 5}, "use ttl"),
        ("publish", {"topic": "t", "payload": "eA=="}, "use data"),
        ("publish", {"topic": "t", "data": "", "header": {}}, "use headers"),
        ("set-retention", {"pattern": "t", "records": 5, "maxAge": 5}, "use age"),
        ("set-retention", {"pattern": "t", "age": 30}, "needs a unit"),
        ("set-retention", {"pattern": "t", "keep": 5}, "use records or bytes or age"),
        ("set-retention", {"pattern": "t", "size": 5, "bytes": 6}, "a second value"),
        ("transfer", {"to": "n2"}, "use id"),
        ("break-lock", {"lock": "l", "tokn": 5}, "use token"),
    ],
)
def test_http_refuses_a_misspelled_field(cluster, path, body, remedy):
    status, answer = post(cluster, path, **body)
    assert status == 400 and remedy in answer["error"]


def test_the_routes_of_go_cluster_ignore_unknown_fields(cluster):
    assert post(cluster, "appsync", topic="go", data="", topics=1, timeout="never") == (200, {})


def test_clusterctl_takes_what_python_takes_and_names_the_limit(cluster, tmp_path):
    file, where = tmp_path / "value", ("--addr", cluster.config.mgmt_addr)
    value = [f"я{number}" for number in range(90_000)]
    file.write_text(json.dumps(value, indent=2, ensure_ascii=False), "utf-16")
    assert clusterctl("map", "put", "large", "k", f"@{file}", *where).returncode == 0
    assert cluster.map("large").get("k") == value
    file.write_text(json.dumps(value * 2))
    done = clusterctl("map", "put", "large", "k", f"@{file}", *where)
    assert done.returncode == 1 and "up to 1048576 bytes" in done.stderr
    for size in (15 << 20, 17 << 20):
        file.write_bytes(bytes(size))
        done = clusterctl("publish", "t", f"@{file}", *where)
        assert done.returncode == 1 and "max_payload" in done.stderr
