//! Formats a plan for people to read.

use std::fmt;

use super::{Change, Liveness, Plan};

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (_, timed) in self.faults_of(false) {
            writeln!(f, "  {:>9.3} s  {timed}", timed.at.as_secs_f64())?;
        }
        if let Some(Liveness { from, .. }) = &self.liveness {
            writeln!(
                f,
                "  {:>9.3} s  all is healed; once all shards are fully replicated, these faults are permanent:",
                from.as_secs_f64()
            )?;
            for (_, timed) in self.faults_of(true) {
                writeln!(f, "  {:>9.3} s  {timed}", timed.at.as_secs_f64())?;
            }
        }
        for Change { at, key, value } in &self.changes {
            writeln!(f, "  {:>9.3} s  an administrator sets {key} to {value}", at.as_secs_f64())?;
        }
        if let Some(requests) = self.requests() {
            writeln!(f, "  {requests} requests of clients, one by one")?;
        }
        writeln!(f, "  {:>9.3} s  all is healed", self.heal_at.as_secs_f64())?;
        write!(f, "  {:>9.3} s  the clients stop", self.end_at.as_secs_f64())
    }
}
