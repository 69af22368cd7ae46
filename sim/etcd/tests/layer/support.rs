//! Helpers shared by the tests.

pub use std::time::Duration;

pub use futures_util::future::{join, join_all};
pub use madsim::time::{sleep, timeout};
pub use matrixkv_etcd::{Status, proto::*, rows};
pub use matrixkv_etcd_sim::*;

/// A threshold so low that a revision with only a few events is staged in parts.
pub const SMALL_PARTS: (&str, u64) = ("etcd-part-bytes", 100);

pub fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

pub fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub fn run(test: impl AsyncFnOnce(&Cluster)) {
    run_with(Setup::default(), test);
}

pub fn run_with(setup: Setup, test: impl AsyncFnOnce(&Cluster)) {
    simulate(setup, test).unwrap();
}

pub fn with_threshold(threshold: (&'static str, u64)) -> Setup {
    Setup { thresholds: vec![threshold], ..Setup::default() }
}

/// Returns the row key builder of the default keyspace.
pub fn layout() -> rows::RowKeyBuilder {
    rows::RowKeyBuilder::for_keyspace("")
}

pub fn is_commit(access: &Access) -> bool {
    access.is(Kind::Write, &layout().head_row_key())
}

pub fn is_applying(access: &Access) -> bool {
    access.is(Kind::Write, &layout().current_value_key(&[]))
}

/// Refuses all accesses that match `is_meant`, and lets the others pass.
pub fn refuse(cluster: &Cluster, is_meant: impl Fn(&Access) -> bool + Send + 'static) {
    cluster.decide(move |access| if is_meant(access) { Fate::Refuse } else { Fate::Pass });
}

pub fn heal(cluster: &Cluster) {
    cluster.decide(|_| Fate::Pass);
}

/// Waits until `holds` returns true, and returns the elapsed time.
pub async fn until(cluster: &Cluster, what: &str, mut holds: impl FnMut() -> bool) -> Duration {
    let began = cluster.now();
    while !holds() {
        assert!(cluster.now() < began + secs(300), "never: {what}");
        sleep(millis(5)).await;
    }
    cluster.now() - began
}

/// Waits until the log is applied up to the latest revision.
pub async fn applied(cluster: &Cluster) {
    until(cluster, "the log is applied", || cluster.head().applied == cluster.head().revision).await;
}

pub fn has_row(cluster: &Cluster, key: &[u8]) -> bool {
    cluster.rows(|stored| stored.get(key)).is_some()
}

pub async fn timed<T>(cluster: &Cluster, work: impl Future<Output = T>) -> (T, Duration) {
    let began = cluster.now();
    (work.await, cluster.now() - began)
}

/// Replaces the sequencer on node 0 with one on node 1, without node 0 noticing.
pub async fn depose_unnoticed(cluster: &Cluster) {
    cluster.elect(1, &[0]);
    while cluster.client(1).put("successor", "", 0).await.is_err() {}
    assert_eq!(cluster.sequencer(), Some(1));
}

/// Returns a transaction that sets all `keys` to `value`.
pub fn puts(keys: impl IntoIterator<Item = String>, value: &str) -> TxnRequest {
    let put = |key: String| PutRequest { key: key.into(), value: value.to_owned().into(), ..PutRequest::default() };
    let success = keys.into_iter().map(|key| RequestOp { request_put: Some(put(key)), ..RequestOp::default() });
    TxnRequest { success: success.collect(), ..TxnRequest::default() }
}

pub async fn transact(client: &Client, txn: &TxnRequest) -> Result<TxnResponse, Status> {
    client.call("KV/Txn", txn).await
}

pub fn create_watch(key: &str, start_revision: i64) -> WatchRequest {
    let create = WatchCreateRequest { key: key.to_owned().into(), start_revision, ..WatchCreateRequest::default() };
    WatchRequest { create_request: Some(create), ..WatchRequest::default() }
}

/// Opens a stream with one watcher, and waits until the watcher is created.
pub async fn watch(client: &Client, key: &str, start_revision: i64) -> Stream {
    let mut stream = client.stream("Watch/Watch").await.unwrap();
    stream.send(&create_watch(key, start_revision));
    assert!(stream.next::<WatchResponse>().await.unwrap().created);
    stream
}
