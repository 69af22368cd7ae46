//! Finds out whether a directory will be lost with its container, or at a reboot.

use std::{
    fmt, fs,
    path::{self, Path, PathBuf},
};

/// Files that Docker and Podman put into each container.
const CONTAINER_MARKS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];

/// The reason why the files in a directory will not last.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Volatile {
    Memory,
    ContainerLayer,
    AnonymousVolume,
    EmptyDir,
    Tmp,
}

impl Volatile {
    /// The end of a sentence about the directory.
    pub fn reason(self) -> &'static str {
        match self {
            Volatile::Memory => "is in memory, and will not outlive a reboot or its container",
            Volatile::ContainerLayer => "is on no volume, and will not outlive its container",
            Volatile::AnonymousVolume => "is on a volume without a name, which will not outlive its container",
            Volatile::EmptyDir => "is on an emptyDir, which will not outlive its pod",
            Volatile::Tmp => "is under /tmp, and will not outlive a reboot on most systems",
        }
    }

    /// The warning for a node with this data directory.
    pub fn warning(self, dir_data: &Path) -> String {
        format!("dir-data = {dir_data:?} {self}. To keep the data, name a folder on a disk or on a mounted volume")
    }
}

impl fmt::Display for Volatile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason())
    }
}

/// The mounts that this process sees. The directories that its methods take need not exist yet.
pub struct Mounts {
    /// The text of `/proc/self/mountinfo`.
    mountinfo: String,
    has_container_mark: bool,
}

/// A line of `/proc/self/mountinfo`.
struct Mount<'a> {
    /// The folder of the file system that is mounted.
    root: &'a str,
    point: PathBuf,
    kind: &'a str,
}

impl Mounts {
    pub fn read() -> Mounts {
        Mounts {
            mountinfo: String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").unwrap_or_default()).into(),
            has_container_mark: CONTAINER_MARKS.iter().any(|mark| Path::new(mark).exists()),
        }
    }

    /// The reason why the files in `directory` will not last, if there is one.
    pub fn volatility(&self, directory: &Path) -> Option<Volatile> {
        let directory = resolved(directory)?;
        let (mount, top) = (self.mount_of(&directory)?, self.mount_of(Path::new("/"))?);
        // A machine that was made from an image has the mark too, and a whole disk as its root.
        let is_container =
            top.kind.contains("overlay") || self.has_container_mark && (top.root != "/" || top.kind == "zfs");
        let tmp = Path::new("/tmp");
        if matches!(mount.kind, "tmpfs" | "ramfs" | "devtmpfs") {
            Some(Volatile::Memory)
        } else if is_container && mount.point == top.point {
            Some(Volatile::ContainerLayer)
        } else if mount.is_anonymous_volume() {
            Some(Volatile::AnonymousVolume)
        } else if mount.root.contains("/kubernetes.io~empty-dir/") {
            Some(Volatile::EmptyDir)
        } else if !is_container && directory.starts_with(tmp) && tmp.starts_with(&mount.point) {
            Some(Volatile::Tmp)
        } else {
            None
        }
    }

    /// The mount point of the file system that has `directory`.
    pub fn point_of(&self, directory: &Path) -> Option<PathBuf> {
        Some(self.mount_of(&resolved(directory)?)?.point)
    }

    fn mount_of(&self, directory: &Path) -> Option<Mount<'_>> {
        let above = self.mountinfo.lines().filter_map(Mount::parse).filter(|mount| directory.starts_with(&mount.point));
        // The last of equal mount points hides the others.
        above.max_by_key(|mount| mount.point.components().count())
    }
}

/// The absolute path of `folder` without links, as far as it exists.
fn resolved(folder: &Path) -> Option<PathBuf> {
    let folder = path::absolute(folder).ok()?;
    folder.ancestors().find_map(|above| Some(above.canonicalize().ok()?.join(folder.strip_prefix(above).ok()?)))
}

impl Mount<'_> {
    /// From a line such as `36 25 8:1 /srv/a /data rw shared:1 - ext4 /dev/sda1 rw`.
    fn parse(line: &str) -> Option<Mount<'_>> {
        let (places, source) = line.split_once(" - ")?;
        let mut places = places.split(' ').skip(3);
        let root = places.next()?;
        let point = places.next()?.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\");
        Some(Mount { root, point: point.into(), kind: source.split(' ').next()? })
    }

    /// The name of an anonymous volume of Docker is 64 random digits.
    fn is_anonymous_volume(&self) -> bool {
        let name = self.root.strip_suffix("/_data").and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_mounts_show_which_folders_last() {
        let machine = "1 0 8:1 / / rw - ext4 /dev/sda1 rw\n\
                       2 1 0:2 / /run rw shared:5 - tmpfs tmpfs rw\n\
                       3 1 8:2 / /tmp/disk rw - xfs /dev/sda2 rw\n\
                       4 1 8:3 / /my\\040data rw - xfs /dev/sda3 rw\n\
                       5 4 0:3 / /my\\040data rw - tmpfs tmpfs rw";
        let container = format!(
            "1 0 0:9 / / rw - overlay overlay rw\n\
             2 1 8:1 /srv/node0 /data rw - ext4 /dev/sda1 rw\n\
             3 1 8:1 /var/lib/docker/volumes/node0/_data /named rw - ext4 /dev/sda1 rw\n\
             4 1 8:1 /var/lib/docker/volumes/{}/_data /unnamed rw - ext4 /dev/sda1 rw",
            "3f".repeat(32)
        );
        let container = container.as_str();
        for (mounts, folder, expected) in [
            (machine, "/var/lib/matrixkv", None),
            (machine, "/tmpfiles", None),
            (machine, "/tmp/disk/kv", None),
            (machine, "/tmp/kv", Some("under /tmp")),
            (machine, "/run/kv", Some("in memory")),
            (machine, "/my data/kv", Some("in memory")),
            (container, "/data/kv", None),
            (container, "/named", None),
            (container, "/tmp/kv", Some("on no volume")),
            (container, "/database", Some("on no volume")),
            (container, "/unnamed", Some("without a name")),
        ] {
            let found = Mounts { mountinfo: mounts.into(), has_container_mark: true }
                .volatility(Path::new(folder))
                .map(Volatile::reason);
            assert_eq!(found.is_some(), expected.is_some(), "{folder}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{folder}: {found:?}");
        }
    }
}
