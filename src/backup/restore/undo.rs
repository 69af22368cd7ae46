//! Brings some keys of a backup back into a cluster that is in use, or counts what that would change. It removes no
//! key, touches none outside its selection, and leaves users and settings alone. It leaves out the rows of the etcd
//! layer too, since a part of them is no keyspace.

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
    load::{Present, Sums, Tries, write_pairs},
    target_clock::TargetClock,
};
use crate::{Backup, Error, Pairs, Result, files::rows::Rows};

/// The keys of a backup that are restored, and their new names.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    range: KeyRange,
    /// The bytes of the prefix that all these keys have.
    prefix_bytes: usize,
    new_prefix: Option<Vec<u8>>,
}

/// The changes that a restore would make.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Preview {
    /// Keys that the cluster lacks.
    pub missing: u64,
    /// Keys that have another value there.
    pub different: u64,
    /// Keys that have the value of the backup.
    pub equal: u64,
    /// Keys that a restore would skip, since their TTL has ended.
    pub ended: u64,
}

impl Selection {
    /// The keys that begin with `prefix`.
    pub fn prefix(prefix: &[u8]) -> Selection {
        Selection { range: KeyRange::of_prefix(prefix), prefix_bytes: prefix.len(), new_prefix: None }
    }

    /// The keys of `range`.
    pub fn range(range: KeyRange) -> Selection {
        Selection { range, ..Selection::default() }
    }

    /// The same keys, with `prefix` in place of their own one, or in front of the keys of a range.
    pub fn moved_to(self, prefix: &[u8]) -> Selection {
        Selection { new_prefix: Some(prefix.into()), ..self }
    }

    /// The end of its keys in `backup`; empty for the end of all keys.
    fn end(&self, backup: &Backup) -> &[u8] {
        [&self.range.end[..], backup.end_of_keys()].into_iter().filter(|end| !end.is_empty()).min().unwrap_or_default()
    }

    /// The next selected keys of `rows` under their new names; `None` after the last.
    fn batch(&self, backup: &Backup, rows: &mut Rows<'_>) -> Result<Option<Pairs>> {
        let pairs = rows.batch(self.end(backup))?;
        let pairs = match &self.new_prefix {
            Some(new) => {
                pairs.into_iter().map(|(key, entry)| ([new, &key[self.prefix_bytes..]].concat(), entry)).collect()
            }
            None => pairs,
        };
        Ok(Some(pairs).filter(|pairs: &Pairs| !pairs.is_empty()))
    }

    /// The number of its keys in `backup`.
    pub fn count(&self, backup: &Backup) -> Result<usize> {
        let mut rows = Rows::new(backup, &self.range.start);
        let mut count = 0;
        let end = self.end(backup);
        while rows.next_if(|key| end.is_empty() || key < end)?.is_some() {
            count += 1;
        }
        Ok(count)
    }

    /// Fails if [`Self::restore`] would refuse this cluster.
    pub async fn check_cluster(env: &Platform, nodes: &[String], backup: &Backup, tries: Tries) -> Result<()> {
        require_protection(&ToolClient::new(env, nodes, tries.give_up), backup).await
    }

    /// Writes the keys with their TTLs. A key that the cluster has stays as it is, unless `overwrite`.
    pub async fn restore(
        &self,
        env: &Platform,
        nodes: &[String],
        backup: &Backup,
        overwrite: bool,
        tries: Tries,
        on_key: impl Fn() + Clone + Send + 'static,
    ) -> Result<Sums> {
        let tool = Arc::new(ToolClient::new(env, nodes, tries.give_up));
        require_protection(&tool, backup).await?;
        let present = if overwrite { Present::Replace } else { Present::Keep };
        let mut sums = Sums::default();
        let mut rows = Rows::new(backup, &self.range.start);
        let mut layout = Layout::read(&tool).await;
        while !sums.has_given_up
            && let Some(pairs) = self.batch(backup, &mut rows)?
        {
            sums = write_pairs(&tool, pairs, present, layout.as_mut(), tries.in_flight, sums, on_key.clone()).await;
        }
        Ok(sums)
    }

    /// Reads each key from the cluster, and changes nothing.
    pub async fn preview(
        &self,
        env: &Platform,
        nodes: &[String],
        backup: &Backup,
        tries: Tries,
        on_key: impl Fn(),
    ) -> Result<Preview> {
        let tool = ToolClient::new(env, nodes, tries.give_up);
        tool.check_reachable().await?;
        let preview = Mutex::new(Preview::default());
        let mut rows = Rows::new(backup, &self.range.start);
        while let Some(mut pairs) = self.batch(backup, &mut rows)? {
            let clock = TargetClock::for_pairs(&tool, &pairs).await?;
            for _ended in pairs.extract_if(.., |_, entry| !clock.shorten(entry, env.now())) {
                preview.lock().expect("no holder panics").ended += 1;
                on_key();
            }
            let workers = tries.in_flight.min(pairs.len());
            let work = Mutex::new(pairs.into_iter());
            let take = || work.lock().expect("no holder panics").next();
            let worker = async |_| {
                while let Some((key, entry)) = take() {
                    let failed = |error: Error| error.context(format_args!("{} cannot be read", abbreviate_key(&key)));
                    let answer = tool
                        .send_read_with_retries(Request {
                            key: Some(&key),
                            ..Request::get(&matrixkv_client::key_path(&key))
                        })
                        .await;
                    let answer = answer.map_err(|failure| failed(failure.into()))?;
                    let mut preview = preview.lock().expect("no holder panics");
                    match answer.status {
                        200 if answer.body == entry.value => preview.equal += 1,
                        200 => preview.different += 1,
                        404 => preview.missing += 1,
                        status => return Err(failed(Error::refused(format_error_response(status, &answer.body)))),
                    }
                    on_key();
                }
                Ok(())
            };
            try_join_all((0..workers).map(worker)).await?;
        }
        Ok(preview.into_inner().expect("no holder panics"))
    }
}

/// Refuses to write the keys of a protected cluster into another one that has no users.
async fn require_protection(tool: &ToolClient, backup: &Backup) -> Result<()> {
    // A cluster that cannot be reached is reported once, and not for each key.
    tool.check_reachable().await?;
    let had_users = backup.lacks_users || backup.metadata.as_ref().is_some_and(|metadata| !metadata.users.is_empty());
    if !had_users {
        return Ok(());
    }
    let users = tool.send_read_with_retries(Request::get("/users")).await?;
    // Only a cluster with users refuses one of them, who may still write these keys.
    if users.status == 403 || !parse_json_response::<Users>(&users)?.users.is_empty() {
        return Ok(());
    }
    if backup.cluster != Some(tool.get::<Prophet>("/prophet").await?.cluster_id) {
        let why = "the backup is of a cluster with users, and its keys would be open to every client of this one: add \
                   an administrator first (`ctl user add NAME --role admin`)";
        return Err(Error::refused(why));
    }
    Ok(())
}
