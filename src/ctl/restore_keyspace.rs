//! `ctl restore --keyspace`: replaces whole keyspaces of etcd's API, or restores some keys of one.

use matrixkv_backup::{Backup, Mode, Preview, RestoredKeys, Result, Selection, restore_keyspaces};
use matrixkv_env::Platform;

use crate::{
    CommandStatus,
    backup_output::preview_json,
    load,
    out::{self, print_line},
    progress,
    restore_args::{OLD_VALUES, RestoreArgs},
    retry_options,
};

/// Restores the keyspaces that `args` name. With a `selection` they name exactly one.
pub(super) async fn restore(
    env: &Platform,
    nodes: &[String],
    backup: &Backup,
    selection: Option<Selection>,
    args: &RestoreArgs,
) -> Result<CommandStatus> {
    match selection {
        Some(selection) => restore_keys(env, nodes, backup, &selection, args).await,
        None if args.dry_run => {
            for title in &args.keyspace {
                preview_replacement(env, nodes, backup, title, args).await?;
            }
            Ok(CommandStatus::Done)
        }
        None => {
            let retry = retry_options(args.in_flight, args.give_up);
            let outcomes = restore_keyspaces(env, nodes, backup, &args.keyspace, args.overwrite, retry).await?;
            Ok(load::print_keyspace_load_outcomes(outcomes))
        }
    }
}

async fn preview_replacement(
    env: &Platform,
    nodes: &[String],
    backup: &Backup,
    title: &str,
    args: &RestoreArgs,
) -> Result<()> {
    let keyspace = backup.keyspace(title)?;
    let keys = keyspace.count(&Selection::default())?;
    let compared = keyspace.preview_replacement(env, nodes, retry_options(args.in_flight, args.give_up)).await?;
    let preview = compared.unwrap_or(Preview { missing: keys as u64, ..Preview::default() });
    let Preview { missing, different, equal, extra, .. } = preview;
    let effect = match compared {
        None => "A restore would add them all".into(),
        Some(_) if args.overwrite => format!("A restore would replace the keyspace, and so delete {extra} other keys"),
        Some(_) => format!("The keyspace is in use and has {extra} other keys, so a restore needs --overwrite"),
    };
    let title = keyspace.title();
    let message = format!(
        "nothing was changed. Of {keys} keys of the etcd keyspace {title}, {missing} are missing in the cluster, \
         {different} have another value, and {equal} the same. {effect}"
    );
    let mut fields = preview_json(keys, preview);
    fields["keyspace"] = title.into();
    out::print_result(&message, fields);
    Ok(())
}

async fn restore_keys(
    env: &Platform,
    nodes: &[String],
    backup: &Backup,
    selection: &Selection,
    args: &RestoreArgs,
) -> Result<CommandStatus> {
    let keyspace = backup.keyspace(&args.keyspace[0])?;
    let title = keyspace.title();
    let keys = keyspace.count(selection)?;
    let mode = args.mode();
    let retry = retry_options(args.in_flight, args.give_up);
    if keys == 0 && mode != Mode::Rewind {
        eprintln!("matrixkv: none of the keys that the etcd keyspace {title} has in the backup is selected");
        return Ok(CommandStatus::NotFound);
    }
    if args.dry_run {
        let preview = keyspace.preview(env, nodes, selection, mode, retry).await?;
        let Preview { missing, different, equal, ended, extra } = preview;
        let effect = match mode {
            Mode::AddMissing => format!("A restore would add {missing}, and replace values only with --overwrite"),
            Mode::Overwrite => format!("A restore would add {missing}, and replace {different} values"),
            Mode::Rewind => {
                format!("A rewind would add {missing}, replace {different} values, and delete {extra} other keys")
            }
        };
        let message = format!(
            "nothing was changed. Of {keys} keys, {missing} are missing in the etcd keyspace {title}, {different} have \
             another value, {equal} the same, and {ended} had a lease that has ended. {effect}"
        );
        out::print_result(&message, preview_json(keys, preview));
        return Ok(CommandStatus::Done);
    }

    if keys > 0 {
        eprintln!("matrixkv: {OLD_VALUES}");
    }
    let bar = progress::new_progress_bar(keys, "restoring");
    let restored = keyspace.restore(env, nodes, selection, mode, retry, |done| bar.inc(done)).await;
    bar.finish_and_clear();
    let RestoredKeys { counts: Preview { missing, different, equal, ended, extra }, concurrent } = restored?;
    if keys == 0 && extra + concurrent == 0 {
        eprintln!("matrixkv: neither the backup nor the cluster has a selected key in the etcd keyspace {title}");
        return Ok(CommandStatus::NotFound);
    }
    if ended > 0 {
        print_line!("{ended} of {keys} keys are skipped, since their lease has ended");
    }
    if concurrent > 0 {
        print_line!("{concurrent} keys stay as they are, since clients have written them during the restore");
    }
    let others = match mode {
        Mode::AddMissing if different == 0 => String::new(),
        Mode::AddMissing => format!("; {different} have another value, which only --overwrite replaces"),
        Mode::Overwrite => format!("; {different} values are replaced"),
        Mode::Rewind => format!("; {different} values are replaced, and {extra} other keys are deleted"),
    };
    print_line!(
        "{missing} of {keys} keys are added to the etcd keyspace {title}, and {equal} were as in the backup{others}"
    );
    Ok(CommandStatus::Done)
}
