"""A bank for tests/soak/follow.sh. Each transfer moves money between two accounts, and counts itself.

bank.py run LOG                    makes transfers until it is killed, and logs the start and the end of each
bank.py audit PREFIX SECOND LOG    judges a copy of the bank that was restored as of this second since 1970
"""

import random
import sys
import time
from pathlib import Path

from matrixkv import Client, add

ACCOUNTS = 100
LOSS_MAX = 10


def run(log: Path) -> None:
    client = Client()
    with log.open("w", buffering=1) as lines:
        while True:
            payer, payee = random.sample(range(ACCOUNTS), 2)
            amount = random.randint(1, 9)
            began = time.time()
            client.txn(then=[add(f"bank/{payer}", -amount), add(f"bank/{payee}", amount), add("bank/transfers", 1)])
            print(began, time.time(), file=lines)


def audit(prefix: str, moment: float, log: Path) -> None:
    rows = {key: int(value) for key, value in Client().scan(prefix)}
    count = rows.pop(f"{prefix}transfers")
    times = [[float(second) for second in line.split()] for line in log.read_text().splitlines()]
    least = sum(ended < moment - LOSS_MAX for _, ended in times)
    # The last transfer may be done and not logged.
    most = 1 + sum(began <= moment for began, _ in times)
    print(f"{prefix} has {count} transfers, of {least} to {most}, and its {len(rows)} accounts sum to {sum(rows.values())}")
    if sum(rows.values()) != 0 or not 0 < least <= count <= most:
        sys.exit(1)


if sys.argv[1] == "run":
    run(Path(sys.argv[2]))
else:
    audit(sys.argv[2], float(sys.argv[3]), Path(sys.argv[4]))
