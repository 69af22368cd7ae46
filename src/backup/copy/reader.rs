//! Reads the pages of one shard into a file of a backup, at the rate that all readers of the backup share.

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
        parts::{Backup, Writer},
    },
};

const MB: u64 = 1 << 20;
/// A store waits ten seconds for the next question.
const REST_MAX: Duration = Duration::from_secs(5);

/// How fast a backup reads.
#[derive(Clone, Copy)]
pub struct Pace {
    /// Megabytes a second at the most.
    pub rate: Option<u64>,
    /// Bytes of a page, up to [`export::BYTES_MAX`].
    pub page_bytes: u32,
}

impl Pace {
    /// A low rate allows only the pages of one second at once. Each reader would otherwise have to rest for longer than
    /// [`REST_MAX`].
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
    /// Counts a page. Gives the time for which its reader must rest, if there is a rate.
    fn count(&mut self, bytes: usize, pace: Pace, now: Instant) -> Option<Duration> {
        self.bytes += bytes as u64;
        self.due = self.due.max(now) + Duration::from_secs_f64(bytes as f64 / (pace.rate? * MB) as f64);
        Some(self.due.since(now).min(REST_MAX))
    }
}

/// Reads pages from one node, in one cut or without any.
#[derive(Clone)]
pub(super) struct Reader<'a> {
    pub env: &'a Platform,
    pub client: Client<Platform>,
    pub snapshot: Option<String>,
    pub pace: Pace,
    pub meter: &'a Mutex<Meter>,
}

impl<'a> Reader<'a> {
    /// One try to copy the shard that begins where `before` ends, into the unfinished file `slot`.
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
        // All pages of a shard show one moment, and so have the same stamp.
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

    /// Removes the [dead rows](super::history) from a page of a cut. `known` has those of the last keyspace.
    async fn drop_dead_rows(&self, page: &mut Page, known: &mut Option<DeadRows>) -> Result<()> {
        let mut places = Vec::new();
        for (place, key) in reserved_rows(page) {
            let Some(name) = RowKeyBuilder::keyspace_of(&key) else { continue };
            if !known.as_ref().is_some_and(|dead| dead.judges(&key)) {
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

    /// The head lies behind the log, so it is read out of turn.
    async fn dead_rows(&self, rows: &RowKeyBuilder) -> Result<DeadRows> {
        // Without the reservation these are the keys of a client.
        if self.value(RESERVED_RANGE_START).await?.is_none_or(|value| value != RESERVED_RANGE_MARKER_VALUE) {
            return Ok(DeadRows::none(rows));
        }
        let head = Head::decode_row(self.value(&rows.head_row_key()).await?.map(Into::into).as_ref());
        Ok(head.map_or_else(|_| DeadRows::none(rows), |head| DeadRows::of(rows, &head)))
    }

    /// The value of `key` in the cut.
    async fn value(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        let key = escape(key);
        let page = Reader { pace: Pace { page_bytes: 1, ..self.pace }, ..self.clone() }.page(&key, None).await?;
        let first = page.rows.split_terminator('\n').next().and_then(|line| line.split_once('\t'));
        Ok(first.filter(|(found, _)| *found == key).and_then(|(_, value)| unescape(value)))
    }

    /// Asks for a page. `cut` is empty, or the parameter that names a cut.
    async fn export(&self, from: &str, view: Option<&str>, cut: &str) -> Result<Answer, RequestError> {
        let bytes_max = self.pace.page_bytes;
        // The rows of a keyspace fit together only if they are of one moment.
        let header = (!cut.is_empty()).then_some(ETCD_ROWS_HEADER);
        let path = export::page_request_path(from, view, bytes_max) + cut;
        if path.len() > PATH_BYTES_MAX {
            let path = export::path_for_post_request(view, bytes_max) + cut;
            return self.client.request("POST", &path, header, &unescape(from).unwrap_or_default()).await;
        }
        self.client.request("GET", &path, header, &[]).await
    }

    /// Reads a page, and waits as long as the rate demands.
    pub async fn page(&self, from: &str, view: Option<&str>) -> Result<Page> {
        let cut =
            self.snapshot.as_deref().map_or_else(String::new, |cut| format!("&{}", export::snapshot_parameter(cut)));
        let view = view.filter(|_| cut.is_empty());
        let answer = self.export(from, view, &cut).await?;
        let page: Page = if cut.is_empty() { parse_response(&answer)? } else { parse_snapshot_response(&answer)? };
        let rest = self.meter.lock().expect("no holder panics").count(page.rows.len(), self.pace, self.env.now());
        if let Some(rest) = rest {
            self.env.sleep(rest).await;
        }
        Ok(page)
    }
}
