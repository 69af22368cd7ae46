//! Keeps any text well-formed in SVG and JUnit files.

/// `text` as the content of an element or an attribute. XML has no escape for a control character or a noncharacter.
pub fn escape(text: &str) -> String {
    let is_forbidden = |letter: char| letter.is_control() || matches!(letter, '\u{fffe}' | '\u{ffff}');
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;");
    text.replace(is_forbidden, "\u{fffd}")
}
