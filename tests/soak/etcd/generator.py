"""Random requests of etcd's API, as the dictionaries of its JSON gateway but with plain bytes."""
import random
from typing import Any

Message = dict[str, Any]

# At most 12 keys: Go's sort keeps the order of ties only up to that length.
KEYS = [b"\x00", b"a", b"a\x00", b"a/1", b"a/2", b"a0", b"b", b"b\xff", b"c", b"k" * 300, b"\xff", b"\xff\xff"]
VALUES = [b"", b"0", b"1", b"2", b"text", b"\x00\xff\n", b"v" * 3000]
LEASES = [1, 2, 3, 2**63 - 1, -7]
# No lease expires during a run, since two stores would not do that at the same revision.
TTL = 100_000


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        # The caller keeps these up to date.
        self.revision = 1
        self.compacted = 0
        # The revisions of transactions that have both deleted and put.
        self.rewrites: set[int] = set()

    def chance(self, share: float) -> bool:
        return self.random.random() < share

    def some(self, share: float, **fields: Any) -> Message:
        return {name: value for name, value in fields.items() if self.chance(share)}

    def key(self) -> bytes:
        return b"" if self.chance(0.01) else self.random.choice(KEYS)

    def span(self, share_of_ranges: float) -> Message:
        if not self.chance(share_of_ranges):
            return {"key": self.key()}
        ends = [self.key(), self.key()]
        if self.chance(0.9):
            ends.sort()
        return {"key": ends[0], "range_end": b"\x00" if self.chance(0.3) else ends[1]}

    def near_revision(self) -> int:
        """A positive revision, often at an edge of the history."""
        edge = self.random.choice([self.compacted, self.revision]) + self.random.randint(-1, 1)
        recent = self.revision - self.random.randrange(20)
        return max(1, self.random.choice([edge, recent, self.random.randint(self.compacted, self.revision)]))

    def range(self) -> Message:
        bounds = {f"{end}_{kind}_revision": self.near_revision() for end in ("min", "max") for kind in ("mod", "create")}
        return (
            self.span(0.8)
            | self.some(0.35, revision=self.near_revision(), limit=self.random.randint(-1, 5))
            | self.some(0.3, sort_order=self.random.randrange(3), sort_target=self.random.randrange(5))
            | self.some(0.1, keys_only=True, count_only=True, serializable=True, **bounds)
        )

    def put(self, may_ignore: bool = True) -> Message:
        request = {"key": self.key()} | self.some(0.4, prev_kv=True)
        if may_ignore:
            request |= self.some(0.1, ignore_value=True, ignore_lease=True)
        if self.chance(0.1 if "ignore_value" in request else 1):
            request["value"] = self.random.choice(VALUES)
        return request | self.some(0.2, lease=self.random.choice(LEASES))

    def delete(self) -> Message:
        return self.span(0.25) | self.some(0.5, prev_kv=True)

    def compare(self) -> Message:
        operands: list[Message] = [
            {"version": self.random.randrange(4)},
            {"create_revision": self.random.choice([0, self.near_revision()])},
            {"mod_revision": self.random.choice([0, self.near_revision()])},
            {"value": self.random.choice(VALUES)},
            {"lease": self.random.choice([0, *LEASES])},
        ]
        target = self.random.randrange(len(operands))
        operand = self.random.choice([{}, *operands]) if self.chance(0.05) else operands[target]
        return self.span(0.2) | {"target": target, "result": self.random.randrange(4)} | operand

    def operation(self, may_delete: bool, depth: int) -> Message:
        if depth < 3 and self.chance(0.15):
            return {"request_txn": self.txn(may_delete, depth + 1)}
        if may_delete and self.chance(0.2):
            return {"request_delete_range": self.delete()}
        # etcd 3.5 panics if a transaction deletes a key, and then puts it with `ignore_value` or `ignore_lease`.
        return {"request_range": self.range()} if self.chance(0.45) else {"request_put": self.put(may_ignore=not may_delete)}

    def txn(self, may_delete: bool, depth: int = 0) -> Message:
        request = {"compare": [self.compare() for _ in range(self.random.randrange(3))]}
        for branch in ("success", "failure"):
            request[branch] = [self.operation(may_delete, depth) for _ in range(self.random.randrange(4))]
        return request

    def compaction(self) -> Message:
        revision = self.near_revision()
        # etcd 3.5 loses a key that was deleted and put again in the compacted revision, and then crashes (its issue 22376).
        while revision in self.rewrites:
            revision -= 1
        return {"revision": revision} | self.some(0.3, physical=True)

    def lease(self) -> Message:
        return {"ID": self.random.choice(LEASES)}

    def request(self) -> tuple[str, Message]:
        calls: list[tuple[float, str, Any]] = [
            (28, "Range", self.range),
            (24, "Put", self.put),
            (5, "DeleteRange", self.delete),
            (30, "Txn", lambda: self.txn(may_delete=self.chance(0.5))),
            (0.7, "Compact", self.compaction),
            (4, "LeaseGrant", lambda: self.lease() | {"TTL": 2**40 if self.chance(0.05) else TTL + self.random.randrange(9)}),
            (1.5, "LeaseRevoke", self.lease),
            (3, "LeaseTimeToLive", lambda: self.lease() | self.some(0.8, keys=True)),
            (1, "LeaseKeepAlive", self.lease),
            (1, "LeaseLeases", dict),
        ]
        ((_, method, make),) = self.random.choices(calls, [weight for weight, _, _ in calls])
        return method, make()

    def watch(self) -> Message:
        """A watch that etcd accepts. It starts at the next revision at the latest."""
        key, end = sorted(self.random.sample(KEYS, 2))
        start = min(max(self.near_revision(), self.compacted), self.revision + 1)
        return (
            {"key": self.random.choice([key, key, b""])}
            | self.some(0.7, range_end=self.random.choice([end, b"\x00"]))
            | self.some(0.5, start_revision=start, prev_kv=True)
            | self.some(0.25, filters=self.random.choice([[0], [1], [0, 1]]), fragment=True, progress_notify=True)
        )
