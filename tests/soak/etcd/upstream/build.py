"""Compiles a suite, with the Go files of this folder in place of the packages that start an etcd inside the test's process.

Debian's files stay as they are, because all changes reach the compiler as an overlay (`go help build`). Some tests use parts of etcd's
process that a separate server cannot offer. A function that therefore does not compile gets a body that panics with LEFT_OUT and the
compiler's message, and so each test that reaches this function tells why it cannot run.
"""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

from suites import INTEGRATION, Suite

LEFT_OUT = "left out: "
ROUNDS_MAX = 10
STAND_INS = {
    "matrixkv/cluster": ["cluster.go"],
    "go.etcd.io/etcd/server/embed": ["embed.go"],
    INTEGRATION: ["integration.go", "bridge.go"],
}
ETCD_INTERNALS = re.compile(r'"go\.etcd\.io/etcd/(?:server|raft|etcdutl|client/v2)[^"]*"')
OFFERED_INTERNALS = ('/embed"', '/v3lockpb"', '/v3electionpb"')


class TestFile:
    """A Go file as gofmt lays it out. Edits keep the numbers of its lines, so that a failure points into Debian's file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.lines = path.read_text().split("\n")
        for index, line in enumerate(self.lines):
            if ETCD_INTERNALS.search(line) and not line.endswith(OFFERED_INTERNALS):
                self.lines[index] = ""

    def leave_out(self, index: int, message: str) -> None:
        """Removes the import, the body or the whole function that has the line at this index."""
        if not self.lines[index]:
            return
        if re.search(r"imported (as \w+ )?and not used", message):
            self.lines[index] = ""
            return
        starts = [at for at in range(index + 1) if self.lines[at].startswith("func ")]
        if not starts or "}" in self.lines[starts[-1] : index]:
            sys.exit(f"{self.path}:{index + 1}: {message}\nThis line is in no function, so a stand-in must offer what it needs.")
        start = starts[-1]
        opening = next(at for at in range(start, len(self.lines)) if self.lines[at].endswith("{"))
        closing = self.lines.index("}", opening)
        if index <= opening:
            # The signature is at fault. The next round reports the callers.
            self.lines[start : closing + 1] = [""] * (closing + 1 - start)
            return
        self.lines[opening + 1 : closing] = [""] * (closing - opening - 1)
        self.lines[opening + 1] = f"\tpanic({json.dumps(LEFT_OUT + message)})"


def source_folder(cache: Path, package: str) -> Path:
    return cache / "debian/usr/share/gocode/src" / package


def base_overlay(cache: Path) -> dict[str, str]:
    """Maps each file to its replacement, or to "" if the compiler must not see it."""
    overlay = {}
    for package, names in STAND_INS.items():
        folder = source_folder(cache, package)
        overlay.update({str(path): "" for path in folder.glob("*.go")})
        overlay.update({str(folder / name): str(Path(__file__).resolve().with_name(name)) for name in names})
    # The storage uses only the context keys of this package. The rest imports most of client-go, which takes minutes to compile.
    for path in source_folder(cache, "k8s.io/apiserver/pkg/util/flowcontrol").glob("*.go"):
        if path.name != "apf_context.go":
            overlay[str(path)] = ""
    return overlay


def go_test_compile(cache: Path, package: str, overlay: Path, program: Path) -> subprocess.CompletedProcess[str]:
    root = cache / "debian/usr/lib/go"
    settings = {
        "PATH": os.environ["PATH"],
        "GOROOT": str(root.resolve()),
        "GOPATH": str(cache / "debian/usr/share/gocode"),
        "GOCACHE": str(cache / "go-build"),
        "GO111MODULE": "off",
        "CGO_ENABLED": "0",
        "GOMAXPROCS": "1",
        "GOGC": "300",
    }
    # -e reports all errors. The other flags save time: the tests mostly wait, so they need no optimization.
    flags = ["-vet=off", "-gcflags=all=-e -N -l -dwarf=false", "-ldflags=-w", f"-overlay={overlay}", f"-o={program}"]
    command = [str(root / "bin/go"), "test", "-c", *flags, package]
    return subprocess.run(command, env=settings, cwd=cache, capture_output=True, text=True, check=False)


def build(cache: Path, suite: Suite) -> tuple[Path, list[str]]:
    """Returns the test program, and the names of the suite's tests."""
    folder = cache / "suites" / suite.name
    folder.mkdir(parents=True, exist_ok=True)
    overlay = base_overlay(cache)
    files: dict[str, TestFile] = {}
    tests: list[str] = []
    for path in sorted(source_folder(cache, suite.package).glob("*_test.go")):
        is_chosen = re.fullmatch(suite.files, path.name)
        # etcd's main_test.go only looks for leaked goroutines, which says nothing about a server in another process.
        if path.name == "main_test.go" or (suite.package == INTEGRATION and not is_chosen):
            overlay[str(path)] = ""
            continue
        files[path.name] = TestFile(path)
        overlay[str(path)] = str(folder / path.name)
        if is_chosen:
            tests += re.findall(r"^func (Test\w+)\(\w+ \*testing\.T\)", path.read_text(), re.MULTILINE)
    (folder / "overlay.json").write_text(json.dumps({"Replace": overlay}))

    # A removed body leaves imports unused, which only the next round reports.
    for _ in range(ROUNDS_MAX):
        for name, file in files.items():
            (folder / name).write_text("\n".join(file.lines))
        compiled = go_test_compile(cache, suite.package, folder / "overlay.json", folder / "tests")
        if compiled.returncode == 0:
            return folder / "tests", tests
        errors = re.findall(r"^\S*?(\w+_test\.go):(\d+):\d+: (.*)", compiled.stderr, re.MULTILINE)
        if not errors:
            break
        # Backwards, so that the first error of a function is the one that its panic names.
        for name, line, message in reversed(errors):
            files[name].leave_out(int(line) - 1, message)
    sys.exit(f"{compiled.stderr}\nFAILED: the suite {suite.name} does not compile")
