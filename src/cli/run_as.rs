//! `MATRIXKV_RUN_AS=UID:GID`: a node that is started as root transfers its data directory to that user, and then runs
//! as that user.
//!
//! Docker creates the missing directory of a bind mount with root as its owner. Other container images change the owner
//! in a shell script, but ours may have no shell.
//!
//! Under `--cap-drop ALL`, root cannot change owners, switch users, or read the user's files. Our image therefore
//! includes a set-user-ID program (`SETUID_HELPER`), which starts the node as that user without needing any capability.

use std::{
    env, fs, io,
    os::unix::{
        fs::{MetadataExt, chown, lchown},
        process::CommandExt,
    },
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, bail, ensure};
use matrixkv_env::real::RealEnv;
use matrixkv_node::is_node_owned_file;

const RUN_AS_ENV_VAR: &str = "MATRIXKV_RUN_AS";
/// The sticky bit, which marks a directory that all users share, such as `/tmp`.
const STICKY_BIT: u32 = 0o1000;

/// The image's set-user-ID helper, which is owned by the node's user and starts the node as that user. See
/// `docker/as-user.c`.
const SETUID_HELPER: &str = "/usr/local/libexec/matrixkv-as-user";

/// Makes the user in `MATRIXKV_RUN_AS` the owner of `dir_data`, and then calls [`exec_as_user`]. Returns `Ok` only if
/// the process keeps its current user, with a warning if it could not switch.
pub fn switch_user(dir_data: &Path) -> Result<Option<String>> {
    if let Some((user, group)) = uid_gid_to_switch_to()? {
        // Ignore errors: the directory may be usable anyway, as on a network share without owners. If it is not, the
        // node reports that.
        let _ = chown_data_dir(dir_data, user, group);
    }
    exec_as_user(dir_data)
}

/// Returns the UID and GID to switch to, if this process still runs as root.
fn uid_gid_to_switch_to() -> Result<Option<(u32, u32)>> {
    Ok(requested_uid_and_gid()?.filter(|(user, _)| *user != 0 && rustix::process::geteuid().is_root()))
}

/// Re-executes this program as the user in `MATRIXKV_RUN_AS`. Returns `Ok` only if the process continues as its current
/// user, with a warning if a switch was wanted but not possible.
pub fn exec_as_user(dir_data: &Path) -> Result<Option<String>> {
    let Some((user, group)) = uid_gid_to_switch_to()? else { return Ok(None) };
    let program = env::current_exe().context("this program's own path")?;
    // Switch by `exec`, since changing the user in place would not affect threads that are already running.
    let error = Command::new(program).args(env::args_os().skip(1)).uid(user).gid(group).exec();
    let cause = format!("{RUN_AS_ENV_VAR}: cannot become the user {user}: {error}");
    let remedy = format!("Start the container with --user {user}:{group}");
    ensure!(error.kind() == io::ErrorKind::PermissionDenied, "{cause}. {remedy}");
    let owner = |path: PathBuf| fs::metadata(path).map(|found| found.uid());
    // Stay root if root created the files at an earlier start, so that they remain usable.
    let is_of_root = owner(dir_data.join("LOCK")).or_else(|_| owner(dir_data.into())).is_ok_and(|owner| owner == 0);
    if !is_of_root && owner(SETUID_HELPER.into()).is_ok_and(|owner| owner == user) && may_gain_privileges() {
        let error = Command::new(SETUID_HELPER).args(env::args_os().skip(1)).exec();
        bail!("{cause}, and {SETUID_HELPER}: {error}. {remedy}");
    }
    match fs::read_dir(dir_data) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => bail!("{cause}. {remedy}"),
        _ => Ok(Some(format!("{cause}, so this node runs as root without capabilities"))),
    }
}

/// Returns false under `no-new-privileges`, where the set-user-ID bit has no effect.
fn may_gain_privileges() -> bool {
    fs::read_to_string("/proc/self/status").is_ok_and(|status| !status.contains("NoNewPrivs:\t1"))
}

/// Parses the UID and GID from `MATRIXKV_RUN_AS`, or returns `None` if the variable is unset or empty.
pub fn requested_uid_and_gid() -> Result<Option<(u32, u32)>> {
    let Some(text) = env::var_os(RUN_AS_ENV_VAR).filter(|text| !text.is_empty()) else { return Ok(None) };
    let parts = text.to_str().and_then(|text| text.split_once(':'));
    let ids = parts.and_then(|(user, group)| user.parse().ok().zip(group.parse().ok()));
    ids.map(Some).with_context(|| format!("{RUN_AS_ENV_VAR} = {text:?}: expected UID:GID, as in 10001:10001"))
}

/// Changes the owner of the data directory and of the node's own files in it. Other files are left alone.
fn chown_data_dir(dir: &Path, user: u32, group: u32) -> std::io::Result<()> {
    super::runtime().block_on(async { RealEnv::new().into_platform().disk().create_dir(dir) })?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_node_owned_file) && entry.metadata()?.uid() != user {
            lchown(entry.path(), Some(user), Some(group))?;
        }
    }
    let found = fs::metadata(dir)?;
    if found.uid() != user && found.mode() & STICKY_BIT == 0 {
        chown(dir, Some(user), Some(group))?;
    }
    Ok(())
}
