//! Runs of `ctl backup --keep` in a series of their own, with increments, kills and changes of the key. The backup of
//! each run that succeeds must open with that run's key alone, and pruning must leave a backup that can be restored.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
    time::Duration,
};

use matrixkv::{env::within, types::Rng};
use matrixkv_backup::{
    Backup, Consistency, Context, Event,
    series::{self, BackupState, RunOptions},
};

use super::{
    checks::rows_of,
    keys::{KEYS, KeyOptions},
    site::Site,
};
use crate::{
    cluster::Cluster,
    knobs::{millis, pick},
    workload::backups::{
        content::Content,
        copy::{BACKUP_PACE, check_snapshot, nodes_in_turn},
    },
};

/// Starts one run after another until `until`. Two calls at once make their runs overlap.
pub async fn run_nightly_backups(site: &Site, until: Duration, mut rng: Rng) -> Result<(), String> {
    let world = &site.world;
    let root = site.root.with_file_name("nightly");
    let options = RunOptions {
        keep: pick(&mut rng, &[1, 2]),
        increments: 2,
        consistency: Consistency::Snapshot,
        pace: BACKUP_PACE,
    };
    let mut key = 0;
    let mut has_succeeded = false;
    while world.now() < until {
        world.sleep(rng.duration(millis(200), millis(4000))).await;
        if rng.chance(0.3) {
            key = (key + 1) % KEYS;
        }
        // Sometimes the operator gives the wrong identity, and believes that it opens the backups.
        let is_mistaken = rng.chance(0.1);
        let believed = if is_mistaken { (key + 1) % KEYS } else { key };
        let identities = if is_mistaken { vec![believed] } else { Vec::from_iter(0..KEYS) };
        let Ok((process, repository)) = site.process(&KeyOptions { compress: true, recipients: vec![key], identities })
        else {
            continue;
        };
        let copied: Arc<Mutex<Option<PathBuf>>> = Arc::default();
        let on_copied = copied.clone();
        let context = Context::new(&process.env, &nodes_in_turn(world, &mut rng), repository, move |event| {
            if let Event::BackupCopied { dir, .. } = event {
                *on_copied.lock().expect("no holder panics") = Some(dir.into());
            }
        });
        let began = world.now();
        let run_root = root.clone();
        let run = process
            .env
            .spawn_thread("ctl backup --keep", async move { series::add_backup(&context, &run_root, options).await });
        let lifetime =
            if rng.chance(0.25) { rng.duration(millis(5), millis(1000)) } else { until.saturating_sub(began) };
        let outcome = within(&site.env, lifetime, run).await;
        drop(process);

        let reader = site.reader(&site.storage, [believed]);
        if let Some(Ok(())) = outcome {
            let dir = copied.lock().expect("no holder panics").take().expect("a run that succeeds has copied a backup");
            let rows = Backup::open(&reader.repository, &dir).and_then(|backup| rows_of(&backup));
            let rows = rows.map_err(|error| format!("of a run cannot be restored with that run's key: {error}"))?;
            let what = format!("the backup in {}", dir.display());
            check_snapshot(world, &Content { rows, ..Content::default() }, &what, began..=world.now());
            world.record().count("backups added to a series", 1);
            has_succeeded = true;
        }
        if has_succeeded {
            let reader = site.reader(&site.storage, 0..KEYS);
            let (backups, _) = series::list(&reader, &root).map_err(|error| error.to_string())?;
            let mut verified = backups.iter().filter(|backup| backup.state == BackupState::Verified);
            if !verified.any(|backup| Backup::open(&reader.repository, &root.join(&backup.name)).is_ok()) {
                return Err("series has lost its last backup to pruning".into());
            }
        }
    }
    Ok(())
}
