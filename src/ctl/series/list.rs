//! `ctl backups`: lists the backups under a folder or URL, without reading their rows.

use std::{path::Path, sync::Arc};

use indicatif::BinaryBytes;
use matrixkv_backup::points::Period;
use matrixkv_base::{text::printable, types::ClusterId};
use matrixkv_env::Disk;
use serde_json::json;

use super::{member::Member, moments::Restorable};
use crate::{
    CommandStatus,
    backup::shown,
    dated::format_timestamp,
    out::{self, print_line},
    progress, show,
    storage::{Formats, Storages, place},
    usage_error,
};

fn state(member: &Member, members: &[Member]) -> &'static str {
    match &member.verified {
        _ if member.error.is_some() => "unreadable",
        _ if member.sequence.is_none() => "manual",
        None => "incomplete",
        Some(_) if member.whole_chain(members).is_none() => "damaged",
        Some(verified) if verified.consistent => "verified",
        Some(_) => "per-shard",
    }
}

pub(crate) fn list(disk: Arc<dyn Disk>, root: &Path) -> CommandStatus {
    let root = match place(root) {
        Ok(root) => root,
        Err(why) => return usage_error(&why),
    };
    let Restorable { members, catalog, .. } = match Restorable::read(&Storages::new(disk, Formats::default()), &root) {
        Ok(restorable) => restorable,
        Err(why) => return progress::failed(&why),
    };
    let periods = catalog.periods();
    let mut table = show::table_with_header(&["backup", "time", "state", "kind", "keys", "size", "cluster"]);
    let mut objects = Vec::new();
    for member in &members {
        let time = format_timestamp(member.time);
        let state = state(member, &members);
        let kind = if member.is_increment { "increment" } else { "full" };
        let keys = member.verified.as_ref().map(|verified| verified.keys);
        objects.push(json!({
            "name": member.name,
            "path": root.join(&member.name).to_string_lossy(),
            "time": time,
            "state": state,
            "kind": kind,
            "keys": keys,
            "bytes": member.bytes,
            "cluster-id": member.cluster(),
        }));
        table.add_row([
            printable(&member.name),
            time,
            state.into(),
            kind.into(),
            keys.map_or_else(String::new, |keys| keys.to_string()),
            BinaryBytes(member.bytes).to_string(),
            member.cluster().map_or_else(String::new, |id| ClusterId(id).to_string()),
        ]);
    }
    if out::is_json_output() {
        let periods = periods.iter().map(|period| {
            json!({ "from": format_timestamp(period.from), "to": format_timestamp(period.to), "points": period.points, "cluster-id": period.cluster })
        });
        out::print(json!({ "backups": objects, "periods": Vec::from_iter(periods) }));
    } else if members.is_empty() {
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
