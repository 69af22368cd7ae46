"""Three nodes of MatrixKV or etcd on loopback for slow_nodes.py. The last one leads, and its links can be delayed."""

import asyncio
import base64
import contextlib
import json
import os
import random
import re
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FAULTY = 2
HOST = "127.0.0.1"
# A node has so many ports. The first is for HTTP, and the relay of a port is half of them further.
PORTS = 20
# A client gives a request up after so many seconds.
PATIENCE = 10
# The first letters of the keys that are written. Each has a shard in MatrixKV, and so have the listed keys.
LETTERS = "abcdefgh"

# A method, a path and a body.
Request = tuple[str, str, bytes]


class Connection:
    """HTTP/1.1, opened again after each failure."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.stream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    def close(self) -> None:
        if self.stream:
            self.stream[1].close()
        self.stream = None

    async def ask(self, request: Request) -> tuple[int, bytes]:
        """The status is 0 without an answer."""
        try:
            return await asyncio.wait_for(self.exchange(*request), PATIENCE)
        except (OSError, EOFError, TimeoutError):
            self.close()
            return 0, b""

    async def exchange(self, method: str, path: str, body: bytes) -> tuple[int, bytes]:
        reader, writer = self.stream = self.stream or await asyncio.open_connection(HOST, self.port, limit=1 << 22)
        writer.write(f"{method} {path} HTTP/1.1\r\nhost: {HOST}\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body)
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        if length := re.search(rb"content-length: (\d+)", head):
            return int(head[9:12]), await reader.readexactly(int(length[1]))
        chunks = []
        while size := int(await reader.readuntil(b"\r\n"), 16):
            chunks.append((await reader.readexactly(size + 2))[:-2])
        while await reader.readuntil(b"\r\n") != b"\r\n":
            pass
        return int(head[9:12]), b"".join(chunks)


class Cluster(ABC):
    # The ports at which nodes call each other, and the metric that counts elections.
    peer_ports: tuple[int, ...]
    election_metric: str

    def __init__(self, binary: str, folder: Path, has_relays: bool) -> None:
        self.binary, self.folder, self.has_relays = binary, folder, has_relays
        self.base = random.randrange(20_000, 30_000, 100)
        self.nodes: list[subprocess.Popen[bytes]] = []
        self.relays: list[asyncio.Server] = []
        # Seconds by which the relays delay the bytes from and to the faulty node.
        self.one_way = 0.0

    @abstractmethod
    def command(self, node: int) -> list[str]: ...

    @abstractmethod
    async def write_to_faulty(self) -> Request:
        """A write that the faulty node leads; a LookupError while there is none."""

    @abstractmethod
    def put(self, key: str, value: str) -> Request: ...

    @abstractmethod
    def scan(self) -> Request:
        """Lists the keys of `fill`."""

    def write(self, number: int) -> Request:
        return self.put(f"{LETTERS[number % len(LETTERS)]}/{number % 1000}", "v" * 100)

    def bound(self, node: int, port: int) -> str:
        return f"{HOST}:{self.base + PORTS * node + port}"

    def advertised(self, node: int, port: int) -> str:
        return self.bound(node, port + PORTS // 2 * self.has_relays)

    @contextlib.contextmanager
    def connect(self, node: int) -> Iterator[Connection]:
        with contextlib.closing(Connection(self.base + PORTS * node)) as connection:
            yield connection

    async def view(self, node: int, path: str, body: object = None) -> Any:
        with self.connect(node) as connection:
            request = ("GET", path, b"") if body is None else ("POST", path, json.dumps(body).encode())
            status, answer = await connection.ask(request)
        if status != 200:
            raise LookupError(f"{path}: {status}")
        return answer.decode() if path == "/metrics" else json.loads(answer)

    async def elections(self) -> int:
        texts = [await self.view(node, "/metrics") for node in range(3)]
        return sum(int(count) for text in texts for count in re.findall(rf"\n{self.election_metric} (\d+)", text))

    async def fill(self, keys: int) -> None:
        async def part(first: int) -> None:
            with self.connect(0) as connection:
                for number in range(first, keys, 32):
                    if (await connection.ask(self.put(f"y/{number:08}", "x" * 80)))[0] != 200:
                        raise RuntimeError("a key cannot be written")

        await asyncio.gather(*map(part, range(32)))

    async def start(self) -> None:
        for node in range(3):
            for port in self.peer_ports if self.has_relays else ():
                await self.relay(node, self.base + PORTS * node + port)
            with (self.folder / f"node{node}.log").open("wb") as log:
                self.nodes.append(subprocess.Popen(self.command(node), stdout=log, stderr=log))  # noqa: ASYNC220
        for _ in range(120):
            await asyncio.sleep(0.5)
            with contextlib.suppress(LookupError):
                await self.write_to_faulty()
                return
        raise RuntimeError("the cluster does not start")

    def stop(self) -> None:
        for relay in self.relays:
            relay.close()
        for node in self.nodes:
            node.kill()
            node.wait()

    def is_from_faulty(self, port: int) -> bool:
        """Whether the faulty node has the socket with this local port."""
        if len(self.nodes) <= FAULTY:
            return False
        rows = (row.split() for row in Path("/proc/net/tcp").read_text().splitlines())
        sockets = {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}
        for descriptor in Path(f"/proc/{self.nodes[FAULTY].pid}/fd").iterdir():
            with contextlib.suppress(OSError):
                if os.readlink(descriptor) in sockets:
                    return True
        return False

    async def relay(self, node: int, port: int) -> None:
        async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_slow: bool) -> None:
            queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

            async def take() -> None:
                with contextlib.suppress(OSError):
                    while data := await reader.read(1 << 16):
                        queue.put_nowait((time.monotonic() + self.one_way * is_slow, data))
                queue.put_nowait((0, b""))

            taking = asyncio.ensure_future(take())
            with contextlib.closing(writer):
                while (part := await queue.get())[1] and not writer.is_closing():
                    await asyncio.sleep(part[0] - time.monotonic())
                    writer.write(part[1])
            taking.cancel()

        async def link(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            is_slow = node == FAULTY or self.is_from_faulty(writer.get_extra_info("peername")[1])
            with contextlib.suppress(OSError, asyncio.CancelledError), contextlib.closing(writer):
                back, onward = await asyncio.open_connection(HOST, port)
                await asyncio.gather(carry(reader, onward, is_slow), carry(back, writer, is_slow))

        self.relays.append(await asyncio.start_server(link, HOST, port + PORTS // 2))


class MatrixKV(Cluster):
    peer_ports = (1, 2, 3, 5)
    election_metric = "matrixkv_elections_won_total"

    def command(self, node: int) -> list[str]:
        keys: dict[str, object] = {
            "dir-data": str(self.folder / f"node{node}"),
            "addr-raft": self.bound(node, 1),
            "addr-advertise-raft": self.advertised(node, 1),
            "addr-client": self.bound(node, 2),
            "addr-advertise-client": self.advertised(node, 2),
            "prophet.name": f"node{node}",
            "prophet.prophet-node": True,
            "prophet.rpc-addr": self.bound(node, 3),
            "prophet.rpc-advertise-addr": self.advertised(node, 3),
            "prophet.replication.initial-split-keys": [*LETTERS[1:], "y"],
            "prophet.embed-etcd.client-urls": f"http://{self.bound(node, 4)}",
            "prophet.embed-etcd.peer-urls": f"http://{self.bound(node, 5)}",
            "prophet.embed-etcd.advertise-peer-urls": f"http://{self.advertised(node, 5)}",
        }
        if node > 0:
            keys["prophet.embed-etcd.join"] = f"http://{self.advertised(0, 5)}"
        file = self.folder / f"node{node}.toml"
        file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in keys.items()))
        return [self.binary, f"--addr={self.bound(node, 0)}", f"--cfg={file}"]

    async def write_to_faulty(self) -> Request:
        own, status = await self.view(FAULTY, "/shards"), await self.view(FAULTY, "/status")
        leaders = [(shard, one) for shard in own["shards"] for one in shard["replicas"] if one["role"] == "L"]
        led = [shard for shard, one in leaders if one["store-id"] == own["store-id"]]
        if not status["healthy"] or len(led) != 3:
            raise LookupError("the leaders are not balanced")
        return self.put(led[0]["range"]["start"] + "0", "v")

    def put(self, key: str, value: str) -> Request:
        return "PUT", f"/kv/{key}", value.encode()

    def scan(self) -> Request:
        return "GET", "/scan?start=y&end=z&limit=10000", b""


class Etcd(Cluster):
    peer_ports = (1,)
    election_metric = "etcd_server_leader_changes_seen_total"

    def command(self, node: int) -> list[str]:
        options = {
            "name": f"node{node}",
            "data-dir": self.folder / f"node{node}",
            "initial-cluster": ",".join(f"node{other}=http://{self.advertised(other, 1)}" for other in range(3)),
            "listen-peer-urls": f"http://{self.bound(node, 1)}",
            "initial-advertise-peer-urls": f"http://{self.advertised(node, 1)}",
            "listen-client-urls": f"http://{self.bound(node, 0)}",
            "advertise-client-urls": f"http://{self.bound(node, 0)}",
        }
        return [self.binary, *(f"--{name}={value}" for name, value in options.items())]

    async def write_to_faulty(self) -> Request:
        status = await self.view(FAULTY, "/v3/maintenance/status", {})
        if status["leader"] != status["header"]["member_id"]:
            # Only the leader obeys.
            for node in range(FAULTY):
                with contextlib.suppress(LookupError):
                    order = {"targetID": status["header"]["member_id"]}
                    await self.view(node, "/v3/maintenance/transfer-leadership", order)
            raise LookupError("another node leads")
        return self.write(0)

    @staticmethod
    def post(path: str, **fields: str) -> Request:
        encoded = {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()}
        return "POST", path, json.dumps(encoded).encode()

    def put(self, key: str, value: str) -> Request:
        return self.post("/v3/kv/put", key=key, value=value)

    def scan(self) -> Request:
        return self.post("/v3/kv/range", key="y", range_end="z")
