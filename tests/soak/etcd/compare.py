"""Sends the same random requests to an empty etcd and to an empty keyspace of MatrixKV, and compares answers and watch events.

Not compared: the ids of cluster and members, raft terms, the seconds that a lease has left, how events are grouped into responses, the
headers of those, and `prev_kv` in the events of the compacted revision. Not sent: negative revisions, a compaction at 0, and
requests that crash etcd.
"""
import argparse
import collections
import difflib
import json
import sys
import time
from typing import Any

from generator import KEYS, TTL, Generator, Message
from wire import Store, Unavailable, WatchStream

EVERYTHING: Message = {"key": b"\x00", "range_end": b"\x00"}
STREAMS_MAX = 4
# A lease that only MatrixKV gets. Granting and revoking it passes the queue of writes, and changes no revision.
BARRIER = {"ID": 99}
# The error that tells the second attempt of a request that the first one has happened.
ALREADY_DONE = {"LeaseGrant": "lease already exists", "LeaseRevoke": "lease not found", "Compact": "has been compacted"}


def comparable(value: Any) -> Any:
    if isinstance(value, list):
        return [comparable(item) for item in value]
    if not isinstance(value, dict):
        return value
    fields = {name: comparable(item) for name, item in value.items() if name not in ("cluster_id", "member_id", "raft_term")}
    if "grantedTTL" in fields:
        fields["TTL"] = 0 < int(fields["TTL"]) <= int(fields["grantedTTL"])
    # etcd lists these in the order of a hash map, or of their expiry.
    for name in fields.keys() & {"keys", "leases"}:
        fields[name].sort(key=str)
    return fields


def demand_same(what: str, expected: Any, found: Any) -> None:
    expected, found = comparable(expected), comparable(found)
    if expected != found:
        texts = [json.dumps(value, indent=1, sort_keys=True).splitlines() for value in (expected, found)]
        lines = list(difflib.unified_diff(texts[0], texts[1], "etcd", "MatrixKV", n=8, lineterm=""))
        sys.exit("\n".join([f"DIFFERENT: {what[:20000]}", *(line[:150] for line in lines[:80])]))


class Comparison:
    def __init__(self, etcd: Store, ours: Store, seed: int) -> None:
        self.etcd = etcd
        self.ours = ours
        self.generator = Generator(seed)
        self.streams: list[tuple[WatchStream, WatchStream]] = []
        self.counts: collections.Counter[str] = collections.Counter()
        self.errors: collections.Counter[str] = collections.Counter()

    def ask(self, method: str, request: Message, by_gateway: bool = False) -> None:
        if method == "Compact":
            # A compaction would cancel a watcher that lags.
            self.compare_events()
        expected = self.etcd.node().call(method, request, by_gateway)
        revision = int(expected.get("header", {}).get("revision", self.generator.revision))
        found = self.ask_ours(method, request, by_gateway, expected, revision)
        self.counts["requests"] += 1
        if found is None:
            self.counts["writes that happened without an answer"] += 1
        else:
            way = "the gateway" if by_gateway else "gRPC"
            state = f"revision {self.generator.revision}, compacted {self.generator.compacted}"
            demand_same(f"request {self.counts['requests']} by {way} at {state}: {method} {request}", expected, found)
        self.generator.revision = revision
        if "code" in expected:
            self.errors[expected["message"]] += 1
        elif method == "Compact":
            self.generator.compacted = request["revision"]
        elif method == "Txn" and all(kind in json.dumps(expected) for kind in ("response_delete_range", "response_put")):
            self.generator.rewrites.add(revision)

    def ask_ours(self, method: str, request: Message, by_gateway: bool, expected: Message, revision: int) -> Message | None:
        """MatrixKV's answer, or None if the request has happened and its answer is lost. `revision` is etcd's after the request."""
        began, is_retry = time.monotonic(), False
        while True:
            try:
                found = self.ours.node().call(method, request, by_gateway)
                may_be_done = is_retry and method in ALREADY_DONE and "code" not in expected
                return None if may_be_done and ALREADY_DONE[method] in found.get("message", "") else found
            except Unavailable as error:
                self.ours.tolerate(error, began)
            is_retry = True
            self.ours.repeat("LeaseGrant", BARRIER | {"TTL": TTL})
            self.ours.repeat("LeaseRevoke", BARRIER)
            now = int(self.ours.repeat("Range", {"key": b"a"})["header"]["revision"])
            if now != self.generator.revision:
                demand_same(f"the revision after the unknown outcome of {method} {request}", revision, now)
                return None

    def open_streams(self, requests: list[Message]) -> tuple[WatchStream, WatchStream]:
        theirs, ours = WatchStream(self.etcd, requests), WatchStream(self.ours, requests)
        demand_same(f"the creation of {requests}", theirs.created, ours.created)
        self.counts["watchers"] += len(requests)
        return theirs, ours

    def watch(self, requests: list[Message]) -> None:
        if len(self.streams) == STREAMS_MAX:
            self.compare_events()
            self.cancel(*self.streams.pop(0))
        self.streams.append(self.open_streams(requests))
        # etcd reports no progress before the revision at which a watcher starts.
        self.ask("Put", {"key": self.generator.random.choice(KEYS)})

    def cancel(self, theirs: WatchStream, ours: WatchStream) -> None:
        request = {"watch_id": self.generator.random.choice(list(theirs.indexes))}
        self.compare_cancellation(theirs, ours, cancel_request=request)

    def compare_cancellation(self, theirs: WatchStream, ours: WatchStream, **request: Any) -> None:
        for stream in (theirs, ours):
            stream.until(lambda stream=stream: stream.canceled, **request)
            stream.close()
        demand_same(f"the cancellation of {theirs.requests}", theirs.canceled, ours.canceled)

    def refused_watches(self) -> None:
        for stream in self.open_streams([{"key": b"b", "range_end": b"a"}, {"key": b"a", "watch_id": 7}, {"key": b"b", "watch_id": 7}]):
            stream.close()
        if self.generator.compacted > 1:
            self.compare_cancellation(*self.open_streams([EVERYTHING | {"start_revision": self.generator.compacted - 1}]))

    def compare_events(self) -> None:
        for theirs, ours in self.streams:
            both = [stream.events_up_to(self.generator.revision) for stream in (theirs, ours)]
            for request, expected, found in zip(theirs.requests, both[0], both[1], strict=True):
                for event in expected + found:
                    if int(event["kv"]["mod_revision"]) == self.generator.compacted:
                        event.pop("prev_kv", None)
                demand_same(f"the events of {request} up to revision {self.generator.revision}", expected, found)
                self.counts["events"] += len(expected)

    def step(self) -> None:
        generator = self.generator
        if generator.chance(0.015):
            ids = generator.random.sample([0, 0, 0, 5, 6], generator.random.randint(1, 3))
            self.watch([generator.watch() | {"watch_id": watch_id} for watch_id in ids])
        elif generator.chance(0.003):
            self.refused_watches()
        else:
            self.ask(*generator.request(), by_gateway=generator.chance(0.15))

    def large_requests(self) -> None:
        """The limits of a request, and revisions with more keys and more bytes than one transaction of MatrixKV has."""
        self.watch([EVERYTHING | {"prev_kv": True, "fragment": True}, EVERYTHING])
        self.ask("Put", {"key": b"large", "value": bytes(1_600_000)})
        self.ask("Txn", {"success": [{"request_range": {"key": b"a"}}] * 129})
        for number in range(4):
            self.ask("Put", {"key": b"large/%d" % number, "value": bytes([number]) * (1_500_000 >> number)})
        self.ask("DeleteRange", {"key": b"large/", "range_end": b"large0", "prev_kv": True})
        self.ask("LeaseGrant", {"ID": 50, "TTL": TTL})
        for batch in range(18):
            puts = [{"key": b"many/%d/%d" % (number, batch), "lease": 50 * (batch % 2)} for number in range(128)]
            self.ask("Txn", {"success": [{"request_put": put} for put in puts]})
        before = self.generator.revision
        self.ask("LeaseRevoke", {"ID": 50})
        self.ask("DeleteRange", EVERYTHING)
        self.ask("Range", EVERYTHING | {"revision": before, "limit": 500})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("etcd", help="HOST:PORT")
    parser.add_argument("nodes", help="HOST:PORT,...")
    parser.add_argument("--requests", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--faults", action="store_true", help="nodes are killed meanwhile")
    options = parser.parse_args()
    print(f"seed {options.seed}")
    began = time.monotonic()
    ours = Store(options.nodes, options.faults)
    comparison = Comparison(Store(options.etcd, has_faults=False), ours, options.seed)
    while comparison.counts["requests"] < options.requests:
        comparison.step()
    comparison.ask("Range", EVERYTHING)
    comparison.large_requests()
    comparison.compare_events()
    for name, count in [*comparison.counts.items(), ("failed attempts", ours.failures), *comparison.errors.most_common()]:
        print(f"{count:8} {name}")
    assert ours.failures or not options.faults, "no request has met a fault"
    print(f"the same as etcd, in {time.monotonic() - began:.0f} s")


if __name__ == "__main__":
    main()
