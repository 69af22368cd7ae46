//! The folder of one call of `ctl backup --keep`, and what that call does to the other folders of its series.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    time::Duration,
};

use matrixkv_backup::{LOCK, Storage, is_file_of_backup, points::POINTS};
use matrixkv_base::text::printable;
use matrixkv_env::Platform;
use xxhash_rust::xxh3::xxh3_64;

use super::{
    member::{Begun, Followed, Member, Survey, Verified},
    origin::Origin,
    prune,
};
use crate::{
    backup::{BackupArgs, note_completion, open, shown},
    dated::{parse_sequence, run_dir_name},
    out::print_line,
    sidecars::{BEGUN_FILE, RUNNING_FILE, VERIFIED_FILE, write_sidecar},
    storage::{NO_KEY, Storages},
};

/// One call of `ctl backup --keep`. Other runs see it from [`Self::begin`] until it is dropped.
pub(super) struct Run {
    storages: Storages,
    root: PathBuf,
    name: String,
    time: Duration,
    hold: Option<Box<dyn Send>>,
    /// `None` unless it is a continuous backup's.
    pub follows: Option<Followed>,
    /// See [`Begun::recipient`].
    pub recipient: Option<u64>,
    /// The names of the backups that a [copy](super::origin) of the cluster has made.
    of_copies: BTreeSet<String>,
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

pub(super) fn is_full(kind: ErrorKind) -> bool {
    matches!(kind, ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
}

/// A hash of the public key for which new files are encrypted.
pub(super) fn recipient_of(args: &BackupArgs) -> Option<u64> {
    args.encrypt_to.as_ref().map(|key| xxh3_64(key.trim().as_bytes()))
}

impl Run {
    /// The next run under `root`. It writes nothing yet.
    pub fn next(env: &Platform, storages: &Storages, root: &Path) -> io::Result<Run> {
        let names = match storages.names(root) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            names => names?,
        };
        // A restore of `root` would take that backup, however old it is.
        if names.iter().any(|name| is_file_of_backup(name)) {
            return Err(io::Error::other(format!("{} has a single backup; a series needs another place", shown(root))));
        }
        let last = names.iter().filter_map(|name| parse_sequence(name)).max().unwrap_or_default();
        let time = env.unix_time();
        let name = run_dir_name(last.saturating_add(1), time, env.rng().nonzero_id() as u16);
        Ok(Run::named(storages, root, name, time))
    }

    fn named(storages: &Storages, root: &Path, name: String, time: Duration) -> Run {
        Run {
            storages: storages.clone(),
            root: root.into(),
            name,
            time,
            hold: None,
            follows: None,
            recipient: None,
            of_copies: BTreeSet::new(),
        }
    }

    /// Takes the folder of an earlier run, to add points to it.
    pub fn resume(storages: &Storages, root: &Path, member: &Member) -> io::Result<Run> {
        let mut run = Run::named(storages, root, member.name.clone(), member.time);
        run.follows = member.follows;
        run.hold = Some(storages.hold(&run.folder().join(RUNNING_FILE))?);
        Ok(run)
    }

    /// Makes its folder. The call can be repeated after a failure.
    pub fn begin(&mut self) -> io::Result<()> {
        if self.hold.is_none() {
            self.hold = Some(self.storages.hold(&self.folder().join(RUNNING_FILE))?);
        }
        let begun = Begun {
            name: self.name.clone(),
            time: self.time.as_secs(),
            follows: self.follows,
            recipient: self.recipient,
        };
        write_sidecar(&self.storages, &self.folder().join(BEGUN_FILE), &begun)
    }

    pub fn folder(&self) -> PathBuf {
        self.root.join(&self.name)
    }

    pub fn look(&self) -> Result<Seen, String> {
        let Survey { mut members, has_met_removal } =
            Survey::of(&self.storages, &self.root).map_err(|error| error.to_string())?;
        let own = members.iter().find(|member| member.name == self.name);
        let now = own.and_then(|own| own.heartbeat).unwrap_or_default();
        for member in &mut members {
            member.is_in_use = self.is_in_use(member, now);
            member.is_of_copy = self.of_copies.contains(&member.name);
        }
        // A run holds its file before it gets a sequence number, so the test of the lock cannot make that fail.
        let is_running = |member: &Member| {
            let is_held = |heartbeat| self.is_held(member, RUNNING_FILE, now.saturating_sub(heartbeat));
            member.sequence.is_some() && member.name != self.name && member.heartbeat.is_some_and(is_held)
        };
        // A whole run may have passed before the first look of this one. A continuous backup has later folders of its
        // own.
        let has_begun_since = |member: &Member| {
            self.follows.is_none() && member.name != self.name && member.sequence >= parse_sequence(&self.name)
        };
        let has_other_run =
            has_met_removal || members.iter().any(|member| is_running(member) || has_begun_since(member));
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
        let backup = open(&self.storages, [&folder.to_owned()])?;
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
            cut: backup.cut().filter(|_| entries.iter().any(|entry| entry.name == POINTS)).map(|cut| cut.to_string()),
        })
    }

    /// Reads all backups that count, and notes those that are damaged, so that they displace no sound one later.
    pub fn note_damage(&self, members: &[Member], cluster: u64) {
        for member in members.iter().filter(|member| member.counts(members, cluster)) {
            let folder = self.root.join(&member.name);
            let is_damaged = matches!(self.storages.observe(|| open(&self.storages, [&folder])), (Err(_), None));
            if let Some(verified) = member.verified.clone().filter(|_| is_damaged) {
                // Without the note the backup counts no more either.
                let path = folder.join(VERIFIED_FILE);
                let damaged = Verified { is_damaged: true, ..verified };
                let noted =
                    self.storages.remove_file(&path).and_then(|()| write_sidecar(&self.storages, &path, &damaged));
                noted.unwrap_or_else(|error| warn(&error));
            }
        }
    }

    /// Deals with the folders of runs that have ended early, which take the room of the next backup. A complete backup
    /// is verified. The others are removed, since no run continues them, and their `cluster` has just answered with its
    /// id. True if there was such a run, whose pruning is then due.
    pub fn clear_remains(&self, seen: &Seen, cluster: u64) -> bool {
        if seen.has_other_run {
            return false;
        }
        let members = &seen.members;
        let earlier = members.iter().filter(|member| member.name != self.name && member.may_be_pruned(cluster));
        let mut has_found = earlier.clone().next_back().is_some_and(|last| last.heartbeat.is_some());
        let is_cleared = |member: &Member| member.has_points && member.files == 0;
        for member in
            earlier.filter(|member| member.verified.is_none() && member.error.is_none() && !is_cleared(member))
        {
            has_found = true;
            let folder = self.root.join(&member.name);
            // The lock keeps out a `ctl backup` that continues this folder by hand.
            let Ok(_lock) = self.storages.lock_folder(&folder.join(LOCK), &|_| false) else { continue };
            let is_needed = members.iter().any(|other| other.needs(member));
            let has_sound_one = members.iter().any(|other| other.counts(members, cluster));
            let cleared = match self.storages.observe(|| self.verify(&folder)) {
                (Ok(verified), _) => write_sidecar(&self.storages, &folder.join(VERIFIED_FILE), &verified),
                // Without the key nothing shows whether an encrypted backup is complete.
                (Err(_), obstacle)
                    if !is_needed && (obstacle.is_none() || obstacle == Some(NO_KEY) && has_sound_one) =>
                {
                    // Its points build on those of the folder before, and later ones build on them.
                    let (removed, what) = match member.has_points {
                        true => (prune::remove_rows(&self.storages, &folder), "the full backup in "),
                        false => (prune::remove(&self.storages, &folder), ""),
                    };
                    removed.map(|()| {
                        eprintln!("matrixkv: {what}{} is removed, since its run has ended early", shown(&folder))
                    })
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
            // This run does not know for how many days the points are wanted.
            if member.has_points && self.follows.is_none() {
                warn(&format!(
                    "{} has the points of a continuous backup, which only `backup --follow` prunes",
                    member.name
                ));
                continue;
            }
            // A reader may have come while the later backups were removed. It may need any of the earlier ones too.
            if Member::read(&self.storages, &self.root, &member.name).is_some_and(|now| self.is_in_use(&now, after.now))
            {
                eprintln!("matrixkv: pruning ends for now, since {} is being read", shown(&folder));
                break;
            }
            prune::remove(&self.storages, &folder).map_err(|error| error.to_string())?;
            print_line!("{} is pruned", shown(&folder));
        }
        Ok(())
    }

    /// Finds the backups that a [copy](super::origin) of this `cluster` has made.
    pub async fn find_copies(&mut self, env: &Platform, nodes: &[String], cluster: u64) {
        if let Some(origin) = Origin::of(env, nodes).await
            && let Ok(seen) = self.look()
        {
            let of_cluster = seen.members.iter().filter(|member| member.cluster() == Some(cluster));
            let origins =
                of_cluster.filter_map(|member| Some((&member.name, member.verified.as_ref()?.origin.as_ref()?)));
            self.of_copies = origin.backups_of_copies(env, cluster, &Vec::from_iter(origins)).await;
        }
    }

    /// Tells the cluster and the series that the backup of this run is `verified`.
    pub async fn note_verified(&self, env: &Platform, nodes: &[String], verified: Verified) -> Result<(), String> {
        note_completion(env, nodes).await;
        let verified = Verified { origin: Origin::of(env, nodes).await, ..verified };
        write_sidecar(&self.storages, &self.folder().join(VERIFIED_FILE), &verified)
            .map_err(|error| error.to_string())?;
        print_line!("the backup is sound");
        Ok(())
    }

    /// Otherwise a cluster that refuses every night would leave a folder each time.
    fn remove_if_empty(&self) -> io::Result<()> {
        if self.storages.names(&self.folder())?.iter().any(|name| is_file_of_backup(name) || name == POINTS) {
            return Ok(());
        }
        prune::remove(&self.storages, &self.folder())
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        // The hold ends first, or its heartbeat would write the file again. A file that stays soon counts as stale.
        if self.hold.take().is_some() {
            let _ = self.storages.remove_file(&self.folder().join(RUNNING_FILE));
            self.remove_if_empty().unwrap_or_else(|error| warn(&error));
        }
    }
}
