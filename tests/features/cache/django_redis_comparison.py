"""Sends the same random calls to django-redis and to our backend.

The arguments are the socket of a Redis, and the number of seeds. Times are multiples of 1,000 s, so that the speed doesn't matter.
"""

from __future__ import annotations

import random
import re
import sys
import time
import warnings
from datetime import UTC, datetime, timedelta
from operator import methodcaller as call

import django
import django.test.utils
from django.conf import settings
from django.core.cache import caches
from django_redis import get_redis_connection

from coterie.mesh.cache import calls as cache_calls

KEYS = ["a", "b", "ab", "a:b", "a*", "[a]", "é", "a\\b", "-", "^"]
RAW_KEYS = ["x", b"y\xff", 7, "", "long" * 300]
FIELDS = ["a", "ab", b"\xff", 1]
RAW_VALUES = [0, 5, -3, 2**63 - 1, "text", "", "007", b"\x80", 0.5, "1e2"]
START = int(time.time())
DATES = [1, START + 7000, datetime.fromtimestamp(START + 8000, UTC)]
DATES_IN_MS = [1, (START + 9000) * 1000, DATES[-1]]


def pattern(rng: random.Random) -> str:
    tokens = [*"*****??aab:é\\[]", "[ab]", "[^a]", "[b-a]", "\\*", "[\\]^]", "[a-]"]
    return "".join(rng.choices(tokens, k=rng.randint(1, 3)))


def cache_call(rng: random.Random) -> call:
    pick = rng.choice
    key = pick(KEYS)
    value = pick([1, "text", None, True, [1.5]])
    timeout = pick([None, None, 1000, 2000, 3000.5, 0, -1])
    calls = [
        *[("set", key, value, timeout, {})] * 6,
        ("set", key, value, timeout, {"nx": True}),
        ("set", key, value, timeout, {"xx": True}),
        ("add", key, value, timeout, {}),
        *[(name, key, {}) for name in ("get", "has_key", "ttl", "pttl", "persist", "delete")],
        ("expire", key, pick([0, -5, 4000, timedelta(seconds=5000)]), {}),
        ("pexpire", key, pick([0, 4_000_000, timedelta(seconds=5000)]), {}),
        ("expire_at", key, pick(DATES), {}),
        ("pexpire_at", key, pick(DATES_IN_MS), {}),
        *[(name, "sum", pick([1, 0.1, 2.0, 2**70]), {}) for name in ("incr", "decr")],
        ("set", "sum", pick([0, 1.5, True, "text"]), 1000, {}),
        ("ttl", "sum", {}),
        ("touch", key, pick([0, 6000]), {}),
        ("incr", "count", 2, {"ignore_key_check": pick([True, False])}),
        *[(name, rng.sample(KEYS, pick([0, 3])), {}) for name in ("get_many", "delete_many")],
        *[(name, pattern(rng), {}) for name in ("keys", "iter_keys")],
        ("delete_pattern", pattern(rng), {"prefix": pick([None, None, "p"]), "itersize": 100}),
    ]
    name, *arguments, options = pick(calls)
    return call(name, *arguments, **options, version=pick([None, None, 2]))


def raw_call(rng: random.Random) -> call:
    pick = rng.choice
    key = pick(RAW_KEYS)
    value = pick(RAW_VALUES)
    expiry = pick([{}, {"px": 3_000_000}, {"exat": pick(DATES)}, {"pxat": pick(DATES_IN_MS)}, {"ex": -1}])
    calls = [
        *[call(name, key) for name in ("getdel", "strlen", "type", "pttl", "persist", "decr", "hgetall", "hkeys", "hvals", "hlen")],
        *[call(name, key, value) for name in ("setnx", "getset", "decrby")],
        *[call(name, key, pick(RAW_KEYS)) for name in ("unlink", "touch", "rename", "renamenx")],
        *[call(name, {key: value, pick(RAW_KEYS): 1}) for name in ("mset", "msetnx")],
        *[call(name, key, pick([0, 1.5, 2_000_000, timedelta(seconds=3000)]), value) for name in ("setex", "psetex")],
        *[call(name, key, pick(FIELDS)) for name in ("hexists", "hstrlen")],
        call("set", key, value, get=pick([True, False]), **pick([expiry, {"keepttl": True}]), **pick([{}, {"nx": True}, {"xx": True}])),
        call("getex", key, **pick([{}, {"ex": 1000}, {"exat": pick(DATES)}, {"persist": True}])),
        call("mget", rng.sample(RAW_KEYS, pick([0, 1, 3]))),
        call("append", key, pick(["", "z"])),
        call("getrange", key, rng.randint(-6, 3), rng.randint(-6, 6)),
        call("incrbyfloat", key, pick([1, -2.0, "text"])),  # Redis would round a fraction that is added to 2**63
        call("incrbyfloat", "fraction", pick([0.25, "-1.5"])),
        call("pexpire", key, pick([0, 5_000_000]), nx=pick([True, False]), xx=pick([True, False])),
        call("expireat", key, pick(DATES)),
        call("pexpireat", key, pick(DATES_IN_MS)),
        call(pick(["expiretime", "pexpiretime"]), key),
        call("hsetnx", key, pick(FIELDS), 3),
        call("hmset", key, {pick(FIELDS): 4}),
        call("hincrby", key, pick(FIELDS), pick([1, -7, 0.5, "text", 2**63])),
        call("get", key),
        call("set", key, pick(RAW_VALUES), ex=pick([None, 1000, timedelta(seconds=2000)]), **pick([{}, {"nx": True}, {"xx": True}])),
        call("delete", key, pick(RAW_KEYS)),
        call("exists", key, pick(RAW_KEYS), "p*:1:a"),
        call("incr", key),
        call("incrby", key, pick(RAW_VALUES)),
        call("expire", key, pick([0, -1, 3000, "4000"])),
        call("ttl", pick([key, "p*:1:a"])),
        call("ping"),
        call("hget", key, pick(FIELDS)),
        call("hmget", key, rng.sample(FIELDS, 2)),
        call("hset", key, pick(FIELDS), pick(["text", "", 2])),
        call("hset", key, mapping=dict.fromkeys(rng.sample(FIELDS, 2), "1e2")),
        call("hdel", key, *rng.sample(FIELDS, 2)),
        call("hincrbyfloat", key, pick(FIELDS), pick([1, 0.25, -1.0, "2.5", "text"])),
        call("hscan", key, match=pick([None, pattern(rng)]), count=1000),
    ]
    return pick(calls)


def whole_cache_call(rng: random.Random) -> call:
    match = rng.choice(["p\\*:?:" + pattern(rng), "[xy7]*"])  # never the long key, which we can't list
    scans = [call("keys", match), call("scan_iter", match, _type=rng.choice([None, "hash", "STRING"])), call("dbsize")]
    return rng.choice([*scans * 10, call("flushdb")])


def comparable(made: call, result: object) -> object:
    if isinstance(result, Exception):
        return type(result)
    name = re.findall(r"'(\w+)'", repr(made))[0]
    if name in ("keys", "iter_keys", "scan_iter"):
        return type(result), sorted(result)
    if name.endswith(("ttl", "expiretime")) and result and result > 0:
        seconds = result / 1000 if name.startswith("p") else result
        return type(result), round(seconds - (START if name.endswith("time") else 0), -3)
    return type(result), result


def answer(made: call, target: object) -> object:
    try:
        return comparable(made, made(target))
    except Exception as error:  # noqa: BLE001 - both must raise the same
        return type(error)


def history(alias: str, seed: int) -> list[object]:
    rng = random.Random(seed)
    cache = caches[alias]
    raw = get_redis_connection(alias)
    cache.clear()
    seen = []
    for _ in range(100):
        for made, target in ((cache_call(rng), cache), (cache_call(rng), cache), (raw_call(rng), raw), (whole_cache_call(rng), raw)):
            if "'sum'" in repr(made):  # for an absent key and a float, django-redis raises TypeError instead of ValueError
                cache.add("sum", 0, None)
                cache.add("sum", 0, None, version=2)
            seen.append((repr(made), answer(made, target)))
        calls = [raw_call(rng) for _ in range(rng.randrange(16))]
        with raw.pipeline() as pipeline:
            assert pipeline
            assert all(made(pipeline) is pipeline for made in calls)
            results = pipeline.execute(raise_on_error=False)
        seen += [(repr(made), comparable(made, result)) for made, result in zip(calls, results, strict=True)]
    return seen


def main() -> None:
    shared = {"KEY_PREFIX": "p*", "OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient"}}
    ours = shared | {"BACKEND": "coterie.django.Cache", "LOCATION": "coterie://"}
    theirs = shared | {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"unix://{sys.argv[1]}"}
    settings.configure(
        DEBUG=True, INSTALLED_APPS=["coterie.django"], COTERIE={"REQUEST_TIMEOUT": 60}, CACHES={"default": ours, "redis": theirs}
    )
    django.setup()
    warnings.simplefilter("ignore", DeprecationWarning)  # of redis-py, for hmset and setex
    django.test.utils.setup_test_environment()
    cache_calls.READ_TIMEOUT = 60
    for seed in range(int(sys.argv[2])):
        for seen, expected in zip(history("default", seed), history("redis", seed), strict=True):
            assert seen == expected, f"seed {seed}: {seen}, but Redis gives {expected}"
    print("done")


if __name__ == "__main__":
    main()
