"""Prints the history of three clients that read and write one key. For another store, change `call`.

cargo sim chaos -- python3 examples/record.py > history.jsonl
cargo sim check history.jsonl
"""

from __future__ import annotations

import argparse
import http.client
import itertools
import json
import os
import random
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

CLIENTS = 3
NODES = os.environ.get("MATRIXKV_NODES", "127.0.0.1:8080").split(",")
# The checker assumes that the key has no value at first.
KEY = f"register-{uuid.uuid4()}"

lock = threading.Lock()
processes = itertools.count()
began = time.monotonic_ns()


def call(function: str, value: str | None) -> tuple[str, str | None]:
    """The outcome and its value: "ok" if it happened, "fail" if it never will, and "info" if that is unknown."""
    connection = http.client.HTTPConnection(random.choice(NODES), timeout=10)
    try:
        connection.request("GET" if function == "read" else "PUT", f"/kv/{KEY}", value)
        answer = connection.getresponse()
        body = answer.read().decode()
    except (OSError, http.client.HTTPException):
        return "info", value
    finally:
        connection.close()
    if function == "read" and answer.status in (200, 404):
        return "ok", body if answer.status == 200 else None
    return {200: "ok", 503: "fail"}.get(answer.status, "info"), value


def record(process: int, kind: str, function: str, value: str | None) -> None:
    # The order of the lines says what came first, so all clients write to one log.
    with lock:
        now = time.monotonic_ns() - began
        print(json.dumps({"process": process, "type": kind, "f": function, "value": value, "time": now}), flush=True)


def client(calls: int) -> None:
    process = next(processes)
    for number in range(calls):
        function = random.choice(["read", "write"])
        # Unique values show which write a read has seen.
        value = f"{process}-{number}" if function == "write" else None
        record(process, "invoke", function, value)
        outcome, result = call(function, value)
        record(process, outcome, function, result)
        if outcome == "info":
            # That call may still take effect, and a process makes one call at a time.
            process = next(processes)
        time.sleep(0.05)


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("--calls", type=int, default=400, help="calls of each client (default: 400)")
with ThreadPoolExecutor(CLIENTS) as pool:
    list(pool.map(client, [parser.parse_args().calls] * CLIENTS))
