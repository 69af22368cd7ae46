"""A job queue on matrixkv.py. Each job takes effect once, whatever fails: cargo sim chaos -- python3 examples/jobs.py"""

import argparse
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from matrixkv import Client, add, delete, exists, put

db, queue, is_closed = Client(), f"queue-{uuid.uuid4()}/", threading.Event()


def submit(number: int) -> None:
    db.txn(then=[put(f"{queue}jobs/{number:09}", f"mail {number}"), add(f"{queue}submitted", 1)])


def work() -> None:
    """One worker has the lock and does the jobs. The others stand by, and take over when it loses the lock."""
    while True:
        with db.lock(f"{queue}worker") as lock:
            for event in db.watch(f"{queue}jobs/"):
                if not lock.is_held():
                    break
                if event.kind == "put":
                    # The job leaves the queue together with its effect, and only while this worker has the lock.
                    finish = [delete(event.key), add(f"{queue}done", 1)]
                    if not db.txn(when=[lock.held, exists(event.key)], then=finish).succeeded:
                        break
                elif is_closed.is_set() and not any(db.scan(f"{queue}jobs/")):
                    return


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--seconds", type=float, default=60, help="how long jobs are submitted (default: 60)")
until, jobs = time.monotonic() + parser.parse_args().seconds, 0
with ThreadPoolExecutor() as pool:
    workers = [pool.submit(work) for _ in range(2)]
    try:
        while jobs == 0 or time.monotonic() < until:
            time.sleep(0.2)
            submit(jobs)
            jobs += 1
    finally:
        is_closed.set()
    for worker in workers:
        worker.result()
counts = dict(db.scan(queue))
submitted, done = int(counts[f"{queue}submitted"]), int(counts[f"{queue}done"])
print(f"of {jobs} jobs, {submitted} were submitted and {done} done")
raise SystemExit(0 if jobs == submitted == done else "some jobs were counted twice, or lost")
