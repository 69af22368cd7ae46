"""Compares how many planted bugs the hunts of two simulators find. It needs Linux.

finds.py OLD NEW FIRST_SEED BUG...

Both simulators are builds of the same kind with --features planted. Each gets 30 CPU seconds for each bug.
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor

import blind

BUDGET = 30


def main() -> None:
    if len(sys.argv) < 5:
        sys.exit(__doc__)
    old, new, first_seed, *bugs = sys.argv[1:]

    def hunt_with_both(index: int) -> list[float | None]:
        seed = int(first_seed) + blind.SEEDS_PER_BUG * index
        return [blind.hunt(simulator, bugs[index], seed, BUDGET).found for simulator in (old, new)]

    print("| bug | old, CPU seconds | new, CPU seconds |\n|---|---|---|")
    finds = [0, 0]
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        for bug, times in zip(bugs, pool.map(hunt_with_both, range(len(bugs))), strict=True):
            finds = [count + (time is not None) for count, time in zip(finds, times, strict=True)]
            cells = ["not found" if time is None else f"{time:.0f}" for time in times]
            print(f"| `{bug}` | {' | '.join(cells)} |", flush=True)
    print(f"| finds | {finds[0]} | {finds[1]} |")


if __name__ == "__main__":
    main()
