//! The SVG of a card: the kind of a violation and its sentence, and below them bars and text from top to bottom.

use std::fmt::{Display, Write as _};

pub(super) const MARGIN: f64 = 24.0;
pub(super) const BAR_HEIGHT: f64 = 30.0;
const WIDTH_MIN: f64 = 760.0;
/// Widths of a character in a bar, in the sentence and in small text.
pub(super) const IN_BAR: f64 = 8.5;
const IN_SENTENCE: f64 = 11.5;
const IN_SMALL: f64 = 7.5;

const STYLE: &str = "text{font:15px system-ui,sans-serif;fill:#1c2430}.paper{fill:#fff;stroke:#d8dde4}.lane{stroke:#eef1f5}\
                     .small{font-size:13px;fill:#66707e}.sentence{font-size:20px;font-weight:600}\
                     .done{fill:#2e7d32}.open{fill:#b26a00}.wrong{fill:#c62828}\
                     .arrow{fill:none;stroke:#c62828;stroke-width:2}\
                     .in{font:14px ui-monospace,monospace;fill:#fff}.name{font-size:13px;font-weight:600;fill:#fff}";

pub(super) struct Sheet {
    pub width: f64,
    /// The bottom edge of everything drawn so far.
    pub bottom: f64,
    out: String,
}

impl Sheet {
    /// Creates a sheet and draws its heading. `right` is the right edge of the longest bar.
    pub fn new(right: f64, kind: &str, about: &str, sentence: &str) -> Sheet {
        let mut sheet = Sheet { width: (right + MARGIN).max(WIDTH_MIN), bottom: 49.0, out: String::new() };
        let kind_width = kind.len() as f64 * IN_SMALL + 22.0;
        sheet.bar("wrong", MARGIN, 20.0, kind_width, 24.0);
        sheet.text("name", MARGIN + 9.0, 37.0, kind);
        let beside = MARGIN + kind_width + 12.0;
        if beside + about.chars().count() as f64 * IN_SMALL <= sheet.width - MARGIN {
            sheet.text("small", beside, 37.0, about);
        } else {
            sheet.note(MARGIN, about);
        }
        sheet.paragraph("sentence", MARGIN, IN_SENTENCE, &capital(sentence));
        sheet.bottom += 13.0;
        sheet
    }

    /// Appends a paragraph of small text at the bottom, starting at the x coordinate `left`.
    pub fn note(&mut self, left: f64, text: &str) {
        self.paragraph("small", left, IN_SMALL, text);
    }

    fn paragraph(&mut self, class: &str, left: f64, character_width: f64, text: &str) {
        for line in wrap(text, ((self.width - left - MARGIN) / character_width) as usize) {
            self.bottom += (2.5 * character_width).round();
            self.text(class, left, self.bottom, &line);
        }
    }

    pub fn write(&mut self, text: impl Display) {
        write!(self.out, "{text}").expect("writing to a String cannot fail");
    }

    pub fn bar(&mut self, class: &str, x: f64, y: f64, width: f64, height: f64) {
        self.write(format_args!(
            r#"<rect class="{class}" x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}" rx="5"/>"#
        ));
    }

    pub fn text(&mut self, class: &str, x: f64, y: f64, text: &str) {
        let text = crate::xml::escape(text);
        self.write(format_args!(r#"<text class="{class}" x="{x:.1}" y="{y:.1}">{text}</text>"#));
    }

    pub fn finish(self) -> String {
        let (Sheet { width, out, .. }, height) = (&self, self.bottom + 18.0);
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" role="img"><style>{STYLE}</style><rect class="paper" width="{width}" height="{height}" rx="10"/>{out}</svg>"#
        ) + "\n"
    }
}

fn capital(sentence: &str) -> String {
    let mut characters = sentence.chars();
    let first = characters.next().map(|first| first.to_uppercase().to_string());
    first.unwrap_or_default() + characters.as_str()
}

/// Wraps `text` into lines of at most `length` characters. A word is split only if it is longer than a line.
pub fn wrap(text: &str, length: usize) -> Vec<String> {
    let mut lines = vec![String::new()];
    let words: Vec<Vec<char>> = text.split(' ').map(|word| word.chars().collect()).collect();
    for word in words.iter().flat_map(|word| word.chunks(length)).map(String::from_iter) {
        let line = lines.last_mut().expect("there is one");
        if line.is_empty() || line.chars().count() + word.chars().count() < length {
            line.push_str(if line.is_empty() { "" } else { " " });
            line.push_str(&word);
        } else {
            lines.push(word);
        }
    }
    lines
}
