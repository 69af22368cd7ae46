"""A client of MatrixKV's HTTP API that needs only the standard library. Copy this file beside your program.

    db = Client(["node0:8080", "node1:8080", "node2:8080"])
    db.put("city", "Lisbon")
    db.txn(when=[missing("order/7")], then=[put("order/7", "paid"), add("sold", 1)])

A request goes on to the next node until one answers. Writes are sent in a client session, so a retry is never applied
twice. A call that gives up raises `Refused` or `Unknown`. Threads may share a client.

Keys and values are text. Bytes that are not UTF-8 appear as in Python's file names, by "surrogateescape".
"""

from __future__ import annotations

import base64
import copy
import http.client
import json
import os
import random
import re
import ssl
import threading
import time
import uuid
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlencode

Json = dict[str, Any]

_BACKOFF_MIN, _BACKOFF_MAX = 0.02, 1.0
# A node sends an event at least every five seconds, so this silence means that it is lost.
_WATCH_TIMEOUT = 8.0
_BROKEN = (OSError, http.client.HTTPException)


class Refused(Exception):
    """The request did not happen, and never will."""


class Unknown(Exception):
    """The write may have happened, or may still happen. A read cannot prove that it will not."""


def exists(key: str) -> Json:
    """The condition that the key is there."""
    return {**_field("key", key), "exists": True}


def missing(key: str) -> Json:
    """The condition that the key is not there."""
    return {**_field("key", key), "exists": False}


def has_value(key: str, value: str) -> Json:
    """The condition that the key has this value."""
    return {**_field("key", key), **_field("value", value)}


def has_version(key: str, version: int) -> Json:
    """The condition that no client has written to the key since this version was read."""
    return {**_field("key", key), "version": str(version)}


def get(key: str) -> Json:
    """The step that reads a key."""
    return {"op": "get", **_field("key", key)}


def put(key: str, value: str, ttl: float | None = None) -> Json:
    """The step that writes a key, which expires after `ttl` seconds."""
    lifetime = "none" if ttl is None else f"{round(ttl * 1000)}ms"
    return {"op": "set", **_field("key", key), **_field("value", value), "ttl": lifetime}


def delete(key: str) -> Json:
    """The step that removes a key."""
    return {"op": "delete", **_field("key", key)}


def add(key: str, by: int) -> Json:
    """The step that adds to a decimal value. A missing key counts as zero."""
    return {"op": "add", **_field("key", key), "by": by}


@dataclass(frozen=True)
class Entry:
    """The value of a key, with its version for `has_version`."""

    value: str
    version: int


@dataclass(frozen=True)
class Outcome:
    """The answer to a transaction."""

    succeeded: bool
    """Whether all conditions held, so that the steps of `then` were done."""
    results: list[Json] | None
    """The result of each step, as in docs/transactions.md. After a retry, large results may be missing."""


@dataclass(frozen=True)
class Event:
    """An event of a watch. docs/watches.md has the kinds. Those about a range have its start in `key`."""

    kind: str
    key: str
    value: str
    end: str

    def apply(self, rows: dict[str, str]) -> None:
        """Keeps `rows` a copy of the watched keys. After "read-again" it lacks keys until they are listed again."""
        if self.kind == "put":
            rows[self.key] = self.value
        elif self.kind in ("delete", "expire"):
            rows.pop(self.key, None)
        elif self.kind in ("delete-range", "read-again"):
            start, end = _bytes(self.key), _bytes(self.end)
            for key in list(rows):
                if start <= _bytes(key) and (not end or _bytes(key) < end):
                    del rows[key]


class _Session:
    """The connection and the client session of one thread. A session may have only one open write."""

    def __init__(self, node: int) -> None:
        self.pid = os.getpid()
        self.name = uuid.uuid4().hex
        self.number = 0
        # How far the cluster has demanded numbers ahead of this machine's clock.
        self.lead = 0
        self.node = node
        self.connection: http.client.HTTPConnection | None = None

    def next_number(self, least: int = 0) -> None:
        now = time.time_ns() // 1000
        self.lead = max(self.lead, least - now)
        self.number = max(self.number + 1, now + self.lead)

    def fail_over(self) -> None:
        if self.connection:
            self.connection.close()
        self.connection = None
        self.node += 1


class Client:
    """`nodes` are `host:port`, by default those in MATRIXKV_NODES. A call waits `timeout` seconds for one node, and
    begins no retry after `retry_for` seconds. A secure cluster needs `tls`, and the `token` of a user."""

    def __init__(
        self,
        nodes: Sequence[str] | None = None,
        *,
        timeout: float = 3,
        retry_for: float = 60,
        tls: ssl.SSLContext | None = None,
        token: str | None = None,
    ) -> None:
        if nodes is None:
            nodes = os.environ.get("MATRIXKV_NODES", "127.0.0.1:8080").split(",")
        if isinstance(nodes, str) or not nodes or not all(re.fullmatch(r"[^/\s]+:\d+", node.strip()) for node in nodes):
            raise ValueError(f'the nodes must be a list such as ["node0:8080", "node1:8080"], not {nodes!r}')
        self._nodes = [node.strip() for node in nodes]
        self._timeout, self._retry_for, self._tls = timeout, retry_for, tls
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        self._threads = threading.local()

    def get(self, key: str) -> Entry | None:
        """Reads a key, linearizably."""
        [result] = self._ask("/txn", {"then": [get(key)]})["results"]
        return Entry(_text(result, "value"), int(result["version"])) if result["found"] else None

    def put(self, key: str, value: str, ttl: float | None = None) -> None:
        """Writes a key, which expires after `ttl` seconds."""
        self.txn(then=[put(key, value, ttl)])

    def delete(self, key: str) -> None:
        """Removes a key."""
        self.txn(then=[delete(key)])

    def txn(self, *, when: Iterable[Json] = (), then: Iterable[Json] = (), otherwise: Iterable[Json] = ()) -> Outcome:
        """Atomically does the steps of `then` if all conditions of `when` hold, and else those of `otherwise`."""
        body = {"if": list(when), "then": list(then), "else": list(otherwise)}
        answer = self._ask("/txn", body, any(step["op"] != "get" for step in body["then"] + body["else"]))
        return Outcome(answer["branch"] == "then", answer["results"])

    def scan(self, prefix: str = "") -> Iterator[tuple[str, str]]:
        """The keys with this prefix and their values, in order. Each page is read at another moment."""
        start: Json = {}
        while True:
            page = self._ask("/scan?" + _query({**_field("prefix", prefix), **start}))
            for row in page["rows"]:
                yield _text(row, "key"), _text(row, "value")
            if not _text(page, "next"):
                return
            start = _field("start", _text(page, "next"))

    def watch(self, prefix: str = "") -> Generator[Event, None, None]:
        """A "put" for each key with this prefix, "listed", and then each change. A "position" comes at least every five
        seconds. The watch resumes on another node and misses nothing, but over more than 16 shards it may repeat events."""
        return self._watch(_field("prefix", prefix))

    @contextmanager
    def lock(self, key: str, ttl: float = 10) -> Iterator[Lock]:
        """Waits for the lock in `key`, renews it in a thread, and releases it. `matrixkv ctl lock` takes the same lock."""
        # A node that hangs must leave the time to renew the lock through another one.
        quick = copy.copy(self)
        quick._timeout = min(self._timeout, max(1, ttl / 5))
        lock = Lock(quick, key, ttl)
        with closing(self._watch(_field("key", key))) as events:
            while not lock._take():
                # The first events come after the watch has begun, so no release is missed.
                next(event for event in events if event.kind != "put")
                lock = Lock(quick, key, ttl)
        threading.Thread(target=lock._keep, daemon=True).start()
        try:
            yield lock
        finally:
            lock._release()

    def _session(self) -> _Session:
        session: _Session | None = getattr(self._threads, "session", None)
        # A forked process must share neither with its parent.
        if session is None or session.pid != os.getpid():
            session = self._threads.session = _Session(random.randrange(len(self._nodes)))
        return session

    def _connect(self, node: int, timeout: float) -> http.client.HTTPConnection:
        address = self._nodes[node % len(self._nodes)]
        connection = (
            http.client.HTTPSConnection(address, timeout=timeout, context=self._tls)
            if self._tls
            else http.client.HTTPConnection(address, timeout=timeout)
        )
        connection.connect()
        if self._headers and not self._tls:
            _expect_plain_http(connection)
        return connection

    def _attempts(self) -> Iterator[None]:
        """Yields for each attempt, with a backoff between them, until the time for retries is over."""
        deadline, backoff = time.monotonic() + self._retry_for, _BACKOFF_MIN
        yield
        while time.monotonic() < deadline:
            time.sleep(random.uniform(backoff / 2, backoff))
            backoff = min(2 * backoff, _BACKOFF_MAX)
            yield

    def _ask(self, path: str, request: Json | None = None, is_write: bool = False) -> Json:
        session, headers = self._session(), dict(self._headers)
        method, body = ("GET", None) if request is None else ("POST", json.dumps(request).encode())
        session.next_number()
        # Once this is set, no refusal of a later attempt says anything about the earlier one.
        may_have_happened = False
        why = ""
        for _ in self._attempts():
            if is_write:
                headers["Client-Session"] = f"{session.name} {session.number}"
            # An exception such as KeyboardInterrupt must not leave a connection whose next answer is an old one.
            connection, session.connection = session.connection, None
            try:
                if connection is None or connection.sock is None:
                    connection = self._connect(session.node, self._timeout)
                connection.sock.settimeout(self._timeout)
                status, answer = _exchange(connection, method, path, body, headers)
            except _BROKEN as error:
                # Only a failure to connect proves that nothing was sent.
                status, answer = 503, {"error": repr(error)}
            session.connection = connection
            if status == 200:
                return answer
            why = answer["error"]
            may_have_happened |= is_write and status in (502, 504)
            if status == 409 and not may_have_happened:
                session.next_number(int(answer["next-number"]))
            elif _is_transient(status, answer):
                session.fail_over()
            else:
                break
        raise Unknown(why) if may_have_happened else Refused(why)

    def _watch(self, keys: Json) -> Generator[Event, None, None]:
        path, headers = "/watch?" + _query({**keys, "list": "true"}), dict(self._headers)
        node = self._session().node
        while True:
            node, connection, stream = self._open_stream(node, path, headers)
            with closing(connection), closing(stream), suppress(*_BROKEN):
                for lines in _server_sent_events(stream):
                    kind, data = lines["event"], json.loads(lines.get("data") or "{}")
                    if "id" in lines:
                        headers["Last-Event-ID"] = lines["id"]
                    if kind == "error":
                        # If the user has lost the permission, the next node refuses the watch.
                        break
                    yield Event(kind, _text(data, "key") or _text(data, "start"), _text(data, "value"), _text(data, "end"))
            node += 1
            time.sleep(_BACKOFF_MIN)

    def _open_stream(
        self, first: int, path: str, headers: dict[str, str]
    ) -> tuple[int, http.client.HTTPConnection, http.client.HTTPResponse]:
        why = ""
        for node, _ in enumerate(self._attempts(), first):
            try:
                connection = self._connect(node, _WATCH_TIMEOUT)
                connection.request("GET", path, headers=headers)
                stream = connection.getresponse()
                if stream.status == 200:
                    return node, connection, stream
                with closing(connection):
                    status, answer = stream.status, _error(stream.status, stream.read())
            except _BROKEN as error:
                status, answer = 503, {"error": repr(error)}
            why = answer["error"]
            if not _is_transient(status, answer):
                break
        raise Refused(why)


class Lock:
    """A lock that this program holds. A program that was paused may act on a lock that it has lost. So put `held` among
    the conditions of each write, and send `token` to other systems, which refuse a token below one that they have seen."""

    def __init__(self, client: Client, key: str, ttl: float) -> None:
        self._client, self._key, self._ttl = client, key, ttl
        self._holder = uuid.uuid4().hex
        # When the last successful request was first sent. The cluster counts the TTL from a later moment.
        self._renewed = time.monotonic()
        self._is_over = threading.Event()
        self.held = has_value(key, self._holder)
        """The condition that the lock is still held. It depends on no clock."""
        self.token = 0
        """The fencing token, which is above that of each earlier holder."""

    def is_held(self) -> bool:
        """Whether the lock is still held, as far as this program knows. It gives up a tenth of the TTL early."""
        if time.monotonic() > self._renewed + 0.9 * self._ttl:
            self._is_over.set()
        return not self._is_over.is_set()

    def _take(self) -> bool:
        key, take = self._key, put(self._key, self._holder, self._ttl)
        taken = self._client.txn(when=[missing(key)], then=[take], otherwise=[get(key)])
        if not taken.succeeded:
            if taken.results and not taken.results[0].get("ttl"):
                raise Refused(f"{key!r} has a value without a TTL, so it is no lock")
            return False
        if taken.results:
            self.token = int(taken.results[0]["version"])
        else:
            # No renewal has changed the version yet.
            entry = self._client.get(key)
            if entry is None or entry.value != self._holder:
                return False
            self.token = entry.version
        # After an outage the grant may arrive so late that little of its TTL is known to be left.
        while self._until_renewal() < 0:
            if not self._renew():
                return False
            if time.monotonic() < self._renewed + 0.9 * self._ttl:
                break
        return True

    def _until_renewal(self) -> float:
        return self._renewed + self._ttl / 3 - time.monotonic()

    def _renew(self) -> bool:
        sent = time.monotonic()
        if not self._client.txn(when=[self.held], then=[put(self._key, self._holder, self._ttl)]).succeeded:
            return False
        self._renewed = sent
        return True

    def _keep(self) -> None:
        with suppress(Refused, Unknown):
            while not self._is_over.wait(self._until_renewal()) and self.is_held() and self._renew():
                pass
        self._is_over.set()

    def _release(self) -> None:
        self._is_over.set()
        # The TTL releases a lock whose deletion fails.
        with suppress(Refused, Unknown):
            self._client.txn(when=[self.held], then=[delete(self._key)])


def _expect_plain_http(connection: http.client.HTTPConnection) -> None:
    """Sends a request without the token, so that a forgotten `tls` does not reveal the token to the network."""
    try:
        connection.request("GET", "/version")
        connection.getresponse().read()
        # Some TLS servers explain the mistake in plain HTTP, and close. http.client would silently connect again.
        if connection.sock is None:
            raise ConnectionError("it has closed the connection")
    except _BROKEN as error:
        connection.close()
        address = f"{connection.host}:{connection.port}"
        raise ConnectionError(f"{address} serves no plain HTTP; pass `tls` if it speaks TLS: {error!r}") from error


def _exchange(
    connection: http.client.HTTPConnection, method: str, path: str, body: bytes | None, headers: dict[str, str]
) -> tuple[int, Json]:
    """The status and the body of the answer. A broken connection counts as 504, since the request may have arrived."""
    try:
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        content = answer.read()
        return answer.status, json.loads(content) if answer.status == 200 else _error(answer.status, content)
    except (*_BROKEN, json.JSONDecodeError) as error:
        return 504, {"error": repr(error)}


def _error(status: int, content: bytes) -> Json:
    """The body of an error. That of a proxy is no JSON."""
    with suppress(ValueError, TypeError):
        return {"error": f"status {status}", **json.loads(content)}
    return {"error": f"status {status}"}


def _is_transient(status: int, answer: Json) -> bool:
    return status in (408, 502, 503, 504) and answer.get("code") != "value-lost"


def _server_sent_events(stream: http.client.HTTPResponse) -> Iterator[dict[str, str]]:
    """The lines of each complete event, by their names."""
    lines: dict[str, str] = {}
    while (line := stream.readline()).endswith(b"\n"):
        if line != b"\n":
            name, _, value = line[:-1].decode().partition(":")
            lines[name] = value.removeprefix(" ")
            continue
        if "event" in lines:
            yield lines
        lines = {}


def _bytes(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def _field(name: str, text: str) -> Json:
    """A key or a value as a field of a request."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return {f"{name}-base64": base64.b64encode(_bytes(text)).decode()}
    return {name: text}


def _text(fields: Json, name: str) -> str:
    """The key or the value in a field of an answer; empty if there is none."""
    if fields.get(f"{name}-base64"):
        return base64.b64decode(fields[f"{name}-base64"]).decode(errors="surrogateescape")
    return str(fields.get(name) or "")


def _query(fields: Json) -> str:
    """An empty prefix is left out, which means all keys."""
    return urlencode({name: value for name, value in fields.items() if value}, quote_via=quote)
