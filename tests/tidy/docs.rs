//! Rules for the manual: links resolve, and pages that the sources name exist.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use super::ROOT;

/// The folders that are searched, in addition to the files directly in the repository's root.
const FOLDERS: [&str; 8] = [".ci", "cfg", "docker", "docs", "examples", "sim", "src", "tests"];

/// All text files, each with its path from the root. Recorded releases are left out, since they are never edited.
fn texts() -> Vec<(PathBuf, String)> {
    let mut texts = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(Path::new(ROOT).join(&folder)).unwrap() {
            let entry = entry.unwrap();
            let path = folder.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                let is_ours = FOLDERS.iter().any(|top| path.starts_with(top)) && !path.ends_with("target");
                if is_ours && path != Path::new("tests/releases") && path != Path::new("tests/stored") {
                    folders.push(path);
                }
            } else if let Ok(text) = fs::read_to_string(entry.path()) {
                texts.push((path, text));
            }
        }
    }
    texts.sort();
    texts
}

fn pages() -> Vec<(PathBuf, String)> {
    texts().into_iter().filter(|(path, _)| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// The lines of a page outside its code blocks.
fn prose(page: &str) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut is_code = false;
    for line in page.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            lines.push(line);
        }
    }
    lines
}

/// The targets of a page's inline links and images, without those on other sites.
fn links(page: &str) -> Vec<String> {
    let mut targets = Vec::new();
    for paragraph in prose(page).join("\n").split("\n\n") {
        let without_code: String = paragraph.split('`').step_by(2).collect();
        let found = without_code.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
        targets.extend(found.filter(|target| !target.contains(':')).map(String::from));
    }
    targets
}

/// The anchors that GitHub gives to the headings of a page. A repeated heading gets a number.
fn anchors(page: &str) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in prose(page).into_iter().filter(|line| line.starts_with('#')) {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|letter| letter.is_alphanumeric() || matches!(letter, '-' | '_'));
        let mut anchor = name.clone();
        let mut repeats = 0;
        while !anchors.insert(anchor) {
            repeats += 1;
            anchor = format!("{name}-{repeats}");
        }
    }
    anchors
}

/// The paths of pages under `docs/` that a text names, outside URLs.
fn named_pages(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/._-".contains(letter));
    let paths = words.filter(|word| !word.starts_with("//")).filter_map(|word| word.get(word.find("docs/")?..));
    paths.map(|path| path.trim_end_matches('.')).filter(|path| path.ends_with(".md"))
}

#[test]
fn links_lead_to_files_and_headings_that_exist() {
    let mut broken = Vec::new();
    for (path, text) in pages() {
        let page = Path::new(ROOT).join(&path);
        for link in links(&text) {
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let target = if file.is_empty() { page.clone() } else { page.parent().unwrap().join(file) };
            let has_anchor = || fs::read_to_string(&target).is_ok_and(|text| anchors(&text).contains(anchor));
            let resolves = if anchor.is_empty() { target.exists() } else { has_anchor() };
            if !resolves {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "these links are broken:\n{}", broken.join("\n"));
}

#[test]
fn the_pages_that_sources_and_scripts_name_exist() {
    let mut missing = Vec::new();
    for (path, text) in texts() {
        for page in named_pages(&text).filter(|page| !Path::new(ROOT).join(page).exists()) {
            missing.push(format!("{}: {page}", path.display()));
        }
    }
    assert!(missing.is_empty(), "these pages do not exist:\n{}", missing.join("\n"));
}

#[test]
fn links_headings_and_paths_are_recognised() {
    let page = "# A `b`, c?\n[`x`](x.md#y) `[no](no)` [web](https://a.b)\n```\n# code [no](no)\n```\n## A b c\n";
    assert_eq!(links(page), ["x.md#y"]);
    assert_eq!(Vec::from_iter(anchors(page)), ["a-b-c", "a-b-c-1"]);
    let source = "see ../docs/api.md. Not https://a.b/docs/other.md or docs/run.svg";
    assert_eq!(Vec::from_iter(named_pages(source)), ["docs/api.md"]);
}
