"""A client of Sentinel leaves the node that it uses when that is paused, and the next one when that is killed.

usage: sentinel.py PORT PID PORT PID PORT
"""
# mypy: disable-error-code="import-not-found"
import os
import signal
import sys
import time
from pathlib import Path

import redis

ports, pids = [int(port) for port in sys.argv[1::2]], [int(pid) for pid in sys.argv[2::2]]
nodes = redis.Sentinel([("127.0.0.1", port) for port in ports], socket_timeout=3)
store = nodes.master_for("matrixkv")


def port_after_a_write() -> int:
    end = time.monotonic() + 60
    while True:
        try:
            store.set("sentinel", "here")
            return int(store.info("server")["tcp_port"])
        except redis.RedisError:
            if time.monotonic() > end:
                raise


def wait_until_paused(pid: int) -> None:
    """The signal reaches one thread, and the others serve until that one has run."""
    end = time.monotonic() + 60
    while not all("\nState:\tT" in status.read_text() for status in Path(f"/proc/{pid}/task").glob("*/status")):
        assert time.monotonic() < end, "the node does not pause"
        time.sleep(0.01)


assert port_after_a_write() == ports[0]
os.kill(pids[0], signal.SIGSTOP)
try:
    wait_until_paused(pids[0])
    port = port_after_a_write()
    assert port != ports[0]
finally:
    os.kill(pids[0], signal.SIGCONT)
os.kill(pids[1], signal.SIGKILL)
assert port_after_a_write() != ports[1]
print("a client of Sentinel leaves a paused and a dead node")
