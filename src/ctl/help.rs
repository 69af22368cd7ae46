//! Renders `ctl --help` with the commands in groups, since clap can only print one flat list.

use clap::{Command, builder::Styles};

/// The commands, grouped by task. A command that is missing here is listed under [`OTHERS_HEADING`].
const COMMAND_GROUPS: [(&str, &[&str]); 6] = [
    ("Keys", &["get", "set", "delete", "scan", "txn", "watch", "lock"]),
    ("Data sets", &["load", "verify", "backup", "backups", "restore", "open", "etcd"]),
    ("State of the cluster", &["status", "timeline", "top", "health", "settled", "stores", "operators"]),
    ("Shards", &["shards", "shard", "where", "split", "merge", "transfer-leader", "add-replica", "remove-replica"]),
    ("Nodes", &["drain", "undrain", "remove-store", "recover", "restored", "prophet", "upgrade"]),
    ("Administration", &["config", "user", "bench"]),
];
const OTHERS_HEADING: &str = "Other commands";

/// Builds the help template for `ctl`. The template shows only the first sentence about each subcommand, and leaves the
/// rest to that subcommand's own help.
pub(super) fn template(ctl: &Command) -> String {
    let styles = Styles::default();
    let header = styles.get_header();
    let literal = styles.get_literal();
    let visible: Vec<_> = ctl.get_subcommands().filter(|command| !command.is_hide_set()).collect();
    let width = visible.iter().map(|command| command.get_name().len()).max().unwrap_or_default();
    let is_grouped = |name: &&str| COMMAND_GROUPS.iter().any(|(_, names)| names.contains(name));
    let others: Vec<_> = visible.iter().map(|command| command.get_name()).filter(|name| !is_grouped(name)).collect();
    let mut page = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (title, names) in
        COMMAND_GROUPS.into_iter().chain([(OTHERS_HEADING, &others[..])]).filter(|(_, names)| !names.is_empty())
    {
        page += &format!("\n{header}{title}:{header:#}\n");
        for command in names.iter().filter_map(|name| ctl.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let purpose = about.split(". ").next().unwrap_or_default();
            page += &format!("  {literal}{:width$}{literal:#}  {purpose}\n", command.get_name());
        }
    }
    page += "\n`matrixkv ctl help COMMAND` has the details of a command.\n";
    page + &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}")
}
