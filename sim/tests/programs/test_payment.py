"""A payment that is sent again after a lost answer may be booked twice. An Idempotency-Key makes the retry safe.

matrixkv-sim chaos --seconds 0 -- pytest test_payment.py
"""

import http.client
import json
import os
import time
import uuid

import pytest


def ask(address, method, path, body=None, headers=None):
    """The status and the body, or None if the connection breaks."""
    connection = http.client.HTTPConnection(address, timeout=150)
    try:
        connection.request(method, path, body and json.dumps(body), headers or {})
        answer = connection.getresponse()
        return answer.status, answer.read()
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()


def order(path, body=None):
    answer = ask(os.environ["MATRIXKV_CHAOS"], "POST", path, body)
    assert answer and answer[0] == 200, answer


def retry(method, path, body=None, headers=None):
    for node in os.environ["MATRIXKV_NODES"].split(",") * 100:
        answer = ask(node, method, path, body, headers)
        if answer and answer[0] not in (503, 504):
            assert answer[0] == 200, answer
            return answer[1]
        time.sleep(0.2)
    raise TimeoutError(path)


def pay(account, headers):
    retry("POST", "/txn", {"then": [{"op": "add", "key": account, "by": 10}]}, headers)


@pytest.mark.parametrize(
    "has_key",
    [pytest.param(False, id="wrong", marks=pytest.mark.xfail(strict=True)), pytest.param(True, id="right")],
)
def test_an_order_is_paid_once(has_key):
    account = f"balance-{uuid.uuid4()}"
    order("/fault", {"fault": "lost-answers", "lasts": "2s"})
    pay(account, {"Idempotency-Key": str(uuid.uuid4())} if has_key else {})
    order("/heal")
    assert retry("GET", f"/kv/{account}") == b"10"
