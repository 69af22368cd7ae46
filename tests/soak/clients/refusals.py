"""redis-py with its defaults meets a refused SELECT, a SCAN over two nodes, and a node that has lost the two others.

usage: refusals.py PORT PORT PID PID, with the processes of all nodes but the first
"""
# mypy: disable-error-code="import-not-found"
import os
import signal
import sys
import time
from contextlib import suppress

import redis

ports, pids = [int(port) for port in sys.argv[1:3]], [int(pid) for pid in sys.argv[3:]]
stores = [redis.Redis("127.0.0.1", port) for port in ports]
keys = [f"python:{number}".encode() for number in range(10)]
stores[0].mset(dict.fromkeys(keys, 1))

with suppress(redis.ResponseError):
    redis.Redis("127.0.0.1", ports[0], db=1).flushdb()

cursor, found = stores[0].scan(0, "python:*", 2)
while cursor:
    stores.reverse()
    cursor, page = stores[0].scan(cursor, "python:*", 2)
    found += page
assert found == keys, found

store = redis.Sentinel([("127.0.0.1", ports[0])], socket_timeout=3).master_for("matrixkv")
outcomes: list[str] = []


def count_until(wanted: str) -> None:
    end = time.monotonic() + 60
    while outcomes[-1:] != [wanted]:
        assert time.monotonic() < end, outcomes
        try:
            store.incr("python:count")
            outcomes.append("done")
        except redis.sentinel.MasterNotFoundError:
            outcomes.append("looks for another node")
        except redis.RedisError as error:
            outcomes.append("unknown" if str(error).startswith("UNKNOWN") else "not done")


count_until("done")
try:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    count_until("looks for another node")
finally:
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
count_until("done")
assert 0 <= int(store.get("python:count")) - outcomes.count("done") <= outcomes.count("unknown"), outcomes
