"""What a scrub adds to the p99 of requests. Prints a table.

    scrub.py MATRIXKV

The weekly scrub seldom reads, so this one has an interval of a second: it reads all the time, at its usual pace.
"""

import asyncio
import re
import sys
import tempfile
from pathlib import Path

from slow_nodes import WRITE_PAUSE, WRITERS, Tally, closed_loop
from three_nodes import LETTERS, MatrixKV, Request

KEYS = 4_000
VALUE = "v" * 10_000
TURNS = 3
SECONDS = 10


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


async def turn(kind: type[MatrixKV], tally: Tally) -> int:
    """Adds the requests of a new cluster to `tally`, and gives the bytes that one node has scrubbed meanwhile."""
    with tempfile.TemporaryDirectory() as folder:
        cluster = kind(sys.argv[1], Path(folder), has_relays=False)

        def request(number: int) -> Request:
            return cluster.write(number // 2) if number % 2 else ("GET", f"/kv/{key(number // 2 * 7)}", b"")

        try:
            await cluster.start()
            with cluster.connect(0) as connection:
                for number in range(KEYS):
                    if (await connection.ask(cluster.put(key(number), VALUE)))[0] != 200:
                        raise RuntimeError("a key cannot be written")
            before = await scrubbed(cluster)
            measured = await closed_loop(cluster, WRITERS, SECONDS, request, WRITE_PAUSE)
            tally.times += measured.times
            tally.errors += measured.errors
            return await scrubbed(cluster) - before
        finally:
            cluster.stop()


def main() -> None:
    kinds: dict[str, type[MatrixKV]] = {"between scrubs": MatrixKV, "one node scrubs": OneScrubs, "all three scrub": AllScrub}
    tallies, read = {name: Tally() for name in kinds}, dict.fromkeys(kinds, 0)
    for name, kind in [*kinds.items()] * TURNS:
        read[name] += asyncio.run(turn(kind, tallies[name]))
    print("| | p99 in ms | errors | scrubbed by a node, MB/s |\n|---|---:|---:|---:|")
    for name, tally in tallies.items():
        print(f"| {name} | {tally.p99() * 1000:.2f} | {tally.errors} | {read[name] / 1e6 / TURNS / SECONDS:.1f} |")


if __name__ == "__main__":
    main()
