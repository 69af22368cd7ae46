//! Generates tests/snapshots/fault-reference.md and knobs.md from the fault kinds and from doc comments in the sources.
//! `BLESS=1 cargo test --test runs reference` updates them.

use std::{fs, path::Path, process::Command};

use matrixkv_sim::{fault::Fault, knobs::Knobs, plan::kinds, plan_file::PlanFile, run::Options, search::run, workload};
use toml::{Table, Value};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

const MADE: &str = "<!-- `BLESS=1 cargo test --test runs reference` writes this page from the sources. -->";

/// The sources that declare faults, and those that declare knobs. They are kept apart because both have a type
/// `Damage`.
const OF_FAULTS: &[&str] = &["src/fault", "src/knobs.rs", "src/world", "story/src/check/moment.rs"];
const OF_KNOBS: &[&str] = &["src/knobs", "src/knobs.rs", "src/workload"];

/// Returns the concatenated text of the given files and directories under `sim`.
fn sources(paths: &[&str]) -> String {
    let mut paths: Vec<_> = paths.iter().map(|path| Path::new(ROOT).join("sim").join(path)).collect();
    let mut text = String::new();
    while let Some(path) = paths.pop() {
        match fs::read_dir(&path) {
            Ok(entries) => paths.extend(entries.map(|entry| entry.unwrap().path())),
            Err(_) => text += &fs::read_to_string(path).unwrap(),
        }
    }
    text
}

/// Returns the fields or variants of an item such as `struct Kill`, each as its source line and its doc comment.
fn members(sources: &str, item: &str) -> Option<Vec<(String, String)>> {
    let body = sources.split_once(&format!("\npub {item} {{\n"))?.1.split_once("\n}")?.0;
    let (mut members, mut comment) = (Vec::new(), Vec::new());
    for line in body.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
        match line.strip_prefix("/// ") {
            Some(words) => comment.push(words),
            None => members.push((line.trim_end_matches(',').to_owned(), std::mem::take(&mut comment).join(" "))),
        }
    }
    Some(members)
}

fn kebab(name: &str) -> String {
    let parts = name.chars().flat_map(|letter| [letter.is_uppercase().then_some('-'), Some(letter)]).flatten();
    parts.collect::<String>().to_lowercase().replace('_', "-").trim_start_matches('-').to_owned()
}

/// Converts a doc comment for a Markdown table. Rustdoc links become the kebab-case names that plans use.
fn plain(comment: &str) -> String {
    let mut text = comment.replace('|', "\\|");
    while let Some((before, rest)) = text.split_once("[`") {
        let (link, after) = rest.split_once("`]").unwrap();
        text = format!("{before}`{}`{after}", kebab(link.rsplit("::").next().unwrap()));
    }
    text
}

/// Returns a Markdown table of the fields of the struct `name`.
fn fields(sources: &str, name: &str, defaults: &Table) -> String {
    let mut table = "| field | default | meaning |\n|---|---|---|\n".to_owned();
    for (line, comment) in members(sources, &format!("struct {name}")).unwrap_or_else(|| panic!("no {name}")) {
        let (field, kind) = line.strip_prefix("pub ").and_then(|rest| rest.split_once(": ")).unwrap();
        if field == "of_workloads" {
            continue;
        }
        let field = kebab(field);
        let default = defaults.get(&field).map_or("none".into(), |value| format!("`{value}`"));
        let kind = kind.trim_end_matches('>').rsplit('<').next().unwrap();
        let variants = members(sources, &format!("enum {kind}")).filter(|_| kind != "LastingFault").unwrap_or_default();
        let variant = |(line, _): &(String, String)| match line.split_once('(') {
            Some((name, _)) => format!("`{{ {} = N }}`", kebab(name)),
            None => format!("`{}`", kebab(line)),
        };
        let variants: Vec<_> = variants.iter().map(variant).collect();
        let values = if variants.is_empty() { String::new() } else { format!(" Values: {}.", variants.join(", ")) };
        table += &format!("| `{field}` | {default} | {}{values} |\n", plain(&comment));
    }
    table
}

fn compare(name: &str, made: &str) {
    let path = Path::new(ROOT).join("tests/snapshots").join(name);
    if std::env::var_os("BLESS").is_some() {
        fs::write(&path, made).unwrap();
    }
    assert!(fs::read_to_string(path).unwrap() == made, "{name} is out of date: {MADE}");
}

fn plan_of(kind: &str) -> PlanFile {
    PlanFile::parse(&format!("heal-at = '9s'\nend-at = '11s'\n[[fault]]\nat = '5s'\nfault = '{kind}'")).unwrap()
}

#[test]
fn the_reference_of_faults_is_up_to_date() {
    let sources = sources(OF_FAULTS);
    let mut page = format!(
        "# Reference of faults\n\n{MADE}\n\nA `[[fault]]` of a [plan](../../docs/testing/simulation.md#write-a-plan) \
         has a time `at`, one of these kinds as `fault`, and any of that\nkind's fields. A field `links` has those of \
         [the knobs](knobs.md#links).\n"
    );
    for kind in Fault::kinds() {
        let (described, fault) = (kinds::find(kind.name).unwrap(), plan_of(kind.name).plan.faults.remove(0).fault);
        let mut defaults = Table::try_from(&fault).unwrap();
        defaults.extend(described.defaults.clone());
        if let Some(node @ Value::Integer(_)) = defaults.get_mut("node") {
            *node = format!("node{node}").into();
        }
        let variant = format!("{fault:?}");
        let table = fields(&sources, variant.split('(').next().unwrap(), &defaults);
        page += &format!("\n## {}\n\n{}\n\n{table}", kind.name, described.about);
    }
    compare("fault-reference.md", &page);
}

#[test]
fn the_reference_of_knobs_is_up_to_date() {
    let (sources, mut defaults) = (sources(OF_KNOBS), Table::try_from(Knobs::usual()).unwrap());
    let links = defaults.remove("links").unwrap();
    let mut page = format!(
        "# Reference of knobs\n\n{MADE}\n\nThese are the keys of `[knobs]` in a \
         [plan](../../docs/testing/simulation.md#write-a-plan). A name in brackets is a key of the\n\
         [configuration](../../docs/reference/configuration.md). [Your own program](../../docs/testing/your-program.md) has \
         other defaults, and no use for the knobs\nof the simulator's clients.\n\n{}\n## Links\n\n{}",
        fields(&sources, "Knobs", &defaults),
        fields(&sources, "Links", links.as_table().unwrap()),
    );
    for (name, defaults) in workload::defaults().iter().filter(|(_, defaults)| !defaults.is_empty()) {
        page += &format!("\n## Workload: {}\n\n{}", kebab(name), fields(&sources, name, defaults));
    }
    compare("knobs.md", &page);
}

#[test]
fn a_command_explains_each_fault_and_knob() {
    let explain =
        |name: &str| Command::new(env!("CARGO_BIN_EXE_matrixkv-sim")).args(["explain", name]).output().unwrap();
    let text = |name: &str| String::from_utf8(explain(name).stdout).unwrap();
    let faults = text("faults");
    for kind in Fault::kinds() {
        assert!(faults.contains(&format!("\n  {} ", kind.name)), "{}", kind.name);
    }
    let knobs = text("knobs");
    for knob in Table::try_from(Knobs::usual()).unwrap().keys() {
        assert!(knobs.contains(&format!("\n  {knob} ")), "{knob}");
    }
    assert!(!faults.contains("]("), "{faults}");
    for (name, part) in [("kill", "down = \"2s\""), ("move", "add-replica"), ("loss", "links.loss = 0.0")] {
        assert!(text(name).contains(part), "{}", text(name));
    }
    assert_eq!(explain("kil").status.code(), Some(2));
}

#[test]
#[ignore = "long: run by `just soak`"]
fn each_kind_passes_with_its_defaults() {
    for kind in Fault::kinds() {
        let PlanFile { knobs, plan, .. } = plan_of(kind.name);
        let report = run(Options::of_plan(Knobs { clients: 2, ..knobs }, plan));
        assert!(report.violations.is_empty(), "{report}");
    }
}

#[test]
fn a_passing_report_is_brief_and_names_what_did_not_happen() {
    let faults = "fault = [{ at = '6s', fault = 'kill-leader' }, { at = '12s', fault = 'pause' }]";
    let PlanFile { knobs, plan, .. } = PlanFile::parse(&format!("heal-at = '9s'\nend-at = '13s'\n{faults}")).unwrap();
    let brief = run(Options::of_plan(Knobs { clients: 1, ..knobs }, plan)).brief().to_string();
    assert!(brief.lines().count() <= 10 && brief.contains("faults   kill-leader 1\n"), "{brief}");
    assert!(brief.contains("the pause at 12 s is skipped, since heal-at is 9 s"), "{brief}");
}

#[test]
fn the_report_of_a_plan_says_why_each_fault_was_skipped() {
    let faults = "fault = [{ at = '1s', fault = 'kill', node = 1, down = '2s' }, { at = '2s', fault = 'pause', node = 1 }, \
                  { at = '2s', fault = 'lost-answers' }]";
    let PlanFile { knobs, plan, .. } = PlanFile::parse(&format!("heal-at = '4s'\nend-at = '6s'\n{faults}")).unwrap();
    let mut report = run(Options::of_plan(Knobs { clients: 1, ..knobs }, plan));
    report.plan_file = Some("plan.toml".into());
    for shown in [report.brief().to_string(), report.to_string()] {
        assert!(shown.contains("skipped pause 1, since the node does not run"), "{shown}");
        assert!(shown.contains("skipped lost-answers 1, since it harms a user's program"), "{shown}");
    }
}
