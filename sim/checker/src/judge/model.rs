//! The workloads that can be judged, by Jepsen's names.

use std::{fmt, str::FromStr};

/// The meaning of a history's operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Model {
    /// Reads and writes of single keys are linearizable.
    Register,
    /// The same with compare-and-set.
    CasRegister,
    /// Transactions on several registers are linearizable.
    MultiRegister,
    /// A lock has at most one holder.
    Mutex,
    /// A read has the acknowledged adds and those that earlier reads had, and only adds that were attempted.
    Counter,
    /// The last read has every acknowledged element, and no other than those that were added.
    Set,
    /// The same, with every read as a witness.
    SetFull,
    /// Every read of all accounts has the same total.
    Bank,
    /// Elle's transactions on registers.
    RwRegister,
    /// Elle's transactions on lists.
    ListAppend,
    /// No ID is generated twice.
    UniqueIds,
    /// Only elements that were enqueued come out, and a drain leaves none behind that was acknowledged.
    Queue,
}

impl Model {
    /// The first ten models. The length is part of the type, so later ones are only in [`Self::VARIANTS`].
    pub const ALL: [Self; 10] = [
        Self::Register,
        Self::CasRegister,
        Self::MultiRegister,
        Self::Mutex,
        Self::Counter,
        Self::Set,
        Self::SetFull,
        Self::Bank,
        Self::RwRegister,
        Self::ListAppend,
    ];

    /// Every model. Later releases may add more.
    pub const VARIANTS: &[Self] = &[
        Self::Register,
        Self::CasRegister,
        Self::MultiRegister,
        Self::Mutex,
        Self::Counter,
        Self::Set,
        Self::SetFull,
        Self::Bank,
        Self::UniqueIds,
        Self::Queue,
        Self::RwRegister,
        Self::ListAppend,
    ];

    /// Every name that `--model` and [`str::parse`] take.
    pub fn names() -> Vec<&'static str> {
        Self::VARIANTS.iter().map(|model| model.name()).collect()
    }

    /// The name that `--model` takes.
    pub fn name(self) -> &'static str {
        match self {
            Self::Register => "register",
            Self::CasRegister => "cas-register",
            Self::MultiRegister => "multi-register",
            Self::Mutex => "mutex",
            Self::Counter => "counter",
            Self::Set => "set",
            Self::SetFull => "set-full",
            Self::Bank => "bank",
            Self::RwRegister => "rw-register",
            Self::ListAppend => "list-append",
            Self::UniqueIds => "unique-ids",
            Self::Queue => "queue",
        }
    }

    /// Whether a client of this workload may invoke `function`. Transactions need no name.
    pub(super) fn has(self, function: &str) -> bool {
        let functions: &[&str] = match self {
            Self::Register | Self::CasRegister => {
                &["read", "get", "write", "put", "set", "delete", "cas", "append", "add"]
            }
            Self::Mutex => &["acquire", "release"],
            Self::Counter => &["read", "get", "add"],
            Self::Set | Self::SetFull => &["read", "get", "add", "broadcast"],
            Self::Bank => &["read", "transfer", "init"],
            Self::UniqueIds => &["generate"],
            Self::Queue => &["enqueue", "dequeue", "drain"],
            Self::MultiRegister | Self::RwRegister | Self::ListAppend => return true,
        };
        functions.contains(&function)
    }
}

impl fmt::Display for Model {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Model {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::VARIANTS.iter().copied().find(|model| model.name() == name);
        found.ok_or_else(|| format!("the models are {}", Self::names().join(", ")))
    }
}
