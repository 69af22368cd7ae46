//! A local copy of the position in the last point. A position names keys, so it is encrypted with its point, and a
//! command without the private key could not go on after its own restart.

use std::{
    io,
    path::{self, Path, PathBuf},
};

use matrixkv_backup::{
    LOCK, Storage,
    points::{Point, Position},
};
use matrixkv_env::Platform;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::run::warn;
use crate::{sidecars::write_sidecar, storage::Storages};

#[derive(Serialize, Deserialize)]
struct Saved {
    /// The name of the point.
    point: String,
    position: Position,
}

/// The file for one series.
pub(super) struct SavedPosition {
    /// `None` if the user has no home.
    path: Option<PathBuf>,
    has_warned: bool,
}

impl SavedPosition {
    pub fn of(root: &Path) -> SavedPosition {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let state = variable("XDG_STATE_HOME").or_else(|| Some(variable("HOME")?.join(".local/state")));
        // The name of the point shows whether the file fits, so two series may even share one.
        let whole = if root.starts_with("s3:") { root.into() } else { path::absolute(root).unwrap_or_default() };
        let series = format!("{:016x}", xxh3_64(whole.as_os_str().as_encoded_bytes()));
        SavedPosition {
            path: state.map(|state| state.join("matrixkv").join(series).join("position.json")),
            has_warned: false,
        }
    }

    /// `None` unless it is that of `point`.
    pub fn read(&self, env: &Platform, point: &Point) -> Option<Position> {
        let saved: Saved = serde_json::from_slice(&env.disk().read(self.path.as_ref()?).ok()?).ok()?;
        (saved.point == point.name()).then_some(saved.position)
    }

    /// A failure costs only the next start, so it is a warning.
    pub fn write(&mut self, storages: &Storages, point: &Point, position: &Position) {
        let written = self.path.as_ref().ok_or_else(|| io::Error::other("HOME is not set")).and_then(|path| {
            let _lock = storages.lock_folder(&path.with_file_name(LOCK), &|_| true)?;
            write_sidecar(storages, path, &Saved { point: point.name(), position: position.clone() })
        });
        if let Err(error) = written
            && !std::mem::replace(&mut self.has_warned, true)
        {
            warn(&format!(
                "a restart of this command will copy all keys, unless XDG_STATE_HOME names a folder for its position: {error}"
            ));
        }
    }
}
