"""The library aetcd, with its defaults: a counter by compare-and-swap, a watch, a lock, and a lease that is renewed and then expires.

usage: python_client.py HOST:PORT
"""
# mypy: disable-error-code="import-not-found"
import asyncio
import sys
import time

import aetcd

TASKS, INCREMENTS, TTL = 4, 10, 3


async def count(client: aetcd.Client) -> None:
    for _ in range(INCREMENTS):
        while True:
            old = (await client.get(b"python/counter")).value
            if await client.replace(b"python/counter", old, b"%d" % (int(old) + 1)):
                break


async def main(host: str, port: str) -> None:
    async with aetcd.Client(host, int(port)) as client:
        assert (await client.status()).leader is not None
        await client.put(b"python/counter", b"0")
        watch = await client.watch_prefix(b"python/")
        events = aiter(watch)
        await asyncio.gather(*(count(client) for _ in range(TASKS)))
        for number in range(1, TASKS * INCREMENTS + 1):
            assert int((await anext(events)).kv.value) == number

        async with client.lock(b"report"):
            assert not await client.lock(b"report").acquire(timeout=0)

        lease = await client.lease(TTL)
        for key in (b"python/a", b"python/b"):
            await client.put(key, b"alive", lease=lease)
            await anext(events)
        for _ in range(TTL + 1):
            await asyncio.sleep(1)
            renewed = time.monotonic()
            await lease.refresh()
        first, second = await anext(events), await anext(events)
        lived = time.monotonic() - renewed
        assert first.kind == second.kind == aetcd.EventKind.DELETE and first.kv.mod_revision == second.kv.mod_revision
        assert TTL <= lived < TTL + 20, f"a lease of {TTL} s has lived for {lived} s"
        await watch.cancel()


asyncio.run(main(*sys.argv[1].split(":")))
