//! `ctl restore`: writes the keys of a backup into a cluster.

use std::{path::Path, sync::Arc};

use super::{
    End, ask, file,
    load::{self, Tries},
    parts::{self, Part},
    reason,
};
use crate::{client::http::Answer, env::Env};

/// Writes the backup in `folder` through all nodes.
pub(super) async fn restore<E: Env>(env: &E, nodes: &[String], folder: &Path, overwrite: bool, tries: Tries) -> End {
    let restored = async {
        let parts = complete_parts(folder)?;
        if !overwrite {
            demand_empty(env, nodes).await?;
        }
        let total = parts.iter().map(|part| part.rows).sum();
        let (bar, began, sums) = (file::bar(total, "restoring"), env.now(), Arc::default());
        for part in parts {
            load::write_all(env, nodes, file::read(&part.path)?, tries, &sums, &bar).await;
            if load::has_refused(&sums) {
                break;
            }
        }
        bar.finish_and_clear();
        Ok(load::report(&sums, total, env.now().since(began)))
    };
    restored.await.unwrap_or_else(|why: String| {
        eprintln!("matrixkv: {why}");
        End::NotDone
    })
}

/// The files of a complete backup.
fn complete_parts(folder: &Path) -> Result<Vec<Part>, String> {
    let parts = parts::read_all(folder)?;
    match parts.last() {
        Some(last) if last.end.is_empty() => Ok(parts),
        Some(_) => {
            Err(format!("the backup in {0} is not complete: `ctl backup {0}` goes on with it", folder.display()))
        }
        None => Err(format!("{} has no backup", folder.display())),
    }
}

async fn demand_empty<E: Env>(env: &E, nodes: &[String]) -> Result<(), String> {
    let Answer { status, body, .. } =
        ask(env, nodes, "GET", "/scan?limit=1", &[]).await.map_err(|error| error.to_string())?;
    if status != 200 {
        return Err(reason(status, &body));
    }
    let answer: serde_json::Value = serde_json::from_slice(&body).map_err(|error| error.to_string())?;
    if answer["rows"].as_array().is_some_and(Vec::is_empty) {
        return Ok(());
    }
    let why = "the cluster has keys, perhaps of a restore that ended early. With --overwrite the backup's values replace \
               those of the same keys";
    Err(why.into())
}
