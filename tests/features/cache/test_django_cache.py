"""Django's cache API on a node in memory, in a process of its own."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.processes.programs import output_of

PROGRAM = """
import asyncio, datetime, warnings
import django, pytest
from django.conf import settings

BACKEND = {"BACKEND": "coterie.django.Cache"}
settings.configure(INSTALLED_APPS=["coterie.django"], COTERIE={"REQUEST_TIMEOUT": 60}, CACHES={"default": BACKEND, "other": BACKEND | {"LOCATION": "other"}})
django.setup()
django.test.utils.setup_test_environment()

import attrs
from django.core.cache import cache, caches
from coterie.mesh.cache import calls as cache_calls
from coterie.django import cluster

cache_calls.READ_TIMEOUT = 60
values = {"true": True, "none": None, "one": 1, "huge": 10**30, "text": "1", "date": datetime.date(2024, 2, 29)}
assert cache.set_many(values) == []
assert repr(cache.get_many([*values, "absent"])) == repr(values)
assert (cache.has_key("none"), cache.add("none", 1), cache.get_or_set("new", lambda: 5), cache.decr("new", 7)) == (True, False, 5, -2)
assert cluster.cache("django").get(":1:new") == -2
pytest.raises(ValueError, cache.incr, "absent")
pytest.raises(TypeError, cache.incr, "text")
cache.set("one", 2, timeout=0)
assert (cache.touch("true", -1), cache.get_many(["one", "true"])) == (True, {})
with warnings.catch_warnings(action="ignore"):
    cache.set_many({"k" * 2000 + "a": 1, "k" * 2000 + "b": 2})
    assert cache.get("k" * 2000 + "a") == 1
page, huge = "x" * 2**21, "x" * 2**24
assert (cache.set("page", page), cache.get("page")) == (True, page)
assert (cache.set("text", huge), cache.add("text", huge), cache.get_or_set("text", huge)) == (False, False, huge)
assert cache.set_many({"date": huge, "small": 0}) == ["date"]
assert cache.get_many(["text", "date", "small"]) == {"small": 0}

class Removed: pass
cache.set_many({"old": Removed(), "older": Removed()})
del Removed
cluster.cache("django").put(":1:json", "no pickle")
assert (cache.get("old", "miss"), cache.has_key("old"), cache.get_many(["old", "json", "small"])) == ("miss", False, {"small": 0})
assert (cache.get_or_set("old", 1), asyncio.run(cache.aget_or_set("older", lambda: 2))) == (1, 2)
assert cache.get_many(["old", "older"]) == {"old": 1, "older": 2}

async def count():
    await cache.aset_many({"n": 0})
    assert sorted(await asyncio.gather(*(cache.aincr("n") for _ in range(20)))) == list(range(1, 21))
    await cache.adelete_many(["small"])
    assert (await cache.aget_many(["n", "small"]), await cache.ahas_key("n"), await cache.adecr("n")) == ({"n": 20}, True, 19)

asyncio.run(count())
caches["other"].set("n", 7)
cache.clear()
assert (cache.get("n"), caches["other"].get("n")) == (None, 7)

topology = cluster.ref.actor._observed.topology
cluster.ref.cache.tell(attrs.evolve(topology, reads={"n7": 13}))
pytest.raises(ValueError, cache.incr, "n")
assert (cache.set("n", 1), cache.get("n", "miss"), cache.add("n", 1), caches["other"].delete("n")) == (True, "miss", True, False)
assert "upgrade n7" in str(pytest.raises(Exception, cluster.cache("other").get, "n").value)
cluster.ref.cache.tell(topology)
assert (caches["other"].get("n"), cache.add("n", 1), cache.get("n")) == (None, True, 1)
cluster.stop()
print("done")
"""


@pytest.mark.smoke
def test_the_backend_has_the_whole_api_and_only_misses_beside_old_nodes(tmp_path: Path) -> None:
    assert output_of(tmp_path, "import django.test.utils\n" + PROGRAM).split()[-1] == "done"


WITHOUT_NODES = """
import socket
import django
from django.conf import settings
from coterie import Unreachable
from coterie.transport.secret import new_secret

reserved = socket.socket()  # it refuses connections
reserved.bind(("127.0.0.1", 0))
client = {"HOSTS": f"127.0.0.1:{reserved.getsockname()[1] - 4}", "SECRET": new_secret(), "REQUEST_TIMEOUT": 0.2}
backend = {"BACKEND": "coterie.django.Cache"}
lenient = backend | {"LOCATION": "lenient", "OPTIONS": {"IGNORE_EXCEPTIONS": True, "PASSWORD": "hunter2"}, "MAX_ENTRIES": 5, "TIMEOUT": 5}
local = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "OPTIONS": {"MAX_ENTRIES": 5}}
aliases = {"default": backend, "lenient": lenient, "local": local}
settings.configure(INSTALLED_APPS=["coterie.django"], COTERIE=client, CACHES=aliases, DJANGO_REDIS_IGNORE_EXCEPTIONS=True)
django.setup()

from django.core.cache import cache, caches
from django.core.checks import run_checks

assert [each.msg.partition(" has no effect")[0] for each in run_checks()] == [
    "CACHES['lenient']['MAX_ENTRIES']",
    "CACHES['lenient']['OPTIONS']['PASSWORD']",
    "For CACHES['default'], DJANGO_REDIS_IGNORE_EXCEPTIONS",
]
lenient = caches["lenient"]
changes = [lenient.set("a", 1), lenient.add("a", 1), lenient.incr("a"), lenient.touch("a"), lenient.delete("a"), lenient.clear()]
assert (changes, lenient.set_many({"a": 1}), lenient.get_or_set("a", 7)) == ([None] * 6, ["a"], 7)

assert (cache.get("a", "miss"), cache.get_many(["a"]), cache.has_key("a")) == ("miss", {}, False)
try:  # with pytest on the stack, the project would use a node in memory
    cache.delete("a")
except Unreachable:
    print("done")
"""


def test_a_client_that_reaches_no_node_misses_and_may_ignore_errors(tmp_path: Path) -> None:
    assert "done" in output_of(tmp_path, WITHOUT_NODES).split()
