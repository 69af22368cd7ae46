"""Fills an empty keyspace, lists it in pages at one revision as the API server of Kubernetes does, and prints a table.

usage: etcd_list.py HOST:PORT MEGABYTES VALUE_BYTES
"""
# mypy: disable-error-code="import-not-found, import-untyped"
import random
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from aetcd.rpc import rpc_pb2, rpc_pb2_grpc

PREFIX, PREFIX_END, PAGE_KEYS = b"/registry/pods/", b"/registry/pods0", 500
WRITERS = 8
# Seconds. It is the API server's timeout of a request.
TIMEOUT = 60

megabytes, value_bytes = int(sys.argv[2]), int(sys.argv[3])
keys = megabytes * 1_000_000 // value_bytes
txn_keys = max(1, min(128, 500_000 // value_bytes))
store = rpc_pb2_grpc.KVStub(grpc.insecure_channel(sys.argv[1], [("grpc.max_receive_message_length", -1)]))


def key(number: int) -> bytes:
    return PREFIX + b"shop/web-%09d" % number


def value(number: int) -> bytes:
    """Random bytes, which no compression makes smaller."""
    return random.Random(number).randbytes(value_bytes)


def write(first: int) -> None:
    puts = [{"request_put": {"key": key(number), "value": value(number)}} for number in range(first, min(first + txn_keys, keys))]
    store.Txn(rpc_pb2.TxnRequest(success=puts), timeout=TIMEOUT)


began = time.monotonic()
with ThreadPoolExecutor(WRITERS) as writers:
    list(writers.map(write, range(0, keys, txn_keys)))
print(f"| measurement | figure |\n|---|---:|\n| keys | {keys} |\n| values, MB | {megabytes} |")
print(f"| time to write them, s | {time.monotonic() - began:.0f} |")

pages: list[float] = []
start, revision, listed = PREFIX, 0, 0
while listed < keys:
    began = time.monotonic()
    page = store.Range(rpc_pb2.RangeRequest(key=start, range_end=PREFIX_END, limit=PAGE_KEYS, revision=revision), timeout=TIMEOUT)
    pages.append(time.monotonic() - began)
    left = keys - listed
    assert (page.count, len(page.kvs), page.more) == (left, min(left, PAGE_KEYS), left > PAGE_KEYS), f"the page at key {listed}"
    for row in page.kvs:
        assert (row.key, row.value) == (key(listed), value(listed)), f"key {listed}"
        listed += 1
    start, revision = page.kvs[-1].key + b"\x00", revision or page.header.revision
    # The list must not show this write.
    store.Put(rpc_pb2.PutRequest(key=key(random.randint(listed, keys)), value=b"newer"), timeout=TIMEOUT)
print(f"| time to list all {len(pages)} pages, s | {sum(pages):.0f} |")
print(f"| a page, median ms | {statistics.median(pages) * 1000:.0f} |\n| a page, maximum ms | {max(pages) * 1000:.0f} |")
