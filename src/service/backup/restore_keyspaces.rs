//! Restores the keyspaces of the etcd layer that a backup has, each wholly or not at all.

use bytes::Bytes;

use super::{
    keyspaces::{Keyspace, Keyspaces},
    parts::Backup,
    rows::Rows,
};
use crate::{
    client::{Failure, Step, tool::Tool},
    env::{Disk, Env},
    etcd_layer::{
        Message,
        rows::{self, Head, RESERVED},
    },
};

/// A sentence for the administrator; an error if something of the backup is not restored.
pub(super) type Outcome = Result<String, String>;

/// The heads of a backup's keyspaces, and the owner of the one without a name.
#[derive(Default)]
struct Contents {
    heads: Vec<(String, Option<Head>)>,
    default_owner: Option<String>,
}

impl Contents {
    /// A head lies behind most rows of its keyspace, and decides whether those are restored. So they are read twice.
    fn read(disk: &impl Disk, backup: &Backup) -> Result<Contents, String> {
        let (mut contents, mut rows) = (Contents::default(), Rows::new(disk, backup, RESERVED));
        while let Some((key, entry)) = rows.next_if(|_| true)? {
            if key == rows::default_owner() {
                contents.default_owner = String::from_utf8(entry.value).ok().filter(|name| !name.contains('\0'));
            } else if let Some(name) = rows::Rows::name_in(&key).filter(|name| key == rows::Rows::of(name).head()) {
                contents.heads.push((name.into(), Head::read(Some(&entry.value.into())).ok()));
            }
        }
        // An unused keyspace must stay so, or it would hide the one that its user has inherited.
        contents.heads.retain(|(_, head)| !head.as_ref().is_some_and(Head::is_unused));
        Ok(contents)
    }
}

/// Restores each keyspace that is free in the cluster. A refused keyspace costs no other.
pub(super) async fn restore<E: Env>(tool: &Tool<E>, backup: &Backup) -> Result<Vec<Outcome>, String> {
    if !backup.has_keyspaces() {
        return Ok(Vec::new());
    }
    let disk = tool.env().disk();
    let Contents { heads, default_owner } = Contents::read(disk, backup)?;
    if heads.is_empty() && default_owner.is_none() {
        return Ok(Vec::new());
    }
    let keyspaces = match Keyspaces::of(tool).await {
        Ok(keyspaces) => keyspaces,
        Err(failure) => return Ok(vec![Err(format!("no etcd keyspace is restored: {failure}"))]),
    };
    let (mut outcomes, mut source) = (Vec::new(), Rows::new(disk, backup, RESERVED));
    let mut has_default = false;
    for (name, head) in heads {
        let title = Keyspace::title_of(&name);
        let restored = match head {
            Some(head) if head.is_closed => Err("a restore, import or deletion was under way during the backup".into()),
            Some(head) => restore_one(&keyspaces, &mut source, &name, &head).await,
            None => Err("its head row is malformed".into()),
        };
        has_default |= name.is_empty() && restored.is_ok();
        outcomes.push(match restored {
            Ok(revision) => Ok(format!("the etcd keyspace {title} is restored, at revision {revision}")),
            Err(why) => Err(format!("the etcd keyspace {title} is not restored: {why}")),
        });
    }
    if let Some(owner) = default_owner {
        // The owner of the backup's keyspace must not get the keys that this cluster has in its place.
        let given = match keyspaces.read("").await {
            Ok(present) if has_default || present.is_unused() => keyspaces.give(&owner).await,
            Ok(_) => return Ok(outcomes),
            Err(failure) => Err(failure),
        };
        let title = Keyspace::title_of("");
        outcomes.push(match given {
            Ok(()) => Ok(format!("the etcd keyspace {title} belongs to {owner}")),
            Err(why) => Err(format!("the etcd keyspace {title} is not given to {owner}: {why}")),
        });
    }
    Ok(outcomes)
}

/// Returns the new revision. `source` stands at the rows of this keyspace, or before them.
async fn restore_one<E: Env>(
    keyspaces: &Keyspaces<'_, E>,
    source: &mut Rows<'_, E::Disk>,
    name: &str,
    head: &Head,
) -> Result<i64, String> {
    let mut closed = keyspaces.close(name).await.map_err(|failure| failure.to_string())?;
    let ended_early = |failure: Failure| format!("{failure}. It serves nothing until a restore is complete");
    let (all, left_out) = (closed.rows.all(), [closed.rows.head(), closed.rows.applier(), closed.rows.step()]);
    while source.next_if(|key| *key < *all.start)?.is_some() {}
    loop {
        let pairs = source.batch(&all.end)?;
        if pairs.is_empty() {
            break;
        }
        let changes = pairs.into_iter().map(|(key, entry)| (Bytes::from(key), Some(entry.value.into())));
        let changes = Vec::from_iter(changes.filter(|(key, _)| !left_out.contains(key)));
        closed.write(&changes).await.map_err(ended_early)?;
    }
    let (head, log) = head.raised(closed.former_revision);
    let (revision, log) = (head.revision, Step::set(closed.rows.log(head.revision), log.encode_to_vec()));
    closed.open(head, vec![log]).await.map_err(ended_early)?;
    Ok(revision)
}
