//! Restores some keys of an etcd keyspace while its clients run, or counts what that would change. The changes are
//! ordinary puts and deletions, so watchers see them.
//!
//! The restore walks the backup and the keyspace side by side. Each step reads a page of the keyspace, and sends the
//! differences as one write, which the keyspace's sequencer guards with the revision of that read.
//!
//! Invariants (workload `etcd`):
//! - a value that a client writes after the restore's first read is neither replaced nor deleted;
//! - no copy of a write changes a key that was written after the read on which it is based, so retries are safe;
//! - a key that had a lease comes back with that lease, or not at all.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use matrixkv_base::{probe::probe, types::KeyRange};
use matrixkv_client::{
    api::keyspaces::{
        Base64, ITEMS_MAX, KeyspaceChange, KeyspaceKey, KeyspacePage, KeyspaceRead, KeyspaceWrite, KeyspaceWritten,
    },
    failure_from_response,
    tool::{Request, ToolClient, parse_json_response},
};
use matrixkv_env::Platform;
use matrixkv_etcd::proto::KeyValue;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    keyspaces::Keyspaces,
    load::RetryOptions,
    saved_keyspace::SavedKeyspace,
    undo::{Mode, Preview, Selection, require_protection},
};
use crate::{Error, Result};

/// The bytes of keys and values that one step takes from the backup and writes, unless a single key has more.
const STEP_BYTES: usize = 512 << 10;
/// The bytes that a change adds to a write, beside its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 32;
/// The number of attempts for a step whose read is stale by the time of its write.
const STEP_ATTEMPTS_MAX: usize = 10;

/// The result of a restore of some keys of a keyspace.
#[derive(Clone, Copy, Debug, Default)]
pub struct RestoredKeys {
    /// The differences that the restore has found, and has corrected as far as its mode allows.
    pub counts: Preview,
    /// The number of additional keys that were left unchanged, because clients wrote them during the restore.
    pub concurrent: u64,
}

impl SavedKeyspace<'_> {
    /// Counts what [`Self::restore`] would find, and changes nothing.
    pub async fn preview(
        &self,
        env: &Platform,
        nodes: &[String],
        selection: &Selection,
        mode: Mode,
        retry: RetryOptions,
    ) -> Result<Preview> {
        let tool = ToolClient::for_restore(env, nodes, retry.give_up);
        selection.check(&tool, self.backup, mode, || Ok(self.keys(&selection.range)?.next()?.is_some())).await?;
        let mut walk = Walk::new(&tool, self, selection, mode);
        walk.run(Pass::Preview, &|_| {}).await?;
        Ok(walk.result.counts)
    }

    /// Compares all keys with those of the cluster's keyspace, for a restore that replaces it. Returns `None` if the
    /// cluster's keyspace is not in use.
    pub async fn preview_replacement(
        &self,
        env: &Platform,
        nodes: &[String],
        retry: RetryOptions,
    ) -> Result<Option<Preview>> {
        let tool = ToolClient::for_restore(env, nodes, retry.give_up);
        require_protection(&tool, self.backup).await?;
        let present = Keyspaces::of(&tool).list().await?;
        if present.iter().all(|keyspace| keyspace.name != self.name || keyspace.is_free()) {
            return Ok(None);
        }
        let all = Selection::default();
        let mut walk = Walk::new(&tool, self, &all, Mode::Rewind);
        walk.run(Pass::PreviewReplacement, &|_| {}).await?;
        Ok(Some(walk.result.counts))
    }

    /// Restores the keys of `selection` into the cluster's keyspace of the same name. `on_keys` is called with the
    /// number of backup keys that each step has processed.
    pub async fn restore(
        &self,
        env: &Platform,
        nodes: &[String],
        selection: &Selection,
        mode: Mode,
        retry: RetryOptions,
        on_keys: impl Fn(u64) + Sync,
    ) -> Result<RestoredKeys> {
        let tool = ToolClient::for_restore(env, nodes, retry.give_up);
        selection.check(&tool, self.backup, mode, || Ok(self.keys(&selection.range)?.next()?.is_some())).await?;
        let mut walk = Walk::new(&tool, self, selection, mode);
        walk.run(Pass::Put, &on_keys).await?;
        // Delete last, so that a restore which fails halfway has removed nothing before the old keys are back.
        if mode == Mode::Rewind {
            walk.run(Pass::Delete, &|_| {}).await?;
        }
        Ok(walk.result)
    }
}

/// The purpose of a pass over the selected keys.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Preview,
    /// A preview for a restore of the whole keyspace, which also brings back the leases.
    PreviewReplacement,
    Put,
    Delete,
}

/// How a key in the cluster compares with the backup.
#[derive(Clone, Copy)]
enum Finding {
    Missing,
    Different,
    Equal,
    /// The key's lease in the backup has ended.
    Ended,
    /// Only the cluster has the key, or its lease in the backup has ended.
    Extra,
    /// A client has written the key during the restore.
    Concurrent,
}

/// The findings and changes of one step.
#[derive(Default)]
struct Step {
    findings: Vec<(Bytes, Finding)>,
    changes: Vec<KeyspaceChange>,
    /// The first key of the next step, or `None` after the last one.
    next: Option<Bytes>,
}

struct Walk<'a> {
    tool: &'a ToolClient,
    keyspace: &'a SavedKeyspace<'a>,
    selection: &'a Selection,
    mode: Mode,
    /// The keyspace's generation and revision at the first read.
    began: Option<Began>,
    result: RestoredKeys,
}

#[derive(Clone, Copy)]
struct Began {
    generation: u64,
    revision: i64,
}

impl<'a> Walk<'a> {
    fn new(tool: &'a ToolClient, keyspace: &'a SavedKeyspace<'a>, selection: &'a Selection, mode: Mode) -> Self {
        Walk { tool, keyspace, selection, mode, began: None, result: RestoredKeys::default() }
    }

    /// Returns whether `pass` looks at the keys that only the cluster has.
    fn finds_extra_keys(&self, pass: Pass) -> bool {
        self.mode == Mode::Rewind && pass != Pass::Put
    }

    async fn run(&mut self, pass: Pass, on_keys: &(dyn Fn(u64) + Sync)) -> Result<()> {
        let title = self.keyspace.title();
        let range = &self.selection.range;
        let mut source = self.keyspace.keys(range)?;
        let mut saved = VecDeque::<KeyValue>::new();
        let mut is_exhausted = false;
        let mut start = Bytes::from(range.start.clone());
        loop {
            let mut bytes: usize = saved.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
            while !is_exhausted && saved.len() < ITEMS_MAX && bytes < STEP_BYTES {
                match source.next()? {
                    Some(kv) => {
                        bytes += kv.key.len() + kv.value.len();
                        saved.push_back(KeyValue { key: self.selection.new_name(&kv.key).into(), ..kv });
                    }
                    None => is_exhausted = true,
                }
            }
            if source.is_corrupt {
                return Err(Error::corrupt(format_args!(
                    "rows of the keyspace {title} are missing or malformed in the backup"
                )));
            }
            if !self.finds_extra_keys(pass) {
                let Some(first) = saved.front() else { return Ok(()) };
                start = first.key.clone();
            }
            // Extra keys may follow the last key of the backup.
            let reads_to_end = is_exhausted && self.finds_extra_keys(pass);
            let end = match saved.back() {
                Some(last) if !reads_to_end => Bytes::from(KeyRange::of_key(&last.key).end),
                _ => Bytes::from(range.end.clone()),
            };
            let next = self.step(pass, &saved, &start, &end).await?.filter(|next| end.is_empty() || *next < end);
            let next = match next {
                None if end == range.end && self.finds_extra_keys(pass) => return Ok(()),
                next => next.unwrap_or(end),
            };
            let done = saved.partition_point(|kv| kv.key < next);
            saved.drain(..done);
            on_keys(done as u64);
            start = next;
        }
    }

    /// Compares and corrects the first keys from `start` on. Returns the key at which it stopped, if that is before
    /// `end`.
    async fn step(
        &mut self,
        pass: Pass,
        saved: &VecDeque<KeyValue>,
        start: &Bytes,
        end: &Bytes,
    ) -> Result<Option<Bytes>> {
        let title = self.keyspace.title();
        let leases = BTreeSet::from_iter(saved.iter().map(|kv| kv.lease).filter(|lease| *lease != 0));
        let read = KeyspaceRead {
            keyspace: title.into(),
            start: Base64(start.clone()),
            end: Base64(end.clone()),
            leases: leases.into_iter().collect(),
        };
        for _ in 0..STEP_ATTEMPTS_MAX {
            let page: KeyspacePage = self
                .post("/keyspaces/read", &read)
                .await
                .map_err(|error| error.context(format_args!("reading the keyspace {title}")))?;
            let KeyspacePage { generation, revision, .. } = page;
            let began = *self.began.get_or_insert(Began { generation, revision });
            if began.generation != generation {
                return Err(Error::refused(format_args!(
                    "another command has replaced the keyspace {title} meanwhile"
                )));
            }
            let Step { findings, changes, next } = self.compare(pass, saved, &page, began.revision);
            let mut written = KeyspaceWritten::default();
            if !changes.is_empty() {
                let write = KeyspaceWrite { keyspace: title.into(), generation, revision, changes };
                written = self.post("/keyspaces/write", &write).await.map_err(|error| {
                    error.with_message(format_args!(
                        "writing to the keyspace {title}: {error}. Some keys may have been written, or may still be"
                    ))
                })?;
            }
            if !written.stale {
                let skipped = BTreeSet::from_iter(written.skipped.into_iter().map(|key| key.0));
                for (key, finding) in findings {
                    self.count(if skipped.contains(&key) { Finding::Concurrent } else { finding });
                }
                return Ok(next);
            }
        }
        Err(Error::unavailable(format_args!(
            "the keyspace {title} is compacted, or its leases end, faster than the restore can write"
        )))
    }

    /// Compares the keys that `page` covers, until their changes fill one write.
    fn compare(&self, pass: Pass, saved: &VecDeque<KeyValue>, page: &KeyspacePage, began: i64) -> Step {
        let mut step = Step { next: page.next.clone().map(|next| next.0), ..Step::default() };
        let mut keys: BTreeMap<&Bytes, (Option<&KeyValue>, Option<&KeyspaceKey>)> = BTreeMap::new();
        for kv in saved.iter().filter(|kv| step.next.as_ref().is_none_or(|next| kv.key < *next)) {
            keys.entry(&kv.key).or_default().0 = Some(kv);
        }
        for live in &page.keys {
            keys.entry(&live.key.0).or_default().1 = Some(live);
        }
        let mut bytes = 0;
        for (key, (saved, live)) in keys {
            let has_lease =
                |kv: &&KeyValue| kv.lease == 0 || pass == Pass::PreviewReplacement || page.leases.contains(&kv.lease);
            let wanted = saved.filter(has_lease);
            let finding = match (wanted, live) {
                (Some(_), _) if pass == Pass::Delete => None,
                (Some(_), None) => Some(Finding::Missing),
                (Some(kv), Some(live)) if self.is_equal(kv, live) => Some(Finding::Equal),
                (Some(_), Some(_)) => Some(Finding::Different),
                (None, Some(_)) if self.finds_extra_keys(pass) => Some(Finding::Extra),
                (None, _) => None,
            };
            let is_wrong = match finding {
                Some(Finding::Missing | Finding::Extra) => true,
                Some(Finding::Different) => self.mode != Mode::AddMissing,
                _ => false,
            };
            let needs_write = is_wrong && matches!(pass, Pass::Put | Pass::Delete);
            if needs_write && live.is_some_and(|live| live.mod_revision > began) {
                step.findings.push((key.clone(), Finding::Concurrent));
                continue;
            }
            if needs_write {
                bytes += key.len() + wanted.map_or(0, |kv| kv.value.len()) + CHANGE_OVERHEAD_BYTES;
                let is_full = step.changes.len() == ITEMS_MAX || bytes > STEP_BYTES.min(page.write_bytes_max);
                if is_full && !step.changes.is_empty() {
                    step.next = Some(key.clone());
                    break;
                }
                let value = wanted.map(|kv| Base64(kv.value.clone()));
                step.changes.push(KeyspaceChange {
                    key: Base64(key.clone()),
                    value,
                    lease: wanted.map_or(0, |kv| kv.lease),
                });
            }
            if saved.is_some() && wanted.is_none() && pass != Pass::Delete {
                probe!(Backups, "a restore skips an etcd key whose lease has ended");
                step.findings.push((key.clone(), Finding::Ended));
            }
            if let Some(finding) = finding {
                step.findings.push((key.clone(), finding));
            }
        }
        step
    }

    /// Returns whether `live` needs no write. Only a rewind corrects the lease of a key that has the right value.
    fn is_equal(&self, saved: &KeyValue, live: &KeyspaceKey) -> bool {
        saved.value == live.value.0 && (saved.lease == live.lease || self.mode != Mode::Rewind)
    }

    fn count(&mut self, finding: Finding) {
        let RestoredKeys { counts, concurrent } = &mut self.result;
        *match finding {
            Finding::Missing => &mut counts.missing,
            Finding::Different => &mut counts.different,
            Finding::Equal => &mut counts.equal,
            Finding::Ended => &mut counts.ended,
            Finding::Extra => &mut counts.extra,
            Finding::Concurrent => concurrent,
        } += 1;
    }

    /// Sends a request with retries. A write is retried like a read, since the sequencer guards each copy.
    async fn post<T: DeserializeOwned>(&self, path: &str, body: &(impl Serialize + Sync)) -> Result<T> {
        let body = serde_json::to_vec(body).expect("a request is JSON");
        let request = Request { method: "POST", body: &body, ..Request::get(path) };
        let response = self.tool.send_read_with_retries(request).await?;
        match response.status {
            200 => Ok(parse_json_response(&response)?),
            404 => Err(Error::refused(format_args!(
                "all nodes must run release 0.2.0 or later, and their upgrade must be finished ({})",
                failure_from_response(&response)
            ))),
            _ => Err(failure_from_response(&response).into()),
        }
    }
}
