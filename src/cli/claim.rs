//! `dir-data` with `{n}` in its last part: equal containers share one volume, and each takes the first numbered folder
//! that no other one uses. A compose service can then be scaled although its volume has a name.

use std::{
    fs::{self, File, TryLockError},
    io,
    path::{Path, PathBuf},
};

const NUMBER: &str = "{n}";
const FOLDERS_MAX: u32 = 1024;

/// A numbered folder that is this process's until it exits.
pub struct Claim {
    pub folder: PathBuf,
    /// The node's own lock comes too late: two nodes that start together would choose one folder.
    _lock: File,
}

/// The folder with the numbered ones, if `dir_data` stands for several. A folder that has this very name is one.
pub fn shared_folder(dir_data: &Path) -> Option<&Path> {
    let is_pattern = dir_data.file_name()?.to_str()?.contains(NUMBER) && !dir_data.exists();
    dir_data.parent().filter(|_| is_pattern)
}

impl Claim {
    /// Takes a folder, if `dir_data` stands for several.
    pub fn take(dir_data: &Path) -> Result<Option<Claim>, String> {
        let Some(shared) = shared_folder(dir_data) else { return Ok(None) };
        let failed = |error: io::Error| format!("dir-data = {dir_data:?}: {error}");
        fs::create_dir_all(shared).map_err(failed)?;
        let pattern = dir_data.file_name().unwrap_or_default().to_string_lossy();
        for number in 1..=FOLDERS_MAX {
            let folder = shared.join(pattern.replace(NUMBER, &number.to_string()));
            if folder.with_added_extension("removed").exists() {
                continue;
            }
            let lock = File::create(folder.with_added_extension("lock")).map_err(failed)?;
            match lock.try_lock() {
                Ok(()) => return Ok(Some(Claim { folder, _lock: lock })),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(failed(error)),
            }
        }
        Err(format!("dir-data = {dir_data:?}: all {FOLDERS_MAX} folders are in use"))
    }

    /// The store of this folder was removed from its cluster, so no later start takes the folder.
    pub fn retire(&self) -> io::Result<()> {
        File::create(self.folder.with_added_extension("removed")).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_takes_the_first_free_folder() {
        let shared = std::env::temp_dir().join(format!("matrixkv-claim-{}", std::process::id()));
        let take = || Claim::take(&shared.join("store-{n}")).unwrap().unwrap();
        let (first, second) = (take(), take());
        assert!(first.folder.ends_with("store-1") && second.folder.ends_with("store-2"));
        first.retire().unwrap();
        drop((first, second));
        assert!(take().folder.ends_with("store-2"));
        assert!(Claim::take(&shared.join("store")).unwrap().is_none());
        fs::remove_dir_all(shared).unwrap();
    }
}
