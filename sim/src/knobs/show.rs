//! Formats knobs for reports, with the names and values that a plan file uses.

use std::fmt;

use toml::Table;

use super::{Knobs, LastingFault, Links};
use crate::show::{list, time};

/// Writes a line for each knob except the seed, which the first line of a report names.
impl fmt::Display for Knobs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A number above 2^63, such as some seeds, does not fit into TOML.
        let Ok(mut knobs) = Table::try_from(Knobs { seed: 0, ..self.clone() }) else { return writeln!(f, "{self:?}") };
        knobs.remove("seed");
        knobs.iter().try_for_each(|(name, value)| writeln!(f, "  {name} = {value}"))
    }
}

/// Writes the kind and its fields: `distant-node with round-trip = "600ms"`.
impl fmt::Display for LastingFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok(mut fields) = Table::try_from(self) else { return write!(f, "{self:?}") };
        let kind = fields.remove("fault").expect("serde writes the tag");
        f.write_str(kind.as_str().expect("a tag is a string"))?;
        if !fields.is_empty() {
            write!(f, " with {}", list(fields.iter().map(|(name, value)| format!("{name} = {value}"))))?;
        }
        Ok(())
    }
}

impl fmt::Display for Links {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} to {} on the way", time(self.latency.0), time(self.latency.1))?;
        for (name, chance) in [("lost", self.loss), ("doubled", self.duplicate), ("late", self.late)] {
            if chance > 0.0 {
                write!(f, ", {:.1} % {name}", chance * 100.0)?;
            }
        }
        if self.late > 0.0 { write!(f, " by up to {}", time(self.late_by)) } else { Ok(()) }
    }
}
