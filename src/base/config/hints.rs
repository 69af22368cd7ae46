//! Hints about likely mistakes in a configuration file, for errors and warnings.

use std::path::Path;

use super::keys::KEYS;

/// Suggests the key or section that an unknown `path` was probably meant to be. Matches typos, and the same name in a
/// different spelling, word order or section.
pub(super) fn suggest_key(path: &str) -> Option<&'static str> {
    let path = path.trim().to_lowercase().replace(['_', ' '], "-");
    let name = last_path_segment(&path);
    let typos_max = (name.len() / 4).min(2);
    let sections = KEYS.iter().map(|key| key.section()).filter(|section| !section.is_empty());
    let known = KEYS.iter().map(|key| key.path).chain(sections);
    let is_near = |known: &str| strsim::osa_distance(name, known) <= typos_max || name.rsplit('-').eq(known.split('-'));
    let near = known.filter(|known| is_near(last_path_segment(known)));
    near.min_by_key(|known| strsim::osa_distance(&path, known))
}

fn last_path_segment(path: &str) -> &str {
    path.rsplit('.').next().unwrap_or(path)
}

/// Returns a warning message if `path` begins with a `~` or `$` that a shell would have expanded.
pub(super) fn unexpanded_path_hint(path: &Path) -> Option<String> {
    let path = path.to_str().filter(|path| path.starts_with(['~', '$']))?;
    let reason = if Path::new(path).exists() { "since it exists there" } else { "since it cannot be expanded" };
    Some(format!(
        "{path:?} is treated as relative to the working directory, {reason}; write \"./{path}\" or an absolute path"
    ))
}
