"""What clients notice of a slow node, a frozen leader and greedy scans, in MatrixKV and in etcd. Prints a table.

    slow_nodes.py MATRIXKV [CASE...]

It needs etcd and strace. All three nodes run on loopback, and clients use the two sound ones.
"""

import asyncio
import itertools
import multiprocessing
import signal
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path

from three_nodes import FAULTY, Cluster, Connection, Etcd, MatrixKV, Request

SOUND = (0, 1)
WRITERS = 6
WRITE_PAUSE = 0.01
ADAPTING = 30
LISTED_KEYS = 10_000


@dataclass
class Tally:
    """The times of the requests that succeeded, and the number of the others."""

    times: list[float] = field(default_factory=list)
    errors: int = 0

    async def add(self, connection: Connection, request: Request) -> None:
        began = time.monotonic()
        if (await connection.ask(request))[0] == 200:
            self.times.append(time.monotonic() - began)
        else:
            self.errors += 1

    def p99(self) -> float:
        return sorted(self.times)[len(self.times) * 99 // 100]


async def closed_loop(
    cluster: Cluster, clients: int, seconds: float, request: Callable[[int], Request], pause: float
) -> Tally:
    tally, end, numbers = Tally(), time.monotonic() + seconds, itertools.count()

    async def client(node: int) -> None:
        with cluster.connect(node) as connection:
            while time.monotonic() < end:
                await tally.add(connection, request(next(numbers)))
                await asyncio.sleep(pause)

    await asyncio.gather(*(client(SOUND[nth % 2]) for nth in range(clients)))
    return tally


def writes(cluster: Cluster, seconds: float) -> Awaitable[Tally]:
    return closed_loop(cluster, WRITERS, seconds, cluster.write, WRITE_PAUSE)


async def beside_fault(cluster: Cluster, fault: Callable[[], Awaitable[None]]) -> str:
    before = await writes(cluster, 10)
    harm = asyncio.ensure_future(fault())
    await writes(cluster, ADAPTING)
    after = await writes(cluster, 10)
    if harm.done():
        raise RuntimeError(f"the fault has ended early: {harm.exception()}")
    harm.cancel()
    return f"{len(after.times) / len(before.times):.2f}, with {after.errors} errors"


async def latency(cluster: Cluster) -> str:
    async def delay() -> None:
        cluster.one_way = 0.1
        await asyncio.Event().wait()

    return await beside_fault(cluster, delay)


async def syncs(cluster: Cluster) -> str:
    async def delay() -> None:
        calls, pid = "fsync,fdatasync", str(cluster.nodes[FAULTY].pid)
        options = ["-f", "-qq", "-o", "/dev/null", "-e", f"trace={calls}", "-e", f"inject={calls}:delay_exit=900ms"]
        # It ends with the node.
        await (await asyncio.create_subprocess_exec("strace", *options, "-p", pid)).wait()

    return await beside_fault(cluster, delay)


async def cpu(cluster: Cluster) -> str:
    async def starve() -> None:
        while True:
            for order, seconds in ((signal.SIGSTOP, 0.095), (signal.SIGCONT, 0.005)):
                cluster.nodes[FAULTY].send_signal(order)
                await asyncio.sleep(seconds)

    return await beside_fault(cluster, starve)


async def pause(cluster: Cluster) -> str:
    await writes(cluster, 3)
    request = await cluster.write_to_faulty()
    cluster.nodes[FAULTY].send_signal(signal.SIGSTOP)
    began = time.monotonic()
    with cluster.connect(0) as connection:
        for _ in range(100):
            if (await connection.ask(request))[0] == 200:
                return f"{time.monotonic() - began:.1f} s"
            await asyncio.sleep(0.05)
    raise RuntimeError("no write succeeds")


async def overload(cluster: Cluster) -> str:
    await cluster.fill(LISTED_KEYS)
    peak = len((await closed_loop(cluster, 8, 10, lambda _: cluster.scan(), 0)).times) / 10
    elections, tally, began, seconds = await cluster.elections(), Tally(), time.monotonic(), 15

    async def arrive(nth: int) -> None:
        await asyncio.sleep(nth / (4 * peak))
        with cluster.connect(SOUND[nth % 2]) as connection:
            await tally.add(connection, cluster.scan())

    async def served_meanwhile() -> int:
        await asyncio.sleep(seconds - (time.monotonic() - began))
        return len(tally.times)

    served = asyncio.ensure_future(served_meanwhile())
    await asyncio.gather(*map(arrive, range(int(4 * peak * seconds))))
    return f"{await served / seconds / peak:.2f}, with {await cluster.elections() - elections} elections"


async def scans(cluster: Cluster) -> str:
    await cluster.fill(LISTED_KEYS)

    async def beside(clients: int) -> Tally:
        def list_keys() -> None:
            if not asyncio.run(closed_loop(cluster, clients, 15, lambda _: cluster.scan(), 0)).times:
                raise RuntimeError("no list succeeds")

        # In one process the writers would wait for the lists to be read, and count that as the store's time.
        listing = multiprocessing.get_context("fork").Process(target=list_keys)
        listing.start()
        tally = await writes(cluster, 15)
        await asyncio.to_thread(listing.join)
        if listing.exitcode != 0:
            raise RuntimeError("the listing clients have failed")
        return tally

    few, many = await beside(2), await beside(128)
    return f"{many.p99() / few.p99():.1f} ({many.p99() * 1000:.0f} ms), with {many.errors} errors"


CASES: dict[str, tuple[str, Callable[[Cluster], Awaitable[str]]]] = {
    "latency": ("writes 30 s after one node got 200 ms of latency, over those before", latency),
    "syncs": ("the same after it got syncs of 900 ms", syncs),
    "cpu": ("the same after it got a twentieth of a CPU", cpu),
    "pause": ("from the pause of a leader to the next write of a client with retries", pause),
    "overload": ("lists served when four times the capacity arrive, over the peak", overload),
    "scans": ("p99 of small writes beside 128 listing clients, over that beside two", scans),
}


async def measure(kind: type[Cluster], binary: str, case: str) -> str:
    with tempfile.TemporaryDirectory() as folder:
        cluster = kind(binary, Path(folder), has_relays=case == "latency")
        try:
            await cluster.start()
            return await CASES[case][1](cluster)
        finally:
            cluster.stop()


def main() -> None:
    print("| measurement | MatrixKV | etcd |\n|---|---:|---:|")
    for case in sys.argv[2:] or CASES:
        ours, theirs = asyncio.run(measure(MatrixKV, sys.argv[1], case)), asyncio.run(measure(Etcd, "etcd", case))
        print(f"| {CASES[case][0]} | {ours} | {theirs} |", flush=True)


if __name__ == "__main__":
    main()
