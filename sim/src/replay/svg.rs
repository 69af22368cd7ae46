//! A stretch of a run as one picture, for a document: nodes with their leaderships, messages between them, and
//! clients' requests.

use std::fmt::Write as _;

use super::Run;

const WIDTH: f64 = 920.0;
/// The left part, for names.
const NAMES: f64 = 70.0;
const NODE_HEIGHT: f64 = 44.0;
const CLIENT_HEIGHT: f64 = 14.0;
/// Of a band or a bar within its lane.
const BAND_HEIGHT: f64 = 9.0;
const STYLE: &str = "text{font:12px system-ui,sans-serif;fill:#24292f}.paper{fill:#fff}.lane{stroke:#d0d7de}.away{fill:#ffd7d5}\
                     .leads{fill:#1a7f37}.message{stroke:#0969da;stroke-opacity:.28;stroke-width:.8}.lost{stroke:#cf222e;stroke-opacity:.5}\
                     .done{fill:#4ac26b}.failed,.unknown{fill:#d4a72c}.time{fill:#57606a}";

struct Picture<'a> {
    run: &'a Run<'a>,
    from: u64,
    until: u64,
    out: String,
}

impl Picture<'_> {
    fn x(&self, at: u64) -> f64 {
        let part = at.clamp(self.from, self.until) - self.from;
        NAMES + (WIDTH - NAMES - 10.0) * part as f64 / (self.until - self.from) as f64
    }

    fn node_y(node: usize) -> f64 {
        34.0 + NODE_HEIGHT * node as f64
    }

    fn client_y(&self, client: usize) -> f64 {
        Self::node_y(self.run.nodes) + CLIENT_HEIGHT * client as f64
    }

    fn bar(&mut self, class: &str, from: u64, until: u64, y: f64, height: f64) {
        if from < self.until && until > self.from {
            let (left, right) = (self.x(from), self.x(until));
            let width = (right - left).max(1.0);
            let _ = write!(
                self.out,
                r#"<rect class="{class}" x="{left:.1}" y="{y:.1}" width="{width:.1}" height="{height}"/>"#
            );
        }
    }

    fn text(&mut self, class: &str, x: f64, y: f64, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        let _ = write!(self.out, r#"<text class="{class}" x="{x:.1}" y="{y:.1}">{text}</text>"#);
    }

    fn nodes(&mut self) {
        for node in 0..self.run.nodes {
            let y = Self::node_y(node);
            let _ = write!(self.out, r#"<line class="lane" x1="{NAMES}" x2="{}" y1="{y}" y2="{y}"/>"#, WIDTH - 10.0);
            self.text("", 10.0, y + 4.0, &format!("node{node}"));
        }
        let run = self.run;
        for away in &run.states {
            let top = Self::node_y(away.2) - NODE_HEIGHT / 2.0 + 3.0;
            self.bar("away", away.0, away.1, top, NODE_HEIGHT - 6.0);
            if (self.from..self.until).contains(&away.0) {
                self.text("time", self.x(away.0) + 4.0, top + 14.0, if away.3 { "paused" } else { "killed" });
            }
        }
        // Prophet's group is shard 0.
        for led in run.leaders.iter().filter(|led| led.3 != 0) {
            self.bar("leads", led.0, led.1, Self::node_y(led.2) - BAND_HEIGHT / 2.0, BAND_HEIGHT);
            if led.0 < self.until && led.1 > self.from {
                self.text("time", self.x(led.0) + 4.0, Self::node_y(led.2) - 9.0, &format!("leads in term {}", led.4));
            }
        }
    }

    fn messages(&mut self) {
        let run = self.run;
        let shown =
            run.messages.iter().filter(|message| (self.from..self.until).contains(&message.0) && message.6 != 0);
        for message in shown.collect::<Vec<_>>() {
            let class = if message.3.is_some() { "message" } else { "message lost" };
            let (x1, x2) = (self.x(message.0), self.x(message.3.unwrap_or(message.0)));
            let (y1, y2) = (Self::node_y(message.1), Self::node_y(message.2));
            let _ = write!(self.out, r#"<line class="{class}" x1="{x1:.1}" x2="{x2:.1}" y1="{y1}" y2="{y2}"/>"#);
        }
    }

    /// How many of the first clients ask something in this stretch.
    fn busy_clients(&self) -> usize {
        let asks = self.run.asks.iter().filter(|ask| (self.from..self.until).contains(&ask.1));
        asks.map(|ask| ask.0 + 1).max().unwrap_or_default()
    }

    fn clients(&mut self) {
        let run = self.run;
        for client in 0..self.busy_clients() {
            let y = self.client_y(client) + 8.0;
            self.text("", 10.0, y, &format!("client{client}"));
        }
        for ask in &run.asks {
            self.bar(ask.3, ask.1, ask.2.unwrap_or(run.end), self.client_y(ask.0), BAND_HEIGHT);
        }
    }

    fn times(&mut self, y: f64) {
        let second = 1_000_000;
        for at in (self.from.div_ceil(second)..=self.until / second).map(|at| at * second) {
            let x = self.x(at);
            self.text("time", x - 8.0, y, &format!("{} s", at / second));
        }
    }
}

/// Draws `run` between two moments, in microseconds.
pub(super) fn draw(run: &Run<'_>, from: u64, until: u64) -> String {
    let mut picture = Picture { run, from, until, out: String::new() };
    let height = picture.client_y(picture.busy_clients()) + 26.0;
    let _ = write!(
        picture.out,
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img"><style>{STYLE}</style><rect class="paper" width="{WIDTH}" height="{height}" rx="6"/>"#
    );
    picture.nodes();
    picture.messages();
    picture.clients();
    picture.times(height - 8.0);
    picture.out + "</svg>\n"
}
