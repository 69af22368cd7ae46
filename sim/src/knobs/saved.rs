//! A node's configuration as an administrator might have saved it: in any encoding, with any line endings, and
//! sometimes with a misspelt key. The node must reject that key with a suggestion, and must otherwise read the same
//! configuration.

use matrixkv::{
    config::{Config, ConfigError},
    text,
    types::Rng,
};

use super::mistaken;

const MISSPELT: &str = "dir_data = \"/elsewhere\"\n";

/// Encodes `text` in a random form, and reads it back as a node reads its file.
pub(super) fn read_as_saved(text: &str, file: &str, mut rng: Rng) -> Result<Config, ConfigError> {
    let mark = if rng.chance(0.5) { "\u{feff}" } else { "" };
    let misspelt = if rng.chance(0.1) { MISSPELT } else { "" };
    let saved = format!("{mark}{misspelt}{text}").replace('\n', ["\n", "\r\n", "\r"][rng.below(3) as usize]);
    let marked = format!("\u{feff}{}", &saved[mark.len()..]);
    let bytes = match rng.below(8) {
        0 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        1 => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        _ => saved.into_bytes(),
    };
    if rng.chance(0.2) {
        mistaken::require_refusal(file, &mut rng);
    }
    let read = text::read_normalized_text(&bytes[..]).expect("it is UTF-8 or UTF-16");
    assert_eq!(read, format!("{misspelt}{text}"), "{file} is misread");
    if !misspelt.is_empty() {
        let refusal = Config::parse(&read, file).err().map(|error| error.to_string());
        assert!(refusal.as_ref().is_some_and(|why| why.contains("dir-data")), "{file}: {refusal:?}");
    }
    Ok(Config::parse(&read[misspelt.len()..], file)?.0)
}
