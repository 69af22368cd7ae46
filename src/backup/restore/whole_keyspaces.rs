//! Restores the etcd keyspaces of a backup, each either completely or not at all.

use std::collections::BTreeMap;

use matrixkv_client::{Failure, tool::ToolClient};
use matrixkv_env::Platform;
use matrixkv_etcd::rows::{self, Head, RESERVED_RANGE_START};

use super::{
    keyspaces::{Closed, InUse, Keyspace, Keyspaces},
    load::RetryOptions,
    undo::require_protection,
};
use crate::{Backup, Error, Pairs, Result, files::rows::Rows};

/// A message for the administrator, or an error if a keyspace was not restored.
pub type Outcome = Result<String>;

/// The heads of a backup's keyspaces, and the owner of the default keyspace.
#[derive(Default)]
pub(super) struct Contents {
    pub heads: Vec<(String, Option<Head>)>,
    pub default_owner: Option<String>,
}

impl Contents {
    /// Reads the heads in a separate pass over the etcd rows. A head sorts after most rows of its keyspace, but decides
    /// whether they are restored.
    pub fn read(backup: &Backup) -> Result<Contents> {
        if !backup.has_keyspaces() {
            return Ok(Contents::default());
        }
        let mut contents = Contents::default();
        let mut rows = Rows::new(backup, RESERVED_RANGE_START);
        while let Some((key, entry)) = rows.next_if(|_| true)? {
            if key == rows::default_keyspace_owner_key() {
                contents.default_owner = String::from_utf8(entry.value).ok().filter(|name| !name.contains('\0'));
            } else if let Some(name) = rows::RowKeyBuilder::keyspace_of(&key)
                .filter(|name| key == rows::RowKeyBuilder::for_keyspace(name).head_row_key())
            {
                contents.heads.push((name.into(), Head::decode_row(Some(&entry.value.into())).ok()));
            }
        }
        // An unused keyspace must stay unused, or it would hide the default keyspace that its user has inherited.
        contents.heads.retain(|(_, head)| !head.as_ref().is_some_and(Head::is_open_and_never_written));
        Ok(contents)
    }

    /// Returns the name and the head of the keyspace that commands call `title`.
    pub fn find(&self, title: &str) -> Result<&(String, Option<Head>)> {
        let with_title = |title: &str| self.heads.iter().find(|(name, _)| Keyspace::title_of(name) == title);
        // The user who has inherited the default keyspace has no other keyspace.
        let inherited = with_title(Keyspace::title_of("")).filter(|_| self.default_owner.as_deref() == Some(title));
        with_title(title).or(inherited).ok_or_else(|| {
            let all = Vec::from_iter(self.heads.iter().map(|(name, _)| Keyspace::title_of(name)));
            let others = if all.is_empty() { "none".into() } else { all.join(", ") };
            Error::refused(format_args!("the backup has no keyspace {title:?}; it has {others}"))
        })
    }
}

/// Restores the keyspaces with these `titles`, and changes nothing else. With `overwrite`, keyspaces that are in use
/// are replaced.
pub async fn restore_keyspaces(
    env: &Platform,
    nodes: &[String],
    backup: &Backup,
    titles: &[String],
    overwrite: bool,
    retry: RetryOptions,
) -> Result<Vec<Outcome>> {
    let mut contents = Contents::read(backup)?;
    let names = titles.iter().map(|title| Ok(contents.find(title)?.0.clone())).collect::<Result<Vec<_>>>()?;
    contents.heads.retain(|(name, _)| names.contains(name));
    contents.default_owner.take_if(|_| contents.heads.iter().all(|(name, _)| !name.is_empty()));
    let tool = ToolClient::for_restore(env, nodes, retry.give_up);
    require_protection(&tool, backup).await?;
    let in_use = if overwrite { InUse::Replace } else { InUse::Refuse };
    Ok(Restoring::close(&tool, contents, in_use).await.fill(backup).await)
}

/// Makes `owner` the owner of the default keyspace, if that keyspace is being restored (`is_copied`) or is unused.
async fn give_default(keyspaces: &Keyspaces<'_>, owner: &str, is_copied: bool) -> Option<Outcome> {
    // The owner in the backup must not gain access to the keys that this cluster has in its own default keyspace.
    let given = match keyspaces.read("").await {
        Ok(present) if is_copied || present.is_unused() => keyspaces.give(owner).await,
        Ok(_) => return None,
        Err(failure) => Err(failure),
    };
    let title = Keyspace::title_of("");
    Some(match given {
        Ok(()) => Ok(format!("the etcd keyspace {title} belongs to {owner}")),
        Err(failure) => {
            Err(Error::from(failure).context(format_args!("the etcd keyspace {title} is not given to {owner}")))
        }
    })
}

/// The keyspaces of a backup that are closed in the cluster and wait for their rows. If a keyspace stayed open, a
/// client would find it empty, and the client's first write would make the restore refuse it.
pub(super) struct Restoring<'a> {
    /// The closed keyspaces in ascending order, each with its name and its head in the backup.
    closed: Vec<(String, Head, Closed<'a>)>,
    outcomes: Vec<Outcome>,
}

impl<'a> Restoring<'a> {
    /// Closes and empties the given keyspaces. A keyspace that is refused does not affect the others.
    pub async fn close(tool: &'a ToolClient, Contents { heads, default_owner }: Contents, in_use: InUse) -> Self {
        let mut restoring = Restoring { closed: Vec::new(), outcomes: Vec::new() };
        if heads.is_empty() && default_owner.is_none() {
            return restoring;
        }
        let keyspaces = Keyspaces::of(tool);
        for (name, head) in heads {
            let closed = match head {
                Some(head) if head.is_closed => {
                    Err(Error::refused("a restore, import or deletion was under way when it was copied"))
                }
                Some(head) => keyspaces.take(&name, in_use).await.map(|closed| (head, closed)).map_err(Error::from),
                None => Err(Error::refused("its head row is malformed")),
            };
            match closed {
                Ok((head, closed)) => restoring.closed.push((name, head, closed)),
                Err(error) => restoring.outcomes.push(outcome(&name, Err(error))),
            }
        }
        if let Some(owner) = default_owner {
            let has_default = restoring.closed.iter().any(|(name, ..)| name.is_empty());
            restoring.outcomes.extend(give_default(&keyspaces, &owner, has_default).await);
        }
        restoring
    }

    /// Writes the rows of the closed keyspaces, and opens them.
    pub async fn fill(mut self, backup: &Backup) -> Vec<Outcome> {
        let mut source = Rows::new(backup, RESERVED_RANGE_START);
        for (name, head, closed) in self.closed {
            self.outcomes.push(outcome(&name, fill_one(closed, &mut source, &head).await));
        }
        self.outcomes
    }

    /// Fills the keyspaces like [`Self::fill`], from rows that are already in memory.
    pub async fn fill_from(mut self, mut rows: BTreeMap<String, Pairs>) -> Vec<Outcome> {
        for (name, head, mut closed) in self.closed {
            let filled = async {
                closed.write_copied(rows.remove(&name).unwrap_or_default(), &head).await?;
                closed.open_raised(&head).await
            };
            self.outcomes.push(outcome(&name, filled.await.map_err(ended_early)));
        }
        self.outcomes
    }
}

/// Returns the message for a keyspace that was restored at `revision`, or whose restore failed.
fn outcome(name: &str, revision: Result<i64>) -> Outcome {
    let title = Keyspace::title_of(name);
    match revision {
        Ok(revision) => Ok(format!("the etcd keyspace {title} is restored, at revision {revision}")),
        Err(error) => Err(error.context(format_args!("the etcd keyspace {title} is not restored"))),
    }
}

fn ended_early(failure: Failure) -> Error {
    let error = Error::from(failure);
    error.with_message(format_args!("{error}. It serves nothing until a restore is complete"))
}

/// Fills and opens one keyspace, and returns its new revision. `source` must be positioned at or before the keyspace's
/// rows.
async fn fill_one(mut closed: Closed<'_>, source: &mut Rows<'_>, head: &Head) -> Result<i64> {
    let all = closed.rows.keyspace_range();
    while source.next_if(|key| *key < *all.start)?.is_some() {}
    loop {
        let pairs = source.batch(&all.end)?;
        if pairs.is_empty() {
            return closed.open_raised(head).await.map_err(ended_early);
        }
        closed.write_copied(pairs, head).await.map_err(ended_early)?;
    }
}
