//! Finds out whether a data folder will be lost with its container, or at a reboot.

use std::{
    fs,
    path::{self, Path, PathBuf},
};

/// Files that Docker and Podman put into each container.
const CONTAINER_MARKS: [&str; 2] = ["/.dockerenv", "/run/.containerenv"];

/// A line of `/proc/self/mountinfo`.
struct Mount<'a> {
    /// The folder of the file system that is mounted.
    root: &'a str,
    point: PathBuf,
    kind: &'a str,
}

/// The reason why the files in `dir_data` will not last, if there is one. The folder need not exist yet.
pub fn cause_for(dir_data: &Path) -> Option<&'static str> {
    let mounts = fs::read("/proc/self/mountinfo").unwrap_or_default();
    let has_mark = CONTAINER_MARKS.iter().any(|mark| Path::new(mark).exists());
    cause(&resolved(dir_data)?, &String::from_utf8_lossy(&mounts), has_mark)
}

/// The warning for a folder with this cause.
pub fn warning(dir_data: &Path, why: &str) -> String {
    format!("dir-data = {dir_data:?} {why}. To keep the data, name a folder on a disk or on a mounted volume")
}

/// The absolute path of `folder` without links, as far as it exists.
fn resolved(folder: &Path) -> Option<PathBuf> {
    let folder = path::absolute(folder).ok()?;
    folder.ancestors().find_map(|above| Some(above.canonicalize().ok()?.join(folder.strip_prefix(above).ok()?)))
}

fn cause(folder: &Path, mountinfo: &str, has_mark: bool) -> Option<&'static str> {
    // The last of equal mount points hides the others.
    let mount_of = |folder: &Path| {
        let above = mountinfo.lines().filter_map(Mount::parse).filter(|mount| folder.starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.components().count())
    };
    let (mount, top) = (mount_of(folder)?, mount_of(Path::new("/"))?);
    // A machine that was made from an image has the mark too, and a whole disk as its root.
    let is_container = top.kind.contains("overlay") || has_mark && (top.root != "/" || top.kind == "zfs");
    let tmp = Path::new("/tmp");
    if matches!(mount.kind, "tmpfs" | "ramfs" | "devtmpfs") {
        Some("is in memory, and will not outlive a reboot or its container")
    } else if is_container && mount.point == top.point {
        Some("is on no volume, and will not outlive its container")
    } else if mount.is_unnamed_volume() {
        Some("is on a volume without a name, which will not outlive its container or pod")
    } else if !is_container && folder.starts_with(tmp) && tmp.starts_with(&mount.point) {
        Some("is under /tmp, and will not outlive a reboot on most systems")
    } else {
        None
    }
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

    /// Whether it is an anonymous volume of Docker, whose name is 64 random digits, or an `emptyDir` of Kubernetes.
    fn is_unnamed_volume(&self) -> bool {
        let name = self.root.strip_suffix("/_data").and_then(|path| path.rsplit('/').next()).unwrap_or_default();
        name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit())
            || self.root.contains("/kubernetes.io~empty-dir/")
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
            let found = cause(Path::new(folder), mounts, true);
            assert_eq!(found.is_some(), expected.is_some(), "{folder}: {found:?}");
            assert!(found.unwrap_or_default().contains(expected.unwrap_or_default()), "{folder}: {found:?}");
        }
    }
}
