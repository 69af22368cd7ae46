"""Plays scheduler, kubelet and name server for a real API server, in the folder that kubernetes.sh has prepared.

A pod has a network namespace with a new address and a read-only root, and runs the command, variables and probes of its spec
as the user of its spec. Volumes are local: a pod on another machine gets an empty one.
"""

import base64
import http.client
import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

NAMESPACE = "shop"
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
SECRETS = f"/api/v1/namespaces/{NAMESPACE}/secrets"
BACKUP_POD = "matrixkv-backup-0"
RESTORE_POD = "matrixkv-restore"
ZONE_LABEL = "topology.kubernetes.io/zone"
WORK = Path.cwd()
POLL_SECONDS = 0.3
# Other pods resolve a name to its old address for this long. The readiness probe runs more than once meanwhile.
NAME_DELAY_SECONDS = 8
# The pause before the backup's container starts again.
RESTART_SECONDS = 2
RESTORE_TIMEOUT_SECONDS = 300
# The link to a pod that has lost its volume, so that a refill takes longer than the next pod's shutdown.
REFILL_RATE = "3mbit"
# Some of the variables that every pod gets for the services `kubernetes` and `matrixkv`.
SERVICE_VARIABLES = {
    "KUBERNETES_SERVICE_HOST": "10.96.0.1",
    "MATRIXKV_SERVICE_HOST": "10.96.0.9",
    "MATRIXKV_SERVICE_PORT": "8080",
    "MATRIXKV_SERVICE_PORT_REDIS": "6379",
    "MATRIXKV_PORT": "tcp://10.96.0.9:8080",
    "MATRIXKV_PORT_6379_TCP_ADDR": "10.96.0.9",
}

# The broken rules so far. After one of `fatal` the story cannot go on.
violations: list[str] = []
fatal: list[str] = []
began = time.monotonic()


def log(text: str) -> None:
    print(f"{time.monotonic() - began:5.0f} s  {text}\n", end="")


def spawn(task: Callable[[], None]) -> threading.Thread:
    """Runs the task in a thread whose exception fails the test."""

    def guarded() -> None:
        try:
            task()
        except Exception:  # noqa: BLE001
            fatal.append(traceback.format_exc())

    thread = threading.Thread(target=guarded, daemon=True)
    thread.start()
    return thread


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


API_TLS = ssl.create_default_context(cafile=WORK / "api/apiserver.crt")


def api(method: str, path: str, body: object = None, allowed: tuple[int, ...] = ()) -> Any:
    """Calls the API server. It raises an error for a status above 299 that is not allowed."""
    headers = {
        "Authorization": "Bearer " + (WORK / "token").read_text().strip(),
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    connection = http.client.HTTPSConnection("127.0.0.1", 6443, timeout=60, context=API_TLS)
    try:
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        answer = json.load(response)
    finally:
        connection.close()
    assert response.status < 300 or response.status in allowed, f"{method} {path}: {answer}"
    return answer


def read_secret(name: str) -> dict[str, bytes]:
    return {key: base64.b64decode(content) for key, content in api("GET", f"{SECRETS}/{name}")["data"].items()}


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)


class Pod:
    """One pod, from its binding to its removal. A thread runs `live`."""

    def __init__(self, kubelet: "Kubelet", stored: Any, number: int) -> None:
        self.kubelet = kubelet
        self.metadata = stored["metadata"]
        self.spec = stored["spec"]
        self.container = self.spec["containers"][0]
        self.name: str = self.metadata["name"]
        self.machine: str = self.spec["nodeName"]
        self.address = f"10.1.1.{number}"
        self.link = f"pod{number}"
        self.folder = WORK / "pods" / f"{number}-{self.name}"
        # The words before a command that runs in the pod.
        self.enter: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None
        self.is_started = False
        self.is_ready = False
        self.deleted = threading.Event()
        # The story kills the node by `crash`. It stays down, and keeps its last status until `reports` is set.
        self.has_crashed = False
        self.reports = threading.Event()

    def variables(self) -> dict[str, str]:
        fields = {"metadata.name": self.name, "metadata.namespace": NAMESPACE}
        fields[f"metadata.labels['{ZONE_LABEL}']"] = self.metadata.get("labels", {}).get(ZONE_LABEL, "")
        known = dict(word.split("=", 1) for word in (WORK / "image.env").read_text().split())
        known |= SERVICE_VARIABLES | {"PATH": "/usr/local/bin"}
        for variable in self.container["env"]:
            source = variable.get("valueFrom", {})
            if "fieldRef" in source:
                value = fields[source["fieldRef"]["fieldPath"]]
            elif "secretKeyRef" in source:
                value = read_secret(source["secretKeyRef"]["name"])[source["secretKeyRef"]["key"]].decode()
            else:
                value = expand(variable["value"], known)
            known[variable["name"]] = value
        return known

    def volume(self, name: str) -> Path:
        volume = next(volume for volume in self.spec["volumes"] if volume["name"] == name)
        group = self.spec["securityContext"]["fsGroup"]
        if "secret" in volume:
            folder = self.folder / name
            folder.mkdir()
            for file, content in read_secret(volume["secret"]["secretName"]).items():
                (folder / file).write_bytes(content)
                (folder / file).chmod(volume["secret"]["defaultMode"])
                os.chown(folder / file, 0, group)
            return folder
        claim: str = volume["persistentVolumeClaim"]["claimName"]
        folder = WORK / "volumes" / claim / self.machine
        if folder.parent.exists() and not folder.exists():
            log(f"{self.name} has lost its volume")
            run("tc", "qdisc", "add", "dev", self.link, "root", "tbf", "rate", REFILL_RATE, "burst", "64kb", "latency", "100ms")
        (folder / "lost+found").mkdir(0o700, parents=True, exist_ok=True)
        os.chown(folder, 0, group)
        folder.chmod(0o2775)
        return folder

    def create_sandbox(self) -> None:
        root = self.folder / "root"
        network = self.folder / "network"
        root.mkdir(parents=True)
        (self.folder / "names").mkdir()
        network.touch()
        run("unshare", f"--net={network}", "ip", "link", "set", "lo", "up")
        run("ip", "link", "add", self.link, "up", "master", "switch", "type", "veth", "peer", "name", "eth0", "netns", network)
        run("nsenter", f"--net={network}", "ip", "address", "add", f"{self.address}/16", "dev", "eth0")
        run("nsenter", f"--net={network}", "ip", "link", "set", "eth0", "up")
        mounts = [(WORK / "image", "", True), (Path("/dev"), "/dev", False), (Path("/proc"), "/proc", False)]
        mounts.append((self.folder / "names", "/pod", True))
        for mount in self.container["volumeMounts"]:
            mounts.append((self.volume(mount["name"]), mount["mountPath"], mount.get("readOnly", False)))
        for source, target, is_read_only in mounts:
            run("mount", "--no-mtab", "-o", "bind,ro" if is_read_only else "bind", source, f"{root}{target}")

        user = self.spec["securityContext"]
        enter = ["env", "-i", *(f"{name}={value}" for name, value in self.variables().items()), str(shutil.which("nsenter"))]
        enter += [f"--net={network}", f"--root={root}", f"--wd={root}", f"-S{user['runAsUser']}", f"-G{user['runAsGroup']}"]
        # Like a container runtime, it gives the command a pipe that belongs to the pod's user.
        pipe = f"exec < <(cat); chown {user['runAsUser']} /dev/stdin"
        (self.folder / "exec").write_text(f'{pipe}\nexec {shlex.join(enter)} "$@"\n')
        self.enter = enter
        (WORK / "running").mkdir(exist_ok=True)
        (WORK / "running" / self.name).symlink_to(self.folder)

    def resolve(self, names: dict[str, str]) -> None:
        """Replaces the pod's hosts file. The pod's own name is never late, so it cannot tell when its peers know it."""
        own = f"{self.name}.{self.spec.get('subdomain', 'pod')}.{NAMESPACE}.svc"
        names = names | {own: self.address, "localhost": "127.0.0.1"}
        new = self.folder / "names/new"
        new.write_text("".join(f"{address} {name}\n" for name, address in names.items()))
        new.replace(self.folder / "names/hosts")

    def probe(self, kind: str) -> bool:
        probe = self.container[f"{kind}Probe"]
        command = [*self.enter, *probe["exec"]["command"]]
        try:
            return subprocess.run(command, capture_output=True, check=False, timeout=probe["timeoutSeconds"]).returncode == 0
        except subprocess.TimeoutExpired:
            return False

    def report(self, is_started: bool, is_ready: bool) -> None:
        if is_ready != self.is_ready:
            log(f"{self.name} is {'ready' if is_ready else 'not ready'}")
        container = {"name": self.container["name"], "started": is_started, "ready": is_ready}
        status = {
            "phase": "Running",
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": time.strftime("%FT%TZ", time.gmtime())}],
            "containerStatuses": [container | {"image": self.container["image"], "imageID": "", "restartCount": 0}],
        }
        api("PATCH", f"{PODS}/{self.name}/status", {"status": status})
        self.is_started = is_started
        self.is_ready = is_ready

    def runs(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def crash(self) -> None:
        assert self.process is not None
        log(f"{self.name} is killed")
        self.has_crashed = True
        self.process.kill()
        self.process.wait()

    def supervise(self) -> None:
        """Runs the probes until the pod is deleted or its node exits."""
        due = dict.fromkeys(("startup", "liveness", "readiness"), 0.0)
        failures = dict.fromkeys(due, 0)
        while not self.deleted.wait(POLL_SECONDS) and self.runs():
            for kind in ("liveness", "readiness") if self.is_started else ("startup",):
                if time.monotonic() < due[kind]:
                    continue
                probe = self.container[f"{kind}Probe"]
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failures[kind] = 0 if self.probe(kind) else failures[kind] + 1
                has_failed = failures[kind] >= probe["failureThreshold"]
                if kind != "readiness":
                    assert not has_failed, f"a kubelet would kill {self.name}: its {kind} probe fails"
                    if failures[kind] == 0 and not self.is_started:
                        self.report(True, False)
                elif has_failed and self.is_ready:
                    self.report(True, False)
                elif failures[kind] == 0 and not self.is_ready:
                    if self.address not in self.kubelet.names.values():
                        violations.append(f"{self.name} was ready before its peers could resolve its name")
                    self.report(True, True)

    def terminate(self) -> None:
        assert self.process is not None
        deadline = time.monotonic() + self.spec["terminationGracePeriodSeconds"]
        self.process.terminate()
        while self.probe("readiness") and time.monotonic() < deadline:
            time.sleep(POLL_SECONDS)
        if self.is_ready and not self.probe("liveness"):
            violations.append(f"{self.name} did not keep serving after its readiness had ended")
        self.report(True, False)
        if self.process.wait(deadline - time.monotonic()) != 0:
            violations.append(f"{self.name} did not shut down gracefully")

    def start(self, stdin: int = subprocess.DEVNULL) -> subprocess.Popen[bytes]:
        variables = self.variables()
        command = [*self.enter, *(expand(word, variables) for word in self.container["command"])]
        with (self.folder / "log").open("ab") as output:
            return subprocess.Popen(command, stdin=stdin, stdout=output, stderr=output)

    def remove(self) -> None:
        (WORK / "running" / self.name).unlink()
        run("ip", "link", "delete", self.link)
        api("DELETE", f"{PODS}/{self.name}?gracePeriodSeconds=0")

    def live(self) -> None:
        self.process = self.start()
        log(f"{self.name} starts on {self.machine} at {self.address}")
        self.report(False, False)
        self.supervise()
        if self.runs():
            self.terminate()
            self.kubelet.after_shutdown(self)
        else:
            if self.has_crashed:
                self.reports.wait()
            elif self.is_started:
                violations.append(f"{self.name} has exited by itself")
            self.report(False, False)
            self.deleted.wait()
        self.remove()


class BackupPod(Pod):
    """The pod of the backup. It has no probes, and its command is restarted whenever it exits."""

    def live(self) -> None:
        self.process = self.start()
        self.report(True, True)
        while not self.deleted.wait(RESTART_SECONDS):
            if not self.runs():
                self.process = self.start()
        self.process.terminate()
        self.process.wait(self.spec["terminationGracePeriodSeconds"])
        self.remove()


class RestorePod(Pod):
    """The pod of a restore. Its command runs once, and `attach` stands in for `kubectl attach -i`."""

    def live(self) -> None:
        self.report(True, True)

    def attach(self, text: bytes) -> tuple[int, str]:
        """Returns the exit status and the output of the command."""
        reader, writer = os.pipe()
        os.fchown(reader, self.spec["securityContext"]["runAsUser"], -1)
        process = self.start(reader)
        os.write(writer, text)
        os.close(writer)
        os.close(reader)
        return process.wait(RESTORE_TIMEOUT_SECONDS), (self.folder / "log").read_text()


AnyPod = TypeVar("AnyPod", bound=Pod)


class Kubelet:
    """All machines. `after_shutdown` is called when a deleted pod's node has exited, and the successor waits for it."""

    def __init__(self, after_shutdown: Callable[[Pod], None]) -> None:
        self.after_shutdown = after_shutdown
        # The latest pod of each name, and the names in the order of their deletions.
        self.pods: dict[str, Pod] = {}
        self.deletions: list[str] = []
        # The latest pod of the backup, which is in neither of those.
        self.backup: Pod | None = None
        self.count = 0
        self.bindings: dict[str, str] = {}
        # The records of the headless service that are visible, and the time at which each address first had a record.
        self.names: dict[str, str] = {}
        self.listed: dict[str, float] = {}
        # The addresses behind the service for clients.
        self.endpoints: list[str] = []

    def add_machine(self, name: str, zone: str | None) -> None:
        api("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": {ZONE_LABEL: zone} if zone else {}}})

    def schedule(self, name: str) -> None:
        """Binds the pod to a machine that no other pod has, if possible to the one with its volume."""
        taken = [machine for pod, machine in self.bindings.items() if pod != name]
        machines = [node["metadata"] for node in api("GET", "/api/v1/nodes")["items"] if not node["spec"].get("unschedulable")]
        free = [machine for machine in machines if machine["name"] not in taken]
        if not free:
            return
        machine = min(free, key=lambda machine: machine["name"] != self.bindings.get(name))
        # Kubernetes copies this label itself from version 1.35 on.
        api("PATCH", f"{PODS}/{name}", {"metadata": {"labels": {ZONE_LABEL: machine.get("labels", {}).get(ZONE_LABEL)}}})
        api("POST", f"{PODS}/{name}/binding", {"metadata": {"name": name}, "target": {"kind": "Node", "name": machine["name"]}})
        self.bindings[name] = machine["name"]

    def launch(self, kind: type[AnyPod], stored: Any) -> AnyPod:
        self.count += 1
        pod = kind(self, stored, self.count)
        pod.create_sandbox()
        pod.resolve(self.names)
        spawn(pod.live)
        return pod

    def sync_backup(self, stored: Any) -> None:
        """Runs the backup beside the first node, as soon as its secret exists."""
        if "nodeName" not in stored["spec"]:
            api("POST", f"{PODS}/{BACKUP_POD}/binding", {"metadata": {"name": BACKUP_POD}, "target": {"kind": "Node", "name": "machine0"}})
        elif self.backup is None or self.backup.metadata["uid"] != stored["metadata"]["uid"]:
            if "data" in api("GET", f"{SECRETS}/matrixkv-backup", allowed=(404,)):
                self.backup = self.launch(BackupPod, stored)
        elif "deletionTimestamp" in stored["metadata"]:
            self.backup.deleted.set()

    def sync_pods(self) -> None:
        for stored in api("GET", PODS)["items"]:
            name = stored["metadata"]["name"]
            # The story launches this pod itself.
            if name == RESTORE_POD:
                continue
            if name == BACKUP_POD:
                self.sync_backup(stored)
                continue
            pod = self.pods.get(name)
            if "nodeName" not in stored["spec"]:
                self.schedule(name)
                continue
            if pod is None or pod.metadata["uid"] != stored["metadata"]["uid"]:
                pod = self.launch(Pod, stored)
                self.pods[name] = pod
            if "deletionTimestamp" in stored["metadata"] and not pod.deleted.is_set():
                log(f"{name} is deleted")
                self.deletions.append(name)
                pod.deleted.set()

    def sync_services(self) -> None:
        endpoints = []
        names = dict(self.names)
        for part in api("GET", f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices")["items"]:
            service = part["metadata"]["labels"]["kubernetes.io/service-name"]
            for endpoint in part["endpoints"] or []:
                address = endpoint["addresses"][0]
                if not endpoint["conditions"]["ready"]:
                    continue
                if service == "matrixkv":
                    endpoints.append(address)
                elif time.monotonic() - self.listed.setdefault(address, time.monotonic()) >= NAME_DELAY_SECONDS:
                    names[f"{endpoint['hostname']}.{service}.{NAMESPACE}.svc"] = address
        self.endpoints = endpoints
        if names != self.names:
            self.names = names
            for pod in self.all_pods():
                pod.resolve(names)

    def all_pods(self) -> list[Pod]:
        return [*self.pods.values(), *([self.backup] if self.backup else [])]

    def serve(self) -> None:
        while True:
            self.sync_pods()
            self.sync_services()
            time.sleep(POLL_SECONDS)
