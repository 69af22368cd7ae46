//! `ctl backups`: lists the backups under a directory or URL, without reading their rows.

use std::path::Path;

use indicatif::BinaryBytes;
use matrixkv_backup::{
    Formats,
    points::Period,
    series::{self, format_timestamp},
};
use matrixkv_base::{text::printable, types::ClusterId};
use matrixkv_env::Platform;
use serde_json::json;

use crate::{
    CommandStatus,
    backup::repository,
    backup_output::{BackupOutput, shown},
    out::{self, print_line},
    place::place,
    progress, show, usage_error,
};

pub(crate) fn list(env: &Platform, root: &Path) -> CommandStatus {
    let root = match place(root) {
        Ok(root) => root,
        Err(error) => return usage_error(&error),
    };
    let context = BackupOutput::context(env, &[], repository(env, Formats::default()));
    let (backups, periods) = match series::list(&context, &root) {
        Ok(listed) => listed,
        Err(error) => return progress::failed(&error),
    };
    let mut table = show::table_with_header(&["backup", "time", "state", "kind", "keys", "size", "cluster"]);
    let mut objects = Vec::new();
    for backup in &backups {
        let time = format_timestamp(backup.time);
        let state = backup.state.to_string();
        let kind = if backup.is_increment { "increment" } else { "full" };
        let all_keys = backup.keys.zip(backup.etcd_keys).map(|(keys, etcd_keys)| keys + etcd_keys);
        objects.push(json!({
            "name": backup.name,
            "path": root.join(&backup.name).to_string_lossy(),
            "time": time,
            "state": state,
            "kind": kind,
            "keys": backup.keys,
            "etcd-keys": backup.etcd_keys,
            "bytes": backup.bytes,
            "cluster-id": backup.cluster,
        }));
        table.add_row([
            printable(&backup.name),
            time,
            state,
            kind.into(),
            all_keys.map_or_else(String::new, |keys| keys.to_string()),
            BinaryBytes(backup.bytes).to_string(),
            backup.cluster.map_or_else(String::new, |id| ClusterId(id).to_string()),
        ]);
    }
    if out::is_json_output() {
        let periods = periods.iter().map(|period| {
            json!({ "from": format_timestamp(period.from), "to": format_timestamp(period.to), "points": period.points, "cluster-id": period.cluster })
        });
        out::print(json!({ "backups": objects, "periods": Vec::from_iter(periods) }));
    } else if backups.is_empty() {
        print_line!("no folder under {} has a backup", shown(&root));
    } else {
        out::print(table);
        print_periods(&periods);
    }
    CommandStatus::Done
}

fn print_periods(periods: &[Period]) {
    if periods.is_empty() {
        return;
    }
    let mut table = show::table_with_header(&["restorable from", "to", "points", "cluster"]);
    for period in periods {
        table.add_row([
            format_timestamp(period.from),
            format_timestamp(period.to),
            period.points.to_string(),
            ClusterId(period.cluster).to_string(),
        ]);
    }
    out::print(format_args!("\n{table}"));
}
