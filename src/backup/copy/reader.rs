//! Copies the pages of one shard into a backup file, within the rate limit that all readers of the backup share.

use std::{sync::Mutex, time::Duration};

use matrixkv_base::{buggify::buggify, types::Instant};
use matrixkv_client::{
    Client,
    api::export::{self, ETCD_ROWS_HEADER, Next, Page},
    http::{Answer, RequestError},
    row_format::{escape, unescape},
};
use matrixkv_env::Platform;
use matrixkv_etcd::rows::{Head, RESERVED_RANGE_MARKER_VALUE, RESERVED_RANGE_START, RowKeyBuilder};

use super::{
    ahead::SHARDS_AT_ONCE,
    history::{DeadRows, remove_rows, reserved_rows},
};
use crate::{
    Error, PATH_BYTES_MAX, Result,
    error::{parse_response, parse_snapshot_response},
    files::{
        changes::{Changes, all_rows},
        parts::Backup,
        writer::Writer,
    },
};

const MB: u64 = 1 << 20;
/// The longest pause between two pages. A store waits only ten seconds for the next request.
const REST_MAX: Duration = Duration::from_secs(5);

/// The rate limit and the page size of a backup.
#[derive(Clone, Copy)]
pub struct Pace {
    /// The maximum rate, in megabytes per second.
    pub rate: Option<u64>,
    /// The size of a page, at most [`export::BYTES_MAX`].
    pub page_bytes: u32,
}

impl Pace {
    /// Returns how many shards may be read concurrently: at most as many as the rate allows pages per second. With
    /// more, each reader would have to pause for longer than [`REST_MAX`].
    pub(super) fn shards_at_once(self) -> usize {
        let pages_a_second = self.rate.map_or(u64::MAX, |rate| rate * MB / u64::from(self.page_bytes.max(1)));
        pages_a_second.clamp(1, SHARDS_AT_ONCE as u64) as usize
    }
}

/// The bytes that all readers of a backup have read, and the time at which the rate allows the next page.
pub(super) struct Meter {
    pub bytes: u64,
    pub due: Instant,
}

impl Meter {
    /// Counts a page, and returns how long its reader must pause, or `None` without a rate limit.
    fn count(&mut self, bytes: usize, pace: Pace, now: Instant) -> Option<Duration> {
        self.bytes += bytes as u64;
        self.due = self.due.max(now) + Duration::from_secs_f64(bytes as f64 / (pace.rate? * MB) as f64);
        Some(self.due.since(now).min(REST_MAX))
    }
}

/// Reads pages from one node, optionally from a consistent snapshot.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    pub env: &'a Platform,
    pub client: Client<Platform>,
    pub snapshot: Option<String>,
    pub pace: Pace,
    pub meter: &'a Mutex<Meter>,
}

impl<'a> Reader<'a> {
    /// Makes one attempt to copy the shard that starts where `before` ends, into the temporary file for `slot`.
    pub async fn copy_ahead(
        self,
        before: Backup,
        slot: usize,
        cluster: u64,
        base: Option<&'a Backup>,
    ) -> Result<Writer> {
        let page = self.page(&before.end, None).await?;
        if page.cluster_id != cluster {
            return Err(Error::unavailable("the node does not name the cluster of the backup any more"));
        }
        let writer = Writer::in_slot(slot, &before, cluster, self.snapshot.as_deref(), &page.end);
        let mut changes = base.map(Changes::new);
        self.copy_pages(&before.end, page, writer?, changes.as_mut()).await
    }

    /// Writes `page`, which begins at the escaped key `from`, and all further pages of its shard.
    pub async fn copy_pages(
        &self,
        from: &str,
        mut page: Page,
        mut writer: Writer,
        mut changes: Option<&mut Changes<'a>>,
    ) -> Result<Writer> {
        if let Some(changes) = &mut changes {
            changes.begin_file(from)?;
        }
        // All pages of a shard come from one read view, so they have the same stamp.
        if let Some(stamp) = page.stamp {
            writer.add_stamp(stamp)?;
        }
        let mut dead = None;
        loop {
            if self.snapshot.is_some() {
                self.drop_dead_rows(&mut page, &mut dead).await?;
            }
            let lines = match &mut changes {
                Some(changes) => changes.of_page(&page)?,
                None => all_rows(&page),
            };
            let keys = page.rows.bytes().filter(|byte| *byte == b'\n').count();
            writer.add(&lines, keys)?;
            writer.count_etcd_rows(&page.rows);
            let Some(Next { from, view }) = page.next else { return Ok(writer) };
            buggify!(Backups, "backup-page-refused", return Err(Error::unavailable("a simulated refusal")));
            page = self.page(&from, Some(&view)).await?;
        }
    }

    /// Removes the [dead rows](super::history) from a page of a snapshot. `known` caches those of the last keyspace
    /// seen.
    async fn drop_dead_rows(&self, page: &mut Page, known: &mut Option<DeadRows>) -> Result<()> {
        let mut places = Vec::new();
        for (place, key) in reserved_rows(page) {
            let Some(name) = RowKeyBuilder::keyspace_of(&key) else { continue };
            if !known.as_ref().is_some_and(|dead| dead.covers(&key)) {
                *known = Some(self.dead_rows(&RowKeyBuilder::for_keyspace(name)).await?);
            }
            if known.as_ref().is_some_and(|dead| dead.contains(&key)) {
                places.push(place);
            }
        }
        remove_rows(page, &places);
        if let Some(dead) = known {
            dead.skip_after(page);
        }
        Ok(())
    }

    /// Returns the dead rows of a keyspace. The head row sorts after the log, so it is fetched with a separate request.
    async fn dead_rows(&self, rows: &RowKeyBuilder) -> Result<DeadRows> {
        // Unless the range is reserved, these rows are ordinary keys of a client.
        if self.value(RESERVED_RANGE_START).await?.is_none_or(|value| value != RESERVED_RANGE_MARKER_VALUE) {
            return Ok(DeadRows::none(rows));
        }
        let head = Head::decode_row(self.value(&rows.head_row_key()).await?.map(Into::into).as_ref());
        Ok(head.map_or_else(|_| DeadRows::none(rows), |head| DeadRows::of(rows, &head)))
    }

    /// Returns the value of `key` in the snapshot.
    async fn value(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = escape(key);
        let page = Reader { pace: Pace { page_bytes: 1, ..self.pace }, ..self.clone() }.page(&key, None).await?;
        let first = page.rows.split_terminator('\n').next().and_then(|line| line.split_once('\t'));
        Ok(first.filter(|(found, _)| *found == key).and_then(|(_, value)| unescape(value)))
    }

    /// Requests a page. `snapshot_query` is the query parameter that names the snapshot, or is empty.
    async fn export(&self, from: &str, view: Option<&str>, snapshot_query: &str) -> Result<Answer, RequestError> {
        let bytes_max = self.pace.page_bytes;
        // Request the etcd rows only from a snapshot, because the rows of a keyspace must be consistent with each
        // other.
        let header = (!snapshot_query.is_empty()).then_some(ETCD_ROWS_HEADER);
        let path = export::page_request_path(from, view, bytes_max) + snapshot_query;
        if path.len() > PATH_BYTES_MAX {
            let path = export::path_for_post_request(view, bytes_max) + snapshot_query;
            return self.client.request("POST", &path, header, &unescape(from).unwrap_or_default()).await;
        }
        self.client.request("GET", &path, header, &[]).await
    }

    /// Reads a page, and then pauses as long as the rate limit requires.
    pub async fn page(&self, from: &str, view: Option<&str>) -> Result<Page> {
        let snapshot_query =
            self.snapshot.as_deref().map_or_else(String::new, |id| format!("&{}", export::snapshot_parameter(id)));
        let view = view.filter(|_| snapshot_query.is_empty());
        let response = self.export(from, view, &snapshot_query).await?;
        let page: Page =
            if snapshot_query.is_empty() { parse_response(&response)? } else { parse_snapshot_response(&response)? };
        let rest = self.meter.lock().expect("no holder panics").count(page.rows.len(), self.pace, self.env.now());
        if let Some(rest) = rest {
            self.env.sleep(rest).await;
        }
        Ok(page)
    }
}
