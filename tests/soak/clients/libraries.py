"""Libraries for Python use one node with their defaults, each from four threads, until the file STOP exists. Meanwhile a command may fail
because a node was killed, but none may give a wrong result. Before and after that time none may fail.

usage: libraries.py PORT STOP
"""
# mypy: disable-error-code="import-not-found, untyped-decorator, misc"
import asyncio
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import aiocache
import aiocache.lock
import cashews
import dogpile.cache
import limits
import redis
from django.conf import settings
from django.core.cache import caches

PORT, STOP = int(sys.argv[1]), Path(sys.argv[2])
URL = f"redis://127.0.0.1:{PORT}"
THREADS = 4
# A lock whose release has failed is free again after so many seconds.
LEASE = 10

settings.configure(CACHES={
    "default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": URL},
    "django-redis": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL},
})
store = redis.Redis(port=PORT)
region = dogpile.cache.make_region().configure("dogpile.cache.redis", arguments={"url": URL})
locking_region = dogpile.cache.make_region().configure(
    "dogpile.cache.redis", arguments={"url": URL, "distributed_lock": True, "thread_local_lock": False, "lock_timeout": LEASE})
limiter = limits.strategies.FixedWindowRateLimiter(limits.storage.storage_from_string(URL))
guards = {name: threading.Lock() for name in ("redis-py", "django-redis")}
counted: list[int] = []


class Suppressed(Exception):
    """cashews gives None in place of an error."""


@contextmanager
def alone(name: str) -> Iterator[None]:
    assert guards[name].acquire(blocking=False), f"two threads have the lock of {name}"
    try:
        yield
    finally:
        guards[name].release()


def redis_py_lock(_: str) -> None:
    with store.lock("lock", timeout=LEASE) as lock, alone("redis-py"):
        assert lock.owned() and lock.reacquire()


def redis_py_pipeline(_: str) -> None:
    left, right, _ = store.pipeline().incr("left").incr("right").expire("left", 600).execute()
    assert left == right


def django_set_many(new: str) -> None:
    assert caches["default"].set_many({"a": new, "z": new}) == []
    found = caches["default"].get_many(["a", "z"])
    assert found["a"] == found["z"]


def django_redis_incr(_: str) -> None:
    counted.append(caches["django-redis"].incr("visits"))


def django_redis_lock(new: str) -> None:
    with caches["django-redis"].lock("lock", timeout=LEASE), alone("django-redis"):
        caches["django-redis"].set_many({"owner": new, "witness": new})
        assert caches["django-redis"].get("owner") == new


def dogpile_cache(new: str) -> None:
    for place, cache in enumerate((region, locking_region)):
        key = f"{new}{place}"
        assert [cache.get_or_create(key, lambda: 1), cache.get_or_create(key, lambda: 2)] == [1, 1]
        cache.set_multi({key: 3, "z" + key: 4})
        assert cache.get_multi([key, "z" + key]) == [3, 4]
        cache.delete_multi([key, "z" + key])


async def use_aiocache(new: str) -> None:
    async with aiocache.Cache.from_url(URL) as cache:
        await cache.multi_set([(new, 1), ("z" + new, 2)], ttl=60)
        async with aiocache.lock.RedLock(cache, new, lease=LEASE):
            assert await cache.increment(new) == 2
        assert not await cache.exists(f"{new}-lock")
        async with aiocache.lock.OptimisticLock(cache, new) as lock:
            await lock.cas(3, ttl=60)
        assert await cache.multi_get([new, "z" + new]) == [3, 2]


async def use_cashews(new: str) -> None:
    def sure(value: Any) -> Any:
        if value is None:
            raise Suppressed
        return value

    cache = cashews.Cache()
    cache.setup(URL)
    try:
        await cache.set_many({new: "a", "z" + new: "z"}, expire=60)
        assert [sure(value) for value in await cache.get_many(new, "z" + new)] == ["a", "z"]
        assert [sure(await cache.incr("n" + new, expire=60)) for _ in range(2)] == [1, 2]
        sure(await cache.set_lock("lock" + new, "me", expire=LEASE) or None)
        assert not await cache.unlock("lock" + new, "you")
        sure(await cache.unlock("lock" + new, "me") or None)
    finally:
        await cache.close()


def aiocache_cache(new: str) -> None:
    asyncio.run(use_aiocache(new))


def cashews_cache(new: str) -> None:
    asyncio.run(use_cashews(new))


def limits_fixed_window(new: str) -> None:
    assert [limiter.hit(limits.parse("3/minute"), new) for _ in range(5)] == [True] * 3 + [False] * 2


def is_outage(error: BaseException) -> bool:
    # aiocache raises "Value is not an integer" for any error that an increment gets.
    if isinstance(error, TypeError) and isinstance(error.__context__, redis.ResponseError):
        error = error.__context__
    is_ours = isinstance(error, redis.ResponseError) and any(name in str(error) for name in ("UNKNOWN", "NOTDONE"))
    return is_ours or isinstance(error, (redis.ConnectionError, TimeoutError, Suppressed))


def repeat(scenario: Callable[[str], None]) -> Counter[bool]:
    """How often it has worked, and how often not."""
    ends: Counter[bool] = Counter()
    while not STOP.exists():
        try:
            scenario(uuid.uuid4().hex)
            ends[True] += 1
        except Exception as error:
            if not is_outage(error):
                raise
            ends[False] += 1
    return ends


def main() -> None:
    scenarios = [redis_py_lock, redis_py_pipeline, django_set_many, django_redis_incr, django_redis_lock, dogpile_cache, aiocache_cache,
                 cashews_cache, limits_fixed_window]
    caches["django-redis"].set("visits", 0, None)
    with ThreadPoolExecutor(THREADS) as threads:
        list(threads.map(django_redis_incr, [""] * 400))
    assert caches["django-redis"].get("visits") == 400
    for scenario in scenarios:
        scenario(uuid.uuid4().hex)
    print("all libraries work", flush=True)

    with ThreadPoolExecutor(THREADS * len(scenarios)) as threads:
        running = {scenario: [threads.submit(repeat, scenario) for _ in range(THREADS)] for scenario in scenarios}
    ends = {scenario: sum((thread.result() for thread in own), Counter[bool]()) for scenario, own in running.items()}
    for scenario in scenarios:
        print(f"{scenario.__name__}: {ends[scenario][True]} rounds, and {ends[scenario][False]} that a killed node has ended")
        assert ends[scenario][True] > ends[scenario][False]
        scenario(uuid.uuid4().hex)
    assert len(set(counted)) == len(counted), "two calls of incr have got one number"
    assert 0 <= caches["django-redis"].get("visits") - len(counted) <= ends[django_redis_incr][False]


main()
