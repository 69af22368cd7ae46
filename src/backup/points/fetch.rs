//! Reads the changes between two consistent snapshots from a cluster: first their keys from the stores' histories, and
//! then their rows from the later snapshot.
//!
//! The rows are requested by tasks of their own, each ahead of a queue of one page. A write to a slow storage blocks
//! the caller's task, and any request that this task had in flight would time out meanwhile.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use futures_util::{FutureExt, StreamExt, stream};
use matrixkv_base::{
    probe::probe,
    threshold::{Threshold, threshold},
    types::{Instant, KeyRange},
    wire::{ConsistentSnapshotId, RevisionSpan},
};
use matrixkv_client::{
    api::export::{ChangesPage, ChangesRequest, EscapedRange, Page, RowsRequest},
    row_format::{escape, unescape},
};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::mpsc;

use super::position::Position;
use crate::{
    Context, Error, ErrorKind, Result,
    error::parse_snapshot_response,
    files::{
        changes::all_rows,
        pairs::{DELETED, cleared_line},
    },
};

/// The number of requests in flight. Each may hold a page.
const IN_FLIGHT: usize = 8;
/// The bytes of the keys in one request, which may be exceeded by one key.
const REQUEST_BYTES: Threshold<usize> = threshold!("point-request-bytes", 16 << 10);
/// The bytes of the ranges that a point copies whole. With more, later points would fall behind the histories in turn.
const UNKNOWN_BYTES_MAX: Threshold<usize> = threshold!("point-unknown-bytes", 256 << 20);
/// The pause before a request is repeated, and the longest time for which it is.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const RETRY_TIME_MAX: Duration = Duration::from_secs(30);

fn invalid_response() -> Error {
    Error::unavailable("a node has sent keys that are not valid")
}

/// The keys that may differ between two snapshots.
#[derive(Default)]
struct Changed {
    keys: BTreeSet<Vec<u8>>,
    ranges: Vec<KeyRange>,
}

/// Rows of one shard that are still to be read.
enum Part {
    Range(KeyRange),
    /// The keys are sorted.
    Keys(Vec<Vec<u8>>),
}

/// The lines of a point for one page.
struct FetchedPage {
    lines: String,
    /// The bytes that were read because their whole range is copied.
    unknown_bytes: usize,
    is_last_of_part: bool,
}

/// Reads one point from its snapshot.
#[derive(Clone)]
pub(super) struct Fetcher {
    context: Context,
    snapshot: ConsistentSnapshotId,
    page_bytes: u32,
    began: Instant,
}

impl Fetcher {
    pub fn new(context: &Context, snapshot: ConsistentSnapshotId, page_bytes: u32) -> Fetcher {
        Fetcher { context: context.clone(), snapshot, page_bytes, began: context.env.now() }
    }

    /// Passes to `write` all changes between the positions `earlier` and `now`, or all rows if the former is not known.
    /// Returns false if those are too many for a point.
    pub async fn copy_changes(
        &self,
        now: &Position,
        earlier: Option<&Position>,
        mut write: impl FnMut(&str) -> Result<()>,
    ) -> Result<bool> {
        let Changed { keys, ranges } = self.changed_between(earlier, now).await?;
        let ranges = KeyRange::union(ranges);
        write(&ranges.iter().map(cleared_line).collect::<String>())?;
        let mut parts = Part::divide(now, keys, &ranges).into_iter().map(|part| self.start_reading(part));
        let mut queues = VecDeque::from_iter(parts.by_ref().take(IN_FLIGHT));
        let mut unknown_bytes = 0;
        while let Some(queue) = queues.front_mut() {
            let page = queue.recv().await.expect("a reader ends with its last page or an error")?;
            probe!(Backups, page.unknown_bytes > 0, "a point copies a whole range");
            unknown_bytes += page.unknown_bytes;
            if unknown_bytes > UNKNOWN_BYTES_MAX.get() {
                return Ok(false);
            }
            if page.is_last_of_part {
                queues.pop_front();
                queues.extend(parts.next());
            }
            write(&page.lines)?;
        }
        Ok(true)
    }

    /// Sends a request, and repeats it for about as long as the point has taken so far. A small point is better begun
    /// again in a new snapshot, since a store that has a part of this one may be gone.
    async fn post<T: DeserializeOwned>(&self, path: &str, request: &(impl Serialize + Sync)) -> Result<T> {
        let env = &self.context.env;
        let retry_until = env.now() + env.now().since(self.began).min(RETRY_TIME_MAX);
        loop {
            match self.context.post(path, request).await.and_then(|response| parse_snapshot_response(&response)) {
                Err(error) if error.kind() == ErrorKind::Unavailable && env.now() < retry_until => {}
                outcome => return outcome,
            }
            env.sleep(RETRY_PAUSE).await;
        }
    }

    async fn changed_between(&self, earlier: Option<&Position>, now: &Position) -> Result<Changed> {
        let Some((earlier, spans)) = earlier.and_then(|earlier| Some((earlier, now.advanced_since(earlier)?))) else {
            probe!(Backups, "a point cannot compare its revisions with those of the last one");
            return Ok(Changed { keys: BTreeSet::new(), ranges: vec![KeyRange::all()] });
        };
        // A commit changes a locked key without a revision of that key's shard. A recovery that loses the primary lock
        // changes it back, and then the key may be free again by now.
        let mut all = Changed { keys: &now.locked | &earlier.locked, ranges: Vec::new() };
        probe!(Backups, !all.keys.is_empty(), "a point reads a locked key");
        let requests = Vec::from_iter(spans.into_iter().map(|span| self.changed_in(span).boxed()));
        let mut responses = stream::iter(requests).buffered(IN_FLIGHT);
        while let Some(changed) = responses.next().await {
            let Changed { keys, ranges } = changed?;
            all.keys.extend(keys);
            all.ranges.extend(ranges);
        }
        Ok(all)
    }

    async fn changed_in(&self, span: RevisionSpan) -> Result<Changed> {
        let mut changed = Changed::default();
        let mut next = Some(span.revision);
        while let Some(after) = next {
            let request = ChangesRequest { cut: self.snapshot.to_string(), range: (&span.range).into(), after };
            let page: ChangesPage = self.post("/export/changes", &request).await?;
            for key in page.keys {
                changed.keys.insert(unescape(&key).ok_or_else(invalid_response)?);
            }
            for range in page.ranges {
                changed.ranges.push(range.unescaped().ok_or_else(invalid_response)?);
            }
            next = page.next;
        }
        Ok(changed)
    }

    /// Reads the pages of `part` into a queue, until that is dropped.
    fn start_reading(&self, part: Part) -> mpsc::Receiver<Result<FetchedPage>> {
        let (sender, queue) = mpsc::channel(1);
        let fetcher = self.clone();
        self.context.env.spawn("read the rows of a point", async move {
            let mut next = Some(part);
            while let Some(part) = next.take()
                && let Ok(slot) = sender.reserve().await
            {
                slot.send(fetcher.read_page(part, &mut next).await);
            }
        });
        queue
    }

    /// Reads the first page of `part`, and leaves the remaining part in `rest`.
    async fn read_page(&self, part: Part, rest: &mut Option<Part>) -> Result<FetchedPage> {
        let (keys, range) = match &part {
            Part::Range(range) => (Vec::new(), Some(EscapedRange::from(range))),
            Part::Keys(keys) => (keys.iter().map(|key| escape(key)).collect(), None),
        };
        let request = RowsRequest { cut: self.snapshot.to_string(), keys, range, bytes: Some(self.page_bytes) };
        let page: Page = self.post("/export/rows", &request).await?;
        let unknown_bytes = if request.range.is_some() { page.rows.len() } else { 0 };
        let lines;
        (lines, *rest) = part.lines(&page).ok_or_else(invalid_response)?;
        Ok(FetchedPage { lines, unknown_bytes, is_last_of_part: rest.is_none() })
    }
}

impl Part {
    /// Divides ascending `ranges`, and the `keys` outside them, among the shards.
    fn divide(position: &Position, keys: BTreeSet<Vec<u8>>, ranges: &[KeyRange]) -> Vec<Part> {
        let starts = Vec::from_iter(position.spans.iter().map(|span| span.range.start.clone()));
        let inner_starts = |range: &KeyRange| {
            let rest = &starts[starts.partition_point(|start| *start <= range.start)..];
            &rest[..rest.partition_point(|start| range.contains(start))]
        };
        let mut parts =
            Vec::from_iter(ranges.iter().flat_map(|range| range.split_at_keys(inner_starts(range))).map(Part::Range));
        let is_in_range = |key: &Vec<u8>| {
            ranges[..ranges.partition_point(|range| range.start <= *key)]
                .last()
                .is_some_and(|range| range.contains(key))
        };
        let mut last_shard = 0;
        let mut bytes = 0;
        for key in keys.into_iter().filter(|key| !is_in_range(key)) {
            let shard = starts.partition_point(|start| *start <= key);
            let key_bytes = key.len();
            match parts.last_mut() {
                Some(Part::Keys(keys)) if shard == last_shard && bytes < REQUEST_BYTES.get() => keys.push(key),
                _ => {
                    parts.push(Part::Keys(vec![key]));
                    bytes = 0;
                }
            }
            last_shard = shard;
            bytes += key_bytes;
        }
        parts
    }

    /// The lines of a point for its first `page`, and the rest of the part. `None` if the page is not valid.
    fn lines(self, page: &Page) -> Option<(String, Option<Part>)> {
        let mut lines = all_rows(page);
        let next = match &page.next {
            Some(next) => Some(unescape(&next.from)?),
            None => None,
        };
        let mut keys = match self {
            Part::Range(range) => {
                let rest = next.filter(|next| range.contains(next)).map(|start| KeyRange { start, ..range });
                return Some((lines, rest.map(Part::Range)));
            }
            Part::Keys(keys) => keys,
        };
        let rest = next.map(|next| keys.split_off(keys.partition_point(|key| *key < next)));
        let found = page.rows.split_terminator('\n').map(|line| unescape(line.split_once('\t')?.0));
        let found: BTreeSet<_> = found.collect::<Option<_>>()?;
        for key in keys.iter().filter(|key| !found.contains(*key)) {
            lines.extend([DELETED, &escape(key), "\n"]);
        }
        Some((lines, rest.filter(|rest| !rest.is_empty()).map(Part::Keys)))
    }
}
