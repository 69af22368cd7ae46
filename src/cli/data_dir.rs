//! Chooses a node's data directory. No default puts data where a reboot or a new container would lose it, and a node
//! never starts empty next to data that it may have been meant to use. Existing data is never moved.

use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use matrixkv_base::config::{CONTAINER_DATA_DIR, has_data};

use super::volatile::{Mounts, VolatileStorageKind};

/// The default data directory of releases up to 0.1.7, which the tutorial's configuration files also use.
const LEGACY_DEFAULT_DATA_DIR: &str = "/tmp/matrixkv";

/// Returns the data directory to use. `given` is the configured `dir-data`, or empty if that is unset.
pub fn resolve_data_dir(given: &Path, is_in_image: bool) -> Result<PathBuf> {
    let volume = Path::new(CONTAINER_DATA_DIR);
    let directory = if given.as_os_str().is_empty() {
        ensure!(
            !holds_data(LEGACY_DEFAULT_DATA_DIR.as_ref()),
            "dir-data is not set, and its former default {LEGACY_DEFAULT_DATA_DIR} holds a node's data. Move them to a \
                 directory that outlives a reboot, and name it with --data"
        );
        ensure!(is_in_image, "a node needs a data directory: name one with --data, or with the key dir-data");
        volume
    } else {
        given
    };
    if !is_in_image {
        return Ok(directory.into());
    }

    let mounts = Mounts::read();
    let is_on_root = |directory: &Path| mounts.mount_point_of(directory).is_none_or(|point| point == Path::new("/"));
    let directory = if is_on_root(directory) && !is_on_root(volume) {
        match (holds_data(directory), holds_data(volume)) {
            (false, _) => volume,
            (true, false) => directory,
            (true, true) => {
                bail!(
                    "dir-data = {directory:?} is on no volume, and both it and the volume {CONTAINER_DATA_DIR} hold a node's \
                     data. Set dir-data to {CONTAINER_DATA_DIR}, or remove the data that are outdated"
                );
            }
        }
    } else {
        directory
    };
    if mounts.why_not_durable(directory) == Some(VolatileStorageKind::AnonymousVolume)
        && !holds_data(directory)
        && let Some(point) = mounts.mount_point_of(directory)
        && let Some(hidden) = point.parent().filter(|above| !is_on_root(above))
    {
        bail!(
            "the mount at {} would stay empty, since an anonymous volume at {} hides it. Mount it at {CONTAINER_DATA_DIR} instead",
            hidden.display(),
            point.display()
        );
    }
    Ok(directory.into())
}

fn holds_data(directory: &Path) -> bool {
    has_data(directory).unwrap_or(false)
}
