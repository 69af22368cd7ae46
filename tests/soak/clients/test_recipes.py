"""The manual's lock, election and retries under `matrixkv-sim chaos`. Arguments: the program `matrixkv`, and seconds."""

import runpy
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

from recipe import Lock, Session

MATRIXKV, END = sys.argv[1], time.monotonic() + int(sys.argv[2])
KEY, TTL = "leader", 4
terms, written, numbers = [], [], []


def lead(name):
    while time.monotonic() < END:
        lock = Lock(KEY, TTL, leader=name)
        began = last = time.monotonic()
        for _ in range(3):
            if lock.write({"op": "append", "key": "log", "value": f"{lock.token} "}):
                written.append(lock.token)
            time.sleep(0.1)
            lock.renew()
            now = time.monotonic()
            last = now if lock.is_held() else last
        terms.append((lock.token, began, last))
        lock.release()
        time.sleep(0.2)


def run_scripts():
    """`ctl lock` competes for the same key."""
    while time.monotonic() < END:
        command = [MATRIXKV, "ctl", "lock", KEY, "--ttl", str(TTL), "--", "sh", "-c", "echo $MATRIXKV_LOCK_TOKEN"]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        assert ended.returncode in (0, 1, 6, 7), ended
        if ended.returncode == 0:
            terms.append((int(ended.stdout), 0, 0))
        time.sleep(0.3)


def sell():
    """The order of docs/transactions.md: each sale gets a number of its own."""
    session = Session()
    while time.monotonic() < END:
        order = f"order/{uuid.uuid4().hex}"
        paid, count = {"op": "set", "key": order, "value": "paid"}, {"op": "add", "key": "sold", "by": 1}
        done = session.txn([{"key": order, "exists": False}], paid, count)
        assert done["branch"] == "then", done
        numbers.append(done["results"][1]["number"])
        time.sleep(0.02)


with ThreadPoolExecutor(6) as pool:
    tasks = [pool.submit(lead, name) for name in ("ann", "bob", "eve")]
    for task in [*tasks, pool.submit(run_scripts), pool.submit(sell), pool.submit(sell)]:
        task.result()
runpy.run_module("recipe", run_name="__main__")

assert len(numbers) > 20 and sorted(numbers) == list(range(1, len(numbers) + 1)), numbers
log = [int(token) for token in Session().txn([], {"op": "get", "key": "log"})["results"][0]["value"].split()]
assert len(log) > 5 and log == sorted(written), "each write is done once, and none under an older token"
assert len({token for token, _, _ in terms}) == len(terms), "a token is granted twice"
held = sorted(term for term in terms if term[2] > term[1])
assert all(last < began for (_, _, last), (_, began, _) in pairwise(held)), "two programs lead at once"
assert any(began == 0 for _, began, _ in terms), "no script has got the lock"
print(f"{len(terms)} grants, {len(log)} guarded writes, {len(numbers)} sales")
