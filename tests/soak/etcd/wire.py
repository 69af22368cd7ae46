"""Calls and watch streams of etcd's API, over gRPC and the JSON gateway. Answers are dictionaries as the gateway gives them."""
# mypy: disable-error-code="import-not-found, import-untyped"
import base64
import http.client
import json
import queue
import random
import threading
import time
from contextlib import closing
from typing import Any

import grpc
from aetcd.rpc import rpc_pb2, rpc_pb2_grpc
from generator import Message
from google.protobuf.json_format import MessageToDict

# Seconds for one call, and for a store to answer again after a fault.
CALL_TIMEOUT, RECOVERY_TIMEOUT = 30, 120
# etcd divides the events of a watch with `fragment` into messages below this size.
FRAGMENT_BYTES = 2 << 20
UNKNOWN_OUTCOME = (grpc.StatusCode.UNAVAILABLE.value[0], grpc.StatusCode.DEADLINE_EXCEEDED.value[0])
# The service, the request's type and the gateway's path of each method.
METHODS = {
    "Range": ("KV", "RangeRequest", "kv/range"),
    "Put": ("KV", "PutRequest", "kv/put"),
    "DeleteRange": ("KV", "DeleteRangeRequest", "kv/deleterange"),
    "Txn": ("KV", "TxnRequest", "kv/txn"),
    "Compact": ("KV", "CompactionRequest", "kv/compaction"),
    "LeaseGrant": ("Lease", "LeaseGrantRequest", "lease/grant"),
    "LeaseRevoke": ("Lease", "LeaseRevokeRequest", "lease/revoke"),
    "LeaseTimeToLive": ("Lease", "LeaseTimeToLiveRequest", "lease/timetolive"),
    "LeaseKeepAlive": ("Lease", "LeaseKeepAliveRequest", "lease/keepalive"),
    "LeaseLeases": ("Lease", "LeaseLeasesRequest", "lease/leases"),
}


class Unavailable(Exception):
    """The request may or may not have happened."""


def as_dict(message: Any) -> Message:
    return dict(MessageToDict(message, preserving_proto_field_name=True))


class Node:
    def __init__(self, address: str) -> None:
        self.address = address
        self.failed_at = float("-inf")
        options = [("grpc.max_receive_message_length", -1), ("grpc.max_reconnect_backoff_ms", 500), ("grpc.enable_retries", 0)]
        channel = grpc.insecure_channel(address, options)
        self.stubs = {name: getattr(rpc_pb2_grpc, name + "Stub")(channel) for name in ("KV", "Lease", "Watch")}

    def unavailable(self, why: object) -> Unavailable:
        self.failed_at = time.monotonic()
        return Unavailable(f"{self.address}: {why}")

    def call(self, method: str, request: Message, by_gateway: bool = False) -> Message:
        answer = self.post(method, request) if by_gateway else self.rpc(method, request)
        if answer.get("code") in UNKNOWN_OUTCOME:
            raise self.unavailable(answer)
        return answer

    def rpc(self, method: str, request: Message) -> Message:
        service, kind, _ = METHODS[method]
        call, message = getattr(self.stubs[service], method), getattr(rpc_pb2, kind)(**request)
        try:
            if method == "LeaseKeepAlive":
                return as_dict(next(call(iter([message]), timeout=CALL_TIMEOUT)))
            return as_dict(call(message, timeout=CALL_TIMEOUT))
        except grpc.RpcError as error:
            return {"code": error.code().value[0], "message": error.details()}

    def post(self, method: str, request: Message) -> Message:
        _, kind, path = METHODS[method]
        # Clients write both: enums by name and integers as strings, or both as numbers.
        body = as_dict(getattr(rpc_pb2, kind)(**request)) if len(repr(request)) % 2 else request
        try:
            with closing(http.client.HTTPConnection(self.address, timeout=CALL_TIMEOUT)) as connection:
                connection.request("POST", "/v3/" + path, json.dumps(body, default=lambda data: base64.b64encode(data).decode()))
                response = connection.getresponse()
                answer: Message = json.loads(response.read())
        except (OSError, http.client.HTTPException) as error:
            raise self.unavailable(error) from error
        # A stream wraps its error. Of other errors, etcd's own builds repeat the message there, and Debian's do not.
        if isinstance(answer.get("error"), dict):
            answer["code"] = answer["error"].get("grpc_code") or answer["error"].get("code")
        elif answer.get("error") == answer.get("message", ""):
            del answer["error"]
        return answer | {"status": response.status}


class Store:
    def __init__(self, addresses: str, has_faults: bool) -> None:
        self.nodes = [Node(address) for address in addresses.split(",")]
        self.has_faults = has_faults
        self.failures = 0
        self.random = random.Random(0)

    def node(self) -> Node:
        """Any node, but rather not one that has just failed."""
        return self.random.choice([node for node in self.nodes if time.monotonic() - node.failed_at > 1] or self.nodes)

    def tolerate(self, error: Unavailable, since: float) -> None:
        if not self.has_faults or time.monotonic() - since > RECOVERY_TIMEOUT:
            raise error
        self.failures += 1
        time.sleep(0.05)

    def repeat(self, method: str, request: Message) -> Message:
        """Sends a request that may happen twice, until it has an answer."""
        began = time.monotonic()
        while True:
            try:
                return self.node().call(method, request)
            except Unavailable as error:
                self.tolerate(error, began)


class WatchStream:
    """Watchers on one stream. When the stream breaks, each resumes on another node after its last event, as etcd's client does."""

    def __init__(self, store: Store, requests: list[Message]) -> None:
        self.store = store
        self.requests = requests
        self.events: list[list[Message]] = [[] for _ in requests]
        # The lowest revision that each watcher may still get. It is 0 until a watcher without a start revision is created.
        self.next: list[int] = [request.get("start_revision", 0) for request in requests]
        self.connect()

    def connect(self) -> None:
        began = time.monotonic()
        while True:
            self.node = self.store.node()
            self.outbox: queue.Queue[Any] = queue.Queue()
            self.inbox: queue.Queue[Any] = queue.Queue()
            self.stream = self.node.stubs["Watch"].Watch(iter(self.outbox.get, None))
            threading.Thread(target=self.read, args=(self.stream, self.inbox), daemon=True).start()
            # The answer to each creation, the index of each watch id, and the events of unfinished fragments.
            self.created: list[Message] = []
            self.indexes: dict[int, int] = {}
            self.fragments: dict[int, list[Any]] = {}
            self.canceled: list[Message] = []
            self.progress = 0
            for request, start in zip(self.requests, self.next, strict=True):
                self.send(create_request=request | {"start_revision": start})
            try:
                while len(self.created) < len(self.requests):
                    assert self.receive(CALL_TIMEOUT), f"{self.node.address} does not create the watches {self.requests}"
                return
            except Unavailable as error:
                self.close()
                self.store.tolerate(error, began)

    @staticmethod
    def read(stream: Any, inbox: queue.Queue[Any]) -> None:
        try:
            for response in stream:
                inbox.put(response)
        except grpc.RpcError as error:
            inbox.put(error)

    def send(self, **request: Any) -> None:
        self.outbox.put(rpc_pb2.WatchRequest(**request))

    def close(self) -> None:
        self.outbox.put(None)
        self.stream.cancel()

    def receive(self, timeout: float) -> bool:
        try:
            response = self.inbox.get(timeout=timeout)
        except queue.Empty:
            return False
        if isinstance(response, grpc.RpcError):
            assert response.code().value[0] in UNKNOWN_OUTCOME, response
            raise self.node.unavailable(response.details())
        if response.created:
            index = len(self.created)
            self.created.append(as_dict(response) | {"header": None})
            if not response.canceled:
                self.indexes[response.watch_id] = index
            self.next[index] = self.next[index] or response.header.revision + 1
        elif response.canceled:
            self.canceled.append(as_dict(response) | {"header": None})
        elif response.events:
            self.take_events(response)
        else:
            is_for_all = response.watch_id == -1
            for index in self.indexes.values() if is_for_all else [self.indexes[response.watch_id]]:
                self.next[index] = max(self.next[index], response.header.revision + 1)
            if is_for_all:
                self.progress = response.header.revision
        return True

    def take_events(self, response: Any) -> None:
        index = self.indexes[response.watch_id]
        request = self.requests[index]
        if request.get("fragment"):
            assert len(response.events) == 1 or response.ByteSize() <= FRAGMENT_BYTES, f"{request} gets too large a message"
        else:
            assert not response.fragment, f"{request} gets a fragment"
        self.fragments.setdefault(index, []).extend(response.events)
        if response.fragment:
            return
        events = self.fragments.pop(index)
        first = events[0].kv.mod_revision
        assert first >= self.next[index], f"{request} gets revision {first} after the events or the progress of {self.next[index] - 1}"
        self.next[index] = events[-1].kv.mod_revision + 1
        self.events[index] += map(as_dict, events)

    def until(self, is_done: Any, **request: Any) -> None:
        """Receives until `is_done()`. The request is repeated, since etcd ignores one for progress while a watcher lags."""
        began = time.monotonic()
        while not is_done():
            assert time.monotonic() - began < RECOVERY_TIMEOUT, f"{self.node.address} does not answer {request} of {self.requests}"
            try:
                if request:
                    self.send(**request)
                while not is_done() and self.receive(0.05):
                    pass
            except Unavailable as error:
                self.close()
                self.store.tolerate(error, began)
                self.connect()

    def events_up_to(self, revision: int) -> list[list[Message]]:
        """The new events of each watcher, once a progress notification says that none up to this revision is missing."""
        self.until(lambda: self.progress >= revision or self.canceled, progress_request={})
        assert not self.canceled, f"{self.requests} are canceled: {self.canceled}"
        assert self.progress == revision, f"the progress is {self.progress} at revision {revision}"
        events, self.events = self.events, [[] for _ in self.requests]
        return events
