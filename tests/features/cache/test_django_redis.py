"""The additions of django-redis and its raw connection, compared with Redis."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.processes.programs import output_of
from tests.support.waiting import eventually


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
@pytest.mark.parametrize("seeds", [4, pytest.param(20, marks=pytest.mark.long)])
def test_random_calls_get_the_answers_of_redis(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, seeds: int) -> None:
    path = tmp_path_factory.mktemp("redis") / "s"
    program = Path(__file__).with_name("django_redis_comparison.py").read_text()
    with subprocess.Popen(["redis-server", "--port", "0", "--unixsocket", path, "--save", ""], stdout=subprocess.DEVNULL) as server:
        try:
            eventually(path.exists)
            assert "done" in output_of(tmp_path, program, str(path), str(seeds)).split()
        finally:
            server.kill()


PROGRAM = """
import unittest, warnings
from concurrent.futures import ThreadPoolExecutor
import django, django.test.utils, pytest, redis
from django.conf import settings

options = {"CLIENT_CLASS": "django_redis.client.DefaultClient", "PASSWORD": "", "CONNECTION_POOL_KWARGS": {"decode_responses": True}}
ours = {"BACKEND": "coterie.django.Cache", "LOCATION": "coterie://"}
aliases = {"default": ours, "text": ours | {"LOCATION": ["coterie:///1"], "OPTIONS": options}}
settings.configure(DEBUG=True, INSTALLED_APPS=["coterie.django"], COTERIE={"REQUEST_TIMEOUT": 60}, CACHES=aliases)
django.setup()
django.test.utils.setup_test_environment()

from django.core.cache import cache, caches
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django_redis import get_redis_connection
from coterie.mesh.cache import calls as cache_calls
from coterie.django import Cache, cluster

cache_calls.READ_TIMEOUT = 60
assert run_checks() == []
assert cache.set("n", 1) and caches["text"].set("n", 2)
assert (cluster.cache("django").get(":1:n"), cluster.cache("1").get(":1:n"), get_redis_connection("text").get(":1:n")) == (1, 2, "2")
for location in ("coterie://localhost", "coterie://localhost//", "COTERIE://"):  # the broker takes these too
    assert Cache(location, {}).get("n") == 1
assert Cache("coterie://localhost/1", {}).get("n") == 2
assert (cache.incr("n", "3"), cache.incr("n", "-1")) == (4, 3)
for location in ("redis://:hunter2@localhost/0", "coterie://:hunter2@localhost/0", "coterie:///a?password=hunter2"):
    assert "hunter2" not in str(pytest.raises(ImproperlyConfigured, Cache, location, {}).value)

raw = get_redis_connection()
missing = {
    "LPUSH": lambda: raw.lpush("a", 1),
    "ZADD": lambda: raw.pipeline().set("a", 1).zadd("z", {"a": 1}).execute(),
    "WATCH": lambda: raw.pipeline().watch("a"),
    "IFEQ": lambda: raw.execute_command("SET", "a", 1, "IFEQ", 2),
    "KEYS in a transaction": lambda: raw.pipeline().keys(),
    "FLUSHALL": lambda: raw.flushall(),
    "lock_class": lambda: raw.lock("a", lock_class=dict),
    "EVALSHA": lambda: raw.register_script(""),
    "pubsub": lambda: raw.pubsub(),
    "cache.client.sadd": lambda: cache.client.sadd("a", 1),
    "10,001 commands": lambda: raw.pipeline().delete(*range(10_001)).execute(),
}
for name, call in missing.items():
    with unittest.TestCase().assertLogs("coterie.django", "ERROR") as logs, pytest.raises(Exception, match=name):
        call()
    assert name in logs.output[0]
assert not raw.exists("a")

with ThreadPoolExecutor(4) as pool:
    counts = pool.map(lambda _: raw.pipeline().incr("a").hincrbyfloat("h", "f", 0.1).execute(), range(100))
    assert sorted(counts) == [[number, number / 10] for number in range(1, 101)]
    sums = pool.map(lambda _: cache.incr("sum", 0.5, ignore_key_check=True), range(40))
    assert sorted(sums) == [number / 2 for number in range(1, 41)]
with pytest.raises(redis.ResponseError, match="WRONGTYPE"):
    raw.pipeline().incr("h").incr("a").execute()
assert (raw.get("a"), list(raw.hscan_iter("h"))) == (b"101", [(b"f", b"10")])
conditions = [(1000, "xx"), (1000, "gt"), (1000, "nx"), (2000, "nx"), (2000, "lt"), (2000, "gt")]
assert [raw.expire("a", seconds, **{name: True}) for seconds, name in conditions] == [False, False, True, False, False, True]
assert [raw.expire("a", seconds, xx=True, lt=True) for seconds in (3000, 1000)] == [False, True]

many = range(10_001)
for remove in (raw.delete, raw.unlink, lambda *keys: raw.pipeline(transaction=False).delete(*keys).execute()[0]):
    raw.mset({0: "first", 10_000: "last"})
    assert raw.mget(many) == [b"first", *[None] * 9999, b"last"]
    assert (raw.exists(*many), remove(*many), raw.exists(0, 10_000)) == (2, 2, 0)
for sizes in ((10_000, 1), (6000, 6000)):
    raw.mset({0: "first", sizes[0]: "last"})
    chunks = range(sizes[0]), range(sizes[0], sum(sizes))
    pipeline = raw.pipeline(transaction=False).exists(*chunks[0]).mget(chunks[1]).delete(*chunks[0]).unlink(*chunks[1]).get(0)
    assert pipeline.execute() == [1, [b"last", *[None] * (sizes[1] - 1)], 1, 1, None]
pipeline = raw.pipeline(transaction=False)
for _ in many:
    pipeline.incr("steps")
assert pipeline.execute() == [number + 1 for number in many]
fields = dict.fromkeys(range(30_000), 1)
assert pipeline.hset("one", mapping=fields).hset("two", mapping=fields).delete("one", "two").execute() == [30_000, 30_000, 2]
assert pipeline.set("one", bytes(9 << 20)).set("two", bytes(9 << 20)).delete("one", "two").execute() == [True, True, 2]
pytest.raises(redis.ResponseError, pipeline.delete("steps").mset(dict.fromkeys(many, 1)).execute).match("nothing was done")
pipeline.multi()
pytest.raises(redis.ResponseError, pipeline.delete("steps").delete(*range(10_000)).execute).match("nothing was done")
assert raw.mget("steps", 0) == [b"10001", None]
raw.pipeline().set("large", bytes(600_000)).hset("wide", mapping={"f": bytes(600_000), "empty": ""}).execute()
fields = raw.pipeline().hexists("wide", "f").hexists("wide", "empty").hexists("wide", "no").hstrlen("wide", "f")
assert fields.delete("wide").execute() == [True, True, False, 600_000, 1]
pytest.raises(redis.ResponseError, raw.getdel, "large").match("with GET .* a separate call")
with unittest.TestCase().assertLogs("coterie.django", "WARNING") as logs:
    assert raw.expire("large", 10**11) and raw.expire("large", 10**12)
assert ["31 years" in line for line in logs.output] == [True]

pages = {f"page:{number}": number for number in range(3000)}
cache.set_many(pages)
assert sorted(cache.keys("page:*")) == sorted(pages)
assert sorted(raw.keys("*page:*")) == sorted(raw.scan_iter("*page:*")) == sorted(f":1:{page}".encode() for page in pages)
other = get_redis_connection("text").pipeline(transaction=False)
assert other.keys().flushdb().set("b", 1).scan().execute() == [[":1:n"], True, True, (0, ["b"])]
with warnings.catch_warnings(action="ignore"):
    long = "page:" + "x" * 2000 + "7"
    cache.set(long, 1)
    assert (cache.delete_pattern("page:*7"), cache.get(long), cache.get("page:8")) == (301, None, 8)

with raw.lock(b":1:import", timeout=1000), raw.lock(bytes([255])):
    assert not cache.lock("import").acquire(blocking=False)
with raw.lock(":1:import", raise_on_release_error=False) as lock:
    lock.release()
pytest.raises(redis.exceptions.LockError, lock.release)
cluster.stop()
print("done")
"""


def test_urls_missing_commands_concurrent_pipelines_and_long_scans(tmp_path: Path) -> None:
    assert "done" in output_of(tmp_path, PROGRAM).split()
