//! The methods of etcd's API, and their paths in gRPC and in the JSON gateway.

use crate::format::{Code, Status, proto::*, schema::Field};

type MessageFieldsFn = fn() -> &'static [Field];

/// Describes an API method: its paths, its metrics label and its message types.
pub(crate) struct Route {
    pub method: Method,
    /// The gRPC path. It includes the package, unless that is `etcdserverpb`.
    grpc_path: &'static str,
    json_paths: &'static [&'static str],
    /// The method's label in the request metrics.
    pub metric_label: &'static str,
    pub request_fields: MessageFieldsFn,
    pub response_fields: MessageFieldsFn,
}

macro_rules! methods {
    ($($method:ident $grpc:literal $json:tt $kind:literal $request:ident $response:ident,)*) => {
        #[derive(Clone, Copy, PartialEq, Eq)]
        pub(crate) enum Method { $($method,)* }

        const ROUTES: &[Route] = &[$(Route {
            method: Method::$method,
            grpc_path: $grpc,
            json_paths: &$json,
            metric_label: $kind,
            request_fields: $request::fields,
            response_fields: $response::fields,
        }),*];
    };
}

methods! {
    Range "KV/Range" ["kv/range"] "etcd_range" RangeRequest RangeResponse,
    Put "KV/Put" ["kv/put"] "etcd_put" PutRequest PutResponse,
    Txn "KV/Txn" ["kv/txn"] "etcd_txn" TxnRequest TxnResponse,
    Delete "KV/DeleteRange" ["kv/deleterange"] "etcd_delete" DeleteRangeRequest DeleteRangeResponse,
    Compact "KV/Compact" ["kv/compaction"] "etcd_compact" CompactionRequest HeaderResponse,
    Watch "Watch/Watch" ["watch"] "etcd_watch" WatchRequest WatchResponse,
    Grant "Lease/LeaseGrant" ["lease/grant"] "etcd_lease" LeaseGrantRequest LeaseResponse,
    Revoke "Lease/LeaseRevoke" ["lease/revoke", "kv/lease/revoke"] "etcd_lease" LeaseId HeaderResponse,
    KeepAlive "Lease/LeaseKeepAlive" ["lease/keepalive"] "etcd_lease" LeaseId LeaseResponse,
    TimeToLive "Lease/LeaseTimeToLive" ["lease/timetolive", "kv/lease/timetolive"] "etcd_lease"
        LeaseTimeToLiveRequest LeaseTimeToLiveResponse,
    Leases "Lease/LeaseLeases" ["lease/leases", "kv/lease/leases"] "etcd_lease" Empty LeaseLeasesResponse,
    Lock "v3lockpb.Lock/Lock" ["lock/lock"] "etcd_lock" LockRequest LockResponse,
    Unlock "v3lockpb.Lock/Unlock" ["lock/unlock"] "etcd_lock" UnlockRequest HeaderResponse,
    Campaign "v3electionpb.Election/Campaign" ["election/campaign"] "etcd_lock" LockRequest CampaignResponse,
    Proclaim "v3electionpb.Election/Proclaim" ["election/proclaim"] "etcd_lock" ProclaimRequest HeaderResponse,
    Leader "v3electionpb.Election/Leader" ["election/leader"] "etcd_lock" LockRequest LeaderResponse,
    Observe "v3electionpb.Election/Observe" ["election/observe"] "etcd_lock" LockRequest LeaderResponse,
    Resign "v3electionpb.Election/Resign" ["election/resign"] "etcd_lock" ProclaimRequest HeaderResponse,
    Status "Maintenance/Status" ["maintenance/status"] "etcd_status" Empty StatusResponse,
    Alarm "Maintenance/Alarm" ["maintenance/alarm"] "etcd_status" AlarmRequest AlarmResponse,
    Defragment "Maintenance/Defragment" ["maintenance/defragment"] "etcd_status" Empty HeaderResponse,
    Health "grpc.health.v1.Health/Check" [] "etcd_status" HealthCheckRequest HealthCheckResponse,
    AuthStatus "Auth/AuthStatus" ["auth/status"] "etcd_status" Empty AuthStatusResponse,
    Members "Cluster/MemberList" ["cluster/member/list"] "etcd_status" MemberListRequest MemberListResponse,
    Authenticate "Auth/Authenticate" ["auth/authenticate"] "etcd_status" AuthenticateRequest AuthenticateResponse,
}

/// Hints for unimplemented methods, each with the keywords to look for in the path. The first match is used.
const UNIMPLEMENTED_HINTS: &[(&[&str], &str)] = &[
    (&["snapshot"], "use `matrixkv ctl backup`"),
    (&["hash"], "use `matrixkv ctl verify`"),
    (&["moveleader", "transfer-leadership"], "use `matrixkv ctl transfer-leader`"),
    (&["downgrade"], "use `matrixkv ctl upgrade`"),
    (&["auth"], "use `matrixkv ctl user`"),
    (&["member"], "a node joins by its configuration, and leaves by `matrixkv ctl drain` and `ctl remove-store`"),
];

impl Method {
    /// Returns whether the method may change a keyspace.
    pub fn may_write(self) -> bool {
        use Method::*;
        matches!(self, Put | Txn | Delete | Compact | Grant | Revoke | Lock | Unlock | Campaign | Proclaim | Resign)
    }
}

impl Route {
    pub fn find(path: &str, is_grpc: bool) -> Result<&'static Route, Status> {
        let found = if is_grpc {
            let in_other_package = || path.strip_prefix('/').filter(|name| name.contains('.'));
            path.strip_prefix("/etcdserverpb.")
                .or_else(in_other_package)
                .and_then(|name| ROUTES.iter().find(|route| route.grpc_path == name))
        } else {
            let name = ["/v3/", "/v3beta/", "/v3alpha/"].iter().find_map(|version| path.strip_prefix(version));
            name.and_then(|name| ROUTES.iter().find(|route| route.json_paths.contains(&name)))
        };
        found.ok_or_else(|| {
            let words = path.to_ascii_lowercase();
            let hint = UNIMPLEMENTED_HINTS.iter().find(|(keys, _)| keys.iter().any(|key| words.contains(key)));
            let hint = hint.map_or("this port serves the v3 API of etcd", |(_, hint)| hint);
            Status::new(Code::UNIMPLEMENTED, format!("matrixkv: {path:.100} is not implemented; {hint}"))
        })
    }
}
