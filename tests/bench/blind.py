"""The blind test of evidence.py: how many unknown bugs `hunt` finds, and how soon. It needs Linux.

The simulator is built with a patch. `BLIND=N` switches bug N on, and the bug prints RAN when it first changes anything.
"""

import os
import re
import resource
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

BUGS = 24
RAN = "blind bug ran"
# The rows of the table, in CPU seconds. The last one is the budget of a bug.
LIMITS = [15, 60, 120, 180]
# Each bug has its own seeds. Otherwise the few runs that fit into one budget would decide the whole result.
SEEDS_PER_BUG = 1009


@dataclass
class Result:
    """The CPU seconds after which a bug had run, and after which it was found."""

    ran: float | None = None
    found: float | None = None
    violation: str = ""


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def passes_without_bug(simulator: str, line: str) -> bool:
    """Repeats the failed run whose plan, story or range of seeds ends this line."""
    *words, kept = line.split(" --bug ")[0].split()
    command = {".toml": ["run", "--without-bug", "--plan"], ".txt": ["story"]}.get(Path(kept).suffix, words[-2:])
    return subprocess.run([simulator, *command, kept], stdout=subprocess.DEVNULL, check=False).returncode == 0


def hunt(simulator: str, bug: int | str, first_seed: int, budget: int = LIMITS[-1]) -> Result:
    """Hunts until a run fails that passes without the bug, or the CPU seconds of `budget` are spent.

    `bug` is the number of a bug of the patch, or the name of a planted one.
    """
    result = Result()
    planted, blind = (["--bug", bug], {}) if isinstance(bug, str) else ([], {"BLIND": str(bug)})
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(
            [simulator, "hunt", "--jobs", "1", "--seed", str(first_seed), "--keep", folder, *planted],
            env=os.environ | blind,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as child,
    ):
        assert child.stdout is not None
        resource.prlimit(child.pid, resource.RLIMIT_CPU, (budget, budget))
        for line in child.stdout:
            if RAN in line:
                result.ran = cpu_seconds(child.pid)
            elif re.match(r"(seed \d+:|schedule \d+|(engine|etcd) seed \d+) FAILED", line):
                result.found = cpu_seconds(child.pid)
                result.violation = f"{line.strip()} {next(child.stdout, '').strip()}"
            elif re.match(r"kept as|again: .* (engine|etcd) --seeds", line) and result.found is not None:
                if passes_without_bug(simulator, line):
                    break
                print(f"this fails without a bug too: {result.violation}", file=sys.stderr)
                result = Result(result.ran)
        else:
            result = Result(result.ran)
        child.kill()
    print(bug, result, file=sys.stderr, flush=True)
    return result


def measure(simulator: str, first_seed: int) -> str:
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        results = list(pool.map(lambda n: hunt(simulator, n + 1, first_seed + SEEDS_PER_BUG * n), range(BUGS)))
    rows = [f"| CPU seconds of `hunt` | bugs of {BUGS} that have run | bugs found |", "|---|---|---|"]
    for limit in LIMITS:
        ran = sum(result.ran is not None and result.ran <= limit for result in results)
        found = sum(result.found is not None and result.found <= limit for result in results)
        rows.append(f"| {limit} | {ran} | {found} |")
    return "\n".join(rows)
