//! The messages of etcd's v3 API. They are declared here with etcd's field numbers, so that the build needs no
//! `protoc`.
//!
//! The members of a `oneof` are declared as optional fields, which have the same encoding. Enums are plain integers.

#![allow(missing_docs, reason = "the names are etcd's, and its API reference explains them")]

use bytes::Bytes;
use matrixkv_base::types::KeyRange;

use super::schema::messages;

pub const SORT_ORDERS: &[&str] = &["NONE", "ASCEND", "DESCEND"];
pub const SORT_TARGETS: &[&str] = &["KEY", "VERSION", "CREATE", "MOD", "VALUE"];
pub const COMPARE_RESULTS: &[&str] = &["EQUAL", "GREATER", "LESS", "NOT_EQUAL"];
pub const COMPARE_TARGETS: &[&str] = &["VERSION", "CREATE", "MOD", "VALUE", "LEASE"];
pub const EVENT_TYPES: &[&str] = &["PUT", "DELETE"];
pub const FILTERS: &[&str] = &["NOPUT", "NODELETE"];
pub const ALARM_ACTIONS: &[&str] = &["GET", "ACTIVATE", "DEACTIVATE"];
pub const SERVING_STATES: &[&str] = &["UNKNOWN", "SERVING", "NOT_SERVING"];
pub const ALARM_TYPES: &[&str] = &["NONE", "NOSPACE", "CORRUPT"];

/// The [`Event`] type of a put. Watch filters use the same numbers as the event types that they drop.
pub const PUT: i32 = 0;
pub const DELETE: i32 = 1;

messages! {
    Empty {}
    ResponseHeader {
        1 cluster_id: u64 [uint64],
        2 member_id: u64 [uint64],
        3 revision: i64 [int64],
        4 raft_term: u64 [uint64],
    }
    KeyValue {
        1 key: Bytes [bytes = "bytes"],
        2 create_revision: i64 [int64],
        3 mod_revision: i64 [int64],
        4 version: i64 [int64],
        5 value: Bytes [bytes = "bytes"],
        6 lease: i64 [int64],
    }
    Event {
        1 kind as "type": i32 [int32] in EVENT_TYPES,
        2 kv: Option<KeyValue> [message, optional],
        3 prev_kv: Option<KeyValue> [message, optional],
    }

    RangeRequest {
        1 key: Bytes [bytes = "bytes"],
        2 range_end: Bytes [bytes = "bytes"],
        3 limit: i64 [int64],
        4 revision: i64 [int64],
        5 sort_order: i32 [int32] in SORT_ORDERS,
        6 sort_target: i32 [int32] in SORT_TARGETS,
        7 serializable: bool [bool],
        8 keys_only: bool [bool],
        9 count_only: bool [bool],
        10 min_mod_revision: i64 [int64],
        11 max_mod_revision: i64 [int64],
        12 min_create_revision: i64 [int64],
        13 max_create_revision: i64 [int64],
    }
    RangeResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 kvs: Vec<KeyValue> [message, repeated],
        3 more: bool [bool],
        4 count: i64 [int64],
    }
    PutRequest {
        1 key: Bytes [bytes = "bytes"],
        2 value: Bytes [bytes = "bytes"],
        3 lease: i64 [int64],
        4 prev_kv: bool [bool],
        5 ignore_value: bool [bool],
        6 ignore_lease: bool [bool],
    }
    PutResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 prev_kv: Option<KeyValue> [message, optional],
    }
    DeleteRangeRequest {
        1 key: Bytes [bytes = "bytes"],
        2 range_end: Bytes [bytes = "bytes"],
        3 prev_kv: bool [bool],
    }
    DeleteRangeResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 deleted: i64 [int64],
        3 prev_kvs: Vec<KeyValue> [message, repeated],
    }
    RequestOp {
        1 request_range: Option<RangeRequest> [message, optional],
        2 request_put: Option<PutRequest> [message, optional],
        3 request_delete_range: Option<DeleteRangeRequest> [message, optional],
        4 request_txn: Option<TxnRequest> [message, optional],
    }
    ResponseOp {
        1 response_range: Option<RangeResponse> [message, optional],
        2 response_put: Option<PutResponse> [message, optional],
        3 response_delete_range: Option<DeleteRangeResponse> [message, optional],
        4 response_txn: Option<TxnResponse> [message, optional],
    }
    Compare {
        1 result: i32 [int32] in COMPARE_RESULTS,
        2 target: i32 [int32] in COMPARE_TARGETS,
        3 key: Bytes [bytes = "bytes"],
        4 version: Option<i64> [int64, optional],
        5 create_revision: Option<i64> [int64, optional],
        6 mod_revision: Option<i64> [int64, optional],
        7 value: Option<Bytes> [bytes = "bytes", optional],
        8 lease: Option<i64> [int64, optional],
        64 range_end: Bytes [bytes = "bytes"],
    }
    TxnRequest {
        1 compare: Vec<Compare> [message, repeated],
        2 success: Vec<RequestOp> [message, repeated],
        3 failure: Vec<RequestOp> [message, repeated],
    }
    TxnResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 succeeded: bool [bool],
        3 responses: Vec<ResponseOp> [message, repeated],
    }
    CompactionRequest {
        1 revision: i64 [int64],
        2 physical: bool [bool],
    }
    // A response with only a header, such as that of a compaction or a lease revocation. It also encodes an empty list
    // of alarms.
    HeaderResponse {
        1 header: Option<ResponseHeader> [message, optional],
    }

    WatchRequest {
        1 create_request: Option<WatchCreateRequest> [message, optional],
        2 cancel_request: Option<WatchCancelRequest> [message, optional],
        3 progress_request: Option<Empty> [message, optional],
    }
    WatchCreateRequest {
        1 key: Bytes [bytes = "bytes"],
        2 range_end: Bytes [bytes = "bytes"],
        3 start_revision: i64 [int64],
        4 progress_notify: bool [bool],
        5 filters: Vec<i32> [int32, repeated] in FILTERS,
        6 prev_kv: bool [bool],
        7 watch_id: i64 [int64],
        8 fragment: bool [bool],
    }
    WatchCancelRequest {
        1 watch_id: i64 [int64],
    }
    WatchResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 watch_id: i64 [int64],
        3 created: bool [bool],
        4 canceled: bool [bool],
        5 compact_revision: i64 [int64],
        6 cancel_reason: String [string],
        7 fragment: bool [bool],
        11 events: Vec<Event> [message, repeated],
    }

    LeaseGrantRequest {
        1 ttl as "TTL": i64 [int64],
        2 id as "ID": i64 [int64],
    }
    // The response to a lease grant or a keep-alive.
    LeaseResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 id as "ID": i64 [int64],
        3 ttl as "TTL": i64 [int64],
    }
    // The request to revoke a lease or to keep it alive. Also an entry in the list of leases.
    LeaseId {
        1 id as "ID": i64 [int64],
    }
    LeaseTimeToLiveRequest {
        1 id as "ID": i64 [int64],
        2 keys: bool [bool],
    }
    LeaseTimeToLiveResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 id as "ID": i64 [int64],
        3 ttl as "TTL": i64 [int64],
        4 granted_ttl as "grantedTTL": i64 [int64],
        5 keys: Vec<Bytes> [bytes = "bytes", repeated],
    }
    LeaseLeasesResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 leases: Vec<LeaseId> [message, repeated],
    }

    StatusResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 version: String [string],
        3 db_size as "dbSize": i64 [int64],
        4 leader: u64 [uint64],
        5 raft_index as "raftIndex": u64 [uint64],
        6 raft_term as "raftTerm": u64 [uint64],
        7 raft_applied_index as "raftAppliedIndex": u64 [uint64],
        8 errors: Vec<String> [string, repeated],
        9 db_size_in_use as "dbSizeInUse": i64 [int64],
    }
    AuthStatusResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 enabled: bool [bool],
    }
    HealthCheckRequest {
        1 service: String [string],
    }
    HealthCheckResponse {
        1 status: i32 [int32] in SERVING_STATES,
    }
    AlarmRequest {
        1 action: i32 [int32] in ALARM_ACTIONS,
        2 member_id as "memberID": u64 [uint64],
        3 alarm: i32 [int32] in ALARM_TYPES,
    }
    AlarmMember {
        1 member_id as "memberID": u64 [uint64],
        2 alarm: i32 [int32] in ALARM_TYPES,
    }
    AlarmResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 alarms: Vec<AlarmMember> [message, repeated],
    }
    MemberListRequest {
        1 linearizable: bool [bool],
    }
    Member {
        1 id as "ID": u64 [uint64],
        2 name: String [string],
        3 peer_urls as "peerURLs": Vec<String> [string, repeated],
        4 client_urls as "clientURLs": Vec<String> [string, repeated],
    }
    MemberListResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 members: Vec<Member> [message, repeated],
    }
    // The request of `Lock` and `Campaign` and, with only `name` set, of `Leader` and `Observe`.
    LockRequest {
        1 name: Bytes [bytes = "bytes"],
        2 lease: i64 [int64],
        3 value: Bytes [bytes = "bytes"],
    }
    LockResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 key: Bytes [bytes = "bytes"],
    }
    UnlockRequest {
        1 key: Bytes [bytes = "bytes"],
    }
    LeaderKey {
        1 name: Bytes [bytes = "bytes"],
        2 key: Bytes [bytes = "bytes"],
        3 rev: i64 [int64],
        4 lease: i64 [int64],
    }
    CampaignResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 leader: Option<LeaderKey> [message, optional],
    }
    // The request of the election service's `Proclaim`, and also of `Resign`, which leaves `value` unset.
    ProclaimRequest {
        1 leader: Option<LeaderKey> [message, optional],
        2 value: Bytes [bytes = "bytes"],
    }
    LeaderResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 kv: Option<KeyValue> [message, optional],
    }
    AuthenticateRequest {
        1 name: String [string],
        2 password: String [string],
    }
    AuthenticateResponse {
        1 header: Option<ResponseHeader> [message, optional],
        2 token: String [string],
    }
}

impl ResponseHeader {
    /// Returns a header with only the revision set, as used for the responses inside a transaction.
    pub(crate) fn with_revision(revision: i64) -> Option<ResponseHeader> {
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }
}

impl Event {
    /// Returns the event's key, its revision and, for a put, the new contents. Panics if they are missing, which is
    /// never the case for an event from the log.
    pub(crate) fn key_value(&self) -> &KeyValue {
        self.kv.as_ref().expect("the log's events are checked when they are read")
    }

    /// Returns the contents of the key after the event, or `None` for a deletion.
    pub(crate) fn new_contents(&self) -> Option<&KeyValue> {
        self.kv.as_ref().filter(|_| self.kind == PUT)
    }
}

/// The operation in a [`RequestOp`], borrowed from whichever member is set.
#[derive(Clone, Copy)]
pub(crate) enum Op<'a> {
    Range(&'a RangeRequest),
    Put(&'a PutRequest),
    Delete(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
}

impl RequestOp {
    /// Returns the operation, or `None` unless exactly one of the four `request_*` fields is set.
    pub(crate) fn op(&self) -> Option<Op<'_>> {
        match (&self.request_range, &self.request_put, &self.request_delete_range, &self.request_txn) {
            (Some(range), None, None, None) => Some(Op::Range(range)),
            (None, Some(put), None, None) => Some(Op::Put(put)),
            (None, None, Some(delete), None) => Some(Op::Delete(delete)),
            (None, None, None, Some(txn)) => Some(Op::Txn(txn)),
            _ => None,
        }
    }
}

impl TxnRequest {
    /// Returns an unconditional transaction that consists of `op`.
    pub(crate) fn from_op(op: RequestOp) -> TxnRequest {
        TxnRequest { success: vec![op], ..TxnRequest::default() }
    }

    /// Returns the operations of both branches.
    pub(crate) fn ops(&self) -> impl Iterator<Item = Op<'_>> {
        self.success.iter().chain(&self.failure).filter_map(RequestOp::op)
    }

    /// Returns whether `test` holds for any operation in either branch, including those of nested transactions.
    pub(crate) fn any_op(&self, test: fn(Op<'_>) -> bool) -> bool {
        self.ops().any(|op| if let Op::Txn(inner) = op { inner.any_op(test) } else { test(op) })
    }
}

/// Converts etcd's `key` and `range_end` into a key range. Returns `None` if the range is empty.
pub(crate) fn key_range(key: &[u8], range_end: &[u8]) -> Option<KeyRange> {
    match range_end {
        [] => Some(KeyRange::of_key(key)),
        [0] => Some(KeyRange { start: key.to_vec(), end: Vec::new() }),
        end => (key < end).then(|| KeyRange { start: key.to_vec(), end: end.to_vec() }),
    }
}
