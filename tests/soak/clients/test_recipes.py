"""The manual's locks and retries under `matrixkv-sim chaos`. Arguments: the program `matrixkv`, and seconds."""

import asyncio
import json
import os
import random
import re
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import aetcd
import redis

MATRIXKV, END = sys.argv[1], time.monotonic() + int(sys.argv[2])
NODES = os.environ["MATRIXKV_NODES"].split(",")
ETCD, REDIS = ([int(node.split(":")[1]) for node in os.environ[name].split(",")] for name in ("MATRIXKV_ETCD", "MATRIXKV_REDIS"))
KEY, TTL = "locks/report", 4
tokens, revisions, numbers = [], [], []


class Session:
    """Sends one transaction at a time, and repeats it until it is answered."""

    def __init__(self):
        self.name, self.number = uuid.uuid4().hex, 0

    def txn(self, conditions, *steps):
        body = json.dumps({"if": conditions, "then": steps}).encode()
        self.number, may_be_done = max(self.number + 1, time.time_ns() // 1000), False
        while True:
            headers = {"Client-Session": f"{self.name} {self.number}"}
            try:
                with urlopen(Request(f"http://{random.choice(NODES)}/txn", body, headers), timeout=2) as answer:
                    return json.load(answer)
            except HTTPError as error:
                if error.code == 409 and not may_be_done:
                    self.number = json.load(error)["next-number"]
                elif error.code not in (408, 503, 504):
                    raise
                may_be_done |= error.code == 504
            except (OSError, HTTPException):
                may_be_done = True
            time.sleep(0.1)


def run_scripts():
    """Each holder of `ctl lock` appends its token to a log, if it still has the lock."""
    session = Session()
    while time.monotonic() < END:
        script = 'echo "$MATRIXKV_LOCK_TOKEN $MATRIXKV_LOCK_HOLDER"; read -r _'
        command = [MATRIXKV, "ctl", "lock", KEY, "--ttl", str(TTL), "--", "sh", "-c", script]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
            if grant := process.stdout.readline().strip():
                token, holder = grant.split(" ", 1)
                append = {"op": "append", "key": "log", "value": f"{token} "}
                if session.txn([{"key": KEY, "value": holder}], append)["branch"] == "then":
                    tokens.append(int(token))
        assert process.returncode in (0, 1, 6, 7), process
        time.sleep(0.3)


async def take_etcd_locks():
    """Each holder of aetcd's lock writes, if it still has the lock."""
    while time.monotonic() < END:
        try:
            client = aetcd.Client("127.0.0.1", random.choice(ETCD), timeout=3)
            async with client, client.lock(KEY.encode(), ttl=TTL) as lock:
                is_held = client.transactions.value(lock.key) == lock.uuid
                is_written, results = await client.transaction([is_held], [client.transactions.put(b"log", b"")], [])
                if is_written:
                    revisions.append((results[0].response_put.header.revision, lock.revision))
        except aetcd.ClientError:
            pass
        await asyncio.sleep(0.2)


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


def run_examples():
    """The programs of the page, as they stand there but for their ports."""
    page = Path("docs/locks.md").read_text(encoding="utf-8")
    printed = []
    for program in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        program = program.replace("2379", str(ETCD[0])).replace("6379", str(REDIS[0]))
        printed.append(subprocess.run([sys.executable, "-c", program], stdout=subprocess.PIPE, text=True, check=True).stdout)
    assert printed == ["the report is written: True\n", ""], printed
    assert redis.Redis(port=REDIS[0]).get("report") == b"done"


with ThreadPoolExecutor(6) as pool:
    for task in [pool.submit(work) for work in (run_scripts, sell, lambda: asyncio.run(take_etcd_locks())) * 2]:
        task.result()
urlopen(f"http://{os.environ['MATRIXKV_CHAOS']}/heal", b"").close()
run_examples()

assert len(numbers) > 20 and sorted(numbers) == list(range(1, len(numbers) + 1)), numbers
log = [int(token) for token in Session().txn([], {"op": "get", "key": "log"})["results"][0]["value"].split()]
assert len(log) > 5 and log == sorted(tokens), "each write is done once, and none under an older token"
assert len(set(log)) == len(log), "a token is granted twice"
granted = [token for _, token in sorted(revisions)]
assert granted == sorted(set(granted)), f"no write to etcd's keys is done under an older token: {granted}"
assert len(granted) > 5, f"too few of aetcd's locks were granted to judge them: {granted}"
print(f"{len(log)} guarded writes under ctl lock, {len(granted)} under aetcd's lock, {len(numbers)} sales")
