//! Detects whether a directory would be lost at a reboot, or when its container is removed.

use std::{
    fmt, fs,
    path::{self, Path, PathBuf},
};

/// Files that Docker and Podman create in every container.
const CONTAINER_MARKERS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];

/// The reason why the files in a directory are not durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VolatileStorageKind {
    /// A file system in memory, such as tmpfs.
    Memory,
    /// The writable layer of a container, which is deleted with the container.
    ContainerLayer,
    /// A Docker volume without a name, which a new container does not reuse.
    AnonymousVolume,
    /// A Kubernetes `emptyDir` volume, which is deleted with its pod.
    EmptyDir,
    /// A directory for temporary files, which the system may clean.
    TempDir,
}

impl VolatileStorageKind {
    /// Returns the reason as a phrase that follows the directory's name in a sentence.
    pub fn reason(self) -> &'static str {
        match self {
            VolatileStorageKind::Memory => "is in memory, and will not outlive a reboot or its container",
            VolatileStorageKind::ContainerLayer => "is on no volume, and will not outlive its container",
            VolatileStorageKind::AnonymousVolume => {
                "is on a volume without a name, which will not outlive its container"
            }
            VolatileStorageKind::EmptyDir => "is on an emptyDir, which will not outlive its pod",
            VolatileStorageKind::TempDir => "is under /tmp, and will not outlive a reboot on most systems",
        }
    }

    /// Returns the warning for a node whose data directory is `dir_data`.
    pub fn warning(self, dir_data: &Path) -> String {
        format!("dir-data = {dir_data:?} {self}. To keep the data, name a folder on a disk or on a mounted volume")
    }
}

impl fmt::Display for VolatileStorageKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason())
    }
}

/// The mount table of this process. Directories passed to its methods need not exist yet.
pub struct Mounts {
    /// The content of `/proc/self/mountinfo`.
    mountinfo: String,
    has_container_marker: bool,
}

/// A parsed line of `/proc/self/mountinfo`.
struct Mount<'a> {
    /// The directory within the source file system that is mounted at `point`.
    root: &'a str,
    point: PathBuf,
    fs_type: &'a str,
}

impl Mounts {
    /// Reads the mounts that this process sees.
    pub fn read() -> Mounts {
        Mounts {
            mountinfo: String::from_utf8_lossy(&fs::read("/proc/self/mountinfo").unwrap_or_default()).into(),
            has_container_marker: CONTAINER_MARKERS.iter().any(|mark| Path::new(mark).exists()),
        }
    }

    /// Returns why the files in `directory` are not durable, or `None` if they appear to be.
    pub fn why_not_durable(&self, directory: &Path) -> Option<VolatileStorageKind> {
        let directory = resolve_path(directory)?;
        let mount = self.mount_of(&directory)?;
        let top = self.mount_of(Path::new("/"))?;
        // The presence of one of the `CONTAINER_MARKERS` files does not prove that this is a container, since a machine
        // built from a container image has it too. Such a machine differs in that `/` is a whole file system, not a
        // subdirectory of one.
        let is_container =
            top.fs_type.contains("overlay") || self.has_container_marker && (top.root != "/" || top.fs_type == "zfs");
        let tmp = Path::new("/tmp");
        if matches!(mount.fs_type, "tmpfs" | "ramfs" | "devtmpfs") {
            Some(VolatileStorageKind::Memory)
        } else if is_container && mount.point == top.point {
            Some(VolatileStorageKind::ContainerLayer)
        } else if mount.is_anonymous_volume() {
            Some(VolatileStorageKind::AnonymousVolume)
        } else if mount.root.contains("/kubernetes.io~empty-dir/") {
            Some(VolatileStorageKind::EmptyDir)
        } else if !is_container && directory.starts_with(tmp) && tmp.starts_with(&mount.point) {
            Some(VolatileStorageKind::TempDir)
        } else {
            None
        }
    }

    /// Returns the mount point of the file system that contains `directory`.
    pub fn mount_point_of(&self, directory: &Path) -> Option<PathBuf> {
        Some(self.mount_of(&resolve_path(directory)?)?.point)
    }

    fn mount_of(&self, directory: &Path) -> Option<Mount<'_>> {
        let above = self.mountinfo.lines().filter_map(Mount::parse).filter(|mount| directory.starts_with(&mount.point));
        // If several file systems are mounted at the same point, the last one hides the others. `max_by_key` picks that
        // one on a tie.
        above.max_by_key(|mount| mount.point.components().count())
    }
}

/// Makes `dir` absolute, and resolves the symbolic links in the part of the path that exists.
fn resolve_path(dir: &Path) -> Option<PathBuf> {
    let dir = path::absolute(dir).ok()?;
    dir.ancestors().find_map(|above| Some(above.canonicalize().ok()?.join(dir.strip_prefix(above).ok()?)))
}

impl Mount<'_> {
    /// Parses a line such as `36 25 8:1 /srv/a /data rw shared:1 - ext4 /dev/sda1 rw`.
    fn parse(line: &str) -> Option<Mount<'_>> {
        let (fields, source) = line.split_once(" - ")?;
        let mut fields = fields.split(' ').skip(3);
        let root = fields.next()?;
        let point = fields.next()?.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\");
        Some(Mount { root, point: point.into(), fs_type: source.split(' ').next()? })
    }

    /// Returns whether this is an anonymous Docker volume, whose name is 64 random hexadecimal digits.
    fn is_anonymous_volume(&self) -> bool {
        let name = self.root.strip_suffix("/_data").and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volatile_directories_are_detected_from_mountinfo() {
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
        for (mounts, dir, expected) in [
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
            let found = Mounts { mountinfo: mounts.into(), has_container_marker: true }
                .why_not_durable(Path::new(dir))
                .map(VolatileStorageKind::reason);
            assert_eq!(found.is_some(), expected.is_some(), "{dir}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{dir}: {found:?}");
        }
    }
}
