"""Which upstream tests run, and how many must pass."""

from dataclasses import dataclass

STORAGE = "k8s.io/apiserver/pkg/storage"
INTEGRATION = "go.etcd.io/etcd/tests/integration"


@dataclass(frozen=True)
class Suite:
    name: str
    package: str
    # A little below what passes with Kubernetes 1.36 and etcd 3.5.30, since Debian's packages change.
    passes_min: int
    # The files whose tests run, as a regular expression.
    files: str = ".*"


SUITES = [
    Suite("kubernetes", f"{STORAGE}/etcd3", 70),
    # The other files test the watch cache against a mock.
    Suite("cacher", f"{STORAGE}/cacher", 47, "cacher_test.go"),
    # The other files are about etcd's v2 API, raft, storage, TLS and roles.
    Suite("server", INTEGRATION, 66, "v3_(election|grpc|health|lease|stm|watch)_test.go|v3(election|lock)_grpc_test.go"),
    Suite("client", f"{INTEGRATION}/clientv3", 49),
    Suite("lease", f"{INTEGRATION}/clientv3/lease", 60),
    Suite("recipes", f"{INTEGRATION}/clientv3/experimental/recipes", 19),
]

# Regular expressions for whole names of tests that only etcd can pass, with the reasons. See "What differs" in docs/etcd.md.
DIFFERENT_BY_DESIGN = {
    "TestWatchFromZero": "expects a compaction to take the previous value from the event at its own revision",
    "TestWatchMultiWatcher|TestV3WatchFromCurrentRevision": "expects one watch response for each revision",
    "TestWatchFragment.*": "expects ten revisions of 1 MiB in one watch response, and we begin another response after 1 MiB",
    "TestV3Hash(KV|Restart)?|TestMaintenanceHashKV|TestCompactionHash": "we serve no hashes",
    "TestMaintenanceSnapshotError": "we serve no snapshots in etcd's format",
    "TestMember(Add|Promote|Update).*": "members change by `ctl`",
    "TestRoleError|TestUserError(Auth)?|TestAddUserAfterDelete|TestGetTokenWithoutAuth|TestMirrorSync_Authenticated": "users change by `ctl`",
    "TestLeasingGetSerializable|Test(DetectKv|DetectTxn|Unresolvable)OrderViolation": "our reads need a majority",
}
