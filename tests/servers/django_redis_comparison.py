"""Sends the same random calls to django-redis and to our backend.

The arguments are the socket of a Redis, and the number of seeds. Times are multiples of 1,000 s, so that the speed doesn't matter.
"""

from __future__ import annotations

import random
import sys
from datetime import timedelta
from operator import methodcaller as call

import django
import django.test.utils
from django.conf import settings
from django.core.cache import caches
from django_redis import get_redis_connection

from coterie.actors.memory import cache_calls

KEYS = ["a", "b", "ab", "a:b", "a*", "[a]", "é", "a\\b", "-", "^"]
RAW_KEYS = ["x", b"y\xff", 7, "", "long" * 300]
FIELDS = ["a", "ab", b"\xff", 1]
RAW_VALUES = [0, 5, -3, 2**63 - 1, "text", "", "007", b"\x80", 0.1, "1e2"]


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
        *[(name, key, {}) for name in ("get", "has_key", "ttl", "persist", "delete")],
        ("expire", key, pick([0, -5, 4000, timedelta(seconds=5000)]), {}),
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
    calls = [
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


def comparable(made: call, result: object) -> object:
    if isinstance(result, Exception):
        return type(result)
    if "keys'" in repr(made):
        return type(result), sorted(result)
    if "'ttl'" in repr(made) and result and result > 0:
        return type(result), round(result, -3)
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
        for made, target in ((cache_call(rng), cache), (cache_call(rng), cache), (raw_call(rng), raw)):
            seen.append((repr(made), answer(made, target)))
        calls = [raw_call(rng) for _ in range(rng.randrange(5))]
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
    settings.configure(INSTALLED_APPS=["coterie.django"], COTERIE={"REQUEST_TIMEOUT": 60}, CACHES={"default": ours, "redis": theirs})
    django.setup()
    django.test.utils.setup_test_environment()
    cache_calls.READ_TIMEOUT = 60
    for seed in range(int(sys.argv[2])):
        for seen, expected in zip(history("default", seed), history("redis", seed), strict=True):
            assert seen == expected, f"seed {seed}: {seen}, but Redis gives {expected}"
    print("done")


if __name__ == "__main__":
    main()
