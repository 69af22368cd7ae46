//! Restores selected keys of a backup into a cluster that is in use, or counts what that would change. Such a restore
//! touches no key outside its selection, and changes no users or settings. Only a rewind deletes keys. The rows of the
//! etcd layer are never selected as plain keys; [`super::keyspace_keys`] restores a part of a keyspace.

use std::sync::{Arc, Mutex};

use futures_util::future::try_join_all;
use matrixkv_base::types::{KeyRange, abbreviate_key};
use matrixkv_client::{
    api::{cluster::Prophet, users::Users},
    http::format_error_response,
    tool::{Request, ToolClient, parse_json_response},
};
use matrixkv_env::Platform;

use super::{
    layout::Layout,
    load::{LoadStats, Present, RetryOptions, write_pairs},
    rewind::{ExtraKeys, require_readable},
    target_clock::TargetClock,
};
use crate::{Backup, Entry, Error, Pairs, Result, files::rows::Rows};

/// The keys of a backup that are restored, and their new names.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub(super) range: KeyRange,
    /// The length of the prefix that all selected keys share.
    prefix_bytes: usize,
    new_prefix: Option<Vec<u8>>,
}

/// How a restore of selected keys treats the existing keys of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Existing keys are left unchanged.
    AddMissing,
    /// The backup's values replace those of the same keys.
    Overwrite,
    /// The backup's values replace existing ones, and then the selected keys that the backup lacks are deleted.
    Rewind,
}

/// The changes that a restore would make.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// Keys that the cluster lacks.
    pub missing: u64,
    /// Keys that have a different value in the cluster.
    pub different: u64,
    /// Keys that have the value of the backup.
    pub equal: u64,
    /// Keys that a restore would skip, because their TTL or lease has expired.
    pub ended: u64,
    /// Keys of the cluster that a rewind would delete, because the backup lacks them or they have expired there. The
    /// count is zero in other modes.
    pub extra: u64,
}

impl Selection {
    /// Selects the keys that begin with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Selection {
        Selection { range: KeyRange::of_prefix(prefix), prefix_bytes: prefix.len(), new_prefix: None }
    }

    /// Selects the keys in `range`.
    pub fn range(range: KeyRange) -> Selection {
        Selection { range, ..Selection::default() }
    }

    /// Renames the selected keys: `prefix` replaces the selected prefix, or is prepended to the keys of a range.
    pub fn moved_to(self, prefix: &[u8]) -> Selection {
        Selection { new_prefix: Some(prefix.into()), ..self }
    }

    /// Returns the exclusive end of the selected keys in `backup`. An empty end means the end of all keys.
    fn end(&self, backup: &Backup) -> &[u8] {
        [&self.range.end[..], backup.end_of_keys()].into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default()
    }

    /// Returns the name under which the selected `key` is restored.
    pub(super) fn new_name(&self, key: &[u8]) -> Vec<u8> {
        self.new_prefix.as_ref().map_or_else(|| key.to_vec(), |new| [new, &key[self.prefix_bytes..]].concat())
    }

    /// Returns the next batch of selected keys from `rows` under their new names, or `None` after the last batch.
    fn batch(&self, backup: &Backup, rows: &mut Rows<'_>) -> Result<Option<Pairs>> {
        let mut pairs = rows.batch(self.end(backup))?;
        if self.new_prefix.is_some() {
            pairs = pairs.into_iter().map(|(key, entry)| (self.new_name(&key), entry)).collect();
        }
        Ok(Some(pairs).filter(|pairs| !pairs.is_empty()))
    }

    /// Counts the selected keys in `backup`.
    pub fn count(&self, backup: &Backup) -> Result<usize> {
        let mut rows = Rows::new(backup, &self.range.start);
        let mut count = 0;
        let end = self.end(backup);
        while rows.next_if(|key| end.is_empty() || key < end)?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    /// Fails if a restore in `mode` must not run. `has_key` returns whether the backup has a selected key.
    pub(super) async fn check(
        &self,
        tool: &ToolClient,
        backup: &Backup,
        mode: Mode,
        has_key: impl FnOnce() -> Result<bool>,
    ) -> Result<()> {
        require_protection(tool, backup).await?;
        if mode != Mode::Rewind {
            return Ok(());
        }
        if self.range == KeyRange::all() || self.new_prefix.is_some() {
            return Err(Error::refused("a rewind needs a prefix or a range, and cannot rename its keys"));
        }
        if !backup.is_consistent() {
            return Err(Error::refused("the backup is per shard, so it shows no single moment to rewind to"));
        }
        // Such a rewind would only delete, which suggests that the wrong backup or cluster was named.
        if has_key()? {
            return Ok(());
        }
        let context = "the backup has none of the selected keys, so a rewind must check that it is of this cluster";
        let prophet: Prophet = tool.get("/prophet").await.map_err(|error| Error::from(error).context(context))?;
        if backup.cluster != Some(prophet.cluster_id) {
            return Err(Error::refused(
                "the backup is of another cluster and has none of the selected keys, so a rewind would delete them all",
            ));
        }
        Ok(())
    }

    /// Runs [`Self::check`] for keys outside of etcd's keyspaces.
    async fn check_plain(&self, tool: &ToolClient, backup: &Backup, mode: Mode) -> Result<()> {
        let end = self.end(backup);
        let has_key = || Ok(Rows::new(backup, &self.range.start).next_if(|key| end.is_empty() || key < end)?.is_some());
        self.check(tool, backup, mode, has_key).await?;
        if mode == Mode::Rewind { require_readable(tool, &self.range).await } else { Ok(()) }
    }

    /// Writes the selected keys with their TTLs. A rewind deletes keys only after it has written all others.
    pub async fn restore(
        &self,
        env: &Platform,
        nodes: &[String],
        backup: &Backup,
        mode: Mode,
        retry: RetryOptions,
        on_key: impl Fn() + Clone + Send + 'static,
    ) -> Result<LoadStats> {
        let tool = Arc::new(ToolClient::for_restore(env, nodes, retry.give_up));
        self.check_plain(&tool, backup, mode).await?;
        let present = if mode == Mode::AddMissing { Present::Keep } else { Present::Replace };
        let mut stats = LoadStats::default();
        let mut rows = Rows::new(backup, &self.range.start);
        let mut layout = Layout::read(&tool).await;
        while !stats.has_given_up
            && let Some(pairs) = self.batch(backup, &mut rows)?
        {
            stats = write_pairs(&tool, pairs, present, layout.as_mut(), retry.in_flight, stats, on_key.clone()).await;
        }
        if mode == Mode::Rewind && stats.refused.is_empty() {
            stats.deleted =
                ExtraKeys::new(&tool, backup, &self.range, stats.ended_until).delete(retry.in_flight).await?;
        }
        Ok(stats)
    }

    /// Compares each selected key with the cluster, and changes nothing.
    pub async fn preview(
        &self,
        env: &Platform,
        nodes: &[String],
        backup: &Backup,
        mode: Mode,
        retry: RetryOptions,
        on_key: impl Fn(),
    ) -> Result<Preview> {
        let tool = ToolClient::for_restore(env, nodes, retry.give_up);
        if self.range == KeyRange::all() && mode != Mode::Rewind {
            // A whole restore brings its own users, so the cluster needs none.
            tool.check_reachable().await?;
        } else {
            self.check_plain(&tool, backup, mode).await?;
        }
        let preview = Mutex::new(Preview::default());
        let mut ended_until = None;
        let mut rows = Rows::new(backup, &self.range.start);
        while let Some(mut pairs) = self.batch(backup, &mut rows)? {
            let clock = TargetClock::for_pairs(&tool, &pairs).await?;
            let has_ended = |entry: &Entry| !clock.shorten(&mut Entry { value: Vec::new(), ..*entry }, env.now());
            for (_, entry) in pairs.extract_if(.., |_, entry| has_ended(entry)) {
                ended_until = ended_until.max(entry.expiry());
                preview.lock().expect("no holder panics").ended += 1;
                on_key();
            }
            let workers = retry.in_flight.min(pairs.len());
            let work = Mutex::new(pairs.into_iter());
            let take = || work.lock().expect("no holder panics").next();
            let worker = async |_| {
                while let Some((key, entry)) = take() {
                    let failed = |error: Error| error.context(format_args!("{} cannot be read", abbreviate_key(&key)));
                    let response = tool
                        .send_read_with_retries(Request {
                            key: Some(&key),
                            ..Request::get(&matrixkv_client::key_path(&key))
                        })
                        .await;
                    let response = response.map_err(|failure| failed(failure.into()))?;
                    let mut preview = preview.lock().expect("no holder panics");
                    match response.status {
                        200 if response.body == entry.value => preview.equal += 1,
                        200 => preview.different += 1,
                        404 => preview.missing += 1,
                        status => return Err(failed(Error::refused(format_error_response(status, &response.body)))),
                    }
                    on_key();
                }
                Ok(())
            };
            try_join_all((0..workers).map(worker)).await?;
        }
        let mut preview = preview.into_inner().expect("no holder panics");
        if mode == Mode::Rewind {
            preview.extra = ExtraKeys::new(&tool, backup, &self.range, ended_until).count().await?;
        }
        Ok(preview)
    }
}

/// Refuses to write the keys of a protected cluster into another one that has no users.
pub(super) async fn require_protection(tool: &ToolClient, backup: &Backup) -> Result<()> {
    // Report an unreachable cluster once, rather than for each key.
    tool.check_reachable().await?;
    let had_users = backup.lacks_users || backup.metadata.as_ref().is_some_and(|metadata| !metadata.users.is_empty());
    if !had_users {
        return Ok(());
    }
    let users = tool.send_read_with_retries(Request::get("/users")).await?;
    // A 403 also proves that the cluster has users. The rejected user may still be allowed to write these keys.
    if users.status == 403 || !parse_json_response::<Users>(&users)?.users.is_empty() {
        return Ok(());
    }
    if backup.cluster != Some(tool.get::<Prophet>("/prophet").await?.cluster_id) {
        let message = "the backup is of a cluster with users, and its keys would be open to every client of this one: add \
                   an administrator first (`ctl user add NAME --role admin`)";
        return Err(Error::refused(message));
    }
    Ok(())
}
