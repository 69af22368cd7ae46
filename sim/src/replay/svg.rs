//! Draws a time range of a run as an SVG picture for documents: faults, nodes with their leaderships, messages between
//! nodes, and client requests. The picture grows in height so that no labels overlap.

use std::{collections::BTreeSet, fmt::Write as _};

use matrixkv_checker::{card::wrap, xml::escape};

use super::Run;

const WIDTH: f64 = 920.0;
/// The x coordinates of the ends of the time axis. Lane names are drawn to its left.
const LEFT: f64 = 104.0;
const RIGHT: f64 = WIDTH - 10.0;
/// The width of a character, in a wide font.
const CHARACTER: f64 = 7.7;
/// The height of one line of a label plus the bar below it.
const ROW_HEIGHT: f64 = 21.0;
const CLIENT_HEIGHT: f64 = 15.0;
const STYLE: &str = "text{font:12px system-ui,sans-serif;fill:#24292f}.paper{fill:#fff}.lane{stroke:#d0d7de}.away{fill:#ffd7d5}\
                     .leads{fill:#1a7f37}.fault{fill:#cf222e}.message{stroke:#0969da;stroke-opacity:.28;stroke-width:.8}\
                     .lost{stroke:#cf222e;stroke-opacity:.5}.done{fill:#4ac26b}.failed,.unknown{fill:#d4a72c}.time{fill:#57606a}\
                     .label{paint-order:stroke;stroke:#fff;stroke-width:4;stroke-linejoin:round}.middle{text-anchor:middle}";

/// A labelled time interval.
struct Span {
    class: &'static str,
    from: u64,
    until: u64,
    text: String,
}

struct Picture<'a> {
    run: &'a Run<'a>,
    from: u64,
    until: u64,
    /// The y coordinate of the bottom of what has been drawn so far.
    bottom: f64,
    /// The layers, from the back to the front.
    shades: String,
    shapes: String,
    labels: String,
}

impl Picture<'_> {
    fn x(&self, at: u64) -> f64 {
        let part = at.clamp(self.from, self.until) - self.from;
        LEFT + (RIGHT - LEFT) * part as f64 / (self.until - self.from) as f64
    }

    fn shows(&self, from: u64, until: u64) -> bool {
        from < self.until && until >= self.from
    }

    fn bar(&self, class: &str, (from, until): (u64, u64), y: f64, height: f64) -> String {
        let left = self.x(from);
        let width = (self.x(until) - left).max(1.0);
        format!(r#"<rect class="{class}" x="{left:.1}" y="{y:.1}" width="{width:.1}" height="{height}"/>"#)
    }

    fn text(&mut self, class: &str, x: f64, y: f64, text: &str) {
        let _ = write!(self.labels, r#"<text class="{class}" x="{x:.1}" y="{y:.1}">{}</text>"#, escape(text));
    }

    /// Draws each span as its label above a bar, in the first rows that are free there.
    fn rows(&mut self, mut spans: Vec<Span>) {
        spans.retain(|span| self.shows(span.from, span.until));
        spans.sort_by_key(|span| span.from);
        let mut ends: Vec<f64> = Vec::new();
        for Span { class, from, until, text } in spans {
            let lines = wrap(&text, ((RIGHT - LEFT) / CHARACTER) as usize);
            let width = lines.iter().map(|line| line.chars().count()).max().unwrap_or_default() as f64 * CHARACTER;
            let left = self.x(from).min(RIGHT - width);
            let is_free = |row: &usize| ends.iter().skip(*row).take(lines.len()).all(|end| *end <= left);
            let row = (0..ends.len()).find(is_free).unwrap_or(ends.len());
            ends.resize(ends.len().max(row + lines.len()), 0.0);
            // Reserve an extra character, since a short word may consist of wide letters only.
            ends[row..row + lines.len()].fill(self.x(until).max(left + width + CHARACTER));
            let mut baseline = self.bottom + ROW_HEIGHT * row as f64 - 3.0;
            for line in &lines {
                baseline += 15.0;
                self.text("label", left, baseline, line);
            }
            let bar = self.bar(class, (from, until), baseline + 4.0, 4.0);
            self.shapes += &bar;
        }
        self.bottom += ROW_HEIGHT * ends.len().max(1) as f64;
    }

    fn faults(&mut self) {
        let span = |&(from, until, text): &(u64, u64, &str)| Span { class: "fault", from, until, text: text.into() };
        self.text("", 10.0, self.bottom + 12.0, "faults");
        self.rows(self.run.faults.iter().map(span).collect());
        self.bottom += 8.0;
    }

    /// Draws the lane of a node, and returns the y coordinate of its line.
    fn node(&mut self, node: usize) -> f64 {
        let (run, top) = (self.run, self.bottom);
        let states = || run.states.iter().filter(|away| away.2 == node);
        let away = states().map(|away| Span {
            class: "away",
            from: away.0,
            until: away.1,
            text: if away.3 { "paused" } else { "down" }.into(),
        });
        // Prophet's group is shard 0.
        let led = run.leaders.iter().filter(|led| led.2 == node && led.3 != 0).map(|led| Span {
            class: "leads",
            from: led.0,
            until: led.1,
            text: format!("leads shard {} in term {}", led.3, led.4),
        });
        self.rows(away.chain(led).collect());
        let y = self.bottom + 4.0;
        self.bottom += 20.0;
        for away in states() {
            if self.shows(away.0, away.1) {
                let shade = self.bar("away", (away.0, away.1), top - 3.0, y - top + 10.0);
                self.shades += &shade;
            }
        }
        let _ = write!(self.shapes, r#"<line class="lane" x1="{LEFT}" x2="{RIGHT}" y1="{y}" y2="{y}"/>"#);
        self.text("", 10.0, y + 4.0, &format!("node{node}"));
        y
    }

    fn messages(&mut self, lines: &[f64]) {
        let run = self.run;
        let shown =
            run.messages.iter().filter(|message| (self.from..self.until).contains(&message.0) && message.6 != 0);
        for message in shown.collect::<Vec<_>>() {
            let (Some(y1), Some(y2)) = (lines.get(message.1), lines.get(message.2)) else { continue };
            let class = if message.3.is_some() { "message" } else { "message lost" };
            let (x1, x2) = (self.x(message.0), self.x(message.3.unwrap_or(message.0)));
            let _ = write!(self.shapes, r#"<line class="{class}" x1="{x1:.1}" x2="{x2:.1}" y1="{y1}" y2="{y2}"/>"#);
        }
    }

    /// Draws a lane for each client that has a request in the time range.
    fn clients(&mut self) {
        let run = self.run;
        let asks: Vec<_> = run.asks.iter().filter(|ask| self.shows(ask.1, ask.2.unwrap_or(run.end))).collect();
        for client in asks.iter().map(|ask| ask.0).collect::<BTreeSet<_>>() {
            self.text("", 10.0, self.bottom + 9.0, &run.lanes[client]);
            for ask in asks.iter().filter(|ask| ask.0 == client) {
                // An operation without an end, such as the expiry of a key, must not hide the later ones.
                let height = if ask.2.is_some() { 9.0 } else { 1.0 };
                let bar = self.bar(ask.3, (ask.1, ask.2.unwrap_or(run.end)), self.bottom, height);
                self.shapes += &bar;
            }
            self.bottom += CLIENT_HEIGHT;
        }
    }

    /// Draws the time axis, with at most eight ticks at round times.
    fn times(&mut self) {
        let mut steps = (0..19).flat_map(|power| [1, 2, 5].map(|factor| factor * 10_u64.pow(power)));
        let step = steps.find(|step| (self.until - self.from) / step < 8).expect("the last step is long");
        self.bottom += 16.0;
        self.text("", 10.0, self.bottom, "time");
        for at in (self.from.div_ceil(step)..=self.until / step).map(|nth| nth * step) {
            let (x, y) = (self.x(at), self.bottom - 12.0);
            let _ = write!(self.shapes, r#"<line class="lane" x1="{x:.1}" x2="{x:.1}" y1="{y}" y2="{}"/>"#, y - 6.0);
            let text = format!("{} s", at as f64 / 1e6);
            let width = text.len() as f64 * CHARACTER;
            if x + width / 2.0 <= WIDTH {
                self.text("time middle", x, self.bottom, &text);
            }
        }
    }
}

/// Draws `run` between the times `from` and `until`, in microseconds.
pub(super) fn draw(run: &Run<'_>, from: u64, until: u64) -> String {
    let [shades, shapes, labels] = <[String; 3]>::default();
    let mut picture = Picture { run, from, until: until.max(from + 1), bottom: 10.0, shades, shapes, labels };
    picture.faults();
    let lines: Vec<_> = (0..run.nodes).map(|node| picture.node(node)).collect();
    picture.messages(&lines);
    picture.clients();
    picture.times();
    let Picture { bottom, shades, shapes, labels, .. } = picture;
    let height = bottom + 10.0;
    format!(
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img"><style>{STYLE}</style><rect class="paper" width="{WIDTH}" height="{height}" rx="6"/>{shades}{shapes}{labels}</svg>"#
    ) + "\n"
}
