//! Reads the current rows as they are stored. This is the first half of a [view](super::view)'s read, which then
//! corrects them from the log.

use bytes::Bytes;
use matrixkv_base::{invariant::invariant, probe::probe, types::KeyRange};
use prost::Message;

use super::{
    marks::Marks,
    mirror::Mirror,
    page::{Page, Want},
};
use crate::{
    format::{Error, proto::KeyValue, rows::Head},
    host::{Queue, Recency, Recent, Scan},
};

/// A page of stored rows that has not been corrected from the log yet.
#[derive(Clone)]
pub(super) struct Stored {
    pub page: Page,
    /// The generation of the keyspace before the rows were read.
    pub generation: u64,
    /// An applied revision. The rows reflect at least all events up to it.
    pub mark: i64,
}

impl Stored {
    /// Reads the first rows of `range`. `before` must be a head that was read before this call.
    pub async fn read(
        mirror: &Mirror,
        range: &KeyRange,
        want: Want,
        before: &Head,
        queue: Queue,
    ) -> Result<Stored, Error> {
        let generation = before.generation;
        // Skip the row: a recent event determines the key's contents anyway, and the applier may have the row locked.
        if want == Want::Key && mirror.has_recent_event(range, before) {
            return Ok(Stored { page: Page::default(), generation, mark: before.applied });
        }
        let span = mirror.marks(Marks::span).expect("a head is known");
        let bytes_max = mirror.limits().part_bytes;
        let rows = || mirror.rows.current_range(range);
        let Recent { rows: page, as_of } = match want {
            Want::Key => get(mirror, &range.start, span.recency).await?,
            Want::Values(rows_max) => {
                scan(mirror, Scan::values(rows(), rows_max, bytes_max).in_queue(queue), span.recency).await?
            }
            Want::Keys(rows_max) => {
                scan(mirror, Scan::keys(rows(), rows_max, bytes_max).in_queue(queue), span.recency).await?
            }
        };
        let Some(as_of) = as_of else { return Ok(Stored { page, generation, mark: before.applied }) };
        invariant!(as_of > span.recency.required, "a replica serves rows that are older than every mark");
        let mark = mirror.marks(|marks| marks.before(as_of)).unwrap_or(span.oldest).min(before.applied);
        probe!(Etcd, mark < before.applied, "an etcd read corrects the rows of its node's replica from an older mark");
        Ok(Stored { page, generation, mark })
    }
}

async fn get(mirror: &Mirror, key: &[u8], recency: Recency) -> Result<Recent<Page>, Error> {
    let Recent { rows, as_of } = mirror.storage().get_recent(mirror.rows.current(key), recency).await?;
    let kv = rows.map(|row| kv_of(Bytes::copy_from_slice(key), row)).transpose()?;
    Ok(Recent { rows: Page { kvs: Vec::from_iter(kv), next: None }, as_of })
}

async fn scan(mirror: &Mirror, scan: Scan, recency: Recency) -> Result<Recent<Page>, Error> {
    let prefix = mirror.rows.current(&[]).len();
    let Recent { rows: (found, next), as_of } = mirror.storage().scan_recent(scan, recency).await?;
    let kvs = found.into_iter().map(|(key, row)| kv_of(key.slice(prefix..), row)).collect::<Result<_, _>>()?;
    Ok(Recent { rows: Page { kvs, next: next.map(|next| next[prefix..].to_vec()) }, as_of })
}

fn kv_of(key: Bytes, row: Bytes) -> Result<KeyValue, Error> {
    Ok(KeyValue { key, ..KeyValue::decode(row).map_err(|_| Error::torn("the row of a key is malformed"))? })
}
