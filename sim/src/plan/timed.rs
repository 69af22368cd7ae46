//! Reads and writes a fault and its time as they appear in a plan file. Each kind of fault has a name and default
//! fields, and every field that holds a node accepts every way to name one.

use std::{collections::BTreeMap, fmt, time::Duration};

use matrixkv::config::parse_user_duration;
use serde::{Serialize, Serializer, ser::Error as _};
use toml::{Table, Value};

use super::kinds;
use crate::{
    fault::{Breakable, Fault, NODE_FIELDS},
    knobs::Knobs,
    span,
    target::{Aim, Target},
};

/// A fault and the time at which it is injected.
#[derive(Clone, Debug, PartialEq)]
pub struct Timed {
    /// The time since the start of the run.
    pub at: Duration,
    /// The fault.
    pub fault: Fault,
    /// Maps the fault's placeholder nodes to the leaders that they stand for, which are unknown until it is injected.
    pub aims: BTreeMap<usize, Aim>,
}

/// Calls `visit` for each node in `fields`, with the name of its field.
fn for_nodes(fields: &mut Table, mut visit: impl FnMut(&str, &mut Value) -> Result<(), String>) -> Result<(), String> {
    for (field, value) in fields.iter_mut().filter(|(field, _)| NODE_FIELDS.contains(&field.as_str())) {
        match value {
            Value::Array(nodes) => nodes.iter_mut().try_for_each(|node| visit(field, node))?,
            node => visit(field, node)?,
        }
    }
    Ok(())
}

/// Returns the number of the node that `value` names, or `None` if it names a leader or is invalid.
fn number(value: &Value) -> Option<usize> {
    Target::named(value.clone().try_into().ok()?)
}

fn to_fault(fields: &Table) -> Result<Fault, String> {
    fields.clone().try_into().map_err(|error: toml::de::Error| error.message().to_owned())
}

impl Timed {
    /// Schedules a fault that has no placeholder nodes.
    pub fn new(at: Duration, fault: Fault) -> Self {
        Timed { at, fault, aims: BTreeMap::new() }
    }

    /// Returns the same fault, delayed by `later`.
    pub fn later(&self, later: Duration) -> Self {
        Timed { at: self.at + later, ..self.clone() }
    }

    /// Reads and validates a `[[fault]]` of a plan. An error message begins with the name of the field.
    pub fn read(mut written: Table, knobs: &Knobs) -> Result<Self, String> {
        let at = written.remove("at").ok_or("at: it is missing; write a time such as \"5s\"")?;
        let at = at.as_str().ok_or_else(|| format!("at: {at} is no time such as \"5s\""))?;
        let at = parse_user_duration(at).map_err(|why| format!("at: {why}"))?;
        Ok(Self::read_fault(written, knobs)?.later(at))
    }

    /// Like [`Self::read`], for a fault without `at`, which is injected immediately.
    pub fn read_fault(mut written: Table, knobs: &Knobs) -> Result<Self, String> {
        let name = written.remove("fault").ok_or("fault: it is missing; write a kind such as \"kill\"")?;
        let name = name.as_str().ok_or_else(|| format!("fault: {name} is no kind such as \"kill\""))?;
        let kind = kinds::find(name)?;
        let mut defaults = kind.defaults.clone();
        defaults.insert("fault".into(), kind.variant.as_deref().unwrap_or(name).into());
        if name == "power-loss-all" {
            let downs = [defaults.get_mut("down"), written.get_mut("down")].into_iter().flatten();
            downs.filter(|down| down.is_str()).for_each(|down| *down = vec![down.clone(); knobs.nodes].into());
        }
        name_by_numbers(&mut defaults);
        name_by_numbers(&mut written);
        avoid_written_nodes(&mut defaults, &written);
        // serde's errors do not name the field inside a variant, so try each field on its own.
        let alone = |field: &str, value: &Value| {
            let mut fields = defaults.clone();
            fields.insert(field.into(), value.clone());
            to_fault(&fields).map_err(|why| format!("{field}: {why}"))
        };
        let mut fields = defaults.clone();
        fields.extend(written);
        let aims = take_aims(&mut fields, knobs, |field, leader| alone(field, leader).is_ok())?;
        fields.iter().try_for_each(|(field, value)| alone(field, value).map(drop))?;
        let fault = to_fault(&fields)?;
        if kinds::is_narrow(name) && aims.is_empty() && fault.name() != name {
            return Err(format!("fault: with these fields it is a {:?}, and no {name:?}", fault.name()));
        }
        fault.check(knobs)?;
        Ok(Timed { at: Duration::ZERO, fault, aims })
    }

    /// Returns the fault's fields, with each node replaced for which `replacement` returns a value.
    fn fields_with(&self, replacement: impl Fn(usize) -> Option<Value>) -> Result<Table, String> {
        let mut fields = Table::try_from(&self.fault).map_err(|error| error.to_string())?;
        for_nodes(&mut fields, |_, node| {
            if let Some(other) = number(node).and_then(&replacement) {
                *node = other;
            }
            Ok(())
        })?;
        Ok(fields)
    }

    /// Returns the fault with its placeholders replaced by the current leaders. Returns `None` if a leader is missing,
    /// or if two of the fault's nodes turn out to be the same.
    pub async fn aimed(&self, cluster: &impl Breakable) -> Option<Fault> {
        if self.aims.is_empty() {
            return Some(self.fault.clone());
        }
        let mut leaders = BTreeMap::new();
        for (stand_in, aim) in &self.aims {
            let leader = match aim {
                Aim::Target(target) => cluster.resolve(*target).await,
                Aim::Key(key) => cluster.leader_of(key).await,
            };
            leaders.insert(*stand_in, Value::from(leader? as i64));
        }
        let fault = to_fault(&self.fields_with(|node| leaders.get(&node).cloned()).ok()?).ok()?;
        fault.check(cluster.knobs()).is_ok().then_some(fault)
    }
}

/// Replaces names such as `"node1"` with numbers, which every field that holds a node accepts.
fn name_by_numbers(fields: &mut Table) {
    let replace = |_: &str, node: &mut Value| {
        if let Some(number) = number(node).and_then(|number| i64::try_from(number).ok()) {
            *node = number.into();
        }
        Ok(())
    };
    for_nodes(fields, replace).expect("no visit fails");
}

/// Adapts the default nodes to the written ones. The two ends of a link must differ, and `order` and `back` must list
/// the same nodes.
fn avoid_written_nodes(defaults: &mut Table, written: &Table) {
    for (one, other) in [("a", "b"), ("b", "a"), ("from", "to"), ("to", "from")] {
        if written.get(one).is_some_and(|node| defaults.get(other) == Some(node)) {
            let free = defaults.get(one).cloned();
            defaults.extend(free.map(|free| (other.to_owned(), free)));
        }
    }
    if let Some(order) = written.get("order").and_then(Value::as_array).filter(|_| defaults.contains_key("back")) {
        defaults.insert("back".into(), Vec::from_iter(order.iter().rev().cloned()).into());
    }
}

/// Replaces each leader that its field's type cannot hold with a placeholder: a node that the fault does not otherwise
/// name. Returns what each placeholder stands for.
fn take_aims(
    fields: &mut Table,
    knobs: &Knobs,
    can_hold: impl Fn(&str, &Value) -> bool,
) -> Result<BTreeMap<usize, Aim>, String> {
    let mut unnamed: Vec<_> = (0..knobs.nodes).collect();
    for_nodes(fields, |field, node| match number(node) {
        Some(named) if named >= knobs.nodes => {
            Err(format!("{field}: there is no node{named}, only node0 to node{}", knobs.nodes - 1))
        }
        named => {
            unnamed.retain(|other| Some(*other) != named);
            Ok(())
        }
    })?;
    let mut aims = BTreeMap::new();
    for_nodes(fields, |field, node| {
        let Some(text) = node.as_str().filter(|_| !can_hold(field, node)) else { return Ok(()) };
        let aim: Aim = text.parse().map_err(|why| format!("{field}: {why}"))?;
        let known = aims.iter().find(|(_, other)| **other == aim).map(|(stand_in, _)| *stand_in);
        let stand_in = known.or_else(|| unnamed.pop()).ok_or_else(|| format!("{field}: it names too many nodes"))?;
        aims.insert(stand_in, aim);
        *node = (stand_in as i64).into();
        Ok(())
    })?;
    Ok(aims)
}

impl Serialize for Timed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Written<F> {
            #[serde(with = "span")]
            at: Duration,
            #[serde(flatten)]
            fault: F,
        }
        if self.aims.is_empty() {
            return Written { at: self.at, fault: &self.fault }.serialize(serializer);
        }
        let fault = self.fields_with(|node| self.aims.get(&node).map(|aim| aim.to_string().into()));
        Written { at: self.at, fault: fault.map_err(S::Error::custom)? }.serialize(serializer)
    }
}

/// Describes the fault, without its time.
impl fmt::Display for Timed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.fault.to_string();
        let mut parts = words.split("node");
        f.write_str(parts.next().unwrap_or_default())?;
        // A plan has fewer than ten nodes, so a node's number is one digit.
        for part in parts {
            match part.get(..1).and_then(|digit| self.aims.get(&digit.parse().ok()?)) {
                Some(aim) => write!(f, "the {}{}", matrixkv::text::printable(&aim.to_string()), &part[1..])?,
                None => write!(f, "node{part}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(fields: &str) -> Result<Timed, String> {
        Timed::read(toml::from_str(&format!("at = '1s'\n{}", fields.replace("; ", "\n"))).unwrap(), &Knobs::usual())
    }

    #[test]
    fn each_kind_needs_only_its_name() {
        for kind in Fault::kinds() {
            assert_eq!(read(&format!("fault = '{}'", kind.name)).map(|timed| timed.fault.name()), Ok(kind.name));
        }
    }

    #[test]
    fn defaults_fit_the_written_fields() {
        for fields in
            ["fault = 'cut-pair'; a = 1", "fault = 'cut-one-way'; to = 0", "fault = 'swizzle'; order = [2, 0]"]
        {
            read(fields).unwrap();
        }
        assert!(read("fault = 'configure'; key = 'max-replica'").unwrap_err().starts_with("key: there is no setting"));
    }

    #[test]
    fn each_field_takes_each_name_of_a_node() {
        for fields in ["fault = 'kill'; node = @", "fault = 'cut-pair'; a = @", "fault = 'split'; side = [0, @]"] {
            let with = |node: &str| read(&fields.replace('@', node)).unwrap();
            assert_eq!(with("2"), with("'node2'"));
            for leader in ["leader of Prophet", "leader of group 7", "leader of key node0/a b"] {
                let timed = with(&format!("'{leader}'"));
                let text = toml::to_string(&timed).unwrap();
                assert!(text.contains(leader), "{text}");
                assert_eq!(Timed::read(toml::from_str(&text).unwrap(), &Knobs::usual()), Ok(timed));
            }
        }
        let words = read("fault = 'cut-pair'; a = 'leader of key node1'").unwrap().to_string();
        assert!(words.contains("between the leader of key node1 and node1,"), "{words}");
    }

    #[test]
    fn an_error_begins_with_the_field() {
        for (fields, start) in [
            ("fault = 'kill'; down = 2", "down: "),
            ("fault = 'kill'; lasts = '2s'", "lasts: unknown field"),
            ("fault = 'kill'; node = 'nod1'", "node: \"nod1\" is none of"),
            ("fault = 'kill'; node = -1", "node: "),
            ("fault = 'reset'; b = 'node7'", "b: there is no node7"),
            ("fault = 'loss'; kind = 'delay'", "fault: with these fields it is a \"delay\""),
            ("fault = 'flood'", "fault: there is no \"flood\""),
            ("node = 1", "fault: it is missing"),
        ] {
            let error = read(fields).unwrap_err();
            assert!(error.starts_with(start), "{error}");
        }
    }
}
