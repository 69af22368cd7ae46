"""Tests examples/matrixkv.py under `chaos`, for so many seconds, and prints a history of registers for `check`."""

import itertools
import json
import os
import random
import sys
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from matrixkv import (
    Client,
    Event,
    Refused,
    Unknown,
    add,
    get,
    has_value,
    has_version,
    missing,
    put,
)

SECONDS = float(sys.argv.pop(1))
db = Client()


class Calls(unittest.TestCase):
    def test_a_scan_has_all_pages_and_any_bytes(self) -> None:
        rows = {f"scan/{number:04}\udcff &+é": f"{number}\udcfe" * 1000 for number in range(600)}
        keys = list(rows)
        for first in range(0, len(keys), 100):
            db.txn(then=(put(key, rows[key]) for key in keys[first : first + 100]))
        db.put("scan0", "outside")
        self.assertEqual(list(db.scan("scan/")), list(rows.items()))
        self.assertEqual(getattr(db.get(keys[7]), "value", None), rows[keys[7]])

    def test_a_version_guards_a_write(self) -> None:
        self.assertIsNone(db.get("guarded"))
        db.put("guarded", "")
        entry = db.get("guarded")
        assert entry is not None and entry.value == ""
        outcomes = [db.txn(when=[has_version("guarded", entry.version)], then=[put("guarded", value)]) for value in "ab"]
        self.assertEqual([outcome.succeeded for outcome in outcomes], [True, False])
        db.delete("guarded")
        self.assertTrue(db.txn(when=[missing("guarded")], then=[get("guarded")]).succeeded)

    def test_an_event_about_a_range_drops_its_keys(self) -> None:
        for kind in "read-again", "delete-range":
            rows = dict.fromkeys("abcd", "")
            Event(kind, "b", "", "c").apply(rows)
            Event(kind, "d", "", "").apply(rows)
            self.assertEqual(list(rows), ["a", "c"])

    def test_a_plain_key_is_no_lock(self) -> None:
        db.put("plain", "value")
        with self.assertRaisesRegex(Refused, "no lock"), db.lock("plain"):
            pass

    def test_a_lost_lock_guards_no_write(self) -> None:
        with db.lock("lost", ttl=3) as lock:
            db.delete("lost")
            self.assertFalse(db.txn(when=[lock.held], then=[put("fenced", "")]).succeeded)
            deadline = time.monotonic() + 3
            while lock.is_held():
                self.assertLess(time.monotonic(), deadline)
                time.sleep(0.05)

    def test_an_invalid_request_is_not_retried(self) -> None:
        began = time.monotonic()
        with self.assertRaises(Refused):
            db.get("k" * 1_000_000)
        self.assertLess(time.monotonic() - began, 50)


class Load(unittest.TestCase):
    """Registers, a watched counter and a lock, all at once until the faults are over."""

    def test_under_faults(self) -> None:
        self.until = time.monotonic() + SECONDS
        self.printing = threading.Lock()
        self.processes = itertools.count()
        self.tokens: list[int] = []
        is_listed = threading.Event()
        with ThreadPoolExecutor(8) as pool:
            seen = pool.submit(self.follow, is_listed)
            self.assertTrue(is_listed.wait(60))
            others = [pool.submit(task) for task in [self.use_register] * 3 + [self.hold_lock] * 2]
            try:
                added = self.count()
            finally:
                db.put("count/end", "")
            for other in others:
                other.result()
            self.assertEqual(seen.result(), added)
        self.assertGreater(len(self.tokens), 1)
        self.assertEqual(getattr(db.get("locked"), "value", None), str(len(self.tokens)))

    def count(self) -> int:
        added = 0
        while time.monotonic() < self.until:
            db.txn(then=[add("count/n", 1)])
            added += 1
            time.sleep(0.05)
        return added

    def follow(self, is_listed: threading.Event) -> int:
        """The last value of the counter. Each one arrives once and in order, unless the watch says that some are lost."""
        last, has_gap = 0, False
        rows: dict[str, str] = {}
        for event in db.watch("count/"):
            event.apply(rows)
            if event.kind == "listed":
                is_listed.set()
            has_gap |= event.kind == "read-again"
            if event.kind == "put" and event.key == "count/n":
                value = int(event.value)
                self.assertTrue(value >= last if has_gap else value == last + 1, f"{value} follows {last}")
                last, has_gap = value, False
            if "count/end" in rows and rows == dict(db.scan("count/")):
                return last
        raise AssertionError("the watch has ended")

    def hold_lock(self) -> None:
        """Increments a counter by a read and a write, which loses an update unless the lock excludes the other holder."""
        while time.monotonic() < self.until:
            with db.lock("lock", ttl=3) as lock:
                count, token = db.get("locked"), db.get("token")
                steps = [put("locked", str(int(count.value) + 1 if count else 1)), put("token", str(lock.token))]
                time.sleep(0.2)
                if db.txn(when=[lock.held], then=steps).succeeded:
                    self.assertGreater(lock.token, int(token.value) if token else 0)
                    self.tokens.append(lock.token)

    def use_register(self) -> None:
        # This client gives up within an outage, so the history has each outcome.
        client = Client(retry_for=1, timeout=1)
        process, last = next(self.processes), ""
        for number in itertools.count():
            if time.monotonic() > self.until:
                return
            new = f"{process}-{number}"
            function, value = random.choice([("read", None), ("write", new), ("cas", [last, new])])
            self.record(process, "invoke", function, value)
            outcome = "ok"
            try:
                if function == "read":
                    value = getattr(client.get("register"), "value", None)
                    last = value or ""
                elif function == "write":
                    client.put("register", new)
                    last = new
                elif not client.txn(when=[has_value("register", last)], then=[put("register", new)]).succeeded:
                    outcome = "fail"
            except Refused:
                outcome = "fail"
            except Unknown:
                outcome = "info"
            self.record(process, outcome, function, value)
            if outcome == "info":
                process = next(self.processes)
            time.sleep(0.02)

    def record(self, process: int, kind: str, function: str, value: object) -> None:
        with self.printing:
            print(json.dumps({"process": process, "type": kind, "f": function, "value": value}), flush=True)


if __name__ == "__main__":
    assert "MATRIXKV_CHAOS" in os.environ, "run this file with tests/soak/python.sh"
    # `Load` runs first, so that it meets all faults.
    unittest.main(defaultTest=["Load", "Calls"])
