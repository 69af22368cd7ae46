"""Builds and runs the suites for upstream.sh, which explains the options.

Each attempt at a test has fresh nodes, and namespaces of its own for the network and for processes. A test that fails is tried on a real
etcd. If it fails there too, the fault lies with the test or with our stand-ins. If it passes there, it gets a second attempt on our nodes,
because many of these tests depend on timing. The run fails if that attempt fails too, or if a suite passes fewer tests than its minimum.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import Enum
from pathlib import Path

from build import LEFT_OUT, build, source_folder
from suites import DIFFERENT_BY_DESIGN, SUITES, Suite

TEST_SECONDS_MAX = 240
# When the test's process exits, or this script, the kernel kills all nodes in the namespace.
ISOLATED = ["setpriv", "--pdeathsig", "KILL", "unshare", "--net", "--pid", "--mount-proc", "--kill-child"]
WITH_LOOPBACK = ["sh", "-c", 'ip link set lo up && exec "$0" "$@"']


class Verdict(Enum):
    PASSED = "passed"
    PASSED_LATER = "passed at the second attempt"
    LEFT_OUT = "left out"
    BY_DESIGN = "different by design"
    FAILED = "failed on etcd too"
    ONLY_ETCD = "PASSED ONLY ON ETCD"


@dataclass(frozen=True)
class Outcome:
    verdict: Verdict
    detail: str = ""


@dataclass(frozen=True)
class Test:
    suite: Suite
    program: Path
    name: str


def attempt(options: argparse.Namespace, test: Test, server: str, label: str) -> Outcome:
    """Runs the test once. After a failure, its output and the logs of its nodes stay in a folder with this label."""
    logs = options.cache / "logs" / test.suite.name / f"{test.name}.{label}"
    logs.mkdir(parents=True)
    with tempfile.TemporaryDirectory(dir=options.scratch) as data, open(logs / "test.log", "wb") as log:
        settings = {
            "PATH": os.environ["PATH"],
            "TMPDIR": data,
            "CLUSTER_SERVER": server,
            "CLUSTER_BINARY": getattr(options, server),
            "CLUSTER_LOGS": str(logs),
        }
        flags = ["-test.v", f"-test.run=^{test.name}$", f"-test.timeout={TEST_SECONDS_MAX}s"]
        command = [*ISOLATED, *WITH_LOOPBACK, str(test.program), *flags]
        folder = source_folder(options.cache, test.suite.package)
        status = subprocess.call(command, env=settings, cwd=folder, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    output = (logs / "test.log").read_text(errors="replace")
    if status == 0 and f"--- PASS: {test.name} " in output:
        outcome = Outcome(Verdict.PASSED)
    elif reason := re.search(f"^panic: {LEFT_OUT}(.*?)( \\[recovered.*)?$", output, re.MULTILINE):
        outcome = Outcome(Verdict.LEFT_OUT, reason[1])
    elif status == 0 and f"--- SKIP: {test.name} " in output:
        outcome = Outcome(Verdict.LEFT_OUT, "it skips itself")
    else:
        return Outcome(Verdict.FAILED, str(logs))
    shutil.rmtree(logs)
    return outcome


def judge(options: argparse.Namespace, test: Test) -> Outcome:
    for pattern, reason in DIFFERENT_BY_DESIGN.items():
        if re.fullmatch(pattern, test.name) and not options.only:
            return Outcome(Verdict.BY_DESIGN, reason)
    first = attempt(options, test, "matrixkv", "first")
    if first.verdict != Verdict.FAILED:
        return first
    if attempt(options, test, "etcd", "etcd").verdict != Verdict.PASSED:
        return first
    if attempt(options, test, "matrixkv", "second").verdict == Verdict.PASSED:
        return Outcome(Verdict.PASSED_LATER, first.detail)
    return Outcome(Verdict.ONLY_ETCD, first.detail)


def judge_aloud(options: argparse.Namespace, test: Test) -> Verdict:
    began = time.monotonic()
    outcome = judge(options, test)
    detail = f" ({outcome.detail})" if outcome.detail else ""
    # One write, so that the lines of two threads do not mix.
    print(f"{time.monotonic() - began:4.0f} s  {test.suite.name} {test.name}: {outcome.verdict.value}{detail}\n", end="", flush=True)
    return outcome.verdict


def passes(verdicts: list[Verdict]) -> int:
    return verdicts.count(Verdict.PASSED) + verdicts.count(Verdict.PASSED_LATER)


def summary(verdicts: list[Verdict]) -> str:
    counts = Counter(verdicts)
    return ", ".join(f"{counts[verdict]} {verdict.value}" for verdict in Verdict if counts[verdict]) or "no tests"


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.add_argument("--cache", type=Path, required=True)
    parser.add_argument("--scratch", type=Path, required=True)
    parser.add_argument("--matrixkv", required=True)
    parser.add_argument("--etcd", required=True)
    parser.add_argument("--only", required=True)
    parser.add_argument("--jobs", type=int, required=True)
    parser.add_argument("suites", nargs="*")
    options = parser.parse_args()
    known = [suite.name for suite in SUITES]
    if not set(options.suites) <= set(known):
        parser.error(f"the suites are {', '.join(known)}")
    return options


def main() -> None:
    options = parse_options()
    suites = [suite for suite in SUITES if not options.suites or suite.name in options.suites]
    tests: list[Test] = []
    for suite in suites:
        print(f"building the suite {suite.name}", flush=True)
        program, names = build(options.cache, suite)
        tests += [Test(suite, program, name) for name in names if re.search(options.only, name)]
        shutil.rmtree(options.cache / "logs" / suite.name, ignore_errors=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        verdicts = list(pool.map(lambda test: judge_aloud(options, test), tests))

    failures = [f"{test.name} passes only on etcd" for test, verdict in zip(tests, verdicts) if verdict == Verdict.ONLY_ETCD]
    for suite in suites:
        of_suite = [verdict for test, verdict in zip(tests, verdicts) if test.suite == suite]
        print(f"{suite.name}: {summary(of_suite)}")
        if passes(of_suite) < suite.passes_min and not options.only:
            failures.append(f"the suite {suite.name} passes {passes(of_suite)} tests, and must pass {suite.passes_min}")
    print(f"in all: {summary(verdicts)}", flush=True)
    if passes(verdicts) == 0:
        failures.append("no test has passed")
    if failures:
        sys.exit("\n".join(f"FAILED: {failure}" for failure in failures))


if __name__ == "__main__":
    main()
