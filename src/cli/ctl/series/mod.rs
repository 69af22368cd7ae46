//! A series of dated backups under one folder or URL: `ctl backup --keep` adds one and prunes, and `ctl backups` lists them.
//!
//! Invariants:
//! - a run prunes only after it has verified its own backup, and only if that is consistent
//!   (test `a_run_without_a_verified_and_consistent_backup_prunes_nothing`);
//! - of two runs that overlap, neither prunes (test `runs_that_overlap_prune_nothing`).

mod list;
mod member;
mod prune;

use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

pub(super) use self::list::list;
use self::member::{BEGUN, Begun, Member, RUNNING, Survey, VERIFIED, Verified, write_note};
use super::{
    End,
    backup::{BackupArgs, copy, note_completion, open, shown},
    dated::{name_for, sequence_in},
    file,
    storage::{Storages, place},
    usage,
};
use crate::{
    api::export::ExportedMetadata,
    backup::{Storage, is_file_of_backup},
    cli::out::print_line,
    client::{Client, tool::parse},
    env::Env,
    text::printable,
};

/// Adds a backup to the series that `args` name, and keeps the last `keep`.
pub(super) async fn add<E: Env>(env: &E, nodes: &[String], args: &BackupArgs, keep: u32) -> End {
    let root = match place(&args.dir) {
        Ok(root) => root,
        Err(why) => return usage(&why),
    };
    let done = copy_and_prune(env, nodes, &Storages::new(env.disk()), &root, keep as usize, args).await;
    done.map_or_else(|why| file::failed(&why), |()| End::Done)
}

/// Begins a run under `root` and takes it back, so that a job which waits for the night shows its mistakes at once.
pub(super) fn try_place(env: &impl Env, root: &Path) -> Result<(), String> {
    let (storages, root) = (Storages::new(env.disk()), place(root)?);
    Run::begin(env, &storages, &root).map(Run::remove_if_empty).map_err(|error| error.to_string())
}

async fn copy_and_prune<E: Env>(
    env: &E,
    nodes: &[String],
    storages: &Storages,
    root: &Path,
    keep: usize,
    args: &BackupArgs,
) -> Result<(), String> {
    let run = Run::begin(env, storages, root).map_err(|error| error.to_string())?;
    // A series that cannot be surveyed still gets its backup.
    let mut before = run.look().map_err(|error| error.to_string());
    let mut base = None;
    if let Ok(seen) = &before
        && let Some(increments_max) = args.increments
        && let Some(cluster) = cluster_of(env, nodes).await
        && let Some(last) = seen.members.iter().rfind(|member| member.counts(&seen.members, cluster))
        && last.whole_chain(&seen.members).is_some_and(|increments| increments < increments_max as usize)
    {
        match open(storages, [&root.join(&last.name)]) {
            Ok(opened) => base = Some(opened),
            // The run makes a full backup. The damaged one must not count, as it would by the sizes of its files.
            Err(why) => {
                run.note_damage(&seen.members, cluster);
                before = Err(why);
            }
        }
    }
    if let Err(why) = copy(env, nodes, storages, &run.folder(), base.as_ref(), args).await {
        run.remove_if_empty();
        return Err(why);
    }
    let verified = run.verify()?;
    note_completion(env, nodes).await;
    if !verified.consistent {
        eprintln!("matrixkv: nothing is pruned, since only a consistent backup counts");
        return Ok(());
    }
    before
        .and_then(|before| run.prune(&before, verified.cluster, keep))
        .map_err(|why| format!("pruning has failed: {why}"))
}

/// `None` if no node tells it. The backup then reports the reason.
async fn cluster_of<E: Env>(env: &E, nodes: &[String]) -> Option<u64> {
    let answer = Client::with_env(env.clone(), nodes).request("GET", "/export/metadata", None, &[]).await.ok()?;
    Some(parse::<ExportedMetadata>(&answer).ok()?.metadata.cluster_id)
}

/// One call of `ctl backup --keep`. Other runs see it until it is dropped.
struct Run<'a> {
    storages: &'a Storages,
    root: &'a Path,
    name: String,
    hold: Option<Box<dyn Send>>,
}

/// The series as a run has seen it.
struct Seen {
    members: Vec<Member>,
    has_other_run: bool,
}

impl<'a> Run<'a> {
    fn begin(env: &impl Env, storages: &'a Storages, root: &'a Path) -> io::Result<Run<'a>> {
        let names = match storages.names(root) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        // A restore of `root` would take that backup, however old it is.
        if names.iter().any(|name| is_file_of_backup(name)) {
            return Err(io::Error::other(format!("{} has a single backup; a series needs another place", shown(root))));
        }
        let last = names.iter().filter_map(|name| sequence_in(name)).max().unwrap_or_default();
        let time = env.unix_time();
        let name = name_for(last.saturating_add(1), time, env.rng().id() as u16);
        let hold = Some(storages.hold(&root.join(&name).join(RUNNING))?);
        let run = Run { storages, root, name: name.clone(), hold };
        write_note(storages, &run.folder().join(BEGUN), &Begun { name, time: time.as_secs() })?;
        Ok(run)
    }

    fn folder(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    fn look(&self) -> io::Result<Seen> {
        let Survey { members, has_met_removal } = Survey::of(self.storages, self.root)?;
        // The clock of this machine may differ from that of the storage.
        let own = members.iter().find(|member| member.name == self.name);
        let now = own.and_then(|own| own.heartbeat).unwrap_or_default();
        // A run holds its file before it gets a sequence number, so the test of the lock cannot make that fail.
        let is_running = |member: &Member| {
            let path = self.root.join(&member.name).join(RUNNING);
            let is_held = |heartbeat| self.storages.is_held(&path, now.saturating_sub(heartbeat));
            member.sequence.is_some() && member.name != self.name && member.heartbeat.is_some_and(is_held)
        };
        let has_other_run = has_met_removal || members.iter().any(is_running);
        Ok(Seen { members, has_other_run })
    }

    /// Reads the backup back from its storage, with its chain, and notes that it is sound.
    fn verify(&self) -> Result<Verified, String> {
        let backup = open(self.storages, [&self.folder()])?;
        backup.verify()?;
        let verified = Verified {
            cluster: backup.cluster().expect("this build notes the cluster"),
            digest: backup.digest(),
            files: backup.shards(),
            bytes: backup.bytes,
            keys: backup.keys(),
            consistent: backup.is_of_one_moment(),
            is_damaged: false,
        };
        write_note(self.storages, &self.folder().join(VERIFIED), &verified).map_err(|error| error.to_string())?;
        print_line!("the backup is sound");
        Ok(verified)
    }

    /// Reads all backups that count, and notes those that are damaged, so that they displace no sound one later.
    fn note_damage(&self, members: &[Member], cluster: u64) {
        for member in members.iter().filter(|member| member.counts(members, cluster)) {
            let folder = self.root.join(&member.name);
            if let Some(verified) = member.verified.clone().filter(|_| open(self.storages, [&folder]).is_err()) {
                // Without the note the backup counts no more either.
                let path = folder.join(VERIFIED);
                let damaged = Verified { is_damaged: true, ..verified };
                let noted = self.storages.remove_file(&path).and_then(|()| write_note(self.storages, &path, &damaged));
                noted.unwrap_or_else(|error| eprintln!("matrixkv: {}", printable(&error.to_string())));
            }
        }
    }

    fn prune(&self, before: &Seen, cluster: u64, keep: usize) -> Result<(), String> {
        let after = self.look().map_err(|error| error.to_string())?;
        // A short run may have begun and ended between the two looks.
        let is_new = |member: &Member| {
            member.sequence.is_some()
                && before.members.iter().all(|old| old.name != member.name || old.sequence.is_none())
        };
        if before.has_other_run || after.has_other_run || after.members.iter().any(is_new) {
            eprintln!("matrixkv: nothing is pruned, since another run has overlapped this one");
            return Ok(());
        }
        for member in prune::surplus(&after.members, cluster, keep)? {
            let folder = self.root.join(&member.name);
            prune::remove(self.storages, &folder).map_err(|error| error.to_string())?;
            print_line!("{} is pruned", shown(&folder));
        }
        Ok(())
    }

    /// Otherwise a cluster that refuses every night would leave a folder each time.
    fn remove_if_empty(mut self) {
        let is_empty = |member: &Member| member.name == self.name && member.files == 0;
        if self.look().is_ok_and(|seen| seen.members.iter().any(is_empty)) {
            self.hold = None;
            if let Err(error) = prune::remove(self.storages, &self.folder()) {
                eprintln!("matrixkv: {}", printable(&error.to_string()));
            }
        }
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        // The hold ends first, or its heartbeat would write the file again. A file that stays soon counts as stale.
        if self.hold.take().is_some() {
            let _ = self.storages.remove_file(&self.folder().join(RUNNING));
        }
    }
}
