//! A run as one page: a lane for each node and each client, messages as arrows, leaderships as bands, cuts, pauses and
//! crashes shaded, the clients' results, and the violation. The page needs no network and no other file.
//!
//! Invariants:
//! - the same run gives the same page, byte for byte;
//! - nothing in a run can become part of the page's code: it is packed data, and shown as text.

mod bands;
mod card;
mod excerpt;
mod frames;
mod lanes;
mod lines;
mod suspects;
mod svg;
mod words;

use std::time::Duration;

use base64::{Engine as _, prelude::BASE64_STANDARD};
use flate2::{Compression, write::GzEncoder};
pub use matrixkv_checker::card::{card, card_of_transactions};
use serde::Serialize;

use self::words::Words;
pub use self::{
    card::card_of_run,
    excerpt::{Excerpt, Line, Source},
};
use crate::{
    check::Invariant,
    history::{Event, Operation, operations},
    linear::{self, Budget},
    record::Activity,
    run::{Recorded, Report},
};

/// Maximum number of client lanes for an imported history. Some tools use a new process for every operation.
const LANES_MAX: u64 = 64;

/// The HTML template of the page.
const PAGE: &str = include_str!("page.html");

/// The placeholder in `PAGE` that is replaced with the run's data.
const MARK: &str = "@RUN@";

/// The data that the page's script reads. Times are in microseconds, and a `Word` is an index into `words`.
#[derive(Default, Serialize)]
struct Run<'a> {
    title: String,
    verdict: &'static str,
    command: String,
    violations: Vec<ShownViolation<'a>>,
    /// The picture of the violation.
    card: Option<String>,
    nodes: usize,
    clients: usize,
    /// The names of the clients' lanes.
    lanes: Vec<String>,
    end: u64,
    missing: usize,
    words: Vec<String>,
    messages: Vec<lines::Message>,
    events: Vec<lines::Marker>,
    asks: Vec<lines::ClientRequest>,
    /// The lines of a user's program, if the run had one.
    program: Option<Vec<lines::Row>>,
    /// The index of the line that the user should read first, and the reason.
    focus: Option<(usize, String)>,
    states: Vec<bands::Away>,
    /// The start, end and description of each fault.
    faults: Vec<(u64, u64, &'a str)>,
    cuts: Vec<bands::Cut>,
    leaders: Vec<bands::Led>,
}

#[derive(Serialize)]
struct ShownViolation<'a> {
    at: u64,
    letter: &'static str,
    /// The invariant, with its letter.
    name: String,
    text: &'a str,
}

/// Renders the HTML page of a recorded run.
///
/// # Panics
///
/// If the run was not recorded.
pub fn page(report: &Report, command: String) -> String {
    titled_page(report, format!("seed {}", report.knobs.seed), command)
}

/// Like [`page`], but with a custom title, for a run that its seed alone does not reproduce.
pub fn titled_page(report: &Report, title: String, command: String) -> String {
    Run { title, command, ..run(report) }.draw()
}

/// Returns the lines of the user's program, with those relevant to the run's first violation selected.
pub fn excerpt<'a>(report: &Report, recorded: &'a Recorded) -> Excerpt<'a> {
    let message = report.violations.first().map_or("", |violation| match violation.invariant {
        // Strip the panic's location, so that its line number is not mistaken for the number in a key.
        Invariant::Panic => violation.message.rsplit_once(" (").map_or(&*violation.message, |(message, _)| message),
        _ => "",
    });
    Excerpt::of(recorded, message)
}

/// Draws the time range `from..until` of a recorded run as an SVG picture.
///
/// # Panics
///
/// If the run was not recorded.
pub fn picture(report: &Report, from: Duration, until: Duration) -> String {
    svg::draw(&run(report), from.as_micros() as u64, until.as_micros() as u64)
}

/// Renders the HTML page for a standalone history and its verdict. `name` says where the history came from.
pub fn page_of_history(name: &str, mut history: Vec<Event>, verdict: &linear::Verdict, command: String) -> String {
    give_times(&mut history);
    let operations = operations(&history).expect("it was checked");
    let mut words = Words::default();
    let lanes = history.iter().map(|event| event.process + 1).max().unwrap_or(1).min(LANES_MAX);
    let asks = lines::asks(&history, &operations, verdict, lanes as usize, &mut words);
    let (text, card) = (verdict.to_string(), card(verdict));
    let wrong = |shortest: &[Operation]| {
        let last = shortest.iter().map(|one| history[one.invoke_index].time).max().unwrap_or_default();
        ShownViolation { at: last / 1000, letter: Invariant::Linearizable.letter(), name: "[L]".into(), text: &text }
    };
    let (verdict, violations) = match verdict {
        linear::Verdict::Linearizable { .. } => ("passed", Vec::new()),
        linear::Verdict::Undecided { .. } => ("undecided", Vec::new()),
        linear::Verdict::Violation { shortest, .. } => ("failed", vec![wrong(shortest)]),
    };
    let run = Run {
        title: name.to_owned(),
        verdict,
        command,
        violations,
        card,
        nodes: history.iter().filter_map(|event| event.node).max().map_or(0, |node| node as usize + 1),
        clients: asks.iter().map(|ask| ask.0 + 1).max().unwrap_or_default(),
        lanes: lanes::of_history(&history, lanes),
        end: history.iter().map(|event| event.time / 1000).max().unwrap_or_default() + 1,
        asks,
        words: words.into_list(),
        ..Run::default()
    };
    run.draw()
}

/// Spaces the events one millisecond apart if the history has no timestamps, as in some formats.
fn give_times(history: &mut [Event]) {
    if history.iter().all(|event| event.time == 0) {
        for (event, n) in history.iter_mut().zip(1..) {
            event.time = n * 1_000_000;
        }
    }
}

impl Run<'_> {
    fn draw(&self) -> String {
        let mut packer = GzEncoder::new(Vec::new(), Compression::default());
        serde_json::to_writer(&mut packer, self)
            .expect("all map keys are valid in JSON, and writing to a Vec cannot fail");
        let packed = packer.finish().expect("writing to a Vec cannot fail");
        PAGE.replacen(MARK, &BASE64_STANDARD.encode(packed), 1)
    }
}

/// Collects the data of a recorded run, without a title and a command.
fn run<'a>(report: &'a Report) -> Run<'a> {
    let recorded = report.recorded.as_ref().expect("only a recorded run can be drawn");
    let mut words = Words::default();
    let micros = |time: Duration| time.as_micros() as u64;
    let end = micros(report.simulated);
    let (knobs, recording) = (&report.knobs, &recorded.recording);
    let messages = lines::messages(recording, &mut words);
    let mut events = lines::trace_events(recording, &mut words);
    events.extend(lines::faults(&recorded.faults, &mut words));
    events.sort_by_key(|event| event.0);
    let operations = operations(&recorded.history).expect("a recorded history is well-formed");
    let order = linear::check_operations(&operations, Budget::default());
    let Activity { machines, exchanges, forgotten, .. } = &recorded.program;
    let excerpt = (!machines.is_empty()).then(|| excerpt(report, recorded));
    let (asks, lanes) = match &machines[..] {
        [] => (lines::asks(&recorded.history, &operations, &order, knobs.lanes(), &mut words), lanes::of_run(knobs)),
        machines => (lines::exchanges(exchanges, &mut words), machines.to_vec()),
    };
    let wrong = |violation: &'a crate::check::Violation| ShownViolation {
        at: micros(violation.at),
        letter: violation.invariant.letter(),
        name: violation.invariant.to_string(),
        text: &violation.message,
    };
    Run {
        verdict: report.verdict().into(),
        violations: report.violations.iter().map(wrong).collect(),
        card: card_of_run(report),
        faults: recorded.faults.iter().map(|(span, text)| (micros(span.start), micros(span.end), &**text)).collect(),
        nodes: knobs.nodes,
        clients: asks.iter().map(|ask| ask.0 + 1).max().unwrap_or_default(),
        lanes,
        end,
        missing: recording.missing + forgotten,
        messages,
        events,
        asks,
        program: excerpt.as_ref().map(|excerpt| lines::rows(excerpt, exchanges, &mut words)),
        focus: excerpt.and_then(|excerpt| excerpt.focus),
        states: bands::away(recording, end),
        cuts: bands::cuts(recording, end),
        leaders: bands::led(recording, end),
        words: words.into_list(),
        ..Run::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::{
        fault::{Fault, Isolate, Kill, PowerLoss},
        history::{self, EventType, Function},
        knobs::{Clients, Knobs, Transport},
        plan::Plan,
        run::Options,
        search::run,
        target::Target,
    };

    /// Records a short run in which one node goes down and another is isolated, so that messages are lost.
    fn recorded(transport: Transport) -> Report {
        let knobs = Knobs { transport, workloads: [Clients::Set].into(), ..Knobs::draw_plain(3) };
        let (at, lasts) = (Duration::from_secs(4), Duration::from_secs(2));
        // A machine that loses power does not close its connections, so its peers keep sending.
        let kill_kind: Fault = match transport {
            Transport::Datagrams => Kill { node: Target::Node(1), down: lasts }.into(),
            Transport::Streams => PowerLoss { node: Target::Node(1), down: lasts }.into(),
        };
        let plan = Plan::empty(Duration::from_secs(10))
            .with(at, kill_kind)
            .with(at + lasts, Isolate { node: Target::Node(2), lasts: lasts / 2 });
        run(Options { recording: true, ..Options::of_plan(knobs, plan) })
    }

    /// Extracts the run's data from a page.
    fn unpacked(page: &str) -> Value {
        let (_, data) = page.split_once("<script id=\"run\" type=\"text/plain\">").unwrap();
        let packed = BASE64_STANDARD.decode(data.split_once("</script>").unwrap().0).unwrap();
        serde_json::from_reader(flate2::read::GzDecoder::new(&packed[..])).unwrap()
    }

    #[test]
    fn a_page_has_what_the_run_had() {
        let report = recorded(Transport::Datagrams);
        let page = page(&report, "run </script> & \"it\"".into());
        assert_eq!(page.matches("</script>").count(), 2, "no text of a run can close a script element");
        let run = unpacked(&page);
        let words = |value: &Value| run["words"][value.as_u64().unwrap() as usize].as_str().unwrap().to_owned();
        let of = |list: &str| run[list].as_array().unwrap().clone();
        assert_eq!(run["command"], "run </script> & \"it\"");
        assert_eq!(run["verdict"], "passed");
        let lost = of("messages").iter().filter(|message| message[3].is_null()).count() as u64;
        assert!((1..=lost).contains(&report.counters.get("messages lost")), "{lost}");
        assert!(
            of("events").iter().any(|event| words(&event[2]) == "fault" && words(&event[4]).starts_with("kill: node1"))
        );
        assert!(of("events").iter().any(|event| words(&event[2]) == "leads"));
        assert!(
            of("states").iter().any(|away| away[2] == 1 && away[3] == false && away[0].as_u64() >= Some(4_000_000))
        );
        assert!(of("cuts").iter().any(|cut| cut[2] == 2) && of("cuts").iter().any(|cut| cut[3] == 2));
        assert_eq!((&of("lanes")[0], of("lanes").len()), (&"client 0".into(), report.knobs.lanes()));
        assert!(of("asks").len() as u64 >= report.counters.operations().1);
        assert_eq!(
            page,
            super::page(&recorded(Transport::Datagrams), "run </script> & \"it\"".into()),
            "the same run, the same page"
        );
    }

    #[test]
    fn a_history_alone_is_drawn_with_its_card() {
        let event = |process, event_type, f, text: Option<&str>| Event {
            process,
            event_type,
            f,
            key: "k".into(),
            value: history::Value::Text(text.map(str::to_owned)),
            time: 0,
            node: None,
        };
        let history = vec![
            event(0, EventType::Invoke, Function::Set, Some("<new>")),
            event(0, EventType::Ok, Function::Set, Some("<new>")),
            event(1, EventType::Invoke, Function::Get, None),
            event(1, EventType::Ok, Function::Get, None),
        ];
        let verdict = linear::check(&history, Budget::default());
        let page = page_of_history("h.jsonl", history, &verdict, "check h.jsonl".into());
        let run = unpacked(&page);
        assert_eq!((&run["verdict"], &run["clients"]), (&"failed".into(), &2.into()));
        assert!(run["violations"][0]["text"].as_str().unwrap().contains("not linearizable: key \"k\""));
        let asks = run["asks"].as_array().unwrap();
        assert!(asks.iter().all(|ask| ask[6] == true), "both are in the counterexample: {asks:?}");
        assert!(asks[0][2].as_u64() < asks[1][1].as_u64(), "they have times although the history has none");
        let card = run["card"].as_str().unwrap();
        for part in [">stale read<", ">key &quot;k&quot;<", "\"done\"", ">write &quot;&lt;new&gt;&quot;<", "\"wrong\""]
        {
            assert!(card.contains(part), "no {part} in {card}");
        }
    }

    #[test]
    fn messages_on_streams_are_drawn_as_well() {
        let report = recorded(Transport::Streams);
        let mut words = Words::default();
        let messages = lines::messages(&report.recorded.as_ref().expect("it was recorded").recording, &mut words);
        let drawn = serde_json::to_value(&messages).unwrap();
        let drawn = drawn.as_array().unwrap();
        let words = words.into_list();
        let of_kind = |kind: &str| {
            let place = words.iter().position(|word| word == kind).unwrap_or_else(|| panic!("no {kind}"));
            drawn.iter().filter(move |message| message[5] == place)
        };
        assert!(of_kind("handshake").count() > 10 && of_kind("raft append").count() > 100);
        let arrives = |message: &Value| message[3].is_null() || message[3].as_u64() > message[0].as_u64();
        assert!(of_kind("raft append").all(arrives));
        let nodes = |message: &Value| [1, 2].iter().all(|end| message[*end].as_u64() < Some(report.knobs.nodes as u64));
        assert!(drawn.iter().all(nodes), "only messages between nodes are drawn");
        let while_away = |message: &Value, node: usize, second: u64| {
            message[2] == node && message[0].as_u64().is_some_and(|at| (second..second + 1).contains(&(at / 1_000_000)))
        };
        let to_the_dead: Vec<_> = drawn.iter().filter(|message| while_away(message, 1, 4)).collect();
        assert!(to_the_dead.iter().any(|message| message[3].is_null()), "{to_the_dead:?}");
        let across_the_cut = drawn.iter().filter(|message| while_away(message, 2, 6));
        assert!(across_the_cut.into_iter().any(|message| message[3].as_u64() >= Some(7_000_000)), "what waits arrives");
    }

    #[test]
    fn the_end_of_a_ttl_is_no_request() {
        let file = crate::plan_file::PlanFile::parse("end-at = '10s'").unwrap();
        let report = run(Options { recording: true, ..Options::of_plan(file.knobs, file.plan) });
        let history = &report.recorded.as_ref().unwrap().history;
        assert!(history.iter().any(|event| event.f == Function::Cas && event.node.is_none()), "no value had a TTL");
        let run = unpacked(&page(&report, String::new()));
        assert!(run["asks"].as_array().unwrap().iter().all(|ask| !ask[2].is_null()));
    }

    #[test]
    fn recording_changes_nothing() {
        for transport in [Transport::Datagrams, Transport::Streams] {
            let report = recorded(transport);
            let plain = run(Options::of_plan(report.knobs.clone(), report.plan.clone()));
            assert_eq!(plain.trace_hash, report.trace_hash);
            assert!(plain.recorded.is_none());
        }
    }
}
