//! `ctl etcd import`: copies the keys and leases of an etcd cluster, without its history.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use matrixkv_backup::{Closed, Keyspace, Keyspaces};
use matrixkv_base::types::abbreviate_key;
use matrixkv_client::Failure;
use matrixkv_etcd::{
    WRITE_REQUEST_BYTES_MAX,
    proto::{DELETE, Event, RangeResponse},
    rows::{Head, encode_key_row_value, encode_lease_row_value},
};

use super::source::{Endpoint, SourceEtcdCluster, UNBOUNDED_RANGE_KEY};
use crate::{out::print_line, progress};

/// The number of keys in the first page. etcd cannot limit a page by bytes, so each later limit is derived from the
/// size of the previous page.
const FIRST_PAGE_KEYS: usize = 16;
const PAGE_KEYS_MAX: usize = 2000;
/// The target size in bytes of one page of keys that is read from the source etcd cluster.
const DESIRED_PAGE_BYTES: usize = 8 << 20;
/// The number of lease TTLs that are requested concurrently.
const CONCURRENT_LEASE_REQUESTS_MAX: usize = 32;

/// The TTL, in seconds, for a lease that expired at the source during the import. The copy then expires too, together
/// with its keys.
const EXPIRED_LEASE_TTL_SECONDS: i64 = 2;

/// The revision and leases of the source at the start of the import. Leases are tracked separately, because granting
/// one does not raise the revision.
struct SourceClusterState {
    revision: i64,
    leases: BTreeSet<i64>,
}

impl SourceClusterState {
    async fn read(source: &SourceEtcdCluster) -> Result<SourceClusterState, Failure> {
        // Read the leases before the revision. In the other order, a lease that expired between the two reads would be
        // missing from the list, although its keys still exist at the revision.
        let leases = source.leases().await?;
        Ok(SourceClusterState { revision: source.revision().await?, leases })
    }

    /// Returns the leases that have expired or been revoked in the source etcd cluster since `self` was read from it.
    /// Fails if the source has changed in any other way.
    async fn removed_leases(&self, source: &SourceEtcdCluster) -> Result<Vec<i64>, Failure> {
        // Read the source's revision before listing its leases, so that every lease removed up to that revision is
        // absent from `leases`.
        let revision = source.revision().await?;
        let leases = source.leases().await?;
        let is_expiry = |event: &Event| {
            let lease = event.prev_kv.as_ref().map_or(0, |kv| kv.lease);
            event.kind == DELETE && self.leases.contains(&lease) && !leases.contains(&lease)
        };
        if !leases.is_subset(&self.leases) || !source.all_events_match(self.revision, revision, is_expiry).await? {
            return Err(source_changed_error());
        }
        Ok(self.leases.difference(&leases).copied().collect())
    }
}

fn source_changed_error() -> Failure {
    Failure::NotNow("the source has changed during the import: stop its clients".into())
}

pub(super) async fn import(keyspaces: &Keyspaces<'_>, name: &str, from: Endpoint) -> Result<(), Failure> {
    let source = SourceEtcdCluster::open(from).await?;
    let state = SourceClusterState::read(&source).await?;
    // Read one key from the source etcd first. If the user lacks access to all keys, the import then fails before it
    // takes the target keyspace out of service.
    source.read_key_page(UNBOUNDED_RANGE_KEY, 1, state.revision).await?;
    let mut closed = keyspaces.close(name).await?;
    let title = Keyspace::title_of(name);
    let revision = state.revision;
    let copied = async {
        copy_leases(&source, &state, &mut closed).await?;
        let keys = copy_keys(&source, &state, keyspaces, name, &mut closed).await?;
        let expire = |id| (closed.rows.lease_key(id), Some(encode_lease_row_value(id, EXPIRED_LEASE_TTL_SECONDS)));
        let expired = Vec::from_iter(state.removed_leases(&source).await?.into_iter().map(expire));
        closed.write(&expired).await?;
        closed.open(Head { revision, compacted: revision, applied: revision, ..Head::default() }, Vec::new()).await?;
        Ok(keys)
    };
    let keys = copied.await.inspect_err(|_| {
        eprintln!("matrixkv: the keyspace {title} serves nothing until an import is complete, or `ctl etcd delete`");
    })?;
    print_line!("{keys} keys and {} leases are in the keyspace {title}, at revision {revision}", state.leases.len());
    Ok(())
}

async fn copy_leases(
    source: &SourceEtcdCluster,
    state: &SourceClusterState,
    closed: &mut Closed<'_>,
) -> Result<(), Failure> {
    let rows = &closed.rows;
    let row = |id: i64| async move {
        let ttl = source.granted_ttl(id).await?.unwrap_or(EXPIRED_LEASE_TTL_SECONDS);
        Ok::<_, Failure>((rows.lease_key(id), Some(encode_lease_row_value(id, ttl))))
    };
    let changes: Vec<_> = stream::iter(state.leases.iter().copied())
        .map(row)
        .buffered(CONCURRENT_LEASE_REQUESTS_MAX)
        .try_collect()
        .await?;
    closed.write(&changes).await
}

/// Copies all keys and their lease attachments, page by page. Returns the number of keys.
async fn copy_keys(
    source: &SourceEtcdCluster,
    state: &SourceClusterState,
    keyspaces: &Keyspaces<'_>,
    name: &str,
    closed: &mut Closed<'_>,
) -> Result<usize, Failure> {
    let bar = progress::spinner("importing");
    let mut start = UNBOUNDED_RANGE_KEY;
    let mut limit = FIRST_PAGE_KEYS;
    let mut keys = 0;
    let mut longest = 0;
    loop {
        let RangeResponse { kvs, more, .. } = source.read_key_page(start, limit as i64, state.revision).await?;
        let mut changes = Vec::new();
        let mut bytes = 1;
        for kv in &kvs {
            if kv.key.len() > longest {
                keyspaces.check_length(name, &kv.key).await?;
                longest = kv.key.len();
            }
            let pair_bytes = kv.key.len() + kv.value.len();
            // The etcd layer rejects larger writes, so a client could never update such a key.
            if pair_bytes > WRITE_REQUEST_BYTES_MAX {
                let reason = format!(
                    "{} has {pair_bytes} bytes with its value, which exceeds the limit of {WRITE_REQUEST_BYTES_MAX}",
                    abbreviate_key(&kv.key)
                );
                return Err(Failure::Invalid(format!("the key {reason}")));
            }
            bytes += pair_bytes;
            changes.push((closed.rows.current_value_key(&kv.key), Some(encode_key_row_value(kv))));
        }
        for kv in kvs.iter().filter(|kv| kv.lease != 0) {
            if !state.leases.contains(&kv.lease) {
                return Err(source_changed_error());
            }
            changes.push((closed.rows.lease_attachment_key(kv.lease, &kv.key), Some(Bytes::new())));
        }
        closed.write(&changes).await?;
        keys += kvs.len();
        bar.set_message(format!("{keys} keys are imported"));
        bar.tick();
        if !more {
            bar.finish_and_clear();
            return Ok(keys);
        }
        let last =
            kvs.last().ok_or_else(|| Failure::NotNow("the source has sent an empty page before the last".into()))?;
        start = [&last.key[..], b"\0"].concat().into();
        limit = (kvs.len() * DESIRED_PAGE_BYTES / bytes).clamp(1, PAGE_KEYS_MAX.min(2 * limit));
    }
}
