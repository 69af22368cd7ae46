//! The file format of a run, `plan.toml`: the knobs, the faults, and the clients' requests. Such a file can be printed,
//! edited and run again. Shrinking a failing seed produces one.

use std::{path::Path, time::Duration};

use matrixkv::{config::Config, planted::Bug};
use serde::{Deserialize, Serialize};
use toml::{Spanned, Table, Value};

use crate::{
    check::serving::Serving,
    fault::check_links,
    invariant::Invariant,
    knobs::{Knobs, PROPHET_NODES, Place},
    plan::{Change, Liveness, Plan, Timed},
    script::{Act, Script},
    span,
};

/// The maximum number of nodes in a plan.
pub const NODES_MAX: usize = 9;

/// The maximum number of clients in a plan.
pub const CLIENTS_MAX: usize = 1000;

/// The maximum duration of a run.
pub const LENGTH_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// For a plan without `heal-at`: the earliest time of the healing, and its delay after the end of the last fault.
const HEAL_AT_MIN: Duration = Duration::from_secs(15);
const BEFORE_HEALING: Duration = Duration::from_secs(5);

/// For a plan without `end-at`: how long the clients keep running after the healing.
const AFTER_HEALING: Duration = Duration::from_secs(15);

/// A plan and all that it needs to run.
#[derive(Clone, Debug, PartialEq)]
pub struct PlanFile {
    /// A description for readers.
    pub about: Option<String>,
    /// The planted bug, if the plan fails only with one.
    pub bug: Option<Bug>,
    /// The invariant that the plan violates, if it fails.
    pub breaks: Option<Invariant>,
    /// The knobs.
    pub knobs: Knobs,
    /// The faults and the requests.
    pub plan: Plan,
}

/// The layout of the file. Plain values come before tables, as TOML requires.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct Written<F> {
    #[serde(skip_serializing_if = "Option::is_none")]
    about: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bug: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    breaks: Option<String>,
    heal_at: Option<Moment>,
    end_at: Option<Moment>,
    #[serde(default = "Knobs::usual")]
    knobs: Knobs,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    liveness: Option<Liveness>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    serving: Vec<Serving>,
    #[serde(default, rename = "change", skip_serializing_if = "Vec::is_empty")]
    changes: Vec<Change>,
    #[serde(default = "Vec::new", rename = "fault", skip_serializing_if = "Vec::is_empty")]
    faults: Vec<F>,
    /// Missing: random requests. Empty: no requests.
    #[serde(rename = "client", skip_serializing_if = "Option::is_none")]
    scripts: Option<Vec<Script>>,
}

/// A time since the start of the run.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(transparent)]
struct Moment(#[serde(with = "span")] Duration);

impl<F> Written<F> {
    /// Returns `heal-at` and `end-at`. By default the healing comes after everything that the plan schedules, and the
    /// end comes a fixed time after the healing.
    fn times(&self, faults: &[Timed]) -> (Duration, Duration) {
        let faults = faults.iter().map(|timed| timed.at.saturating_add(timed.fault.lasts()));
        let pauses = |script: &Script| {
            script.asks.iter().flat_map(|step| [step.rest, step.think]).fold(Duration::ZERO, Duration::saturating_add)
        };
        let last = faults
            .chain(self.changes.iter().map(|change| change.at))
            .chain(self.serving.iter().map(|serving| serving.until))
            .chain(self.liveness.iter().map(|liveness| liveness.from.saturating_add(Liveness::patience(&self.knobs))))
            .chain(self.scripts.iter().flatten().map(pauses))
            .max();
        let usual = last.unwrap_or_default().saturating_add(BEFORE_HEALING).max(HEAL_AT_MIN);
        let end_at = self.end_at.map(|Moment(at)| at);
        // A short run reserves its last quarter for recovery, like a drawn plan.
        let within = |end: Duration| usual.min((end / 4 * 3).max(last.unwrap_or_default())).min(end);
        let heal_at = self.heal_at.map_or_else(|| end_at.map_or(usual, within), |Moment(at)| at);
        (heal_at, end_at.unwrap_or(heal_at.saturating_add(AFTER_HEALING)))
    }
}

impl PlanFile {
    /// The maximum size of a plan file. It is large because a recorded plan lists every request of its clients.
    pub const BYTES_MAX: u64 = 16 << 20;

    /// Reads and validates the file at `path`. An error names the invalid field.
    pub fn read(path: &Path) -> Result<Self, String> {
        let text = matrixkv::text::read_limited(path, Self::BYTES_MAX).map_err(|error| error.to_string());
        text.and_then(|text| Self::parse(&text)).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Parses and validates `text`.
    pub fn parse(text: &str) -> Result<Self, String> {
        Self::of_written(read_written(text)?, text)
    }

    /// Like [`Self::parse`], for a user's program. Knobs that the plan omits are taken from `knobs`.
    pub fn parse_for_program(text: &str, knobs: &Knobs) -> Result<Self, String> {
        let mut written = read_written(text)?;
        let mut all: Table =
            toml::from_str(text).map_err(|error| matrixkv::config::describe_toml_error(text, &error))?;
        let for_own_clients = ["client", "serving", "liveness", "change", "bug"];
        if let Some(key) = for_own_clients.into_iter().find(|key| all.contains_key(*key)) {
            return Err(format!("{key}: a plan for your own program has only faults, knobs and heal-at"));
        }
        // Keep the seed out of the table, because it may not fit into a TOML integer.
        let usual = Knobs { seed: 0, starts: Vec::new(), ..knobs.clone() };
        let mut merged = Table::try_from(usual).map_err(|error| error.to_string())?;
        let mut seed = knobs.seed;
        if let Some(Value::Table(named)) = all.remove("knobs") {
            seed = if named.contains_key("seed") { written.knobs.seed } else { seed };
            merged.extend(named);
        }
        written.knobs = Knobs { seed, ..merged.try_into().map_err(|error| format!("knobs: {error}"))? };
        if written.knobs.lasting_fault.is_some() {
            return Err("knobs.lasting-fault: it needs the simulator's own clients".into());
        }
        let file = Self::of_written(written, text)?;
        let late = file.plan.faults_after_healing().next();
        let late = late.map(|late| format!("heal-at: it is before the {} at {:?}", late.fault.name(), late.at));
        late.map_or(Ok(file), Err)
    }

    fn of_written(written: Written<Spanned<Table>>, text: &str) -> Result<Self, String> {
        let bug = |name: &String| {
            let found = Bug::ALL.iter().find(|bug| bug.name() == name);
            found.copied().ok_or_else(|| format!("bug: there is no {name:?}"))
        };
        let invariant = |letter: &String| {
            let found = Invariant::ALL.iter().find(|invariant| invariant.letter() == letter);
            found.copied().ok_or_else(|| format!("breaks: there is no invariant {letter:?}"))
        };
        let mut knobs = written.knobs.clone();
        if knobs.starts.is_empty() {
            knobs.starts = vec![Duration::ZERO; knobs.nodes.min(NODES_MAX)];
        }
        check_knobs(&knobs)?;
        let read_fault = |fault: &Spanned<Table>| {
            Timed::read(fault.get_ref().clone(), &knobs).map_err(|why| {
                let line = text[..fault.span().start].matches('\n').count() + 1;
                format!("the fault on line {line}: {}", matrixkv::text::printable(&why))
            })
        };
        let mut faults = written.faults.iter().map(read_fault).collect::<Result<Vec<_>, _>>()?;
        faults.sort_by_key(|timed| timed.at);
        let (heal_at, end_at) = written.times(&faults);
        let Written { liveness, serving, changes, scripts, .. } = written;
        let plan = Plan { faults, changes, liveness, serving, scripts, heal_at, end_at };
        check(&knobs, &plan)?;
        Ok(PlanFile {
            about: written.about,
            bug: written.bug.as_ref().map(bug).transpose()?,
            breaks: written.breaks.as_ref().map(invariant).transpose()?,
            knobs,
            plan,
        })
    }

    /// Returns the text of the file. Fails if a number does not fit into TOML, such as a seed above 2^63.
    pub fn text(&self) -> Result<String, String> {
        let plan = self.plan.clone();
        let written = Written {
            about: self.about.clone(),
            bug: self.bug.map(|bug| bug.name().to_owned()),
            breaks: self.breaks.map(|invariant| invariant.letter().to_owned()),
            heal_at: Some(Moment(plan.heal_at)),
            end_at: Some(Moment(plan.end_at)),
            knobs: self.knobs.clone(),
            liveness: plan.liveness,
            serving: plan.serving,
            changes: plan.changes,
            faults: plan.faults,
            scripts: plan.scripts,
        };
        toml::to_string_pretty(&written).map_err(|error| format!("the plan does not fit into TOML: {error}"))
    }
}

fn read_written(text: &str) -> Result<Written<Spanned<Table>>, String> {
    if text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#')) {
        return Err("the plan is empty; it needs a [[fault]] or another key".into());
    }
    toml::from_str(text).map_err(|error| matrixkv::config::describe_toml_error(text, &error))
}

/// The size of the largest value that a client may write: twice what a node accepts by default.
const VALUE_BYTES_MAX: usize = 16 << 20;

/// Checks that the plan can be run with these knobs.
pub fn check(knobs: &Knobs, plan: &Plan) -> Result<(), String> {
    check_knobs(knobs)?;
    let require = |good: bool, what: &str| if good { Ok(()) } else { Err(what.to_owned()) };
    require(plan.heal_at <= plan.end_at, "heal-at: must not be after end-at")?;
    require(plan.end_at <= LENGTH_MAX, &format!("end-at: at most {LENGTH_MAX:?}"))?;
    require(plan.serving.iter().all(|serving| serving.from < serving.until), "serving: from must be before until")?;
    if let Some(liveness) = &plan.liveness {
        check_liveness(knobs, plan, liveness)?;
    }
    for (number, timed) in plan.faults.iter().enumerate() {
        timed.fault.check(knobs).map_err(|why| format!("fault {number} ({}): {why}", timed.fault))?;
    }
    for script in plan.scripts.iter().flatten() {
        require(script.client < knobs.clients, &format!("client {}: there are {}", script.client, knobs.clients))?;
        for step in &script.asks {
            let good = step.node < knobs.nodes && step.key < knobs.keys;
            let there = format!("there are {} nodes and {} keys", knobs.nodes, knobs.keys);
            require(good, &format!("client {}, \"{step}\": {there}", script.client))?;
            if let Act::Set(bytes) | Act::SetFor(bytes, _) | Act::SetOnce(bytes) | Act::Append(bytes) | Act::Swap(bytes) =
                step.act
                && bytes > VALUE_BYTES_MAX
            {
                return Err(format!("client {}, \"{step}\": at most {VALUE_BYTES_MAX} bytes", script.client));
            }
        }
    }
    Ok(())
}

fn check_knobs(knobs: &Knobs) -> Result<(), String> {
    let within = |name: &str, n: usize, low: usize, high: usize| match (low..=high).contains(&n) {
        true => Ok(()),
        false => Err(format!("knobs.{name}: {n}, must be {low} to {high}")),
    };
    within("nodes", knobs.nodes, PROPHET_NODES, NODES_MAX)?;
    within("prophet-nodes", knobs.prophet_nodes, 1, knobs.nodes)?;
    within("starts", knobs.starts.len(), knobs.nodes, knobs.nodes)?;
    if !knobs.disks_used.is_empty() {
        within("disks-used, its length", knobs.disks_used.len(), knobs.nodes, knobs.nodes)?;
        knobs.disks_used.iter().try_for_each(|percent| within("disks-used", (*percent).into(), 0, 99))?;
    }
    within("replicas", knobs.replicas, 1, knobs.nodes)?;
    within("clients", knobs.clients, 1, CLIENTS_MAX)?;
    within("keys", knobs.keys, 1, 1000)?;
    within("value-bytes-max", knobs.value_bytes_max, 0, VALUE_BYTES_MAX)?;
    within("large-value-bytes", knobs.large_value_bytes, 0, VALUE_BYTES_MAX)?;
    within("shards", knobs.shards, 1, knobs.keys)?;
    within("load-factor", knobs.load_factor as usize, 1, 100)?;
    within("skew", knobs.skew as usize, 1, 100)?;
    let millis = |time: Duration| usize::try_from(time.as_millis()).unwrap_or(usize::MAX);
    #[cfg(feature = "tools")]
    crate::workload::check(knobs)?;
    #[cfg(not(feature = "tools"))]
    if let Some(key) = knobs.of_workloads.keys().next() {
        let key = matrixkv::text::printable(key);
        return Err(format!("knobs: `{key}` is unknown, or a knob of the simulator's own clients, which do not run"));
    }
    within("cpu-slowdown", knobs.cpu_slowdown as usize, 0, 10_000)?;
    within("zone-distance in ms", millis(knobs.zone_distance), 0, 10_000)?;
    if knobs.zones < 2 && !knobs.zone_distance.is_zero() {
        return Err(format!("knobs.zone-distance: it needs at least 2 zones, and knobs.zones is {}", knobs.zones));
    }
    crate::knobs::thresholds::check(&knobs.thresholds).map_err(|why| format!("knobs.thresholds.{why}"))?;
    check_links(&knobs.links).map_err(|why| format!("knobs.links: {why}"))?;
    if let Some(fault) = knobs.lasting_fault {
        fault.check(knobs).map_err(|why| format!("knobs.lasting-fault: {why}"))?;
    }
    for node in 0..knobs.nodes {
        let (text, name) = (knobs.config_text_at(node, &Place::simulated), Knobs::host(node));
        Config::parse(&text, &name).map_err(|error| format!("knobs: the configuration of {error}"))?;
    }
    Ok(())
}

fn check_liveness(knobs: &Knobs, plan: &Plan, liveness: &Liveness) -> Result<(), String> {
    let Liveness { from, faulty } = liveness;
    if let Some(node) = faulty.iter().find(|node| **node >= knobs.nodes) {
        return Err(format!("liveness.faulty: node{node}: there are {} nodes", knobs.nodes));
    }
    if faulty.len() * 2 >= knobs.replicas {
        return Err(format!(
            "liveness.faulty: {} nodes, must be fewer than half of {} replicas",
            faulty.len(),
            knobs.replicas
        ));
    }
    let latest = plan.heal_at.saturating_sub(Liveness::patience(knobs));
    if *from > latest {
        return Err(format!(
            "liveness.from: {from:?}, must be {latest:?} at the latest, so that heal-at leaves time enough"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Profile;

    fn file(seed: u64) -> PlanFile {
        let (knobs, plan) = crate::search::scenarios::draw(seed, Duration::from_secs(60), &Profile::all());
        PlanFile { about: None, bug: None, breaks: None, knobs, plan }
    }

    #[test]
    fn a_plan_reads_as_it_was_written() {
        for seed in 0..300 {
            let mut file = file(seed);
            file.plan = file.plan.must_serve(Duration::from_secs(1), Duration::from_secs(2));
            if seed % 2 == 0 {
                let step = "rest 5ms, node1: set 0 to 24 bytes".parse().unwrap();
                file.plan.scripts = Some(vec![Script { client: 0, asks: vec![step; 3] }]);
                file.bug = Some(Bug::ForgetVote);
                file.breaks = Some(Invariant::Election);
            }
            let text = file.text().unwrap();
            assert_eq!(PlanFile::parse(&text).unwrap(), file, "{text}");
        }
    }

    #[test]
    fn a_plan_may_name_its_faults_alone() {
        let kill = "[[fault]]\nat = \"40S\"\nfault = \"kill\"\nnode = \"node2\"\ndown = \"2s\"\n";
        for (before, times) in [
            ("", (47, 62)),
            ("heal-at = \"50s\"", (50, 65)),
            ("end-at = \"44s\"", (42, 44)),
            ("[knobs]\nnodes = 3\nlinks.loss = 0.01", (47, 62)),
        ] {
            let file = PlanFile::parse(&format!("{before}\n{kill}")).unwrap();
            assert_eq!((file.plan.heal_at.as_secs(), file.plan.end_at.as_secs()), times, "{before}");
            assert_eq!(PlanFile::parse(&file.text().unwrap()), Ok(file));
        }
        assert!(PlanFile::parse("# nothing\n").unwrap_err().contains("empty"));
        assert!(PlanFile::parse(&kill.replace("2s", "2M")).unwrap_err().contains("minutes or months"));
        assert!(PlanFile::parse("knobs.node = 3").unwrap_err().contains("unknown field `node`"));
        assert!(PlanFile::parse("knobs.backs-up = 3").unwrap_err().contains("backs-up"));
        assert_eq!(PlanFile::parse("knobs.increments = 3").unwrap_err(), "knobs.increments: 3, must be 0 to 2");
    }

    #[test]
    fn an_invalid_plan_is_refused_with_the_field() {
        let plain = PlanFile { plan: Plan::empty(Duration::from_secs(60)), ..file(1) };
        let good = plain.text().unwrap();
        let changed = |from: &str, to: &str| {
            assert!(good.contains(from), "{good}");
            PlanFile::parse(&good.replacen(from, to, 1)).unwrap_err()
        };
        let reported = changed(&format!("nodes = {}", plain.knobs.nodes), "nodes = 2");
        assert!(reported.contains("knobs.nodes: 2, must be 3 to 9"), "{reported}");
        let reported = changed("heal-at = \"45s\"", "heal-at = \"2h\"");
        assert!(reported.contains("heal-at"), "{reported}");
        let reported = changed("heal-at = \"45s\"", "heal-at = \"soon\"");
        assert!(reported.contains("heal-at") && reported.contains("soon"), "{reported}");
        let reported = changed("heal-at", "healed = true\nheal-at");
        assert!(reported.contains("healed"), "{reported}");
        let reported = PlanFile::parse(&format!(
            "{good}\n[[fault]]\nat = \"1s\"\nfault = \"kill\"\nnode = \"node9\"\ndown = \"1s\"\n"
        ));
        assert!(reported.as_ref().is_err_and(|reported| reported.contains("node9")), "{reported:?}");
        let reported = PlanFile::parse(&format!(
            "{good}\n[[fault]]\nat = \"1s\"\nfault = \"kill\"\nnode = \"node1\"\nup = \"1s\"\n"
        ));
        assert!(reported.as_ref().is_err_and(|reported| reported.contains("up")), "{reported:?}");
    }
}
