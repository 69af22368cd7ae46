"""Calls every route through the package `generated`, which generated-client.sh has made, at the URL in the argument.

Each answer must have its expected status, and the client must keep all of its body.
"""

import hashlib
import io
import json
import pkgutil
import sys
import time
from importlib import import_module
from typing import Any

# These exist only in the environment of the test, where the linters do not run.
generated, models, types, httpx = map(import_module, ["generated", "generated.models", "generated.types", "httpx"])

TOKEN = "the token of the administrator"
ROUTES = {
    module.name.split(".")[-1]: import_module(module.name)
    for module in pkgutil.walk_packages(import_module("generated.api").__path__, "generated.api.")
    if not module.ispkg
}
uncalled = set(ROUTES)


def end_stream(response: Any) -> None:
    """The client reads a body to its end, so a stream is cut after its first chunk."""
    if response.headers.get("content-type") == "text/event-stream":
        stream = response.stream
        response.stream = httpx.ByteStream(next(iter(stream)))
        stream.close()


client = generated.AuthenticatedClient(
    sys.argv[1],
    token=TOKEN,
    raise_on_unexpected_status=True,
    timeout=httpx.Timeout(30),
    httpx_args={"trust_env": False, "event_hooks": {"response": [end_stream]}},
)


def call(route: str, status: int = 200, **arguments: Any) -> Any:
    uncalled.discard(route)
    for _ in range(50):
        if isinstance(arguments.get("body"), types.File):
            arguments["body"].payload.seek(0)
        answer = ROUTES[route].sync_detailed(client=client, **arguments)
        if answer.status_code != 503:
            break
        time.sleep(0.2)
    assert answer.status_code == status, (route, answer)
    if isinstance(answer.parsed, types.File):
        assert answer.parsed.payload.getvalue() == answer.content, (route, answer)
    elif isinstance(answer.parsed, bytes):
        assert answer.parsed == answer.content, (route, answer)
    elif hasattr(answer.parsed, "to_dict"):
        assert answer.parsed.to_dict() == json.loads(answer.content), (route, answer)
    else:
        assert (answer.parsed or "") == answer.content.decode(), (route, answer)
    return answer.parsed


def file(content: bytes) -> Any:
    return types.File(payload=io.BytesIO(content))


def keys() -> None:
    call("set_", body=models.Pair(key="a", value="1"), ttl="1h", idempotency_key="first")
    call("set_", 412, body=models.Pair(key="a", value="2"), if_none_match="*")
    assert call("get", key="a").value == "1"
    assert not call("get", key="missing").found
    call("get", 400, key="")
    call("post_bytes", key="b", body=file(b"\xff"))
    call("put_bytes", key="b/?% ä", body=file(b"\xff\x00"))
    assert call("get_bytes", key="b/?% ä").payload.read() == b"\xff\x00"
    assert call("get_bytes", 206, key="b/?% ä", range_="bytes=1-").payload.read() == b"\x00"
    call("get_bytes", 416, key="a", range_="bytes=9-")
    for route in ["get", "get_bytes", "head"]:
        call(route, key="b/?% ä")
        call(route, 304, key="a", if_none_match="*")
        call(route, 412, key="a", if_match='"0"')
        call(route, 200 if route == "get" else 404, key="missing")
    call("import_", key_bytes=1, body=file(b"\xfevalue"))
    assert json.loads(call("batch", body=file(b'{"op":"get","key":"a"}\n')))["status"] == 200
    call("delete", body=models.Key(key="missing"))
    call("delete_bytes", key="missing")
    call("delete_range", body=models.DeleteRange(prefix="missing"))


def transactions() -> None:
    fields = {"set": {"value": "1"}, "append": {"value": "1"}, "expire": {"ttl": "1h"}, "copy": {"from_": "a"}}
    steps = [models.Step(op=op, key="n", **({"by": 1} if op == "add" else fields.get(op, {}))) for op in models.StepKind]
    for branch in ["then", "else"]:
        body = models.Transaction(if_=[models.Condition(key="a", exists=branch == "then")], then=steps, else_=steps)
        # The answer to the retry has no results.
        for _ in range(2):
            assert call("txn", body=body, idempotency_key=branch).branch == branch


def pages_and_streams() -> None:
    page = call("scan", consistent=True, limit=1)
    assert call("scan", start=page.next_, cut=page.cut).rows
    cut = call("begin_cut").cut
    assert call("scan", cut=cut).rows
    assert call("export", cut=cut).ttls
    shard = call("export_revisions", body=models.RevisionsRequest(cut=cut)).shards[0]
    call("export_changes", body=models.ChangesRequest(cut=cut, range_=models.EscapedRange("", ""), after=shard.revision))
    assert call("export_rows", body=models.RowsRequest(cut=cut, keys=["a"])).rows
    call("end_cut", cut=cut)
    rest = call("export", bytes_=1).next_
    call("export", from_=rest.from_, view=rest.view)
    call("export_from", body=file(b"b"))
    token = call("watch", prefix="a", list_=True).split("\nid: ")[1].split("\n")[0]
    call("watch", token=token)
    call("watch", last_event_id=token)
    call("watch_from", body=models.Watch(token=token))


def commands() -> None:
    shard = call("shards", local=True).shards[0]
    call("explain", shard=shard.shard_id)
    call("operate", body=models.AdminType4(command="undrain", store=shard.replicas[0].store_id))
    call("split", body=models.Key(key="m"))
    call("merge", body=models.Border(key="m"))
    call("presplit", body=models.Border(key="p"))
    call("verify", body=models.Verify())
    call("finish_upgrade", body=models.UpgradeCommandType0(command="finish"))
    for lost in [["node2"], ["node1", "node2"], ["node0", "node1", "node2"]]:
        call("preview_recovery", lost=lost)
    call("recover_prophet", body=models.Lost(lost=[]))
    call("confirm_restore", 400, body=models.ConfirmRestore(name="none is under way"))
    call("note_backup", body=models.BackupCommandType0(command="done"))
    call("change_setting", body=models.SettingChange(key="max-replicas", value="5"))
    for role, token in [("admin", TOKEN), ("viewer", "second"), ("client", "third")]:
        digits = hashlib.sha256(token.encode()).hexdigest()
        call("change_user", body=models.UserChangeType0("put", role, models.Role(role), digits))
    assert len(call("users").users) == 3
    call("change_user", body=models.UserChangeType1(command="remove", name="viewer"))


def views() -> None:
    call("status", can_stop="node1")
    call("status", 404, can_stop="missing")
    assert call("ready", verbose="").checks
    call("root", 307)
    call("console_without_slash", 308)
    # The other routes take no arguments. A new one that does fails here until it has a call above.
    for route in sorted(uncalled):
        call(route)


keys()
transactions()
pages_and_streams()
commands()
views()
print(f"all {len(ROUTES)} routes work")
