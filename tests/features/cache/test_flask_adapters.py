"""Flask-Caching and Flask-Limiter keep their data in the cluster."""

from __future__ import annotations

import sys
import time
from datetime import timedelta

import flask
import flask_caching
import flask_limiter
import pytest
from limits import parse
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter

from coterie import Cluster, InvalidRequest, adapters
from coterie.celery import process
from coterie.flask import Cache
from coterie.testing import LocalCluster, in_memory
from tests.support.processes.programs import output_of


@pytest.fixture
def cluster():
    cluster = Cluster(node_id="n1")
    process.use(cluster)  # Celery's object serves all adapters
    with in_memory(cluster), cluster:
        yield cluster
    process.use(None)


def cache_of(**settings):
    return flask_caching.Cache(flask.Flask("shop"), config={"CACHE_TYPE": "coterie.flask.Cache", **settings})


def test_a_function_is_memoized_until_it_is_deleted(cluster):
    cache = cache_of()
    numbers = iter(range(9))

    @cache.memoize()
    def price(item):
        return next(numbers)

    assert [price("a"), price("b"), price("a")] == [0, 1, 0]
    cache.delete_memoized(price)
    assert price("a") == 2


def test_values_counts_and_timeouts(cluster):
    cache = Cache(default_timeout=1000)
    values = {"": True, "none": None, "\ud800": b"1", "é" * 2000 + "a": 10**30, "é" * 2000 + "b": "1", "n": 1}
    assert cache.set_many(values) == list(values)
    assert repr(cache.get_dict(*values)) == repr(values)
    assert (cache.has("none"), cache.has("x"), cache.add("none", 1), cache.inc("n", 4), cache.dec("new")) == (True, False, False, 5, -1)
    assert (cache.delete("n"), cache.delete("n"), cache.delete_many("new"), cache.get("new")) == (True, False, ["new"], None)
    assert (cache.set("none", bytes(17 << 20)), cache.has("none")) == (False, False)
    for timeout, seconds in (None, 1000), (0, float("inf")), (timedelta(hours=1), 3600), ("5000", 5000):
        cache.set("key", 1, timeout)
        assert cluster.cache("flask").ttl("key") == pytest.approx(seconds, abs=100)
    with pytest.raises(InvalidRequest, match="timeout is 'soon'"):
        Cache(default_timeout="soon")


class Removed:
    pass


def test_a_value_whose_class_is_gone_is_a_miss(cluster, monkeypatch):
    Cache().set("old", Removed())
    monkeypatch.delattr(sys.modules[__name__], "Removed")
    assert (Cache().get("old"), Cache().has("old")) == (None, False)


def test_prefixes_and_names_keep_caches_apart(cluster):
    caches = [cache_of(), cache_of(CACHE_KEY_PREFIX="b"), cache_of(CACHE_REDIS_URL="coterie:///b"), cache_of(CACHE_REDIS_DB=2)]
    for number, cache in enumerate(caches):
        cache.set("key", number)
    caches[0].clear()
    assert [cache.get("key") for cache in caches] == [None, 1, 2, 3]


@pytest.mark.parametrize(("url", "seen"), [("coterie://", [0, 1, 2]), ("coterie:///shop", [0, 1, 2]), ("coterie:///7", [2, 2, 2])])
def test_databases_keep_caches_apart_unless_the_url_has_a_number(cluster, url, seen):
    for number in range(3):
        cache_of(CACHE_REDIS_URL=url, CACHE_REDIS_DB=number).set("key", number)
    assert [cache_of(CACHE_REDIS_URL=url, CACHE_REDIS_DB=text).get("key") for text in "012"] == seen


def limited(url="coterie://", **options):
    app = flask.Flask("shop")
    app.route("/")(lambda: "")
    flask_limiter.Limiter(lambda: "all", app=app, storage_uri=url, default_limits=["2/hour"], headers_enabled=True, **options)
    return app.test_client()


def test_applications_with_one_url_share_a_limit(cluster):
    answers = [limited().get("/") for _ in range(3)]
    assert [(each.status_code, each.headers["X-RateLimit-Remaining"]) for each in answers] == [(200, "1"), (200, "0"), (429, "0")]
    assert float(answers[2].headers["X-RateLimit-Reset"]) == pytest.approx(time.time() + 3600, abs=100)
    assert limited("coterie:///other").get("/").status_code == 200
    storage_from_string("coterie://").reset()
    assert limited().get("/").status_code == 200


@pytest.mark.parametrize("strategy", ["moving-window", "sliding-window-counter"])
def test_other_strategies_are_refused_at_the_start(strategy):
    with pytest.raises(NotImplementedError, match="FixedWindowStorage"):
        limited(strategy=strategy)


def test_a_url_with_a_host_is_refused_without_its_password():
    for kind, create in (ConfigurationError, limited), (InvalidRequest, lambda url: cache_of(CACHE_REDIS_URL=url)):
        with pytest.raises(kind, match="COTERIE_HOSTS") as raised:
            create("coterie://:hunter2@localhost/0")
        assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize("imports", ["coterie.celery, limits", "limits, coterie.flask"])
def test_another_adapter_makes_the_url_known(tmp_path, imports):
    assert "FixedWindowStorage" in output_of(tmp_path, f"import {imports}\nprint(limits.storage.storage_from_string('coterie://'))")


@pytest.mark.long
def test_an_outage_lifts_no_limit_silently(request):
    request.addfinalizer(lambda: adapters.use(None))
    with LocalCluster(request_timeout=3) as nodes:
        survivor, other = nodes.followers
        adapters.use(survivor)
        storage = storage_from_string("coterie://", wrap_exceptions=True)
        limiter = FixedWindowRateLimiter(storage)
        assert limiter.hit(parse("1/hour")) and storage.check()
        leader = nodes.leader
        nodes.kill(other)  # first, or it could elect the survivor, whose lease would let it count
        nodes.kill(leader)
        with pytest.raises(StorageError):
            limiter.test(parse("1/hour"))
        assert not storage.check()
