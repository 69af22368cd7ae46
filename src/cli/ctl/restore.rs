//! `ctl restore`: writes a backup into a cluster.

use std::path::Path;

use super::{End, file, load, user::new_token};
use crate::{
    backup::{self, Backup, RestoreOptions, Restored, Tries},
    env::Env,
};

/// Writes the backup in `folder` through all nodes.
pub(super) async fn restore<E: Env>(env: &E, nodes: &[String], folder: &Path, overwrite: bool, tries: Tries) -> End {
    let restored = async {
        let backup = Backup::open(env.disk(), folder)?;
        backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
        let token = new_token().ok_or("the system gives no random numbers")?;
        let (bar, began) = (file::bar(backup.rows, "restoring"), env.now());
        let options = RestoreOptions { overwrite, tries, token };
        let restored = backup::restore(env, nodes, &backup, options, file::counter(&bar)).await;
        bar.finish_and_clear();
        let Restored { sums, notes, refused } = restored?;
        notes.iter().chain(&refused).for_each(|note| eprintln!("matrixkv: {note}"));
        let end = load::report(&sums, backup.rows, env.now().since(began));
        Ok(if refused.is_empty() { end } else { End::NotDone })
    };
    restored.await.unwrap_or_else(|why: String| {
        eprintln!("matrixkv: {why}");
        End::NotDone
    })
}
