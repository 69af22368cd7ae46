"""Kubernetes starts, drains, updates and scales a cluster while clients write. kubernetes.sh runs this file.

No acknowledged write is lost, and no shard loses its majority: whenever a pod has shut down, every shard must acknowledge a
write before the pod's successor may start. No pod is ready before its peers can resolve its name. In the end an
encrypted point of the backup has every acknowledged write.

usage: story.py UPDATE_SCRIPT MANIFESTS
"""

import http.client
import itertools
import json
import os
import random
import signal
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial

from kubelet import (
    NAMESPACE,
    PODS,
    WORK,
    Kubelet,
    Pod,
    RestorePod,
    api,
    fatal,
    log,
    spawn,
    violations,
)

# Each of these prefixes is a shard.
SHARDS = "abcde"
# Each shard begins with this many values of 100 kB.
LARGE_VALUES = 25
WRITE_PAUSE_SECONDS = 0.4
STEP_TIMEOUT_SECONDS = 300
MAJORITY_TIMEOUT_SECONDS = 60


def until(what: str, holds: Callable[[], object], timeout: float = STEP_TIMEOUT_SECONDS) -> None:
    deadline = time.monotonic() + timeout
    while not holds():
        assert not fatal, f"while waiting until {what}"
        assert time.monotonic() < deadline, f"not within {timeout} s: {what}"
        time.sleep(0.2)


class Command:
    """A program that runs beside the story."""

    def __init__(self, *words: str, variables: dict[str, str] | None = None) -> None:
        self.words = " ".join(words)
        descriptor, self.file = tempfile.mkstemp(dir=WORK)
        environment = os.environ | (variables or {})
        self.process = subprocess.Popen(words, stdout=descriptor, stderr=descriptor, env=environment, start_new_session=True)
        os.close(descriptor)

    def printed(self) -> str:
        return (WORK / self.file).read_text()

    def finish(self, status: int = 0) -> str:
        until(f"{self.words} exits", lambda: self.process.poll() is not None)
        assert self.process.returncode == status, f"{self.words} exits with {self.process.returncode}: {self.printed()}"
        return self.printed()

    def interrupt_when(self, what: str, holds: Callable[[], object]) -> None:
        until(what, lambda: holds() or self.process.poll() is not None)
        assert self.process.poll() is None, f"{self.words} has exited before {what}: {self.printed()}"
        os.killpg(self.process.pid, signal.SIGKILL)


def kubectl(*words: str) -> Command:
    return Command("kubectl", "-n", NAMESPACE, *words)


class Clients:
    """Writes a new key each time through the service, and remembers what was acknowledged."""

    def __init__(self, endpoints: Callable[[], list[str]]) -> None:
        self.endpoints = endpoints
        self.token = ""
        self.tls = ssl.create_default_context(cafile=WORK / "ca.crt")
        self.acknowledged: dict[str, bytes] = {}
        self.failed = 0
        # For each shard, when its latest acknowledged write was sent.
        self.written_at = dict.fromkeys(SHARDS, 0.0)
        self.numbers = itertools.count()
        self.done = threading.Event()

    def connect(self) -> http.client.HTTPConnection:
        addresses = self.endpoints()
        if not addresses:
            raise ConnectionRefusedError("the service has no endpoints")
        connection = http.client.HTTPConnection(f"matrixkv.{NAMESPACE}.svc")
        plain = socket.create_connection((random.choice(addresses), 8080), timeout=10)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.sock = self.tls.wrap_socket(plain, server_hostname=connection.host)
        connection.auto_open = 0
        return connection

    def request(self, connection: http.client.HTTPConnection, method: str, key: str, value: bytes | None = None) -> tuple[int, bytes]:
        connection.request(method, f"/kv/{key}", value, {"Authorization": f"Bearer {self.token}"})
        response = connection.getresponse()
        return response.status, response.read()

    def write(self, shard: str, size: int) -> bool:
        key = f"{shard}{next(self.numbers)}"
        value = random.randbytes(size)
        sent_at = time.monotonic()
        try:
            connection = self.connect()
            status, _ = self.request(connection, "PUT", key, value)
            connection.close()
        except (OSError, http.client.HTTPException):
            status = 503
        if status >= 300:
            self.failed += 1
            return False
        self.acknowledged[key] = value
        self.written_at[shard] = sent_at
        return True

    def keep_writing(self, shard: str) -> None:
        while not self.done.wait(WRITE_PAUSE_SECONDS):
            self.write(shard, 16)

    def await_all_shards(self, when: str) -> None:
        now = time.monotonic()
        until(f"every shard has a majority {when}", lambda: min(self.written_at.values()) > now, MAJORITY_TIMEOUT_SECONDS)

    def check(self, prefix: str = "") -> None:
        connection = self.connect()
        for key, value in self.acknowledged.items():
            status, found = self.request(connection, "GET", prefix + key)
            assert (status, found) == (200, value), f"the acknowledged key {prefix}{key} reads as {status} {found[:80]!r}"


class Story:
    def __init__(self) -> None:
        self.kubelet = Kubelet(self.after_shutdown)
        self.clients = Clients(lambda: self.kubelet.endpoints)
        # Empty while the token in the cluster's secret is valid.
        self.admin_token = ""

    def after_shutdown(self, pod: Pod) -> None:
        self.clients.await_all_shards(f"without {pod.name}")

    def pod(self, number: int) -> Pod:
        return self.kubelet.pods[f"matrixkv-{number}"]

    def ctl(self, *words: str) -> str:
        token = ["--token", self.admin_token] if self.admin_token else []
        return kubectl("exec", "matrixkv-0", "--", "matrixkv", "ctl", *token, *words).finish()

    def update(self, wait: int = STEP_TIMEOUT_SECONDS) -> Command:
        return Command("bash", sys.argv[1], "-n", NAMESPACE, variables={"WAIT": str(wait), "MATRIXKV_TOKEN": self.admin_token})

    def change_template(self, *words: str) -> None:
        """Returns when the controller has acted on the change."""
        kubectl(*words).finish()
        path = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/matrixkv"
        generation = api("GET", path)["metadata"]["generation"]
        until("the controller has seen the change", lambda: api("GET", path)["status"]["observedGeneration"] == generation)

    def await_ready(self, count: int) -> None:
        def ready() -> int:
            return sum(pod.is_ready and not pod.deleted.is_set() for pod in list(self.kubelet.pods.values()))

        until(f"{count} pods are ready and in the service", lambda: ready() == len(self.kubelet.endpoints) == count)

    def expect_deletions(self, *numbers: int) -> None:
        deletions = self.kubelet.deletions
        assert deletions == [f"matrixkv-{number}" for number in numbers], f"the deleted pods are {deletions}, and not {numbers}"
        deletions.clear()

    def start(self) -> None:
        log("STEP: pods wait for their peers, and found a cluster")
        self.kubelet.add_machine("machine0", "a")
        self.kubelet.add_machine("machine1", "b")
        spawn(self.kubelet.serve)
        until("two pods have started", lambda: sum(pod.is_started for pod in list(self.kubelet.pods.values())) == 2)
        for pod in self.kubelet.pods.values():
            assert pod.probe("liveness"), f"{pod.name} would be restarted while it waits for its peers"
            assert not pod.probe("readiness"), f"{pod.name} is ready without a cluster"
        self.kubelet.add_machine("machine2", "c")
        self.await_ready(3)
        self.ctl("settled", "--calm", "1")
        for shard in SHARDS[1:]:
            self.ctl("split", shard)
        self.clients.token = json.loads(self.ctl("-o", "json", "user", "add", "app", "--write", ""))["token"]
        for shard in SHARDS * LARGE_VALUES:
            until("a large value is written", partial(self.clients.write, shard, 100_000))
        assert '"zone","b"' in self.ctl("stores", "-o", "json"), "the stores have no zones"
        assert "MATRIXKV_" not in (self.pod(0).folder / "log").read_text(), "a variable gets a warning"

    def start_backup(self) -> None:
        log("STEP: an update fails until the backup has its secret")
        assert "the backup in matrixkv-backup-0 has shown no new points" in self.update(wait=4).finish(1)
        Command("age-keygen", "-o", "identity.txt").finish()
        recipient = Command("age-keygen", "-y", "identity.txt").finish().strip()
        Command("image/usr/local/bin/matrixkv", "cert", "client", "backup", "--secret", "cluster.secret", "--dir", "backup").finish()
        (WORK / "backup/token").write_text(json.loads(self.ctl("-o", "json", "user", "add", "backup", "--backup"))["token"])
        kubectl("create", "secret", "generic", "matrixkv-backup", "--from-file=backup", f"--from-literal=recipients={recipient}").finish()
        assert "the backup makes points" in self.update().finish()

    def update_to_bad_backup(self) -> None:
        log("STEP: an update fails if the new backup keeps exiting, and is undone")
        kubectl("set", "env", "statefulset/matrixkv-backup", "BACKUPS=/etc/matrixkv/read-only").finish()
        printed = self.update(wait=30).finish(1)
        assert "has waited 30 s: the backup in matrixkv-backup-0 has shown no new points" in printed, printed
        kubectl("rollout", "undo", "statefulset/matrixkv-backup").finish()
        assert "the backup makes points" in self.update().finish()
        self.expect_deletions()

    def restore(self) -> None:
        log("STEP: the latest point is restored, and only with the identity")
        written = time.time() + 1
        until("a point follows the last write", lambda: json.loads(self.ctl("-o", "json", "status"))["last-point"] > written)
        kubectl("create", "secret", "generic", "matrixkv-admin", f"--from-literal=token={self.admin_token}").finish()
        manifest = json.loads(kubectl("create", "-f", f"{sys.argv[2]}/restore/pod.yaml", "--dry-run=server", "-o", "json").finish())
        manifest["spec"]["containers"][0]["command"] += ["--start", "a", "--end", "z", "--to-prefix", "restored/"]
        manifest["spec"]["nodeName"] = "machine0"
        pod = self.kubelet.launch(RestorePod, api("POST", PODS, {**manifest, "metadata": {"name": manifest["metadata"]["name"]}}))
        Command("age-keygen", "-o", "other.txt").finish()
        status, printed = pod.attach((WORK / "other.txt").read_bytes())
        assert status == 1 and "--identity" in printed, printed
        status, printed = pod.attach((WORK / "identity.txt").read_bytes())
        assert status == 0, printed
        self.clients.check("restored/")

    def drain(self) -> None:
        log("STEP: two machines are drained at once, and their pods come back with empty volumes")
        self.kubelet.add_machine("machine3", "b")
        self.kubelet.add_machine("machine4", "c")
        drains = [kubectl("drain", machine) for machine in ("machine1", "machine2")]
        printed = "".join([drain.finish() for drain in drains])
        assert "disruption budget" in printed, f"the budget has held back no eviction: {printed}"
        self.await_ready(3)
        assert {pod.machine for pod in self.kubelet.pods.values()} == {"machine0", "machine3", "machine4"}
        self.kubelet.deletions.clear()

    def refuse_updates(self) -> None:
        log("STEP: an update refuses another strategy, and obeys the disruption budget")
        rolling = {"spec": {"updateStrategy": {"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}}}
        kubectl("patch", "statefulset/matrixkv", "-p", json.dumps(rolling)).finish()
        assert "has the strategy RollingUpdate" in self.update().finish(1)
        kubectl("apply", "-f", sys.argv[2]).finish()
        kubectl("patch", "poddisruptionbudget/matrixkv", "-p", '{"spec": {"maxUnavailable": 0}}').finish()
        self.change_template("rollout", "restart", "statefulset/matrixkv")
        update = self.update()
        update.interrupt_when("the budget refuses an eviction", lambda: "disruption budget" in update.printed())
        self.expect_deletions()
        kubectl("apply", "-f", sys.argv[2]).finish()

    def update_beside_dead_pod(self) -> None:
        log("STEP: an update deletes no sound pod while a dead one still counts as ready")
        self.pod(0).crash()
        self.change_template("set", "env", "statefulset/matrixkv", "UPDATE=1")
        printed = self.update(wait=4).finish(1)
        assert "matrixkv-2 must NOT stop now" in printed, printed
        self.expect_deletions()

        log("STEP: an update begins with the pod that is down, and resumes after an interruption")
        self.pod(0).reports.set()
        until("the dead pod is not ready", lambda: not self.pod(0).is_ready)
        self.update().interrupt_when("the second pod is deleted", lambda: len(self.kubelet.deletions) == 2)
        self.update().finish()
        self.expect_deletions(0, 2, 1)
        self.update().finish()
        self.expect_deletions()

    def rotate_admin_token(self) -> None:
        log("STEP: the token in the secret ends, and the probes go on without it")
        self.admin_token = json.loads(self.ctl("-o", "json", "user", "rotate", "admin", "--keep-old", "0"))["token"]
        for pod in self.kubelet.pods.values():
            assert pod.probe("liveness") and pod.probe("readiness"), f"a probe of {pod.name} needs the token"

    def update_to_bad_template(self, variable: str) -> None:
        log(f"STEP: an update to {variable} stops at its first pod, and is undone")
        old = self.pod(2)
        self.change_template("set", "env", "statefulset/matrixkv", variable)
        self.update().interrupt_when("the first pod is replaced", lambda: self.pod(2) is not old)
        printed = self.update(wait=12).finish(1)
        assert "has waited 12 s: not ready: matrixkv-2" in printed, printed
        self.change_template("rollout", "undo", "statefulset/matrixkv")
        self.update().finish()
        self.expect_deletions(2, 2)

    def outage(self) -> None:
        log("STEP: all pods are lost at once, and come back at new addresses")
        for pod in self.kubelet.pods.values():
            pod.crash()
            pod.reports.set()
        until("the service has no endpoints", lambda: not self.kubelet.endpoints)
        kubectl("delete", "pods", "--all", "--wait=false").finish()
        self.await_ready(3)
        self.clients.await_all_shards("after the outage")

    def scale(self) -> None:
        log("STEP: a fourth pod joins, on a machine without a zone")
        self.kubelet.add_machine("machine5", None)
        kubectl("scale", "statefulset/matrixkv", "--replicas=4").finish()
        self.await_ready(4)
        self.ctl("settled", "--stores", "4", "--even", "100", "--calm", "1")

    def run(self) -> None:
        self.start()
        self.start_backup()
        writers = [spawn(partial(self.clients.keep_writing, shard)) for shard in SHARDS]
        self.drain()
        self.refuse_updates()
        self.update_beside_dead_pod()
        self.rotate_admin_token()
        # With the first variable the node exits. With the second it runs, and no peer can reach it.
        self.update_to_bad_template("MATRIXKV_SHUTDOWN_DELAY=soon")
        self.update_to_bad_template("MATRIXKV_BIND=127.0.0.1")
        self.update_to_bad_backup()
        self.outage()
        self.scale()
        self.clients.done.set()
        for writer in writers:
            writer.join()
        self.clients.check()
        self.restore()
        log(f"all {len(self.clients.acknowledged)} acknowledged writes are there; {self.clients.failed} others have failed")


def main() -> None:
    story = Story()
    thread = spawn(story.run)
    while thread.is_alive() and not fatal:
        thread.join(0.5)
    failures = violations + fatal
    if failures:
        for pod in story.kubelet.all_pods():
            print(f"--- {pod.name}", *(pod.folder / "log").read_text().splitlines()[-15:], sep="\n")
        sys.exit("\n".join(f"FAILED: {failure}" for failure in failures))


if __name__ == "__main__":
    main()
