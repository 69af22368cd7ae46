//! Draws operations as a timeline for a terminal. The bars show the order of events, and are not to scale.

/// The maximum number of operations to show. The last ones are kept, because the violation is at the end.
pub const ROWS_MAX: usize = 40;

/// The target width of the timeline in columns. `MOMENT_WIDTHS` is the minimum and maximum width between two events.
const BARS_WIDTH: usize = 60;
const MOMENT_WIDTHS: (usize, usize) = (2, 8);

/// An operation of any model, as it is drawn.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bar {
    pub process: u64,
    pub node: Option<u64>,
    /// The request and its result.
    pub label: String,
    /// The history index of the invocation. `return_index` is that of the response, if there is one.
    pub invoke_index: usize,
    pub return_index: Option<usize>,
    pub invoke_time: u64,
    pub return_time: Option<u64>,
}

/// Renders one row per bar, and marks the bar at index `wrong` with `name`. Each invocation and each response is one
/// step on the axis.
pub fn rows(bars: &[Bar], wrong: usize, name: &str) -> String {
    let hidden = bars.len().saturating_sub(ROWS_MAX);
    let shown = &bars[hidden..];
    let has_times = shown.iter().any(|bar| bar.invoke_time > 0);
    let moments = moments(shown);
    let rows: Vec<[String; 4]> = shown.iter().map(|bar| row(bar, has_times, &moments)).collect();
    let widths = [0, 1, 2, 3].map(|column| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0));
    let mut text = if hidden > 0 { format!("  {hidden} earlier ones, and\n") } else { String::new() };
    for (place, row) in rows.iter().enumerate() {
        let cells =
            row.iter().zip(widths).filter(|(_, width)| *width > 0).map(|(cell, width)| format!("{cell:width$}"));
        let line = cells.collect::<Vec<_>>().join("  ");
        let mark = if hidden + place == wrong { format!("  <- {name}") } else { String::new() };
        text.push_str(&format!("  {}{mark}\n", line.trim_end()));
    }
    text.push('\n');
    if bars.iter().any(|bar| bar.return_index.is_none()) {
        text.push_str("  ? no answer came: it may have acted at any later time, or never\n");
    }
    text
}

/// Returns the sorted history indexes at which one of `bars` begins or ends.
pub fn moments(bars: &[Bar]) -> Vec<usize> {
    let mut moments: Vec<usize> =
        bars.iter().flat_map(|one| [Some(one.invoke_index), one.return_index]).flatten().collect();
    moments.sort_unstable();
    moments
}

fn row(bar: &Bar, has_times: bool, moments: &[usize]) -> [String; 4] {
    let time = if has_times { format!("{:.3} s", bar.invoke_time as f64 / 1e9) } else { String::new() };
    let node = bar.node.map_or(String::new(), |node| format!(", node{node}"));
    [time, format!("client {}{node}", bar.process), bar.label.clone(), drawn(bar, moments)]
}

/// Draws `[===]` from the request to the response, or `[====?` if there was no response.
fn drawn(bar: &Bar, moments: &[usize]) -> String {
    let step = (BARS_WIDTH / moments.len()).clamp(MOMENT_WIDTHS.0, MOMENT_WIDTHS.1);
    let column = |moment: usize| step * moments.binary_search(&moment).expect("every moment has a column");
    let start = column(bar.invoke_index);
    let (end, mark) = match bar.return_index {
        Some(answer) => (column(answer), ']'),
        None => (step * moments.len(), '?'),
    };
    format!("{}[{}{mark}", " ".repeat(start), "=".repeat(end - start - 1))
}
