"""A payment that is sent again after a lost answer may be booked twice. An Idempotency-Key makes the retry safe.

cargo sim chaos --seconds 0 -- python3 examples/payment.py            fails
cargo sim chaos --seconds 0 -- python3 examples/payment.py --fixed    passes
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import sys
import time
import uuid

PAYMENTS = 20


def ask(address: str, method: str, path: str, body: object, headers: dict[str, str]) -> tuple[int, bytes] | None:
    """The status and the body, or None if the connection breaks."""
    connection = http.client.HTTPConnection(address, timeout=150)
    try:
        connection.request(method, path, json.dumps(body) if body else None, headers)
        answer = connection.getresponse()
        return answer.status, answer.read()
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def order(path: str, body: object = None) -> None:
    answer = ask(os.environ["MATRIXKV_CHAOS"], "POST", path, body, {})
    assert answer and answer[0] == 200, answer


def retry(method: str, path: str, body: object, headers: dict[str, str]) -> bytes:
    for node in os.environ["MATRIXKV_NODES"].split(",") * 100:
        answer = ask(node, method, path, body, headers)
        if answer and answer[0] not in (503, 504):
            assert answer[0] == 200, answer
            return answer[1]
        time.sleep(0.05)
    raise TimeoutError(path)


def pay(is_fixed: bool) -> None:
    # The fix: all attempts of one payment carry the same key, so the cluster books only the first.
    headers = {"Idempotency-Key": str(uuid.uuid4())} if is_fixed else {}
    retry("POST", "/txn", {"then": [{"op": "add", "key": "balance", "by": 10}]}, headers)


parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
parser.add_argument("--fixed", action="store_true", help="send an Idempotency-Key")
arguments = parser.parse_args()
if "MATRIXKV_CHAOS" not in os.environ:
    parser.error("this program orders faults, so run it after `cargo sim chaos --seconds 0 --`")

order("/fault", {"fault": "lost-answers", "share": 0.4, "lasts": "10m"})
for _ in range(PAYMENTS):
    pay(arguments.fixed)
order("/heal")
balance = int(retry("GET", "/kv/balance", None, {}))
print(f"{PAYMENTS} payments of 10 have made a balance of {balance}")
sys.exit(0 if balance == PAYMENTS * 10 else "some were booked twice")
