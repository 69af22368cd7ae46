"""One node on the real disk, at two sizes ten times apart. Prints a table with a column for each size.

README.md describes the method. Needs Linux, seq, and disk for two and a half times the larger size.
"""

import argparse
import contextlib
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import beyond_memory
from beyond_memory import (
    CACHED_KEY,
    KEY_BYTES,
    ROOT,
    Data,
    Node,
    note,
    send_requests,
    wait_until,
)

VALUE_BYTES = 240
ROW_BYTES = KEY_BYTES + VALUE_BYTES
# `ctl load` holds its input in memory.
ROWS_PER_LOAD = 1_000_000
PUT_SECONDS = 15
CONFIG = f"""
    founding-wait = "0s"
    [limits]
    memory-max = "1GB"
    scrub-interval = "0s"
    [prophet.replication]
    max-replicas = 1
    initial-split-keys = ["{CACHED_KEY}"]
"""


@dataclass
class Cost:
    """What some work has cost the node. The time leaves out the flushes that follow the work, and the rest has them."""

    seconds: float = 0
    cpu_seconds: float = 0
    written_bytes: int = 0


class Size:
    """The node at one size, and its column of the table."""

    def __init__(self, binary: Path, folder: Path, rows: int) -> None:
        self.folder = folder
        self.data = Data(rows, VALUE_BYTES, 1)
        self.node = Node(binary, folder / "node", f"127.{random.randrange(100, 200)}.{random.randrange(1, 250)}.100")
        self.cells: dict[str, str] = {}

    def start(self) -> None:
        self.node.start([self.node.host], CONFIG, has_model=False)
        wait_until("the node takes writes", lambda: self.node.ask("PUT", f"/kv/{CACHED_KEY}", "cached") is not None)

    def file(self) -> Path:
        return self.node.folder / "data" / "store.redb"

    def file_bytes(self) -> int:
        return self.file().stat().st_blocks * 512

    def totals(self) -> Cost:
        written = int(self.node.proc("io").read_text().partition("wchar:")[2].split()[0])
        return Cost(time.monotonic(), self.node.counters().cpu_seconds, written)

    def is_idle(self) -> bool:
        before = self.totals()
        time.sleep(1)
        return self.totals().written_bytes - before.written_bytes < 100_000

    @contextlib.contextmanager
    def measured(self, what: str) -> Iterator[Cost]:
        note(what)
        cost, before = Cost(), self.totals()
        yield cost
        cost.seconds = time.monotonic() - before.seconds
        wait_until("the node is idle", self.is_idle, 600)
        after = self.totals()
        cost.cpu_seconds = after.cpu_seconds - before.cpu_seconds
        cost.written_bytes = after.written_bytes - before.written_bytes

    @contextlib.contextmanager
    def probed(self, title: str) -> Iterator[None]:
        command = [sys.executable, beyond_memory.__file__, "--probe", self.node.host]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as prober:
            assert prober.stdout is not None
            prober.stdout.readline()
            yield
            p90, failed = prober.communicate()[0].split()
        self.cells[title] = f"{float(p90):.1f}" + (f" ({failed} failed)" if int(failed) else "")

    def drop_cache(self) -> None:
        with self.file().open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def load(self) -> Cost:
        rows = self.data.keys
        line = f"k%0{KEY_BYTES - 1}.0f\t{'v' * VALUE_BYTES}"
        with self.measured("load") as cost:
            for first in range(0, rows, ROWS_PER_LOAD):
                numbers = ["seq", "-f", line, str(first), str(min(rows, first + ROWS_PER_LOAD) - 1)]
                with subprocess.Popen(numbers, stdout=subprocess.PIPE) as lines:
                    subprocess.run(self.node.ctl_command("load", "-"), stdin=lines.stdout, stdout=subprocess.DEVNULL, check=True)
        self.cells["load, MB per second"] = f"{rows * ROW_BYTES / 1e6 / cost.seconds:.0f}"
        self.cells["load, CPU µs per row"] = f"{cost.cpu_seconds / rows * 1e6:.1f}"
        self.cells["load, bytes written per byte"] = f"{cost.written_bytes / rows / ROW_BYTES:.1f}"
        self.cells["`store.redb` after the load, bytes per byte"] = f"{self.file_bytes() / rows / ROW_BYTES:.2f}"
        return cost

    def restart(self) -> None:
        self.node.kill()
        self.drop_cache()
        began = time.monotonic()
        self.start()
        self.cells["start after `kill -9`, s"] = f"{time.monotonic() - began:.1f}"

    def backup(self) -> None:
        folder = self.folder / "backup"
        self.drop_cache()
        with self.measured("backup") as cost:
            subprocess.run(self.node.ctl_command("backup", str(folder)), stdout=subprocess.DEVNULL, check=True)
        if sum(file.stat().st_size for file in folder.iterdir()) < self.data.keys * ROW_BYTES:
            raise beyond_memory.WrongAnswer("the backup is smaller than the rows")
        shutil.rmtree(folder)
        self.cells["backup, MB per second"] = f"{self.data.keys * ROW_BYTES / 1e6 / cost.seconds:.0f}"

    def puts(self) -> None:
        with self.measured("random puts") as cost:
            outcome = send_requests("put", self.node.host, self.data, PUT_SECONDS)
        failed = f" ({outcome.failed} failed)" if outcome.failed else ""
        self.cells["random puts, per second"] = f"{outcome.count / PUT_SECONDS:.0f}{failed}"
        self.cells["random puts, CPU µs per row"] = f"{cost.cpu_seconds / outcome.count * 1e6:.0f}"

    def delete(self, load: Cost) -> None:
        with self.probed("p90 of another client at rest, ms"):
            time.sleep(3)
        end = self.data.key(self.data.keys * 9 // 10)
        before = self.file_bytes()
        with self.measured("deletion") as cost, self.probed("p90 of that client during the deletion, ms"):
            if self.node.ask("POST", "/delete-range", f'{{"start": "k", "end": "{end}"}}') is None:
                raise RuntimeError("the deletion has failed")
            wait_until("the space returns", lambda: self.file_bytes() < before / 4, 1800)
        self.cells["deletion of nine tenths, s until the space returns"] = f"{cost.seconds:.0f}"
        self.cells["deletion, CPU time per row over that of the load"] = f"{cost.cpu_seconds / 0.9 / load.cpu_seconds:.2f}"

    def run(self) -> dict[str, str]:
        try:
            self.start()
            load = self.load()
            peak = self.node.peak_rss_mb()
            self.restart()
            self.backup()
            self.puts()
            self.delete(load)
            return self.cells | {"peak RSS, MB": f"{max(peak, self.node.peak_rss_mb()):.0f}"}
        finally:
            self.node.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, default=os.environ.get("MATRIXKV", ROOT / "target/release/matrixkv"))
    parser.add_argument("--gigabytes", type=float, nargs="+", default=[1, 10], help="of keys and values")
    options = parser.parse_args()
    columns = []
    for gigabytes in options.gigabytes:
        with tempfile.TemporaryDirectory() as folder:
            columns.append(Size(options.binary.resolve(), Path(folder), int(gigabytes * 1e9 / ROW_BYTES)).run())
    print(f"| one node | {' | '.join(f'{gigabytes:g} GB' for gigabytes in options.gigabytes)} |")
    print("|---" + "|---:" * len(columns) + "|")
    for title in columns[0]:
        print(f"| {title} | {' | '.join(column[title] for column in columns)} |")


if __name__ == "__main__":
    main()
