//! The folder of one call of `ctl backup --keep`, and what that call does to the other folders of its series.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use super::{
    member::{Begun, Member, Survey, Verified},
    prune,
};
use crate::{
    backup::{LOCK, Storage, is_file_of_backup},
    cli::{
        ctl::{
            backup::{open, shown},
            dated::{name_for, sequence_in},
            notes::{BEGUN, RUNNING, VERIFIED, write_note},
            storage::{NO_KEY, Storages},
        },
        out::print_line,
    },
    env::Env,
    text::printable,
};

/// One call of `ctl backup --keep`. Other runs see it from [`Self::begin`] until it is dropped.
pub(super) struct Run<'a> {
    storages: &'a Storages,
    root: &'a Path,
    name: String,
    time: Duration,
    hold: Option<Box<dyn Send>>,
    /// The names of the backups that a [copy](super::origin) of the cluster has made.
    pub of_copies: BTreeSet<String>,
}

/// The series as a run has seen it.
pub(super) struct Seen {
    pub members: Vec<Member>,
    has_other_run: bool,
    /// The time by the clock of the storage, which may differ from that of this machine.
    now: Duration,
}

pub(super) fn warn(why: &dyn std::fmt::Display) {
    eprintln!("matrixkv: warning: {}", printable(&why.to_string()));
}

impl<'a> Run<'a> {
    /// The next run under `root`. It writes nothing yet.
    pub fn next(env: &impl Env, storages: &'a Storages, root: &'a Path) -> io::Result<Run<'a>> {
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
        Ok(Run { storages, root, name, time, hold: None, of_copies: BTreeSet::new() })
    }

    /// Makes its folder. The call can be repeated after a failure.
    pub fn begin(&mut self) -> io::Result<()> {
        if self.hold.is_none() {
            self.hold = Some(self.storages.hold(&self.folder().join(RUNNING))?);
        }
        let begun = Begun { name: self.name.clone(), time: self.time.as_secs() };
        write_note(self.storages, &self.folder().join(BEGUN), &begun)
    }

    pub fn folder(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    pub fn look(&self) -> Result<Seen, String> {
        let Survey { mut members, has_met_removal } =
            Survey::of(self.storages, self.root).map_err(|error| error.to_string())?;
        let own = members.iter().find(|member| member.name == self.name);
        let now = own.and_then(|own| own.heartbeat).unwrap_or_default();
        for member in &mut members {
            member.is_in_use = self.is_in_use(member, now);
            member.is_of_copy = self.of_copies.contains(&member.name);
        }
        // A run holds its file before it gets a sequence number, so the test of the lock cannot make that fail.
        let is_running = |member: &Member| {
            let is_held = |heartbeat| self.is_held(member, RUNNING, now.saturating_sub(heartbeat));
            member.sequence.is_some() && member.name != self.name && member.heartbeat.is_some_and(is_held)
        };
        let has_other_run = has_met_removal || members.iter().any(is_running);
        Ok(Seen { members, has_other_run, now })
    }

    fn is_held(&self, member: &Member, file: &str, age: Duration) -> bool {
        self.storages.is_held(&self.root.join(&member.name).join(file), age)
    }

    fn is_in_use(&self, member: &Member, now: Duration) -> bool {
        member.marks.iter().any(|(file, changed)| self.is_held(member, file, now.saturating_sub(*changed)))
    }

    /// Reads the backup in `folder` back from its storage, with its chain.
    pub fn verify(&self, folder: &Path) -> Result<Verified, String> {
        let backup = open(self.storages, [&folder.to_owned()])?;
        backup.verify()?;
        // A listing shows the stored bytes, which are fewer if the files are compressed.
        let entries = self.storages.entries(folder).map_err(|error| error.to_string())?;
        Ok(Verified {
            cluster: backup.cluster().ok_or("the backup does not name its cluster")?,
            digest: backup.digest(),
            files: backup.shards(),
            bytes: entries.iter().filter(|entry| is_file_of_backup(&entry.name)).map(|entry| entry.bytes).sum(),
            keys: backup.keys(),
            consistent: backup.is_of_one_moment(),
            is_damaged: false,
            origin: None,
        })
    }

    /// Reads all backups that count, and notes those that are damaged, so that they displace no sound one later.
    pub fn note_damage(&self, members: &[Member], cluster: u64) {
        for member in members.iter().filter(|member| member.counts(members, cluster)) {
            let folder = self.root.join(&member.name);
            let is_damaged = matches!(self.storages.observe(|| open(self.storages, [&folder])), (Err(_), None));
            if let Some(verified) = member.verified.clone().filter(|_| is_damaged) {
                // Without the note the backup counts no more either.
                let path = folder.join(VERIFIED);
                let damaged = Verified { is_damaged: true, ..verified };
                let noted = self.storages.remove_file(&path).and_then(|()| write_note(self.storages, &path, &damaged));
                noted.unwrap_or_else(|error| warn(&error));
            }
        }
    }

    /// Deals with the folders of runs that have ended early, which take the room of the next backup. A complete backup is
    /// verified. The others are removed, since no run continues them, and their `cluster` has just answered with its id.
    /// True if there was such a run, whose pruning is then due.
    pub fn clear_remains(&self, seen: &Seen, cluster: u64) -> bool {
        if seen.has_other_run {
            return false;
        }
        let members = &seen.members;
        let earlier = members.iter().filter(|member| member.name != self.name && member.may_be_pruned(cluster));
        let mut has_found = earlier.clone().next_back().is_some_and(|last| last.heartbeat.is_some());
        for member in earlier.filter(|member| member.verified.is_none() && member.error.is_none()) {
            has_found = true;
            let folder = self.root.join(&member.name);
            // The lock keeps out a `ctl backup` that continues this folder by hand.
            let Ok(_lock) = self.storages.lock_folder(&folder.join(LOCK), &|_| false) else { continue };
            let is_needed = members.iter().any(|other| other.needs(member));
            let has_sound_one = members.iter().any(|other| other.counts(members, cluster));
            let cleared = match self.storages.observe(|| self.verify(&folder)) {
                (Ok(verified), _) => write_note(self.storages, &folder.join(VERIFIED), &verified),
                // Without the key nothing shows whether an encrypted backup is complete.
                (Err(_), obstacle)
                    if !is_needed && (obstacle.is_none() || obstacle == Some(NO_KEY) && has_sound_one) =>
                {
                    prune::remove(self.storages, &folder)
                        .map(|()| eprintln!("matrixkv: {} is removed, since its run has ended early", shown(&folder)))
                }
                (Err(why), _) => Err(io::Error::other(why)),
            };
            cleared.unwrap_or_else(|error| warn(&format!("the unverified backup {} stays: {error}", member.name)));
        }
        has_found
    }

    pub fn prune(&self, before: &Seen, cluster: u64, keep: usize) -> Result<(), String> {
        let after = self.look()?;
        // A short run may have begun and ended between the two looks.
        let is_new = |member: &Member| {
            member.sequence.is_some()
                && member.name != self.name
                && before.members.iter().all(|old| old.name != member.name || old.sequence.is_none())
        };
        if before.has_other_run || after.has_other_run || after.members.iter().any(is_new) {
            eprintln!("matrixkv: nothing is pruned, since another run has overlapped this one");
            return Ok(());
        }
        prune::warnings(&after.members, cluster).iter().for_each(|warning| warn(warning));
        for member in prune::surplus(&after.members, cluster, keep)? {
            let folder = self.root.join(&member.name);
            // A reader may have come while the later backups were removed. It may need any of the earlier ones too.
            if Member::read(self.storages, self.root, &member.name).is_some_and(|now| self.is_in_use(&now, after.now)) {
                eprintln!("matrixkv: pruning ends for now, since {} is being read", shown(&folder));
                break;
            }
            prune::remove(self.storages, &folder).map_err(|error| error.to_string())?;
            print_line!("{} is pruned", shown(&folder));
        }
        Ok(())
    }

    /// Otherwise a cluster that refuses every night would leave a folder each time.
    fn remove_if_empty(&self) -> io::Result<()> {
        if self.storages.names(&self.folder())?.iter().any(|name| is_file_of_backup(name)) {
            return Ok(());
        }
        prune::remove(self.storages, &self.folder())
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        // The hold ends first, or its heartbeat would write the file again. A file that stays soon counts as stale.
        if self.hold.take().is_some() {
            let _ = self.storages.remove_file(&self.folder().join(RUNNING));
            self.remove_if_empty().unwrap_or_else(|error| warn(&error));
        }
    }
}
