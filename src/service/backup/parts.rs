//! The files of a backup. Each has the rows of one shard, as [`crate::http::rows`] writes them. Its first line names
//! the range of its keys; its last line has the number of rows and a checksum. Comments name the cluster, the cut
//! and the lifetimes. The last file has the users and settings too, so no copy of the keys can lose them unnoticed.
//!
//! A file gets its name when it is complete, and begins where the one before it ends. So the files of a folder are
//! always the beginning of a backup, and all of it if the last one ends at the end of all keys.

use std::{
    io,
    path::{Path, PathBuf},
};

use super::pairs::TTL;
use crate::{
    api::export::{Metadata, Page},
    env::{Disk, File, Lock},
    http::rows::FIRST_LINE,
    planted::{Bug, planted},
};

/// The last line begins with this.
const LAST_LINE: &str = "# end";
/// The cluster's id follows. Older builds wrote no comments between the first line and the last.
const CLUSTER: &str = "# cluster ";
/// The id of the cut follows, whose moment the rows show.
const CUT: &str = "# cut ";
/// [`Metadata`] follows, as JSON.
const METADATA: &str = "# metadata ";
/// The cluster exported no lifetimes.
const UNTIMED: &str = "# without lifetimes";
/// The cluster has users, but did not export them.
const PROTECTED: &str = "# protected";

const EXTENSION: &str = ".rows";
const LOCK: &str = "lock";
const UNFINISHED: &str = "unfinished";

/// The complete files of a folder.
#[derive(Default)]
pub struct Backup {
    pub(super) files: Vec<PathBuf>,
    /// The escaped end of their keys, where the next file begins; empty at the end of all keys.
    pub(super) end: String,
    /// The number of keys.
    pub rows: usize,
    pub(super) cluster: Option<u64>,
    /// The cut, if all files are of one.
    pub(super) cut: Option<String>,
    pub(super) metadata: Option<Metadata>,
    /// Whether the cluster has users that the backup lacks.
    pub(super) lacks_users: bool,
    lacks_lifetimes: bool,
}

/// Creates the folder if it is missing, and locks it. Two backups at once would write into one file.
pub(super) fn lock(disk: &impl Disk, folder: &Path) -> Result<Box<dyn Lock>, String> {
    let is_own = |name: &str| name.ends_with(EXTENSION) || [LOCK, UNFINISHED].contains(&name);
    let locked = disk.create_private_dir(folder, is_own).and_then(|()| disk.lock(&folder.join(LOCK)));
    locked.map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => format!("another backup into {} is under way", folder.display()),
        _ => error.to_string(),
    })
}

/// The text of a file.
pub(super) fn read(disk: &impl Disk, path: &Path) -> Result<String, String> {
    String::from_utf8(disk.read(path).map_err(|error| error.to_string())?).map_err(|_| damaged(path))
}

fn damaged(path: &Path) -> String {
    format!("{} is damaged, or does not follow the file before it; remove it and all after it", path.display())
}

impl Backup {
    /// The complete backup in `folder`. An error names a damaged file.
    pub fn open(disk: &impl Disk, folder: &Path) -> Result<Backup, String> {
        let backup = Backup::begun(disk, folder)?;
        let why = match backup.files.len() {
            _ if backup.is_complete() => return Ok(backup),
            0 => format!("{} has no backup", folder.display()),
            _ => format!("the backup in {0} is not complete: `ctl backup {0}` completes it", folder.display()),
        };
        Err(why)
    }

    /// The part of a backup that `folder` has.
    pub(super) fn begun(disk: &impl Disk, folder: &Path) -> Result<Backup, String> {
        let mut backup = Backup::default();
        let is_part = |name: &&String| name.strip_suffix(EXTENSION).is_some_and(|stem| stem.parse::<u64>().is_ok());
        for name in disk.list(folder).map_err(|error| error.to_string())?.iter().filter(is_part) {
            let path = folder.join(name);
            let is_next = path == backup.next_path(folder) && !backup.is_complete();
            if !is_next && !backup.is_complete() && path > backup.next_path(folder) {
                let (missing, next) = (backup.next_path(folder), path.display());
                return Err(format!(
                    "{} is missing; put it back, or remove {next} and all after it",
                    missing.display()
                ));
            }
            if !is_next || backup.add(&read(disk, &path)?).is_none() {
                return Err(damaged(&path));
            }
            backup.files.push(path);
        }
        Ok(backup)
    }

    /// The number of files.
    pub fn shards(&self) -> usize {
        self.files.len()
    }

    /// Whether all files show one moment.
    pub fn is_of_one_moment(&self) -> bool {
        self.cut.is_some()
    }

    /// A sentence for each part of its cluster that the backup lacks, or has in an older state.
    pub fn gaps(&self) -> Vec<&'static str> {
        let gaps = [
            (
                !self.is_of_one_moment(),
                "the backup is per shard: each file shows a moment of its own, and may have a part of a transaction",
            ),
            (self.lacks_lifetimes, "the backup lacks lifetimes, since an older build took part: those keys will stay"),
            (
                self.metadata.is_none(),
                "the backup has no settings and no users, since an older build took part: a cluster without users of its own is \
                 open to every client",
            ),
            (
                self.metadata.as_ref().is_some_and(|metadata| !metadata.fresh),
                "Prophet did not answer during the backup: users and settings are those that a node heard last",
            ),
        ];
        gaps.into_iter().filter_map(|(is_there, gap)| is_there.then_some(gap)).collect()
    }

    pub(super) fn is_complete(&self) -> bool {
        !self.files.is_empty() && self.end.is_empty()
    }

    /// Removes the files, the last one first: after a crash the others are still the beginning of a backup.
    pub(super) fn discard(&mut self, disk: &impl Disk, folder: &Path) -> io::Result<()> {
        for path in self.files.iter().rev() {
            disk.remove(path)?;
            disk.sync_dir(folder)?;
        }
        *self = Backup { cluster: self.cluster, ..Backup::default() };
        Ok(())
    }

    /// Notes the cut of the next file.
    fn add_cut(&mut self, cut: Option<&str>) {
        self.cut = cut.filter(|_| self.files.is_empty() || self.cut.as_deref() == cut).map(String::from);
    }

    fn next_path(&self, folder: &Path) -> PathBuf {
        folder.join(format!("{:06}{EXTENSION}", self.files.len() + 1))
    }

    /// Takes the text of the next file; `None` unless it is sound and follows the others.
    fn add(&mut self, text: &str) -> Option<()> {
        let (before, last) = text.split_at(text.trim_end().rfind('\n')? + 1);
        let (rows, sum) = last.trim_end().strip_prefix(LAST_LINE)?.trim_start().split_once(' ')?;
        let (end, lines) = before.strip_prefix(&format!("{FIRST_LINE}\t{}\t", self.end))?.split_once('\n')?;
        let (comments, pairs): (Vec<_>, Vec<_>) = lines.lines().partition(|line| line.starts_with('#'));
        let after = |start: &str| comments.iter().find_map(|line| line.strip_prefix(start));
        let cluster = after(CLUSTER).and_then(|id| id.parse().ok());
        let is_sound = sum == format!("{:08x}", crc32fast::hash(before.as_bytes())) && rows == pairs.len().to_string();
        self.metadata = after(METADATA).map(serde_json::from_str).transpose().ok()?;
        self.lacks_users = after(PROTECTED).is_some();
        self.lacks_lifetimes |= cluster.is_none() || after(UNTIMED).is_some();
        self.add_cut(after(CUT));
        self.rows += pairs.len();
        self.end = end.to_owned();
        let is_same_cluster = std::mem::replace(&mut self.cluster, cluster) == cluster || self.files.is_empty();
        (is_sound && is_same_cluster).then_some(())
    }
}

/// The answer of a cluster that is asked for its users and settings.
pub(super) enum Exported {
    Metadata(Metadata),
    /// An older build exports none.
    Nothing {
        has_users: bool,
    },
}

/// Writes a file of the rows of one shard. It gets its name in the end.
pub(super) struct Writer<F: File> {
    file: F,
    length: u64,
    sum: crc32fast::Hasher,
    rows: usize,
    lacks_lifetimes: bool,
    cluster: u64,
    cut: Option<String>,
    /// The escaped end of its keys.
    pub end: String,
}

impl<F: File> Writer<F> {
    /// Begins the next file of `backup`, for the keys of `cluster` up to `end`.
    pub fn new(
        disk: &impl Disk<File = F>,
        folder: &Path,
        backup: &Backup,
        cluster: u64,
        cut: Option<&str>,
        end: &str,
    ) -> io::Result<Self> {
        let file = disk.create(&folder.join(UNFINISHED))?;
        let sum = crc32fast::Hasher::new();
        let mut writer = Writer {
            file,
            length: 0,
            sum,
            rows: 0,
            lacks_lifetimes: false,
            cluster,
            cut: cut.map(String::from),
            end: end.into(),
        };
        writer.write(&format!("{FIRST_LINE}\t{}\t{end}\n{CLUSTER}{cluster}\n", backup.end))?;
        if let Some(cut) = cut {
            writer.write(&format!("{CUT}{cut}\n"))?;
        }
        Ok(writer)
    }

    fn write(&mut self, text: &str) -> io::Result<()> {
        self.sum.update(text.as_bytes());
        self.file.write_at(self.length, text.as_bytes())?;
        self.length += text.len() as u64;
        Ok(())
    }

    /// Adds the rows of a page.
    pub fn add(&mut self, page: &Page) -> io::Result<()> {
        self.lacks_lifetimes |= page.ttls.is_none();
        let ttls = page.ttls.as_ref();
        let ttls = if planted(Bug::BackUpNoLifetimes) { None } else { ttls };
        let mut ttls = ttls.into_iter().flatten().peekable();
        let mut text = String::with_capacity(page.rows.len());
        for (place, line) in page.rows.split_inclusive('\n').enumerate() {
            text.extend(ttls.next_if(|(row, _)| *row == place).map(|(_, millis)| format!("{TTL}{millis}ms\n")));
            text.push_str(line);
            self.rows += 1;
        }
        self.write(&text)
    }

    /// Makes the file durable under its name, and adds it to `backup`. The last file gets the users and settings.
    pub fn finish(
        mut self,
        disk: &impl Disk,
        folder: &Path,
        backup: &mut Backup,
        last: Option<Exported>,
    ) -> io::Result<()> {
        backup.lacks_users = matches!(last, Some(Exported::Nothing { has_users: true }));
        backup.metadata = if let Some(Exported::Metadata(metadata)) = last { Some(metadata) } else { None };
        let json = backup.metadata.as_ref().map(serde_json::to_string).transpose()?;
        let comments = [
            self.lacks_lifetimes.then(|| format!("{UNTIMED}\n")),
            backup.lacks_users.then(|| format!("{PROTECTED}\n")),
            json.map(|json| format!("{METADATA}{json}\n")),
        ];
        self.write(&comments.into_iter().flatten().collect::<String>())?;
        self.write(&format!("{LAST_LINE} {} {:08x}\n", self.rows, self.sum.clone().finalize()))?;
        self.file.sync()?;
        let path = backup.next_path(folder);
        disk.rename(&folder.join(UNFINISHED), &path)?;
        disk.sync_dir(folder)?;
        backup.add_cut(self.cut.as_deref());
        backup.files.push(path);
        backup.rows += self.rows;
        backup.lacks_lifetimes |= self.lacks_lifetimes;
        backup.cluster = Some(self.cluster);
        backup.end = self.end;
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "the test damages real files")]
mod tests {
    use std::fs;

    use super::*;
    use crate::env::{Env, real::RealEnv};

    #[tokio::test]
    async fn a_damaged_file_is_reported() {
        let folder = std::env::temp_dir().join(format!("matrixkv-parts-{}", std::process::id()));
        let (env, mut backup) = (RealEnv::new(), Backup::default());
        let (disk, _lock) = (env.disk(), lock(env.disk(), &folder).unwrap());
        let page = r#"{"rows":"h\t1\ni\t# end\n","end":"","ttls":[[1,70]],"error":""}"#;
        for (number, end) in ["g\\n", ""].into_iter().enumerate() {
            let mut writer = Writer::new(disk, &folder, &backup, 7, Some("1.2"), end).unwrap();
            writer.add(&serde_json::from_str(page).unwrap()).unwrap();
            assert_eq!(Backup::begun(disk, &folder).unwrap().shards(), number, "it is not complete yet");
            let last = end.is_empty().then_some(Exported::Nothing { has_users: true });
            writer.finish(disk, &folder, &mut backup, last).unwrap();
        }
        let found = Backup::open(disk, &folder).unwrap();
        assert_eq!((found.rows, found.cluster, found.lacks_users, found.gaps().len()), (4, Some(7), true, 1));
        let is_refused = |name: &str| Backup::open(disk, &folder).is_err_and(|why| why.contains(name));
        let sound = fs::read(&found.files[1]).unwrap();
        for place in 0..sound.len() - 1 {
            let mut damaged = sound.clone();
            damaged[place] ^= 1;
            fs::write(&found.files[1], damaged).unwrap();
            assert!(is_refused("000002.rows"), "a change of byte {place}");
        }
        let mut first = Backup { files: found.files[..1].to_vec(), end: "g\\n".into(), ..Backup::default() };
        Writer::new(disk, &folder, &first, 8, None, "").unwrap().finish(disk, &folder, &mut first, None).unwrap();
        assert!(is_refused("000002.rows"), "it is of another cluster");
        fs::remove_file(&found.files[0]).unwrap();
        assert!(is_refused("000002.rows"), "the file before it is missing");
        // The second file would follow itself, but does not begin where the keys do.
        fs::write(&found.files[0], sound).unwrap();
        assert!(is_refused("000001.rows"));
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn files_show_one_moment_only_if_all_name_one_cut() {
        let is_one = |cuts: &[Option<&str>]| {
            let mut backup = Backup::default();
            for cut in cuts {
                backup.add_cut(*cut);
                backup.files.push(PathBuf::new());
            }
            backup.is_of_one_moment()
        };
        let (a, b) = (Some("a"), Some("b"));
        assert!(is_one(&[a, a, a]));
        assert!(![[a, b, b], [a, b, a], [None, a, a], [a, None, a], [a, a, None]].iter().any(|cuts| is_one(cuts)));
    }

    #[test]
    fn a_file_of_an_older_build_is_read() {
        let rows = "# matrixkv rows\t\t\na\t1\n";
        let mut backup = Backup::default();
        backup.add(&format!("{rows}# end 1 {:08x}\n", crc32fast::hash(rows.as_bytes()))).unwrap();
        assert_eq!((backup.rows, backup.cluster, backup.gaps().len()), (1, None, 3));
    }
}
