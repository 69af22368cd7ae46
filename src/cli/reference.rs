//! Generates `tests/snapshots/ctl.md` from the clap definitions. This module is only compiled for tests.

#[path = "../../tests/support/generated.rs"]
mod generated;

use clap::{Arg, Command, CommandFactory};

use self::generated::{cell, keep_current};
use crate::cli::Cli;

const PAGE_HEADER: &str = "\
<!-- Generated from src/ctl by `BLESS=1 cargo test --lib reference`. -->

# `matrixkv ctl`

This page lists all commands of `matrixkv ctl` with their options, as `--help` does. [Operations](../../docs/operations.md) shows them at work, and
[the admin API](admin-api.md) has the fields of the JSON that `-o json` passes on. A STORE is the name of its node or the number of the store.
";

#[test]
fn ctl_reference_page_is_up_to_date() {
    let mut program = Cli::command();
    program.build();
    let ctl = program.find_subcommand("ctl").unwrap();
    let mut commands = Vec::new();
    collect_subcommands(ctl, "", &mut commands);
    let mut page = format!("{PAGE_HEADER}\n{}\n\n| command | purpose |\n|---|---|\n", ctl.get_after_help().unwrap());
    for (name, command) in &commands {
        let purpose = command_description(command).split_inclusive(". ").next().unwrap().trim().to_owned();
        page += &format!("| [`{name}`](#{}) | {} |\n", name.replace(' ', "-"), cell(&purpose));
    }
    page += &format!("\n## Options of all commands\n{}", arguments_table(ctl.get_arguments()));
    for (name, command) in &commands {
        let usage = (*command).clone().render_usage().to_string().replace("Usage: ", "");
        let own = command.get_arguments().filter(|argument| !argument.is_global_set());
        page += &format!(
            "\n## `{name}`\n\n{}\n\n```text\n{usage}\n```\n{}",
            command_description(command),
            arguments_table(own)
        );
    }
    keep_current("tests/snapshots/ctl.md", &page);
}

/// Recursively collects the runnable subcommands of `parent`, each with its full name.
fn collect_subcommands<'a>(parent: &'a Command, prefix: &str, found: &mut Vec<(String, &'a Command)>) {
    for command in parent.get_subcommands().filter(|command| command.get_name() != "help" && !command.is_hide_set()) {
        let name = format!("{prefix}{}", command.get_name());
        if !command.is_subcommand_required_set() {
            found.push((name.clone(), command));
        }
        collect_subcommands(command, &format!("{name} "), found);
    }
}

fn command_description(command: &Command) -> String {
    with_final_period(command.get_long_about().or(command.get_about()).unwrap())
}

fn with_final_period(text: impl ToString) -> String {
    format!("{}.", text.to_string().trim_end_matches('.'))
}

fn arguments_table<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let visible = arguments.filter(|argument| argument.get_id() != "help" && !argument.is_hide_set());
    let rows: String = visible.map(argument_table_row).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | meaning |\n|---|---|\n{rows}") }
}

fn argument_table_row(argument: &Arg) -> String {
    let short = argument.get_short().map_or_else(String::new, |letter| format!("`-{letter}`, "));
    let mut meaning = with_final_period(argument.get_long_help().or(argument.get_help()).unwrap());
    if argument.get_action().takes_values() {
        let values: Vec<_> = argument.get_possible_values().iter().map(|one| format!("`{}`", one.get_name())).collect();
        if !values.is_empty() {
            meaning += &format!(" It is one of {}.", values.join(", "));
        }
        let defaults = argument.get_default_values().iter().filter(|value| !value.is_empty());
        meaning.extend(defaults.map(|value| format!(" The default is `{}`.", value.display())));
    }
    meaning.extend(argument.get_env().map(|name| format!(" The variable `{}` sets it too.", name.display())));
    format!("| {short}`{argument}` | {} |\n", cell(&meaning))
}
