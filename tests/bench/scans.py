"""The load of scans.sh. Prints a row of its table for plain writes, and one for transfers across shards.

Turns with `consistent=false` alternate with turns of default scans. The exit status is 1 if a default scan fails, shows half a
transfer or misses a bound, or if a backup fails.
"""

import argparse
import http.client
import json
import random
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

CLIENTS = 10
ACCOUNTS = [f"bank/{number:03}" for number in range(100)]
SCAN_OVER_WRITE_MAX = 20
WRITERS_SHARE_MIN = 0.8
# Seconds. A snapshot ends after ten without a page.
KEEP_ALIVE = 2
BACKUP_INTERVAL = 5
TIMEOUT = 30
CASES = {"usual": "usual", "slots": "all other slots taken", "slow": "syncs of 100 ms"}


class Node:
    def __init__(self, address: str) -> None:
        self.connection = http.client.HTTPConnection(address, timeout=TIMEOUT)

    def ask(self, method: str, path: str, body: object = None) -> dict[str, Any]:
        """The answer, whose `error` is empty if the request was done."""
        self.connection.request(method, path, None if body is None else json.dumps(body).encode())
        answer: dict[str, Any] = json.loads(self.connection.getresponse().read())
        return answer


@dataclass
class Tally:
    done: int = 0
    failed: int = 0
    seconds: float = 0

    def add(self, other: "Tally") -> None:
        self.done += other.done
        self.failed += other.failed
        self.seconds += other.seconds

    def mean_ms(self) -> float:
        return 1000 * self.seconds / max(self.done + self.failed, 1)


def repeat(addresses: list[str], seconds: float, request: Callable[[Node], str]) -> Tally:
    """Each client repeats a request, which returns its error."""
    until = time.monotonic() + seconds

    def work(number: int) -> Tally:
        node, tally = Node(addresses[number % len(addresses)]), Tally()
        while (began := time.monotonic()) < until:
            error = request(node)
            tally.add(Tally(done=int(not error), failed=int(bool(error)), seconds=time.monotonic() - began))
            if error:
                print(error, file=sys.stderr)
        return tally

    total = Tally()
    with ThreadPoolExecutor(CLIENTS) as threads:
        for tally in threads.map(work, range(CLIENTS)):
            total.add(tally)
    return total


def write(addresses: list[str], seconds: float, kind: str) -> Tally:
    def put(node: Node) -> str:
        return str(node.ask("POST", "/set", {"key": random.choice(ACCOUNTS), "value": "0"})["error"])

    def transfer(node: Node) -> str:
        payer, payee = random.sample(ACCOUNTS, 2)
        steps = [{"op": "add", "key": payer, "by": -1}, {"op": "add", "key": payee, "by": 1}]
        return str(node.ask("POST", "/txn", {"then": steps})["error"])

    return repeat(addresses, seconds, put if kind == "plain" else transfer)


def scan(addresses: list[str], seconds: float, is_atomic: bool) -> Tally:
    def read(node: Node) -> str:
        page = node.ask("GET", "/scan?prefix=bank/&limit=1000" + ("" if is_atomic else "&consistent=false"))
        if page["error"]:
            return str(page["error"])
        balances = [int(row["value"]) for row in page["rows"]]
        is_right = len(balances) == len(ACCOUNTS) and (sum(balances) == 0 or not is_atomic)
        return "" if is_right else f"a scan has {len(balances)} accounts with a total of {sum(balances)}"

    return repeat(addresses, seconds, read)


def take_all_slots(node: Node) -> list[str]:
    cuts: list[str] = []
    while not (answer := node.ask("POST", "/cuts"))["error"]:
        cuts.append(answer["cut"])
    if "cuts already" not in answer["error"]:
        sys.exit(f"the slots are not all taken: {answer['error']}")
    return cuts


def keep_alive(node: Node, cuts: list[str], stop: threading.Event) -> Tally:
    while True:
        for cut in cuts:
            if error := node.ask("GET", f"/scan?limit=1&cut={cut}")["error"]:
                sys.exit(f"a slot has become free: {error}")
        if stop.wait(KEEP_ALIVE):
            return Tally()


def back_up(options: argparse.Namespace, stop: threading.Event) -> Tally:
    folder, tally = options.folder / "backup", Tally()
    while True:
        command = [options.binary, "ctl", "--node", options.addresses[1], "backup", folder]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        tally.add(Tally(done=int(result.returncode == 0), failed=int(result.returncode != 0)))
        if result.returncode != 0:
            print(result.stderr, file=sys.stderr)
        shutil.rmtree(folder, ignore_errors=True)
        if stop.wait(BACKUP_INTERVAL):
            return tally


def measure(options: argparse.Namespace, kind: str, cuts: list[str]) -> bool:
    """Prints a row, and says whether it keeps the bounds."""
    writes, scans, backups = {False: Tally(), True: Tally()}, Tally(), Tally()
    for is_atomic in [False, True] * options.rounds:
        stop = threading.Event()
        # Scanners and writers would wait for each other in one interpreter.
        with ProcessPoolExecutor(2) as processes, ThreadPoolExecutor(1) as thread:
            writing = processes.submit(write, options.addresses, options.seconds, kind)
            scanning = processes.submit(scan, options.addresses, options.seconds, is_atomic)
            if options.case == "slow" and is_atomic:
                beside = thread.submit(back_up, options, stop)
            else:
                beside = thread.submit(keep_alive, Node(options.addresses[0]), cuts, stop)
            try:
                writes[is_atomic].add(writing.result())
                scans.add(scanning.result() if is_atomic else Tally())
            finally:
                stop.set()
            backups.add(beside.result())
    ratio = scans.mean_ms() / writes[True].mean_ms()
    share = writes[True].done / writes[False].done
    backed_up = f"{backups.done} of {backups.done + backups.failed}" if options.case == "slow" else ""
    print(
        f"| {CASES[options.case]} | {kind} | {scans.done / options.seconds / options.rounds:.1f} | {scans.mean_ms():.1f} | "
        f"{writes[True].mean_ms():.1f} | {ratio:.1f} | {share:.2f} | {scans.failed} | {backed_up} |",
        flush=True,
    )
    return ratio <= SCAN_OVER_WRITE_MAX and share >= WRITERS_SHARE_MIN and scans.failed == backups.failed == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--case", choices=CASES, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--rounds", type=int, required=True)
    parser.add_argument("--binary", required=True)
    parser.add_argument("--folder", type=Path, required=True)
    parser.add_argument("addresses", nargs="+")
    options = parser.parse_args()
    node = Node(options.addresses[0])
    if error := node.ask("POST", "/txn", {"then": [{"op": "set", "key": key, "value": "0"} for key in ACCOUNTS]})["error"]:
        sys.exit(error)
    cuts = take_all_slots(node) if options.case == "slots" else []
    # Plain writes go first, since they keep the total only while all balances are zero.
    kept = [measure(options, kind, cuts) for kind in ["plain", "transfers"]]
    sys.exit(0 if all(kept) else 1)


if __name__ == "__main__":
    main()
