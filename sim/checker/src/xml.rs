//! Escapes text for SVG and JUnit files.

/// Escapes `text` for use in an element or an attribute. Control characters and noncharacters become U+FFFD, because
/// XML cannot escape them.
pub fn escape(text: &str) -> String {
    let is_forbidden = |letter: char| letter.is_control() || matches!(letter, '\u{fffe}' | '\u{ffff}');
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;");
    text.replace(is_forbidden, "\u{fffd}")
}
