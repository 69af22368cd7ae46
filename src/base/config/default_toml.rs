//! Generates the output of `matrixkv config default`: every key with its default and a description.

use super::keys::{Fallback, KEYS, KeyInfo};

/// The keys that a node needs in order to run, with the values that the generated file gives them.
const REQUIRED_SETTINGS: [(&str, &str); 2] = [("dir-data", r#""./matrixkv-data""#), ("prophet.prophet-node", "true")];

const FILE_HEADER: &str = "\
# The configuration of a MatrixKV node. Every key has its default, except for dir-data and prophet-node, which make this
# file start a cluster of one node. A key behind a `#` is not set, because its default follows from something else.
";

/// Returns a complete, commented configuration file, which passes validation without warnings.
pub fn default_toml() -> String {
    let mut text = FILE_HEADER.to_owned();
    let mut section = "";
    for key in KEYS {
        if key.section() != section {
            section = key.section();
            text.push_str(&format!("\n[{section}]\n"));
        }
        text.push_str(&render_key_entry(key));
    }
    text
}

/// Returns a hint on how to create a configuration file, for error messages.
pub(super) fn missing_file_hint(file: &str) -> String {
    format!(
        "`matrixkv config default > {file}` writes one that starts a single node. With --host, --peers and --data a \
         node needs no file, and `matrixkv demo` runs a whole cluster without any"
    )
}

fn render_key_entry(key: &KeyInfo) -> String {
    let name = key.name();
    let about = format!("\n# {}\n# Valid: {}.\n", key.meaning, key.kind);
    if let Some((_, value)) = REQUIRED_SETTINGS.iter().find(|(path, _)| *path == key.path) {
        return format!("{about}# Default: {}.\n{name} = {value}\n", key.default);
    }
    match key.default {
        Fallback::Value(toml) => format!("{about}{name} = {toml}\n"),
        default => format!("{about}# Default: {default}.\n# {name} =\n"),
    }
}
