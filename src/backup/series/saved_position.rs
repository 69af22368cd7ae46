//! A local copy of the position in the last point. A position names keys, so it is encrypted with its point, and a
//! command without the private key could not otherwise continue after its own restart.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::sidecars::{read_sidecar, write_sidecar};
use crate::{
    Context, Error,
    files::parts::LOCK,
    points::{Point, Position},
};

#[derive(Serialize, Deserialize)]
struct Saved {
    /// The name of the point.
    point: String,
    position: Position,
}

/// The file for one series.
pub(super) struct SavedPosition {
    /// `None` if the user has no directory for state.
    path: Option<PathBuf>,
    has_warned: bool,
}

impl SavedPosition {
    pub fn new(context: &Context, state_dir: Option<&Path>, root: &Path) -> SavedPosition {
        // The name of the point shows whether the file fits, so two series may even share one.
        let root = context.repository.storage(root).resolve(root);
        let series = format!("{:016x}", xxh3_64(root.as_os_str().as_encoded_bytes()));
        SavedPosition { path: state_dir.map(|dir| dir.join(series).join("position.json")), has_warned: false }
    }

    /// Returns the saved position, if it is that of `point`.
    pub fn read(&self, context: &Context, point: &Point) -> Option<Position> {
        let saved: Saved = read_sidecar(&context.repository, self.path.as_ref()?, usize::MAX).ok()?;
        (saved.point == point.name()).then_some(saved.position)
    }

    /// Saves the position. A failure only makes the next start slower, so it is a warning.
    pub fn write(&mut self, context: &Context, point: &Point, position: &Position) {
        let written = self.path.as_ref().ok_or_else(|| Error::refused("HOME is not set")).and_then(|path| {
            let _lock = context.repository.lock(&path.with_file_name(LOCK), &|_| true)?;
            write_sidecar(&context.repository, path, &Saved { point: point.name(), position: position.clone() })
        });
        if let Err(error) = written
            && !std::mem::replace(&mut self.has_warned, true)
        {
            context.warn(format_args!(
                "a restart of this command will copy all keys, unless XDG_STATE_HOME names a folder for its position: {error}"
            ));
        }
    }
}
