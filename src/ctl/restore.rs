//! `ctl restore`: writes a backup, or some of its keys, into a cluster.

use std::{sync::Arc, time::Duration};

use matrixkv_backup::{
    self as backup, Backup, Error, ErrorKind, Formats, Identities, Mode, Preview, RestoreOptions, Restored, Result,
    ScratchStorage, Selection,
    series::{self, RestoreTarget, RestoreTime},
};
use matrixkv_client::{api::cluster::Prophet, tool::ToolClient};
use matrixkv_env::Platform;

use super::{
    CommandStatus,
    backup::{repository, resolve},
    backup_output::{BackupOutput, preview_json},
    load, progress,
    restore_args::{OLD_VALUES, RestoreArgs},
    restore_keyspace, retry_options, usage_error,
    user::new_token,
};
use crate::out::{self, print_line};

const LOCKED_OUT: &str = "the restore brings back the backup's users, and none of them has your token, so this token will \
    stop working. To keep access, run `ctl user add NAME --role admin` before the restore, and use that user's token. \
    Afterwards only a token from the time of the backup helps, or \"If all administrator tokens are lost\" in \
    docs/security.md";

/// Writes the backup through all nodes.
pub(super) async fn restore(env: &Platform, nodes: &[String], mut args: RestoreArgs) -> CommandStatus {
    if let Err(error) = resolve(&mut args.dirs) {
        return usage_error(&error);
    }
    let selection = match args.selection() {
        Ok(selection) => selection,
        Err(error) => return usage_error(error),
    };
    if selection.is_some() && args.keyspace.len() > 1 {
        return usage_error("--prefix, --start and --end select the keys of one keyspace; give --keyspace only once");
    }
    if args.at.is_some() && args.dirs.len() > 1 {
        return usage_error("--at takes one folder or URL: the one that `backup --follow` was given");
    }
    let identities = args.identity.as_deref().map(Identities::read).transpose();
    let context = match identities.and_then(|identities| Formats::new(false, None, identities)) {
        Ok(formats) => BackupOutput::context(env, nodes, repository(env, formats)),
        Err(error) => return usage_error(&error),
    };
    let restored = async {
        let mut backup = match args.at {
            Some(time) => {
                let is_whole = selection.is_none() && args.keyspace.is_empty();
                let mut target = None;
                if is_whole && time == RestoreTime::Latest {
                    let cluster = cluster_behind(env, nodes, Duration::from_secs(args.give_up)).await?;
                    target = Some(RestoreTarget { cluster, may_have_keys: args.overwrite });
                }
                series::open_point(&context, &args.dirs[0], time, target, Arc::new(ScratchStorage::default())).await?.1
            }
            None => series::open_backup(&context, &args.dirs).inspect(|backup| backup.report_age(&context))?,
        };
        if args.keep_ttls {
            backup.keep_ttls();
        }
        backup.gaps().iter().for_each(|gap| eprintln!("matrixkv: {gap}"));
        if !args.keyspace.is_empty() {
            return restore_keyspace::restore(env, nodes, &backup, selection, &args).await;
        }
        let keys = selection.as_ref().map_or(Ok(backup.keys()), |selection| selection.count(&backup))?;
        if backup.has_keyspaces() && selection.is_some() {
            eprintln!(
                "matrixkv: the keyspaces of etcd's API are left out; only a whole restore or --keyspace brings them back"
            );
        }
        if selection.is_some() && keys > 0 {
            eprintln!("matrixkv: {OLD_VALUES}");
        }
        if selection.is_none()
            && backup::locks_out(env, nodes, &backup, retry_options(args.in_flight, args.give_up)).await
        {
            eprintln!("matrixkv: warning: {LOCKED_OUT}");
        }
        let restore = Restore { env, nodes, backup, keys, args };
        match selection {
            Some(_) if keys == 0 && !restore.args.rewind => {
                eprintln!("matrixkv: none of the {} keys of the backup is selected", restore.backup.keys());
                Ok(CommandStatus::NotFound)
            }
            selection if restore.args.dry_run => restore.preview(selection).await,
            Some(selection) => restore.some(&selection).await,
            None => restore.all().await,
        }
    };
    restored.await.unwrap_or_else(|error: Error| progress::failed(&error))
}

/// Returns the id of the target cluster. The request is retried as long as a restore's writes are, because the cluster
/// may have just been started.
async fn cluster_behind(env: &Platform, nodes: &[String], give_up: Duration) -> Result<u64> {
    let tool = ToolClient::new(env, nodes, give_up);
    tool.check_reachable().await?;
    Ok(tool.get::<Prophet>("/prophet").await?.cluster_id)
}

struct Restore<'a> {
    env: &'a Platform,
    nodes: &'a [String],
    backup: Backup,
    /// The number of keys to restore.
    keys: usize,
    args: RestoreArgs,
}

impl Restore<'_> {
    async fn all(&self) -> Result<CommandStatus> {
        let Restore { env, nodes, backup, keys, args } = self;
        let token = new_token().ok_or_else(|| Error::new(ErrorKind::Refused, "the system gives no random numbers"))?;
        let bar = progress::new_progress_bar(*keys, "restoring");
        let began = env.now();
        let options =
            RestoreOptions { overwrite: args.overwrite, retry: retry_options(args.in_flight, args.give_up), token };
        let restored = backup::restore(env, nodes, backup, options, progress::progress_callback(&bar)).await;
        bar.finish_and_clear();
        let Restored { stats, notes, refused } = restored?;
        notes.iter().chain(&refused).for_each(|note| eprintln!("matrixkv: {note}"));
        let end = load::print_load_summary(&stats, *keys, env.now().since(began));
        Ok(if refused.is_empty() { end } else { CommandStatus::Failed })
    }

    async fn some(&self, selection: &Selection) -> Result<CommandStatus> {
        let Restore { env, nodes, backup, keys, args } = self;
        let bar = progress::new_progress_bar(*keys, "restoring");
        let began = env.now();
        let retry = retry_options(args.in_flight, args.give_up);
        let stats = selection.restore(env, nodes, backup, args.mode(), retry, progress::progress_callback(&bar)).await;
        bar.finish_and_clear();
        let stats = stats?;
        if *keys == 0 && stats.deleted == 0 {
            eprintln!("matrixkv: neither the backup nor the cluster has a selected key");
            return Ok(CommandStatus::NotFound);
        }
        if stats.kept > 0 {
            print_line!(
                "{} of {keys} keys are in the cluster, and stay as they are; --overwrite replaces them",
                stats.kept
            );
        }
        let status = load::print_load_summary(&stats, keys - stats.kept as usize, env.now().since(began));
        if args.rewind && stats.refused.is_empty() {
            print_line!("{} keys are deleted, since the backup lacks them", stats.deleted);
        } else if args.rewind {
            eprintln!("matrixkv: no key is deleted, since some keys of the backup are not written");
        }
        Ok(status)
    }

    async fn preview(&self, selection: Option<Selection>) -> Result<CommandStatus> {
        let Restore { env, nodes, backup, keys, args } = self;
        let is_whole = selection.is_none();
        let retry = retry_options(args.in_flight, args.give_up);
        let etcd_keys = if is_whole { backup.count_etcd_keys()? } else { 0 };
        let bar = progress::new_progress_bar(*keys, "comparing");
        let preview = selection
            .unwrap_or_default()
            .preview(env, nodes, backup, args.mode(), retry, progress::progress_callback(&bar))
            .await;
        bar.finish_and_clear();
        let preview = preview?;
        if out::is_json_output() {
            let mut fields = preview_json(*keys, preview);
            if is_whole {
                fields["etcd-keys"] = etcd_keys.into();
            }
            out::print(fields);
            return Ok(CommandStatus::Done);
        }
        let Preview { missing, different, equal, ended, extra } = preview;
        if etcd_keys > 0 {
            print_line!(
                "the backup also has {etcd_keys} keys in keyspaces of etcd's API. A restore brings back each keyspace that \
                 is not in use; `--keyspace NAME --dry-run` compares one with the cluster"
            );
        }
        if ended > 0 {
            print_line!(
                "a restore would skip {ended} of {keys} keys, since their TTL has ended; {}",
                load::KEEP_TTLS_HINT
            );
        }
        let keys = keys - ended as usize;
        let effect = match args.mode() {
            Mode::Rewind => format!(
                "A rewind would add {missing}, replace {different} values, set all TTLs as in the backup, and delete \
                 {extra} other keys"
            ),
            Mode::Overwrite => {
                format!("A restore would add {missing}, replace {different} values, and set all TTLs as in the backup")
            }
            Mode::AddMissing if is_whole => {
                "Without --overwrite a restore writes them only if the cluster is empty".into()
            }
            Mode::AddMissing => format!("A restore would add {missing}, and replace values only with --overwrite"),
        };
        print_line!(
            "nothing was changed. Of {keys} keys, {missing} are missing in the cluster, {different} have another value, \
             and {equal} the same. {effect}"
        );
        Ok(CommandStatus::Done)
    }
}
