"""Three nodes with ten times as much data as memory, on slow disks. Prints a table with a row for each kind of work.

Each node preloads page_cache.c, a model of a small page cache. README.md describes the method. Needs Linux on x86-64, cc,
and disk for ten times the data. The exit status is 1 if an answer is wrong; a request that fails is only counted.
"""

import argparse
import contextlib
import http.client
import json
import mmap
import os
import random
import shutil
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
MB = 1 << 20
MEMORY_MAX_MB = 64
PAGE_CACHE_MB = 16
READ_NANOS = 1_000_000
KEY_BYTES = 16
# A shard stays so far below `shard-capacity` that none splits.
SHARD_MB = 50
SHARDS_MIN = 4
HTTP_PORT = 8080
REDIS_PORT = 6379
# Gets and puts have so many connections, each with a pipeline of so many commands. Scans have one request on each.
CONNECTIONS = 16
PIPELINE = 16
SCAN_ROWS = 100
# The only key of the last shard. It is read so often that it stays cached.
CACHED_KEY = "z"
PROBE_INTERVAL = 0.02
# Seconds. It is above the nodes' `request-deadline`.
TIMEOUT = 10
WORKS = ["gets", "scans", "puts", "backup", "failover", "refill"]


class WrongAnswer(Exception):
    """A node has answered with other rows than were written."""


def wait_until(what: str, is_so: Callable[[], bool], seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not is_so():
        if time.monotonic() > deadline:
            raise TimeoutError(f"not so within {seconds} s: {what}")
        time.sleep(0.1)


def note(text: str) -> None:
    print(time.strftime("%T"), text, file=sys.stderr, flush=True)


@dataclass(frozen=True)
class Data:
    """Numbered keys in shards of equal size. Each value begins with its key."""

    keys: int
    value_bytes: int
    shards: int

    @staticmethod
    def key(number: int) -> str:
        return f"k{number:0{KEY_BYTES - 1}}"

    def value(self, key: str, filler: str = "a") -> str:
        return key.ljust(self.value_bytes, filler)

    def check(self, key: str, value: str) -> None:
        if len(value) != self.value_bytes or not value.startswith(key):
            raise WrongAnswer(f"{key} has the value {value!r}")

    def first_keys(self) -> list[str]:
        return [self.key(self.keys * shard // self.shards) for shard in range(self.shards)]


@dataclass(frozen=True)
class Counters:
    """What a node has used since its start."""

    disk_reads: int = 0
    runtime_reads: int = 0
    received_bytes: int = 0
    cpu_seconds: float = 0


class Node:
    """A server process, and the panel of its page cache."""

    def __init__(self, binary: Path, folder: Path, host: str) -> None:
        self.binary = binary
        self.folder = folder
        self.host = host
        self.process: subprocess.Popen[bytes] | None = None
        folder.mkdir()
        with (folder / "panel").open("w+b") as file:
            file.truncate(mmap.PAGESIZE)
            self.panel = mmap.mmap(file.fileno(), 0)

    def start(self, peers: list[str], config: str, has_model: bool = True) -> None:
        own = f'[redis]\naddr = "{self.host}:{REDIS_PORT}"\n[prophet]\nname = "{self.folder.name}"\n'
        (self.folder / "node.toml").write_text(own + config)
        model = {
            "LD_PRELOAD": str(self.folder.parent / "page_cache.so"),
            "PAGE_CACHE_PAGES": str(PAGE_CACHE_MB * MB // 4096),
            "PAGE_CACHE_PANEL": str(self.folder / "panel"),
        }
        command = [str(self.binary), "--host", self.host, "--peers", ",".join(peers), "--addr", f"{self.host}:{HTTP_PORT}"]
        command += ["--data", str(self.folder / "data"), "--cfg", str(self.folder / "node.toml")]
        with (self.folder / "log").open("ab") as log:
            env = os.environ | (model if has_model else {})
            self.process = subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()
            self.process = None

    def set_read_time(self, nanos: int) -> None:
        struct.pack_into("q", self.panel, 0, nanos)

    def proc(self, name: str) -> Path:
        if self.process is None or self.process.poll() is not None:
            raise ChildProcessError(f"{self.folder.name} has exited")
        return Path(f"/proc/{self.process.pid}/{name}")

    def counters(self) -> Counters:
        _, disk_reads, runtime_reads, received_bytes = struct.unpack_from("4q", self.panel)
        fields = self.proc("stat").read_text().rpartition(")")[2].split()
        ticks = int(fields[11]) + int(fields[12])
        return Counters(disk_reads, runtime_reads, received_bytes, ticks / os.sysconf("SC_CLK_TCK"))

    def reset_peak_rss(self) -> None:
        self.proc("clear_refs").write_text("5")

    def peak_rss_mb(self) -> float:
        return int(self.proc("status").read_text().partition("VmHWM:")[2].split()[0]) / 1024

    def ask(self, method: str, path: str, body: str | None = None) -> bytes | None:
        """The body of a successful answer. Each request has a new connection."""
        with contextlib.closing(http.client.HTTPConnection(self.host, HTTP_PORT, timeout=TIMEOUT)) as connection:
            try:
                connection.request(method, path, body)
                answer = connection.getresponse()
                return answer.read() if answer.status == 200 else None
            except (OSError, http.client.HTTPException):
                return None

    def shards(self) -> tuple[int, list[Any]]:
        """The number of this node's store, and all shards. Both are empty while the node does not answer."""
        answer = json.loads(self.ask("GET", "/shards") or '{"store-id": 0, "shards": null}')
        return answer["store-id"], answer["shards"] or []

    def votes_in(self, count: int) -> bool:
        store, shards = self.shards()
        return count == sum(replica["store-id"] == store and not replica["learner"] for shard in shards for replica in shard["replicas"])

    def ctl_command(self, *words: str) -> list[str]:
        return [str(self.binary), "ctl", "--node", f"{self.host}:{HTTP_PORT}", *words]

    def ctl(self, *words: str) -> bool:
        return subprocess.run(self.ctl_command(*words), capture_output=True, check=False).returncode == 0

    def take_lead(self, first_key: str | None = None) -> None:
        """Makes this node the leader of the shard with this first key, or of all shards."""

        def leads() -> bool:
            store, shards = self.shards()
            missing = [
                shard["shard-id"]
                for shard in shards
                if first_key in (None, shard["range"]["start"])
                and not any(replica["store-id"] == store and replica["role"] == "L" for replica in shard["replicas"])
            ]
            with ThreadPoolExecutor(4) as pool:
                list(pool.map(lambda shard: self.ctl("transfer-leader", str(shard), str(store), "--wait", "10"), missing))
            return bool(shards) and not missing

        wait_until(f"{self.folder.name} leads", leads)


@dataclass
class Outcome:
    """A work's own figures: its rate or duration as text, and how many of `unit` it has done."""

    result: str
    count: float
    unit: str
    failed: int = 0


@dataclass
class Tally:
    """The requests of one connection."""

    done: int = 0
    failed: int = 0


def redis_pipelines(host: str, data: Data, is_put: bool, tally: Tally, deadline: float) -> None:
    with socket.create_connection((host, REDIS_PORT), TIMEOUT) as connection, connection.makefile("rb") as replies:
        while time.monotonic() < deadline:
            keys = [data.key(random.randrange(data.keys)) for _ in range(PIPELINE)]
            filler = random.choice("bcdefghijklmnopqrstuvwxyz")
            commands = (f"SET {key} {data.value(key, filler)}\r\n" if is_put else f"GET {key}\r\n" for key in keys)
            connection.sendall("".join(commands).encode())
            for key in keys:
                reply = replies.readline()
                if not reply:
                    raise ConnectionResetError
                if reply.startswith(b"-"):
                    tally.failed += 1
                    continue
                if not is_put:
                    data.check(key, "" if reply == b"$-1\r\n" else replies.readline()[:-2].decode())
                tally.done += time.monotonic() < deadline


def http_scans(host: str, data: Data, tally: Tally, deadline: float) -> None:
    with contextlib.closing(http.client.HTTPConnection(host, HTTP_PORT, timeout=TIMEOUT)) as connection:
        while time.monotonic() < deadline:
            first = random.randrange(data.keys - SCAN_ROWS)
            connection.request("GET", f"/scan?start={data.key(first)}&end={data.key(first + SCAN_ROWS)}&limit={SCAN_ROWS}")
            answer = connection.getresponse()
            body = answer.read()
            if answer.status != 200:
                tally.failed += 1
                continue
            rows = json.loads(body)["rows"]
            if len(rows) != SCAN_ROWS:
                raise WrongAnswer(f"a scan from {data.key(first)} has {len(rows)} rows")
            for number, row in enumerate(rows, first):
                data.check(data.key(number), row["value"])
            tally.done += time.monotonic() < deadline


def send_requests(kind: str, host: str, data: Data, seconds: float) -> Outcome:
    """Random gets, puts or scans, as fast as the node answers them."""
    deadline = time.monotonic() + seconds

    def client(_: int) -> Tally:
        tally = Tally()
        while time.monotonic() < deadline:
            try:
                if kind == "scan":
                    http_scans(host, data, tally, deadline)
                else:
                    redis_pipelines(host, data, kind == "put", tally, deadline)
            except (OSError, http.client.HTTPException):
                tally.failed += 1
                time.sleep(0.1)
        return tally

    with ThreadPoolExecutor(CONNECTIONS) as pool:
        tallies = list(pool.map(client, range(CONNECTIONS)))
    done = sum(tally.done for tally in tallies)
    return Outcome(f"{done / seconds:.0f} per second", done, kind, sum(tally.failed for tally in tallies))


def probe(host: str) -> None:
    """Reads the cached key until the standard input ends. Prints the p90 in ms, and the number of failures.

    It runs in a process of its own, where the other clients cannot hold the interpreter's lock. A read does not wait for
    the one before it, or a long stall would count only once.
    """

    def read() -> tuple[float, bool]:
        began = time.monotonic()
        try:
            with socket.create_connection((host, HTTP_PORT), TIMEOUT) as connection:
                connection.sendall(f"GET /kv/{CACHED_KEY} HTTP/1.1\r\nHost: bench\r\n\r\n".encode())
                has_failed = not connection.recv(4096).startswith(b"HTTP/1.1 200")
        except OSError:
            has_failed = True
        return time.monotonic() - began, has_failed

    stop = threading.Thread(target=sys.stdin.read)
    stop.start()
    print("ready", flush=True)
    with ThreadPoolExecutor(int(TIMEOUT / PROBE_INTERVAL)) as pool:
        reads = [pool.submit(read)]
        while stop.is_alive():
            stop.join(PROBE_INTERVAL)
            reads.append(pool.submit(read))
    results = sorted(future.result() for future in reads)
    print(results[len(results) * 9 // 10][0] * 1000, sum(has_failed for _, has_failed in results))


class Bench:
    """The cluster and the kinds of work. Each work returns its row of the table."""

    def __init__(self, binary: Path, folder: Path, data: Data, seconds: float) -> None:
        self.folder = folder
        self.data = data
        self.seconds = seconds
        network = f"127.{random.randrange(100, 200)}.{random.randrange(1, 250)}"
        self.nodes = [Node(binary, folder / f"node{number}", f"{network}.{100 + number}") for number in range(3)]
        # Clients ask it. Until a node is killed, it leads all shards.
        self.leader = self.nodes[0]

    def start(self, node: Node) -> None:
        config = f"""
            [limits]
            memory-max = "{MEMORY_MAX_MB}MB"
            scrub-interval = "0s"
            [prophet.schedule]
            split-load = 0
            leader-schedule-limit = 0
            [prophet.replication]
            initial-split-keys = {json.dumps([*self.data.first_keys()[1:], CACHED_KEY])}
        """
        node.start([peer.host for peer in self.nodes], config)

    def running(self) -> list[Node]:
        return [node for node in self.nodes if node.process]

    def load(self) -> None:
        library = self.folder / "page_cache.so"
        subprocess.run(["cc", "-O2", "-Wall", "-shared", "-fPIC", "-o", library, ROOT / "tests/bench/page_cache.c"], check=True)
        for node in self.nodes:
            self.start(node)
        wait_until("each shard has three voters", lambda: all(node.votes_in(self.data.shards + 1) for node in self.nodes))
        self.leader.take_lead()
        # `ctl load` holds its file in memory, so it gets one shard at a time.
        for shard in range(self.data.shards):
            numbers = range(self.data.keys * shard // self.data.shards, self.data.keys * (shard + 1) // self.data.shards)
            rows = "".join(f"{key}\t{self.data.value(key)}\n" for key in map(self.data.key, numbers))
            subprocess.run(self.leader.ctl_command("load", "-"), input=rows.encode(), stdout=sys.stderr, check=True)
        wait_until("the cached key is written", lambda: self.leader.ask("PUT", f"/kv/{CACHED_KEY}", "cached") is not None)

    def settle(self) -> None:
        """Lets the nodes finish the last work on fast disks, and then makes the disks slow."""
        for node in self.nodes:
            node.set_read_time(0)
        if self.running() == self.nodes:
            self.leader.take_lead()

        def is_idle() -> bool:
            before = sum(node.counters().disk_reads for node in self.running())
            time.sleep(0.5)
            return sum(node.counters().disk_reads for node in self.running()) - before < 10

        wait_until("the disks are idle", is_idle, 300)
        for node in self.nodes:
            node.set_read_time(READ_NANOS)

    def measure(self, name: str, work: Callable[[], Outcome], nodes: list[Node] | None = None) -> str:
        """Runs `work` beside the probe, and counts what it costs these nodes, by default all."""
        nodes = nodes or self.running()
        command = [sys.executable, __file__, "--probe", self.leader.host]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as prober:
            assert prober.stdout is not None
            prober.stdout.readline()
            for node in nodes:
                node.reset_peak_rss()
            before = [node.counters() for node in nodes]
            began = time.monotonic()
            outcome = work()
            seconds = time.monotonic() - began
            spans = list(zip(before, [node.counters() for node in nodes], strict=True))
            p90, failed_probes = prober.communicate()[0].split()
        reads = sum(end.disk_reads - start.disk_reads for start, end in spans)
        on_runtime = sum(end.runtime_reads - start.runtime_reads for start, end in spans)
        cores = max(end.cpu_seconds - start.cpu_seconds for start, end in spans) / seconds
        each = reads / outcome.count if outcome.count else 0
        cells = [
            name,
            outcome.result,
            f"{each:.{0 if each >= 100 else 2}f} per {outcome.unit}" if outcome.count else "",
            f"{100 * on_runtime / reads:.1f}" if outcome.count and reads else "",
            f"{float(p90):.1f}",
            str(outcome.failed + int(failed_probes)),
            f"{cores:.2f}",
            f"{max(node.peak_rss_mb() for node in nodes):.0f}",
        ]
        return f"| {' | '.join(cells)} |"

    def idle(self) -> str:
        def rest() -> Outcome:
            time.sleep(3)
            return Outcome("", 0, "")

        return self.measure("none", rest)

    def requests(self, name: str, kind: str, warm_up: float, seconds: float) -> str:
        send_requests(kind, self.leader.host, self.data, warm_up)
        return self.measure(name, lambda: send_requests(kind, self.leader.host, self.data, seconds))

    def gets(self) -> str:
        return self.requests("random gets", "get", 2, self.seconds / 2)

    def scans(self) -> str:
        return self.requests(f"scans of {SCAN_ROWS} keys", "scan", 1, self.seconds / 2)

    def puts(self) -> str:
        # The first puts only fill the memtable, and are quick on any disk.
        return self.requests("random puts", "put", self.seconds / 2, self.seconds * 1.5)

    def backup(self) -> str:
        folder = self.folder / "backup"

        def copy() -> Outcome:
            began = time.monotonic()
            with subprocess.Popen(self.leader.ctl_command("backup", str(folder)), stdout=sys.stderr) as ctl:
                try:
                    has_failed = ctl.wait(self.seconds * 1.5) != 0
                except subprocess.TimeoutExpired:
                    has_failed = False
                finally:
                    ctl.kill()
            megabytes = sum(file.stat().st_size for file in folder.iterdir()) / MB
            return Outcome(f"{megabytes / (time.monotonic() - began):.1f} MB per second", megabytes, "MB", has_failed)

        row = self.measure("backup", copy)
        shutil.rmtree(folder)
        return row

    def failover(self) -> str:
        victim = self.nodes[0]
        # A new leader has to find the keys that expire.
        timed = [f"/kv/{key}-timed?ttl=1d" for key in self.data.first_keys()]

        def write(path: str) -> int:
            """Returns the number of failed tries."""
            tries: list[bool] = []

            def is_written() -> bool:
                tries.append(self.leader.ask("PUT", path, "1") is not None)
                return tries[-1]

            wait_until(f"PUT {path}", is_written)
            return len(tries) - 1

        def fail_over() -> Outcome:
            began = time.monotonic()
            victim.kill()
            with ThreadPoolExecutor(len(timed)) as pool:
                failed = sum(pool.map(write, timed))
            took = time.monotonic() - began
            # The new leaders may go on reading after their first write.
            time.sleep(max(0, self.seconds / 2 - took))
            return Outcome(f"{took:.2f} s", self.data.shards, "shard", failed)

        for path in timed:
            write(path)
        self.settle()
        self.leader = self.nodes[1]
        self.leader.take_lead(CACHED_KEY)
        return self.measure("failover", fail_over, self.nodes[1:])

    def refill(self) -> str:
        wiped = self.nodes[0]
        self.leader = self.nodes[1]
        wiped.kill()
        shutil.rmtree(wiped.folder / "data")
        self.start(wiped)
        start = wiped.counters().received_bytes
        # Prophet first makes sure that the old node of this name is gone.
        wait_until("the refill begins", lambda: wiped.counters().received_bytes > start + MB // 2)

        def receive() -> Outcome:
            began = time.monotonic()
            before = wiped.counters().received_bytes
            while time.monotonic() < began + self.seconds * 1.5 and not wiped.votes_in(self.data.shards + 1):
                time.sleep(0.25)
            megabytes = (wiped.counters().received_bytes - before) / MB
            return Outcome(f"{megabytes / (time.monotonic() - began):.1f} MB per second", megabytes, "MB")

        return self.measure("refill", receive)


@contextlib.contextmanager
def cluster(binary: Path, data: Data, seconds: float) -> Iterator[Bench]:
    with tempfile.TemporaryDirectory() as folder:
        bench = Bench(binary, Path(folder), data, seconds)
        try:
            yield bench
        except Exception:
            for log in sorted(Path(folder).glob("*/log")):
                print(log, *log.read_text(errors="replace").splitlines()[-8:], sep="\n", file=sys.stderr)
            raise
        finally:
            for node in bench.nodes:
                node.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("--binary", type=Path, default=os.environ.get("MATRIXKV") or ROOT / "target/release/matrixkv", help="the server")
    parser.add_argument("--megabytes", type=int, default=10 * (MEMORY_MAX_MB + PAGE_CACHE_MB), help="all keys and values")
    parser.add_argument("--value-bytes", type=int, default=240, help="one value; over 256 bytes it is stored outside the B-tree")
    parser.add_argument("--seconds", type=float, default=30, help="each work is measured for 0.5 or 1.5 times as long")
    parser.add_argument("--only", nargs="+", choices=WORKS, default=WORKS, help="the kinds of work")
    parser.add_argument("--probe", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.probe:
        probe(options.probe)
        return
    if not os.access(options.binary, os.X_OK):
        parser.error(f"{options.binary} is missing: cargo build --release")
    keys = options.megabytes * MB // (KEY_BYTES + max(options.value_bytes, KEY_BYTES))
    if options.value_bytes < KEY_BYTES or keys <= SCAN_ROWS or options.seconds <= 0:
        parser.error(f"it takes values of at least {KEY_BYTES} bytes, more than {SCAN_ROWS} keys, and some seconds")
    # The nodes are stopped on this signal too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    data = Data(keys, options.value_bytes, max(SHARDS_MIN, -(-options.megabytes // SHARD_MB)))
    with cluster(options.binary.resolve(), data, options.seconds) as bench:
        note("the load begins")
        bench.load()
        bench.settle()
        occupied = sum(file.stat().st_blocks for file in (bench.leader.folder / "data").rglob("store.*")) * 512 / MB
        rows = [bench.idle()]
        for work in WORKS:
            if work in options.only:
                note(rows[-1])
                bench.settle()
                rows.append(getattr(bench, work)())
        note(rows[-1])
    print(f"{keys} keys with values of {data.value_bytes} bytes are {options.megabytes} MB in {data.shards} shards,", end=" ")
    print(f"and take {occupied:.0f} MB in the files of a node's store.\n")
    print("| work | rate or time | disk reads | on the runtime, % | p90 of a cached key, ms | failed requests | cores | peak RSS, MB |")
    print("|---|---:|---:|---:|---:|---:|---:|---:|", *rows, sep="\n")


if __name__ == "__main__":
    main()
