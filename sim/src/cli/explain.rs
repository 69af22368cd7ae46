//! Explains the faults and knobs of plans. The texts come from the reference pages, which a test generates from doc
//! comments. `sim/snapshots` is a symlink to their directory, because a package can only include its own files.

use clap::Args;
use matrixkv::buggify::{self, FaultInjectionSite};
use matrixkv_checker::card::wrap;
use matrixkv_sim::{plan::kinds, run::command_line};

const FAULTS: &str = include_str!("../../snapshots/fault-reference.md");
const KNOBS: &str = include_str!("../../snapshots/knobs.md");

/// The widths of the name column and of the text beside it.
const NAME_WIDTH: usize = 32;
const TEXT_WIDTH: usize = 74;

#[derive(Args)]
pub struct Explain {
    /// A fault or a knob, such as kill-leader or zones; or `faults`, `knobs` or `sites` for a list. Without it, the
    /// faults and the knobs
    name: Option<String>,
}

/// A part of a reference page: a fault, or a group of knobs.
struct Section {
    title: &'static str,
    about: &'static str,
    fields: Vec<Field>,
}

/// A knob, or a field of a fault.
struct Field {
    name: &'static str,
    default: &'static str,
    meaning: &'static str,
}

/// Prints a list, or every fault and knob that matches the given name.
pub fn explain(arguments: &Explain) -> Result<bool, String> {
    let parts = match arguments.name.as_deref() {
        None => vec![list_faults(), list_knobs()],
        Some("faults") => vec![list_faults()],
        Some("knobs") => vec![list_knobs()],
        Some("sites") => vec![list_sites()],
        Some(name) => describe(name)?,
    };
    print!("{}", parts.join("\n"));
    Ok(true)
}

fn list_faults() -> String {
    let rows: String = faults().map(|fault| row(fault.title, fault.about)).collect();
    let command = command_line("explain FAULT", None);
    format!("Faults, for a [[fault]] of a plan:\n{rows}\n`{command}` shows the fields of one.\n")
}

fn list_knobs() -> String {
    let rows: String = knobs().map(|(name, knob)| knob.row(&name)).collect();
    format!(
        "Knobs with their defaults, for [knobs] of a plan. Names in brackets are of a node's configuration:\n{rows}"
    )
}

fn list_sites() -> String {
    let site_row =
        |FaultInjectionSite { name, subsystem: area, file, line, .. }| row(name, &format!("{area:?}, {file}:{line}"));
    let rows: String = buggify::all_sites().into_iter().map(site_row).collect();
    format!("Sites with their areas, for `sites` of the fault inner-calls:\n{rows}")
}

fn describe(name: &str) -> Result<Vec<String>, String> {
    // A printed plan calls some faults by their type, which covers several kinds.
    let has_type = |kind| kinds::find(kind).is_ok_and(|kind| kind.variant.as_deref() == Some(name));
    let mut parts = Vec::new();
    for Section { title, about, fields } in faults().filter(|fault| fault.title == name || has_type(fault.title)) {
        let rows: String = fields.iter().map(|field| field.row(field.name)).collect();
        let kind = row(&format!("fault = {title:?}"), about);
        let at = row("at", "When it begins, such as \"5s\". It has no default.");
        parts.push(format!("[[fault]]\n{kind}{at}{rows}"));
    }
    let named = knobs().filter(|(path, _)| path == name || path.split('.').any(|part| part == name));
    let rows: String = named.map(|(path, knob)| knob.row(&path)).collect();
    if !rows.is_empty() {
        parts.push(format!("[knobs]\n{rows}"));
    }
    if parts.is_empty() {
        return Err(format!(
            "there is no fault or knob {name:?}{}; `{}` lists them, but for those within \
             the knobs `lasting-fault` and `thresholds`, and `explain sites` lists the sites of `inner-calls`",
            kinds::suggestion(name),
            command_line("explain", None)
        ));
    }
    Ok(parts)
}

fn faults() -> impl Iterator<Item = Section> {
    sections(FAULTS).skip(1)
}

/// Returns all knobs, each with its key in the table `[knobs]`.
fn knobs() -> impl Iterator<Item = (String, Field)> {
    sections(KNOBS).flat_map(|Section { title, fields, .. }| {
        let table = if title == "Links" { "links." } else { "" };
        fields.into_iter().map(move |field| (format!("{table}{}", field.name), field))
    })
}

fn sections(page: &'static str) -> impl Iterator<Item = Section> {
    page.split("\n## ").map(|text| {
        let mut paragraphs = text.split("\n\n");
        Section {
            title: paragraphs.next().unwrap_or_default(),
            about: paragraphs.next().unwrap_or_default(),
            fields: text.lines().filter_map(Field::parse).collect(),
        }
    })
}

impl Field {
    fn parse(line: &'static str) -> Option<Field> {
        let (name, rest) = line.strip_prefix("| `")?.split_once("` | ")?;
        let (default, meaning) = rest.strip_suffix(" |")?.split_once(" | ")?;
        Some(Field { name, default, meaning })
    }

    fn row(&self, key: &str) -> String {
        match self.default {
            "none" => row(key, self.meaning),
            default => row(&format!("{key} = {}", default.trim_matches('`')), self.meaning),
        }
    }
}

/// Formats `name` with `text` beside it, wrapped to the width of its column.
fn row(name: &str, text: &str) -> String {
    let indent = format!("\n  {:NAME_WIDTH$}  ", "");
    format!("  {name:NAME_WIDTH$}  {}\n", wrap(&without_links(text), TEXT_WIDTH).join(&indent))
}

/// Turns `[words](../../page)` into `words (page)`.
fn without_links(text: &str) -> String {
    let Some((before, after)) = text.split_once("](../../") else { return text.into() };
    let (before, words) = before.rsplit_once('[').unwrap_or(("", before));
    format!("{before}{words} ({}", without_links(after))
}
