#!/usr/bin/env python3
"""make.py BINARY clean|killed [KEYS]: makes a fixture in the current folder with a build of commit abd7be7.

NAME.tar.gz has the data folders of four nodes; the first three are members of Prophet. NAME.json lists for each key
the values that it may have: one, unless a write to it got no answer. Null is a missing key.

`clean` stops a settled cluster. `killed` kills the third node, and goes on with a drain, writes, splits and new
replicas. It kills the others under that load, while one of them installs a snapshot.
"""

import itertools
import json
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

BINARY, NAME = str(Path(sys.argv[1]).resolve()), sys.argv[2]
KEYS = int(sys.argv[3]) if len(sys.argv) > 3 else 120
# The addresses are in the data. No other test has them.
HOSTS = [f"127.46.{['clean', 'killed'].index(NAME) + 1}.{node}" for node in range(1, 5)]
WRITERS = 4
TRIES = 300

values: dict[str, list[str | None]] = {}
is_over = threading.Event()


def start(folder: Path, host: str) -> subprocess.Popen[bytes]:
    config = f"""addr-raft = "{host}:20001"
addr-client = "{host}:20002"
dir-data = "{host}/data"
capacity = "1GB"
snapshot.snap-chunk-size = 64
replication.store-heartbeat-duration = "1s"
[prophet]
name = "{host}"
rpc-addr = "{host}:10001"
"""
    if host == HOSTS[3]:
        config += f"external-etcd = {json.dumps([f'http://{member}:2379' for member in HOSTS[:3]])}\n"
    else:
        config += f"""prophet-node = true
[prophet.embed-etcd]
join = "{"" if host == HOSTS[0] else f"http://{HOSTS[0]}:2380"}"
client-urls = "http://{host}:2379"
peer-urls = "http://{host}:2380"
"""
    (folder / f"{host}.toml").write_text(config)
    command = [BINARY, f"--addr={host}:8080", f"--cfg={host}.toml", f"--shard-capacity={KEYS * 8}"]
    return subprocess.Popen(command, cwd=folder, stderr=subprocess.DEVNULL)


def ask(path: str, body: object = None) -> bytes:
    data = None if body is None else json.dumps(body).encode()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{HOSTS[0]}:8080{path}", data, timeout=20) as answer:
        return bytes(answer.read())


def ctl(*words: object, check: bool = True) -> None:
    command = [BINARY, "ctl", f"--node={HOSTS[0]}:8080", *map(str, words)]
    subprocess.run(command, check=check, capture_output=True)


def write(key: str, value: str | None) -> None:
    """A key with a write of unknown outcome is left alone, since that write may still be applied."""
    if len(values.setdefault(key, [None])) > 1:
        return
    values[key].append(value)
    try:
        ask("/delete", {"key": key}) if value is None else ask("/set", {"key": key, "value": value})
        values[key] = [value]
    except OSError:
        time.sleep(0.2)


def load(writer: int) -> None:
    rng = random.Random(writer)
    for count in itertools.takewhile(lambda _: not is_over.wait(0.02), itertools.count()):
        key = f"key/{rng.randrange(writer, 2 * KEYS, WRITERS):05}"
        write(key, None if rng.random() < 0.2 else f"later value {count} é")


def is_installing(folder: Path, host: str) -> bool:
    """`inspect` of this build writes to the folder, so it gets a copy."""
    shutil.copytree(folder / host / "data", folder / "copy", dirs_exist_ok=True)
    found = subprocess.run([BINARY, "inspect", folder / "copy"], capture_output=True, check=False)
    return b"being replaced" in found.stdout


def kill_under_load(folder: Path, nodes: dict[str, subprocess.Popen[bytes]]) -> None:
    stores = {store["raft-address"].split(":")[0]: store["store-id"] for store in json.loads(ask("/stores"))["stores"]}
    nodes.pop(HOSTS[2]).kill()
    time.sleep(5)
    ctl("drain", stores[HOSTS[3]], "--wait=1", check=False)
    ctl("undrain", stores[HOSTS[3]])
    for writer in range(WRITERS):
        threading.Thread(target=load, args=[writer], daemon=True).start()
    time.sleep(KEYS / 20)
    for _ in range(TRIES):
        shard = random.choice(json.loads(ask("/shards"))["shards"])
        for store in {stores[host] for host in nodes} - {replica["store-id"] for replica in shard["replicas"]}:
            ctl("add-replica", shard["shard-id"], store, "--wait=0", check=False)
        time.sleep(random.random() / 2)
        for node in nodes.values():
            node.send_signal(signal.SIGSTOP)
        if any(is_installing(folder, host) for host in nodes):
            return
        for node in nodes.values():
            node.send_signal(signal.SIGCONT)
    sys.exit("no node was caught installing a snapshot")


def main(folder: Path) -> None:
    nodes = {host: start(folder, host) for host in HOSTS}
    try:
        time.sleep(10)
        ctl("settled", "--stores=4", "--calm=2", "--even=100")
        for number in range(KEYS):
            write(f"key/{2 * number:05}", f"value {number} 值")
        write("empty", "")
        write("key/00000", None)
        ctl("settled", "--stores=4", "--calm=3", "--even=50")
        if NAME == "killed":
            kill_under_load(folder, nodes)
    finally:
        is_over.set()
        for node in nodes.values():
            node.kill() if NAME == "killed" else node.terminate()
        for node in nodes.values():
            node.wait()
    time.sleep(1)
    Path(f"{NAME}.json").write_text(json.dumps(values, sort_keys=True, ensure_ascii=False) + "\n", encoding="utf-8")
    pack = ["tar", "--owner=0", "--group=0", "--sort=name", "-I", "gzip -9n", "-cf", f"{NAME}.tar.gz"]
    subprocess.run([*pack, "-C", folder, *HOSTS], check=True)


with tempfile.TemporaryDirectory() as scratch:
    main(Path(scratch))
