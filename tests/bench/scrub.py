"""What a scrub adds to the p99 of requests. Prints a table.

    scrub.py MATRIXKV

The weekly scrub seldom reads, so this one has an interval of a second: it reads all the time, at its usual pace.
One stall of the disk decides the p99 of a whole turn, so the table has the median of the turns, and their range.
"""

import asyncio
import re
import statistics
import sys
import tempfile
from pathlib import Path

from slow_nodes import WRITE_PAUSE, WRITERS, Tally, closed_loop
from three_nodes import LETTERS, MatrixKV, Request

KEYS = 4_000
VALUE = "v" * 10_000
LOADERS = 16
# A multiple of the three cases, so that each has each place in the order equally often.
TURNS = 6
SECONDS = 6
# The nodes flush the loaded keys meanwhile.
WARM_UP_SECONDS = 2


class AllScrub(MatrixKV):
    scrubbing: tuple[int, ...] = (0, 1, 2)

    def command(self, node: int) -> list[str]:
        command = super().command(node)
        if node in self.scrubbing:
            with (self.folder / f"node{node}.toml").open("a") as file:
                file.write('limits.scrub-interval = "1s"\n')
        return command


class OneScrubs(AllScrub):
    scrubbing = (0,)


def key(number: int) -> str:
    return f"{LETTERS[number % len(LETTERS)]}/long/{number % KEYS}"


async def scrubbed(cluster: MatrixKV) -> int:
    return int(re.findall(r"\nmatrixkv_scrubbed_bytes_total (\d+)", await cluster.view(0, "/metrics"))[0])


async def load(cluster: MatrixKV, first: int) -> None:
    with cluster.connect(0) as connection:
        for number in range(first, KEYS, LOADERS):
            if (await connection.ask(cluster.put(key(number), VALUE)))[0] != 200:
                raise RuntimeError("a key cannot be written")


async def turn(kind: type[MatrixKV]) -> tuple[Tally, int]:
    """The requests of a new cluster, and the bytes that one node has scrubbed meanwhile."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = kind(sys.argv[1], Path(folder), has_relays=False)

        def request(number: int) -> Request:
            return cluster.write(number // 2) if number % 2 else ("GET", f"/kv/{key(number // 2 * 7)}", b"")

        try:
            await cluster.start()
            await asyncio.gather(*(load(cluster, first) for first in range(LOADERS)))
            await closed_loop(cluster, WRITERS, WARM_UP_SECONDS, request, WRITE_PAUSE)
            before = await scrubbed(cluster)
            tally = await closed_loop(cluster, WRITERS, SECONDS, request, WRITE_PAUSE)
            return tally, await scrubbed(cluster) - before
        finally:
            cluster.stop()


def main() -> None:
    kinds: dict[str, type[MatrixKV]] = {"between scrubs": MatrixKV, "one node scrubs": OneScrubs, "all three scrub": AllScrub}
    names = list(kinds)
    turns: dict[str, list[tuple[Tally, int]]] = {name: [] for name in names}
    for first in range(TURNS):
        for place in range(len(names)):
            name = names[(first + place) % len(names)]
            turns[name].append(asyncio.run(turn(kinds[name])))
    print("| | p99 in ms, median | lowest | highest | errors | scrubbed by a node, MB/s |\n|---|---:|---:|---:|---:|---:|")
    for name, results in turns.items():
        p99 = [tally.p99() * 1000 for tally, _ in results]
        errors = sum(tally.errors for tally, _ in results)
        rate = sum(read for _, read in results) / 1e6 / TURNS / SECONDS
        print(f"| {name} | {statistics.median(p99):.2f} | {min(p99):.2f} | {max(p99):.2f} | {errors} | {rate:.1f} |")


if __name__ == "__main__":
    main()
