"""Measures the simulator, and writes one table of docs/testing/evidence.md.

evidence.py blind SIMULATOR        a build with a patch whose bugs `BLIND=1` to `BLIND=24` switch on
evidence.py reversals SIMULATOR    a build with --features planted
evidence.py seeds SIMULATOR A..B   sweeps these seeds
evidence.py ci                     runs .ci/run in a fresh clone
"""

import itertools
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import blind

ROOT = Path(__file__).resolve().parents[2]
# A reversal has a budget of seeds, so that its verdict is the same on each machine.
REVERSAL_SEEDS = 300
# A hunt begins here. The seeds that it runs must pass without a bug.
FIRST_SEED = 33000
REVERSALS = [
    "restore-without-session",
    "remove-needed-voter",
    "remove-needed-store",
    "refill-ends-drain",
    "witness-serves-reads",
    "talk-to-copies",
    "remove-files-after-recovery",
    "read-error-is-damage",
    "keep-damage-mark",
    "verify-passes-damage",
    "refill-needs-store",
]


def run_seed(command: list[str]) -> tuple[str | None, float]:
    """The first violation of a run, and its CPU seconds."""
    with tempfile.TemporaryDirectory() as folder:
        child = subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True)
        assert child.stdout is not None
        report = child.stdout.read()
        _, status, usage = os.wait4(child.pid, 0)
    seconds = usage.ru_utime + usage.ru_stime
    if status == 0:
        return None, seconds
    violation = re.search(r"^(.*?) at [\d.]+ m?s", report, re.MULTILINE)
    if violation is None:
        sys.exit(f"{command} gave no verdict:\n{report}")
    return violation[1], seconds


def hunt(bug: str, simulator: str) -> tuple[bool, str]:
    """Runs seeds until one fails with the bug alone, or the budget is spent."""
    spent = 0.0
    for seed in itertools.count(FIRST_SEED):
        sound = [simulator, "run", "--seed", str(seed)]
        violation, seconds = run_seed([*sound, "--bug", bug])
        spent += seconds
        if seed - FIRST_SEED >= REVERSAL_SEEDS:
            violation = None
            break
        if violation is not None:
            if run_seed(sound)[0] is not None:
                sys.exit(f"seed {seed} fails without a bug")
            break
    row = f"| `{bug}` | {seed - FIRST_SEED + 1} | {spent:.0f} | {violation or 'not found'} |"
    print(row, file=sys.stderr, flush=True)
    return violation is not None, row


def hunt_all(simulator: str, bugs: list[str]) -> str:
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = list(pool.map(lambda bug: hunt(bug, simulator), bugs))
    found = sum(is_found for is_found, _ in results)
    head = [f"Seeds found {found} of {len(bugs)}.", "", "| bug | seeds | CPU seconds | violation |", "|---|---|---|---|"]
    return "\n".join(head + [row for _, row in results])


def sweep(simulator: str, seeds: str) -> str:
    lines = []
    with subprocess.Popen([simulator, "sweep", "-v", "--seeds", seeds], stdout=subprocess.PIPE, text=True) as child:
        assert child.stdout is not None
        for line in child.stdout:
            print(line, end="", file=sys.stderr, flush=True)
            lines.append(line)
    report = "".join(lines)
    first, end = (int(number) for number in seeds.split(".."))
    probes = [(int(runs), name) for runs, name in re.findall(r"^ +(\d+) +\d+  (.*) \(\S+:\d+\)$", report, re.MULTILINE)]
    if not probes or "did not finish" in lines[-1]:
        sys.exit("the sweep has not ended")
    rare = [f"| {name} | {runs} |" for runs, name in probes if runs * 100 < end - first]
    failed = len(re.findall(r"^seed \d+: (FAILED|UNDECIDED)", report, re.MULTILINE))
    summary = f"Of {end - first} seeds, {failed} failed. Fewer than 1 in 100 reached {len(rare)} of {len(probes)} probes:"
    return "\n".join([summary, "", "| probe | seeds |", "|---|---|", *rare])


def time_ci() -> str:
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["git", "clone", "--quiet", str(ROOT), folder], check=True)
        began = time.monotonic()
        subprocess.run([".ci/run"], cwd=folder, stdout=sys.stderr, check=True)
        return f"From cold, `.ci/run` takes {(time.monotonic() - began) / 60:.1f} minutes."


def measure(table: str, arguments: list[str]) -> str:
    if table == "ci":
        return time_ci()
    simulator = str(Path(arguments[0]).resolve())
    if table == "blind":
        return blind.measure(simulator, FIRST_SEED)
    if table == "reversals":
        return hunt_all(simulator, REVERSALS)
    return sweep(simulator, arguments[1])


def main() -> None:
    table, *arguments = sys.argv[1:] or [""]
    if len(arguments) < {"blind": 1, "reversals": 1, "seeds": 2, "ci": 0}.get(table, sys.maxsize):
        sys.exit(__doc__)
    command = ["bash", "tests/bench/conditions.sh", f"just evidence {table}", "1"]
    conditions = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    text = f"{conditions}\n{measure(table, arguments)}\n"
    insert = ["bash", "tests/bench/insert.sh", table, "docs/testing/evidence.md"]
    subprocess.run(insert, cwd=ROOT, input=text, text=True, check=True)


if __name__ == "__main__":
    main()
