//! `MATRIXKV_RUN_AS=UID:GID`: a node that root starts gives its data folder to that user, and goes on as that user.
//!
//! Docker creates the missing folder of a bind mount for root. Other images hand it over in a shell script, and ours
//! may have no shell.

use std::{
    env, fs,
    os::unix::{
        fs::{MetadataExt, chown, lchown},
        process::CommandExt,
    },
    path::Path,
    process::Command,
};

use crate::{
    env::{Disk, Env, real::RealEnv},
    node::is_own_file,
};

const VARIABLE: &str = "MATRIXKV_RUN_AS";
/// The bit of a mode that marks a folder of all users, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Starts this program again as the user of the variable. Returns only if there is nothing to do, or with an error.
pub fn switch_user(dir_data: &Path) -> Result<(), String> {
    let Some((user, group)) = wanted()?.filter(|(user, _)| *user != 0 && rustix::process::geteuid().is_root()) else {
        return Ok(());
    };
    // The folder may be usable all the same, as on a share without owners. If it is not, the node reports that.
    let _ = hand_over(dir_data, user, group);
    let program = env::current_exe().map_err(|error| format!("this program's own path: {error}"))?;
    // A new program, since a change of the user would not reach the threads that run already.
    let error = Command::new(program).args(env::args_os().skip(1)).uid(user).gid(group).exec();
    Err(format!("{VARIABLE}: cannot become the user {user}: {error}. Start the container with --user {user}:{group}"))
}

/// The user and the group that the variable names.
pub fn wanted() -> Result<Option<(u32, u32)>, String> {
    let Some(text) = env::var_os(VARIABLE).filter(|text| !text.is_empty()) else { return Ok(None) };
    let parts = text.to_str().and_then(|text| text.split_once(':'));
    let ids = parts.and_then(|(user, group)| user.parse().ok().zip(group.parse().ok()));
    ids.map(Some).ok_or_else(|| format!("{VARIABLE} = {text:?}: expected UID:GID, as in 10001:10001"))
}

/// Changes the owner of the folder and of a node's files in it. Other files keep theirs.
fn hand_over(folder: &Path, user: u32, group: u32) -> std::io::Result<()> {
    super::runtime().block_on(async { RealEnv::new().disk().create_dir(folder) })?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_own_file) && entry.metadata()?.uid() != user {
            lchown(entry.path(), Some(user), Some(group))?;
        }
    }
    let found = fs::metadata(folder)?;
    if found.uid() != user && found.mode() & STICKY == 0 {
        chown(folder, Some(user), Some(group))?;
    }
    Ok(())
}
